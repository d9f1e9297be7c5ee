"""Restore a retried job's run directory from `run.copy_to` when the local disk is empty.

    python -m quorum.orchestration.jobs.fetch_copy RUN_DIR CONFIG [overrides]

The supervisor runs this as a child process, so that it does not have to import the configuration or storage libraries.
The exit code is 0 if the run was restored or there is nothing to restore.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from quorum.errors import QuorumError

from ..config_loader import load_run_config
from ..records.remote_copy import fetch_run, holds_run


def main(arguments: Sequence[str]) -> int:
    """Fetch the remote copy if there is one, and return the exit code."""
    run_dir, *words = arguments
    config = words.pop(0) if words and ("=" not in words[0] or Path(words[0]).is_file()) else None
    try:
        url = load_run_config(config, words).run.copy_to
        if url and holds_run(url):
            fetch_run(url, [f"run.dir={run_dir}"])
    except QuorumError as error:
        sys.stderr.write(f"quorum: error: {error}\n")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
