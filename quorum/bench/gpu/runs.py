"""The stages of `make gpu-check` that check complete training runs: the demo, and the tests in tests/gpu."""

from __future__ import annotations

import subprocess
import sys
from xml.etree import ElementTree

from quorum.orchestration.monitoring.metrics import read_metrics

from ...api import train
from ..results import Figures
from .run_figures import step_figures
from .stage import LIMIT_SECONDS, ROOT, StageJob

_LIKE_A_REAL_RUN = (
    *("cluster.colocate=true", "rollout.dtype=bfloat16", "learner.precision=bfloat16"),
    *("learner.zero_stage=3", "learner.gradient_checkpointing=true"),
)


def run_of_demo(job: StageJob, *overrides: str) -> Figures:
    """Train the demo's model, and return measurements that show whether the sampler gets the learner's weights.

    On a GPU, the sampler and the learner are colocated. With `--tiny`, the run has 2 small steps instead of 16.
    """
    words = [f"cluster.device={job.device}", "sync.verify_every=1", "rollout.num_samplers=1", "learner.num_ranks=1"]
    words += ["evaluation.data=[]", "report.tensorboard=false", "report.audit=false", f"run.dir={job.run_dir}"]
    words += ["run.safe_mode=never", *(_LIKE_A_REAL_RUN if job.device == "cuda" else ())]
    words += overrides
    small = ["run.num_steps=2", "rollout.prompts_per_step=8", "rollout.completions_per_prompt=4"]
    train("demo", words + (small if job.is_tiny else ["run.num_steps=16"]), live=False)
    return step_figures(read_metrics(job.run_dir).to_pylist())


def gpu_tests(job: StageJob, *, file: str) -> Figures:
    """Run a test file in tests/gpu and return the numbers of passed and failed tests."""
    command = [sys.executable, "-m", "pytest", f"tests/gpu/{file}", "-q", f"--junitxml={job.root / 'report.xml'}"]
    subprocess.run(command, cwd=ROOT, timeout=LIMIT_SECONDS)
    cases = list(ElementTree.parse(job.root / "report.xml").iter("testcase"))
    ends = [{part.tag for part in case} & {"failure", "error", "skipped"} for case in cases]
    return {"passed": ends.count(set()), "failed": len(cases) - ends.count(set()) - ends.count({"skipped"})}
