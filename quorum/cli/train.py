"""`quorum train`: start or resume a training run."""

from __future__ import annotations

import sys
import time
from operator import attrgetter
from typing import TYPE_CHECKING, Annotated

import typer

from ..utils.ray_job import is_ray_job, refuse_run_dir_in_upload
from ..utils.result_line import print_result_line
from ..utils.signals import exit_on_signal
from ..utils.terminal import print_escaped, print_status
from .common import Data, Gpus, Model, split_arguments

if TYPE_CHECKING:
    from ..api import RunResult


def train(
    config: Annotated[
        str | None,
        typer.Argument(
            help="YAML file or preset name, such as guessing or srt. Optional with --model and --data, with --resume, "
            "or when overrides set every required setting."
        ),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Argument(
            help="Overrides as section.field=value, such as learner.learning_rate=1e-6 data.train.0.path=p.jsonl"
        ),
    ] = None,
    resume: Annotated[
        str | None,
        typer.Option(
            "--resume",
            metavar="RUN",
            help="Resume a run, given as a path, a name under runs/ or the URL of its copy (run.copy_to). Overrides "
            "may follow. RUN/checkpoints/step-N with run.dir=NEW forks a new run from that checkpoint.",
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Run the checks and print the plan, without training. Redirected output also has the full "
            "configuration, as YAML.",
        ),
    ] = False,
    model: Model = None,
    data: Data = None,
    gpus: Gpus = None,
) -> None:
    """Train a model on unlabeled prompts by rewarding the completions that agree with the majority answer.

    The run directory (run.dir) receives the rollouts as Parquet, metrics, checkpoints, any scores against ground truth
    (audit/), the trained model (model/) and report.html. The output ends with a verdict and a line with the word RESULT
    followed by JSON. Ctrl-C and SIGTERM save a checkpoint before exiting. With --model or --data, run.dir defaults to
    runs/NAME-TIME.
    """
    config, words = split_arguments(config, overrides)
    typed = words
    if model is not None or data or gpus:
        with exit_on_signal():
            from ..inputs.options import check_data_files, with_options

            check_data_files(data or ())
            words = with_options(config, words, model=model, data=data, gpus=gpus, is_resumed=resume is not None)
    if resume is not None:
        with exit_on_signal():
            words = [*_job_overrides(resume, has_config=config is not None), *words]
    if dry_run:
        with exit_on_signal():
            from .dry_run import print_dry_run

            print_dry_run(config, words, resume, typed)
        return
    if sys.stderr.isatty():  # The imports and checks delay the run's first output.
        print_status("checking configuration, model and data")
    with exit_on_signal():
        from quorum.orchestration.records.start_times import StartTimes

        from ..analysis.report.summary import closing
        from ..api import train as run_training

    uploaded = None if resume is None else _finish_upload(config, words, resume)
    result = uploaded or run_training(config, words, resume=resume, times=StartTimes.of_process())
    print_escaped(closing(result.path))
    print_result_line("train", result.figures(), seed=result.seed)


def _finish_upload(config: str | None, overrides: list[str], resume: str) -> RunResult | None:
    """Finish copying a fully trained run to remote storage (`run.copy_to`), if its last upload is incomplete.

    The result is None if there is no such upload, or if the run still has steps to train.

    Raises:
        ResourceError: The remote storage cannot be reached.
        StorageError: The upload is still incomplete.
    """
    from quorum.orchestration.records.copy_lag import PENDING_FILE
    from quorum.orchestration.records.fork_record import run_of_checkpoint
    from quorum.orchestration.records.run_config import stored_config
    from quorum.orchestration.records.run_dir import read_info, resolve_run
    from quorum.orchestration.records.store import is_url
    from quorum.orchestration.setup.resume.config import resumed_config

    from ..api import finished_result

    began = time.monotonic()
    if is_url(resume) or run_of_checkpoint(resume):
        return None
    path = resolve_run(resume)
    if not (path / PENDING_FILE).exists() or read_info(path).state != "done":
        return None
    resolved, _ = resumed_config(config, overrides, resume)
    length = attrgetter("num_steps", "num_epochs", "max_hours")
    if not resolved.run.copy_to or length(resolved.run) != length(stored_config(path).run):
        return None
    return finished_result(resolved, path, began)


def _job_overrides(resume: str, *, has_config: bool) -> list[str]:
    """Return the override that makes a run use the job's cluster when the run is resumed inside a Ray job.

    The override is `cluster.address=auto`. It replaces the default address, `local`, in the run's stored configuration.
    No override is returned if the user may have chosen the address:

    - The stored address is not `local`.
    - An earlier command line set the address.
    - This command was given a CONFIG file (`has_config`).

    Raises:
        ConfigError: The run directory is inside the job's temporary upload.
    """
    if not is_ray_job():
        return []
    from quorum.orchestration.records.fork_record import run_of_checkpoint
    from quorum.orchestration.records.run_config import stored_config
    from quorum.orchestration.records.run_dir import resolve_run
    from quorum.orchestration.records.setting_rows import TYPED
    from quorum.orchestration.records.settings_log import read_log
    from quorum.orchestration.records.store import is_url

    if not is_url(resume):
        path = run_of_checkpoint(resume) or resolve_run(resume)
        refuse_run_dir_in_upload(path)
        was_set = read_log(path).request.get("cluster.address") == TYPED
        if was_set or stored_config(path).cluster.address != "local":
            return []
    return [] if has_config else ["cluster.address=auto"]
