"""A setuptools build command that adds a .pth file to the wheel."""

from __future__ import annotations

import shutil
from pathlib import Path

from setuptools.command.build_py import build_py

START_FILE = "quorum-old-names.pth"
"""Python runs this file at startup, so that `import voting` finds `quorum.voting` unless that name is taken."""


class BuildPackages(build_py):
    """Adds `START_FILE` to a regular build. A checkout does not need it, because its folders have the old names."""

    def run(self) -> None:
        if not self.editable_mode:
            shutil.rmtree(self.build_lib, ignore_errors=True)  # Files from an earlier build would be installed too.
        super().run()
        if not self.editable_mode:
            Path(self.build_lib, START_FILE).write_text("import quorum\n", encoding="utf-8")

    def get_outputs(self, include_bytecode: bool = True) -> list[str]:
        return [*super().get_outputs(include_bytecode), str(Path(self.build_lib, START_FILE))]
