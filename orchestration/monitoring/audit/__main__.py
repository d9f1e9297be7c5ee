"""Command-line entry point: `python -m quorum.orchestration.monitoring.audit RUN_DIR [--follow]`."""

import sys

from .audit import main

sys.exit(main(sys.argv[1:]))
