"""Install the pinned `cpu` or `cuda` dependencies and this source tree into the current Python environment."""

from __future__ import annotations

import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))
from quorum.host.stack_install import InstallError, install, install_editable  # noqa: E402


def main() -> int:
    """Install the dependencies and print each step with the elapsed time."""
    began = time.monotonic()
    try:
        for step in install(sys.argv[1]):
            print(f"setup: {step} ({time.monotonic() - began:.0f} s)", flush=True)
        install_editable(ROOT)
    except InstallError as error:
        print(f"setup: {error}", file=sys.stderr)
        return 4
    return 0


if __name__ == "__main__":
    sys.exit(main())
