"""Runs single stages of a run's setup."""

from quorum.orchestration.setup import preflight as checks
from quorum.orchestration.setup.choosers.draft import Draft
from quorum.orchestration.setup.choosers.hardware import choose_gpu_layout
from quorum.orchestration.setup.machine import Machine, detect_machine
from quorum.orchestration.setup.resolve import ResolvedRun, resolve
from quorum.orchestration.setup.resume.config import resumed_config


def config_of_run(source, overrides, resume):
    """Return a run's configuration, and its directory if it is resumed."""
    if resume is None:
        return resolve(source, overrides, Machine("cpu", has_bfloat16=False)).config, None
    return resumed_config(source, overrides, resume)


def preflight(config, *, new_run, purpose="train"):
    """Check `config` without choosing any setting."""
    run = ResolvedRun(config, detect_machine(config), resumed=None if new_run else config.run_path)
    return checks.preflight(run, purpose)


def with_gpu_layout(config, num_gpus):
    draft = Draft(config, Machine("cuda", num_gpus))
    choose_gpu_layout(draft)
    return draft.config
