"""A setuptools build command that keeps the files of an earlier build out of the wheel."""

from __future__ import annotations

import shutil

from setuptools.command.build_py import build_py


class BuildPackages(build_py):
    """Empties the build folder first, because setuptools would install its deleted modules too."""

    def run(self) -> None:
        if not self.editable_mode:
            shutil.rmtree(self.build_lib, ignore_errors=True)
        super().run()
