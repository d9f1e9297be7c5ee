"""The stage `first-run` of `make gpu-check`: `quorum train --model MODEL --data DATA`, ended after a few steps."""

from __future__ import annotations

from quorum.orchestration.driver.callbacks import Step
from quorum.orchestration.monitoring.account import read_account
from quorum.orchestration.records.start_times import StartTimes

from ...analysis.report.summary import closing
from ...api import train
from ...inputs.options import with_options
from ..results import Figures
from .run_figures import Row, print_step, run_figures
from .stage import StageJob
from .workloads import pretrained_inputs

NUM_STEPS = 3


def first_run(job: StageJob) -> Figures:
    """Train a pretrained model with the defaults, from the pilot to the export and the report.

    A callback ends the run, because Quorum would choose another batch if `run.num_steps` were set.
    """
    model, data = pretrained_inputs(job)
    places = [f"run.dir={job.run_dir}", *(["cluster.device=cpu"] if job.device == "cpu" else [])]
    rows: list[Row] = []

    def record(step: Step) -> None:
        print_step("Quorum", step.number, step.metrics)
        rows.append(step.metrics)
        if step.number == NUM_STEPS:
            job.save(run_figures(job.run_dir, rows, job.device))
            step.stop()

    overrides = with_options(None, places, model=model, data=data)
    result = train(None, overrides, callbacks=[record], live=False, times=StartTimes.of_process())
    print(closing(result.path))
    account = read_account(result.path)
    return {
        **run_figures(result.path, rows, job.device),
        "num_exported_weight_files": len(list(result.model.glob("*.safetensors"))),
        "run_seconds": result.seconds,
        "gpu_hours": account.gpu_hours,
        **{f"{part}_share_of_run": share for part, share in account.shares.items()},
    }
