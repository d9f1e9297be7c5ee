"""A setuptools build command that adds a .pth file to the wheel."""

from __future__ import annotations

import shutil
from pathlib import Path

from setuptools.command.build_py import build_py

START_FILE = "quorum-old-names.pth"
"""The .pth file that keeps the import paths of earlier releases working.

Python runs it at startup, and it imports `quorum`. After that, `import voting` finds `quorum.voting`, unless another
package is named `voting`.
"""


class BuildPackages(build_py):
    """Adds the .pth file that keeps old imports such as `import voting` working.

    An editable install does not need the file, because the checkout has top-level folders with those names.
    """

    def run(self) -> None:
        if not self.editable_mode:
            shutil.rmtree(self.build_lib, ignore_errors=True)  # Files from an earlier build would be installed too.
        super().run()
        if not self.editable_mode:
            Path(self.build_lib, START_FILE).write_text("import quorum\n", encoding="utf-8")

    def get_outputs(self, include_bytecode: bool = True) -> list[str]:
        return [*super().get_outputs(include_bytecode), str(Path(self.build_lib, START_FILE))]
