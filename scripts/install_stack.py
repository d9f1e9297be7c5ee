"""Install the pinned `cpu` or `cuda` dependencies into the current Python environment, without confirmation."""

from __future__ import annotations

import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from quorum.stack_install import InstallError, install  # noqa: E402


def main() -> int:
    """Install the dependencies and print each step with the elapsed time."""
    began = time.monotonic()
    try:
        for step in install(sys.argv[1]):
            print(f"setup: {step} ({time.monotonic() - began:.0f} s)", flush=True)
    except InstallError as error:
        print(f"setup: {error}", file=sys.stderr)
        return 4
    return 0


if __name__ == "__main__":
    sys.exit(main())
