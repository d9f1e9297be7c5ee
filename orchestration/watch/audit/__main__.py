"""Command-line entry point: `python -m quorum.orchestration.watch.audit RUN_DIR [--follow]`."""

import sys

from quorum.orchestration.watch.audit.audit import main

sys.exit(main(sys.argv[1:]))
