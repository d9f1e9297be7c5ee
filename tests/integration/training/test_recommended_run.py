"""The README's command with the defaults, as close to a GPU run as a CPU allows.

Training is asynchronous and in bfloat16. vLLM runs in the sampler's actor and spawns its core, which
schedules asynchronously, as it does on GPUs.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.jsonl import read_ledger
from quorum.types import EndState
from tests.support.defaults import DEFAULTS
from tests.support.integration.chaos import TITLES
from tests.support.integration.exact_runs import data_folder
from tests.support.integration.newest_python import newest_python
from tests.support.integration.reference_gap import assert_gap_is_only_rounding
from tests.support.integration.run_helpers import ROOT, RUN_SECONDS, finish, quorum, start
from tests.support.kinds import others

pytestmark = [pytest.mark.stack, pytest.mark.timeout(1800)]

BASE = ROOT / "data/demo/base"
STEPS = 4
PROMPTS = 16


@dataclass(frozen=True)
class Run:
    """A finished run."""

    path: Path
    engine_parents: list[str]
    """The title of the process that started each vLLM core."""


def spawned_cores(driver: int) -> list[psutil.Process]:
    """Return the driver's spawned descendants, of which vLLM's core is the first. It cannot always set its title."""
    commands = {one: " ".join(one.cmdline()) for one in psutil.Process(driver).children(recursive=True)}
    return [one for one, command in commands.items() if "spawn_main" in command or TITLES["engine"] in command]


@pytest.fixture(scope="module", params=["one worker", *others("two tensor-parallel workers", "newest Python")])
def run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Run:
    python = newest_python() if request.param == "newest Python" else sys.executable
    num_workers = 2 if request.param == "two tensor-parallel workers" else 1
    path = tmp_path_factory.mktemp("auto") / "run"
    began = time.monotonic()
    process = start(
        *("train", DEFAULTS, "--model", str(BASE), "--data", str(data_folder() / "train.jsonl")),
        *(f"run.dir={path}", f"run.num_steps={STEPS}", f"rollout.prompts_per_step={PROMPTS}"),
        *("data.max_prompt_tokens=24", "rollout.max_completion_tokens=24", "rollout.completions_per_prompt=8"),
        *("rollout.num_samplers=1", "learner.num_ranks=1", "cluster.cpus_per_sampler=1", "cluster.cpus_per_rank=1"),
        *("rollout.max_off_policy_steps=1", "learner.importance.mode=truncate"),
        *("rollout.dtype=bfloat16", "learner.precision=bfloat16", "cluster.device=cpu"),
        *(f"rollout.tensor_parallel_size={num_workers}", "rollout.engine.options.async_scheduling=true"),
        "checkpoint.export=last",  # After so few steps, the base model could be the best one.
        env=os.environ | {"VLLM_WORKER_MULTIPROC_METHOD": "spawn"},
        python=python,
    )
    parents: list[str] = []
    while not parents and process.poll() is None and time.monotonic() - began < RUN_SECONDS:
        with suppress(psutil.Error):
            parents = [" ".join(core.parent().cmdline()) for core in spawned_cores(process.pid)]
        time.sleep(0.5)
    done = finish(process, began)
    assert done.code == 0, done.output[-3000:]
    return Run(path, parents)


def test_the_sampler_starts_vllm_without_a_host_process(run: Run) -> None:
    [parent] = run.engine_parents
    assert parent.startswith(TITLES["sampler"])


def test_every_group_is_used_once_and_is_at_most_one_version_old(run: Run) -> None:
    rows = read_ledger(run.path)
    assert sorted(row.group_id for row in rows) == list(range(STEPS * PROMPTS))
    assert Counter(row.step for row in rows) == dict.fromkeys(range(STEPS), PROMPTS)
    assert {row.end_state for row in rows} <= {EndState.TRAINED, EndState.NO_LABEL}
    assert {row.step - min(row.versions) for row in rows} == {0, 1}


def test_run_log_names_the_samplers_back_ends(run: Run) -> None:
    assert re.search(r"Sampler \S+ uses these back ends. attention: \w+", (run.path / "run.log").read_text())


def test_sampler_and_learner_agree(run: Run) -> None:
    assert_gap_is_only_rounding(run.path, BASE)


def test_updates_stay_below_the_kl_limit_and_reach_the_exported_model(run: Run) -> None:
    from safetensors.torch import load_file

    assert 0 < max(read_metrics(run.path)["learn/update_kl"].drop_null().to_pylist()) < 0.01
    base = load_file(BASE / "model.safetensors")
    trained = load_file(run.path / "model/model.safetensors")
    matrices = {name: weight for name, weight in trained.items() if weight.ndim == 2}
    assert matrices and [name for name, weight in matrices.items() if weight.equal(base[name].to(weight))] == []


@pytest.mark.slow
def test_a_ruined_run_stops_and_exports_the_exact_base_model(tmp_path: Path) -> None:
    from safetensors.torch import load_file

    done = quorum(
        *("train", DEFAULTS, "--model", str(BASE), "--data", str(data_folder() / "train.jsonl")),
        *(f"run.dir={tmp_path / 'run'}", "run.num_steps=3", "evaluation.every_steps=1"),
        f"evaluation.data=[{{path: {data_folder() / 'test.jsonl'}}}]",
        *("rollout.max_completion_tokens=24", "learner.learning_rate=0.05", "learner.max_update_kl=null"),
        *("rollout.max_off_policy_steps=1", "learner.importance.mode=truncate"),
        *("rollout.dtype=bfloat16", "learner.precision=bfloat16", "cluster.device=cpu"),
    )
    assert done.code == 0, done.output[-3000:]
    assert "model/ holds the base model" in done.output and "ended training after 1" in " ".join(done.output.split())
    assert quorum("export", str(tmp_path / "run"), str(tmp_path / "again")).code == 0
    base = load_file(BASE / "model.safetensors")
    for folder in ("run/model", "again"):
        exported = load_file(tmp_path / folder / "model.safetensors")
        assert exported and all(weight.equal(base[name].to(weight)) for name, weight in exported.items())
