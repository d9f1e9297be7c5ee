"""Restore a retried job's run directory from `run.copy_to` when the local disk is empty.

    python -m quorum.orchestration.jobs.fetch_copy RUN_DIR [CONFIG] [overrides]

The supervisor runs this as a child process, so that it does not have to import the configuration or storage libraries.
The exit code is 0 if the run was restored or there is nothing to restore.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from pathlib import Path

from quorum.errors import QuorumError
from quorum.utils.storage import storage_errors

from ..config_loader import load_run_config
from ..records.checkpoint import checkpoint_steps
from ..records.copy_lag import PENDING_FILE
from ..records.model_folder import has_model
from ..records.remote_fetch import fetch_run, holds_run
from ..records.run_config import stored_config
from ..records.run_dir import read_info
from ..records.selection_record import read_selection
from .supervisor import config_argument

_LOG = logging.getLogger(__name__)


def main(arguments: Sequence[str]) -> int:
    """Fetch the remote copy if there is one, and return the exit code."""
    run_dir, *words = arguments
    config = config_argument(words)
    overrides = words[1:] if config else words
    try:
        url = load_run_config(config, overrides).run.copy_to
        if url and holds_run(url):
            path, _ = fetch_run(url, [f"run.dir={run_dir}"])
            _mark_if_finished(path)
    except QuorumError as error:
        sys.stderr.write(f"quorum: error: {error}\n")
        return error.exit_code
    return 0


def _mark_if_finished(run: Path) -> None:
    """Create a marker file if a run that was restored from remote storage has already finished training.

    The marker tells the driver to only write the report and finish uploading. Without it, the driver would refuse to
    resume a run with no steps left.

    If the final results, such as the trained model, were not restored, no marker is created. The run then resumes from
    its last checkpoint.
    """
    if read_info(run).state != "done":
        return
    settings = stored_config(run).run
    selection = read_selection(run)
    last_step = settings.num_steps if selection is None else selection.candidates[-1]
    has_last_checkpoint = last_step in checkpoint_steps(run)
    # The results of a rollout-only run are its groups, which are uploaded before the checkpoint that follows them.
    has_results = has_last_checkpoint if settings.mode == "rollout_only" else has_model(run)
    if not has_results:
        return
    if not has_last_checkpoint:
        _LOG.warning(
            "The copy restored from run.copy_to has the trained model, but no checkpoint of step "
            f"{last_step}. The metrics and completions of the last steps may be missing too."
        )
    with storage_errors(run / PENDING_FILE):
        (run / PENDING_FILE).touch()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
