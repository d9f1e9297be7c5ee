"""Restore a retried job's run directory from `run.copy_to` when the local disk is empty or outdated.

    python -m quorum.orchestration.jobs.fetch_copy RUN_DIR [CONFIG | --fork-override=OVERRIDE ...] [overrides]

The supervisor runs this as a child process, so that it does not have to import the configuration or storage libraries.
The exit code is 0 if the run was restored or there is nothing to restore.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from pathlib import Path

from quorum.configs import trust
from quorum.configs.load import given_value
from quorum.errors import QuorumError
from quorum.utils.storage import storage_errors

from ..config_loader import load_run_config
from ..records.checkpoint import checkpoint_steps
from ..records.copy_lag import PENDING_FILE
from ..records.model_folder import has_model
from ..records.outdated_files import is_partly_set_aside, set_aside
from ..records.remote_fetch import fetch_run, has_continued_elsewhere, holds_run, names_store
from ..records.run_config import stored_config
from ..records.run_dir import is_locked, last_home, read_info
from ..records.selection_record import read_selection
from .supervisor import FORK_OVERRIDE, config_argument

_LOG = logging.getLogger(__name__)


def main(arguments: Sequence[str]) -> int:
    """Fetch the remote copy if there is one, and return the exit code."""
    run_dir, *words = arguments
    of_fork = [word.removeprefix(FORK_OVERRIDE) for word in words if word.startswith(FORK_OVERRIDE)]
    words = [word for word in words if not word.startswith(FORK_OVERRIDE)]
    config = config_argument(words)
    overrides = words[1:] if config else words
    run = Path(run_dir)
    try:
        if (run / "run.json").is_file():
            _replace_if_outdated(run, overrides)
        elif of_fork:
            _restore(run, _named_store([*of_fork, *overrides]))
        else:
            _restore(run, load_run_config(config, overrides).run.copy_to)
        if of_fork and (run / "run.json").is_file():  # This node may not have seen the fork's first start.
            trust.agree_to_named(trust.needs(stored_config(run)), of_fork)
    except QuorumError as error:
        sys.stderr.write(f"quorum: error: {error}\n")
        return error.exit_code
    return 0


def _named_store(overrides: Sequence[str]) -> str:
    return str(given_value(None, overrides, "run.copy_to") or "")


def _restore(run: Path, url: str) -> None:
    """Fill a directory that holds no run, if the store at `url` has one."""
    if is_partly_set_aside(run):
        set_aside(run)
    if url and holds_run(url):
        path, _ = fetch_run(url, [f"run.dir={run}"])
        _mark_if_finished(path)


def _replace_if_outdated(run: Path, overrides: Sequence[str]) -> None:
    """Fetch the run if it has continued on another node since it left this directory."""
    url = _named_store(overrides) if names_store(overrides) else stored_config(run).run.copy_to
    home, _ = last_home(run)
    is_moved = home.resolve() != run.resolve()  # A copy must not take the store from its original.
    if not url or is_moved or is_locked(run) or not has_continued_elsewhere(url, run):
        return
    kept = set_aside(run)
    _LOG.warning(f"The run has continued elsewhere, so the outdated files of {run} are now in {kept}.")
    _restore(run, url)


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
