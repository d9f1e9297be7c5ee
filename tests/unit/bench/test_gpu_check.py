"""Tests of `make gpu-check` with fake stages: which stages run, which results are kept, and the exit code."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from quorum.bench.components import learn
from quorum.bench.gpu import eight_gpus
from quorum.bench.gpu import faults as gpu_faults
from quorum.bench.gpu import kernels as gpu_kernels
from quorum.bench.gpu import mfu as gpu_mfu
from quorum.bench.gpu.run_figures import step_figures
from quorum.bench.gpu.stage import ROOT, Stage, StageJob, StageOptions, is_met
from quorum.bench.gpu.stages import STAGES
from quorum.bench.gpu_check import code_hash
from quorum.bench.models import SyntheticBatch
from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig
from quorum.errors import DataError
from quorum.learner.batching import RankBatchPlan
from quorum.learner.micro_batches import computed_tokens
from quorum.learner.rank import RankSettings
from quorum.orchestration.cluster.gpus import Gpu
from quorum.orchestration.planning.fit_suggestions import Hardware
from quorum.orchestration.planning.gpu_budget import sampler_memory
from quorum.orchestration.planning.shape import DEVICES, PUBLISHED, make_shape
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.resolve import resolve
from tests.support.worker_processes import left_after

FAKE = """
import os, subprocess, sys, time
from pathlib import Path
from unittest import mock
from quorum.bench import gpu_check
from quorum.bench.gpu import stages as gpu_stages
from quorum.orchestration.cluster.gpus import Gpu

HERE = Path(__file__).parent

def measure(name, job):
    with open(HERE / "ran", "a") as file:
        file.write(name + "\\n")
    if name == "hang":
        away = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], start_new_session=True)
        (HERE / "pids.new").write_text(f"{os.getpid()} {away.pid}")
        os.replace(HERE / "pids.new", HERE / "pids")
        time.sleep(600)
    job.run_dir.mkdir()
    (job.run_dir / "run.log").write_text(f"model {job.options.model}")
    if name == "fail":
        job.save({"speed": 3.0})
        sys.exit("out of luck")
    return {"speed": 2.0 if name == "fast" else 0.5}

def stage(name, min_gpus=1):
    about = ("about", lambda *given: measure(name, *given), ("speed >= 1",))
    kind = {"is_default": name == "fast", "reads_inputs": name == "slow"}
    return gpu_stages.Stage(*about, usual_seconds=1.0, min_gpus=min_gpus, **kind)

STAGES = {name: stage(name) for name in ("fast", "slow", "fail", "hang")} | {"wide": stage("wide", 4)}

def serve(*given):
    with mock.patch.object(gpu_stages, "STAGES", STAGES):
        gpu_stages.serve_stage(*given)

def main(limit, *words):
    gpus = (Gpu("GPU", "1", "81559 MiB"),)
    fakes = {"STAGES": STAGES, "serve_stage": serve, "LIMIT_SECONDS": limit, "cuda_devices": lambda: gpus}
    with mock.patch.multiple(gpu_check, **fakes), mock.patch("sys.argv", ["", "--out", str(HERE / "r.json"), *words]):
        return gpu_check.main()
"""
WAIT_SECONDS = 30
Check = Callable[..., int]


@pytest.fixture
def check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Check]:
    """Return a function that runs the check with fake stages and returns its exit code."""
    (tmp_path / "fake_check.py").write_text(FAKE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, (ROOT, tmp_path))))
    import fake_check

    def run(*words: str, limit: float = 200.0) -> int:
        only = [part for word in words if not word.startswith("-") for part in ("--only", word)]
        return fake_check.main(limit, *only, *(word for word in words if word.startswith("-")))

    yield run
    del sys.modules["fake_check"]


def stages(here: Path) -> dict[str, dict[str, object]]:
    return json.loads((here / "r.json").read_text())["stages"]


def ran(here: Path) -> list[str]:
    return (here / "ran").read_text().split()


@pytest.mark.slow
def test_bounds_decide_the_exit_code_and_finished_stages_are_not_repeated(
    tmp_path: Path, check: Check, capfd: pytest.CaptureFixture[str]
) -> None:
    assert check("fast", "wide") == 0
    assert check("fast", "slow", "fail") == 5 and "speed >= 1: 0.500" in capfd.readouterr().out
    found = stages(tmp_path)
    assert {name: entry["outcome"] for name, entry in found.items()} == {
        "fast": "passed",
        "wide": "skipped",
        "slow": "missed",
        "fail": "failed",
    }
    assert found["slow"]["bounds"] == [{"bound": "speed >= 1", "met": False}]
    assert found["fast"]["figures"] == {"speed": 2.0}
    assert found["wide"]["why"] == "needs 4 GPUs, this machine has 1"
    assert "out of luck" in str(found["fail"]["output_tail"])
    assert found["fail"]["figures"] == {"speed": 3.0} and found["fail"]["bounds"] == []
    assert (tmp_path / "r.logs/fail/run.log").is_file()
    check("fail", "slow", "--keep-failures")
    assert ran(tmp_path) == ["fast", "slow", "fail"]
    check("fail", "slow")
    assert ran(tmp_path) == ["fast", "slow", "fail", "fail"]


@pytest.mark.slow
def test_another_model_repeats_only_the_stages_that_read_it(tmp_path: Path, check: Check) -> None:
    check("fast", "slow")
    check("fast", "slow", "--model=other")
    assert ran(tmp_path) == ["fast", "slow", "slow"]
    assert (tmp_path / "r.logs/slow/run.log").read_text() == "model other"


@pytest.mark.parametrize(("words", "names"), [((), ["fast"]), (("--all",), ["fast", "slow", "fail", "hang", "wide"])])
def test_only_the_default_stages_run_unless_all_are_requested(
    words: tuple[str, ...], names: list[str], tmp_path: Path, check: Check, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorum.bench.gpu_check._run", lambda *_: {"outcome": "passed"})
    assert check(*words) == 0
    assert list(stages(tmp_path)) == names


def test_missing_data_file_is_reported_before_any_stage(tmp_path: Path, check: Check) -> None:
    with pytest.raises(DataError, match="nowhere.jsonl"):
        check("fast", f"--data={tmp_path / 'nowhere.jsonl'}")
    assert not (tmp_path / "ran").exists()


@pytest.mark.slow
def test_killing_the_check_kills_its_running_stage(tmp_path: Path, check: Check) -> None:
    first = subprocess.Popen([sys.executable, "-c", "import fake_check; fake_check.main(200.0, '--only', 'hang')"])
    end = time.monotonic() + WAIT_SECONDS
    while not (tmp_path / "pids").exists():
        assert time.monotonic() < end
        time.sleep(0.02)
    first.send_signal(signal.SIGKILL)
    first.wait(WAIT_SECONDS)
    assert left_after([int(pid) for pid in (tmp_path / "pids").read_text().split()], WAIT_SECONDS) == []
    assert not (tmp_path / "r.json").exists()


@pytest.mark.slow
def test_stage_times_out_and_is_not_recorded_if_the_budget_interrupts_it(tmp_path: Path, check: Check) -> None:
    assert check("hang", "--budget=2", limit=3.0) == 75
    assert not (tmp_path / "r.json").exists()
    assert check("hang", limit=3.0) == 5
    assert stages(tmp_path)["hang"]["outcome"] == "timed out"


def test_stage_that_no_call_could_finish_is_skipped(tmp_path: Path, check: Check) -> None:
    assert check("hang", "--budget=0.5") == 0
    assert stages(tmp_path)["hang"]["why"] == "needs a --budget of 1 s"


def test_unrelated_file_is_not_overwritten(tmp_path: Path, check: Check) -> None:
    (tmp_path / "r.json").write_text("[1]")
    with pytest.raises(DataError, match="r.json"):
        check("fast")
    assert (tmp_path / "r.json").read_text() == "[1]"


@pytest.mark.slow
def test_without_a_gpu_the_check_ends_with_4() -> None:
    words = [sys.executable, "-m", "quorum.bench.gpu_check"]
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PATH": "/nowhere"}
    assert subprocess.run(words, env=env, timeout=60).returncode == 4


def test_code_hash_depends_on_content_and_not_on_modification_time(tmp_path: Path) -> None:
    (tmp_path / "learner").mkdir()
    source = tmp_path / "learner" / "a.py"
    source.write_text("x = 1\n")
    first = code_hash(tmp_path)
    os.utime(source, (1, 1))
    assert code_hash(tmp_path) == first
    source.write_text("x = 2\n")
    assert code_hash(tmp_path) != first


def test_stage_reports_missing_hardware_and_a_missing_figure_fails_its_bound() -> None:
    stage = Stage("", lambda *_: {}, min_gpu_gib=70, has_cpu_form=False)
    assert stage.obstacle("cuda", [{"memory": "40960 MiB"}]) == "needs 70 GiB of GPU memory, this GPU has 40"
    assert stage.obstacle("cuda", [{"memory": "81559 MiB"}]) == ""
    assert stage.obstacle("cpu", []) == "cannot run on a CPU"
    assert is_met("ratio <= 1.25", {"ratio": 1.25}) and not is_met("mfu >= 0.4", {"mfu": 0.3})
    assert not is_met("mfu >= 0.4", {})


class RecordingRank:
    """Records the micro-batch lengths of each step instead of training."""

    def __init__(self, settings: RankSettings) -> None:
        self.settings, self._models = settings, mock.Mock()
        self.lengths: list[list[int]] = []

    def step(self, plan: RankBatchPlan, groups: object) -> mock.Mock:
        self.lengths.append([computed_tokens(part) for share in plan.updates for part in share.micro_batches])
        return mock.Mock(grad_norm=1.0, mean=lambda name: 1.0)

    def start(self) -> None: ...

    def stop(self) -> None: ...

    def open_rendezvous(self) -> tuple[()]:
        return ()


@pytest.mark.parametrize("name", [name for name in STAGES if name.startswith(("kernels", "mfu-7b"))])
def test_every_timed_micro_batch_has_a_new_length(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A kernel that is compiled for each length costs nothing when a length is repeated."""
    pytest.importorskip("transformers")
    ranks, timed, open_rank = [], [], learn.open_rank

    def open_recording_rank(config: RunConfig, work: SyntheticBatch, device: str) -> object:
        ranks.append(open_rank(config, work, "cuda", RecordingRank))  # The micro-batches have their size on a GPU.
        return ranks[0]

    def clock() -> float:
        timed.append(len(ranks[0][0].lengths))
        return float(len(timed))

    monkeypatch.setattr(learn, "open_rank", open_recording_rank)
    monkeypatch.setattr(learn, "matmul_rate", lambda hidden: 1.0)
    monkeypatch.setattr(learn, "time", SimpleNamespace(perf_counter=clock))
    monkeypatch.setattr(gpu_kernels, "count_prefetch_resets", lambda: nullcontext(mock.Mock()))
    for module in (gpu_mfu, gpu_kernels):
        monkeypatch.setattr(module, "save_model", lambda directory, *_, **__: directory)
    STAGES[name].measure(StageJob(StageOptions("cpu"), tmp_path, tmp_path, print))
    steps = ranks[0][0].lengths
    uses = Counter(length for step in steps for length in step)
    timed_steps = [steps[number] for number in timed[::2]]
    assert len(timed_steps) >= 4 and {uses[length] for step in timed_steps for length in step} == {1}
    assert min(map(sum, timed_steps)) >= 0.95 * max(map(sum, timed_steps))


@pytest.mark.parametrize("gap", [{}, {"sync/logprob_gap_mean": None}, {"sync/logprob_gap_mean": float("nan")}])
def test_unmeasured_logprob_mismatch_fails_the_bound(gap: dict[str, float | None]) -> None:
    times = {"time/step_seconds": 1.0}
    measured = {"learn/num_updates": 1.0, "sync/logprob_gap_mean": 0.01, **times}
    assert step_figures([measured, {**times, "learn/num_updates": 1.0, **gap}])["logprob_gap_max"] == float("inf")
    assert step_figures([measured, {**times, "learn/num_updates": 0.0, **gap}])["logprob_gap_max"] == 0.01
    assert step_figures([])["logprob_gap_max"] == float("inf")


@pytest.mark.parametrize(("mebibytes", "model"), [(81559, "qwen2.5-3b"), (24564, "qwen2.5-0.5b")])
def test_srt_stage_fills_the_card_and_needs_the_learner_offloaded(mebibytes: int, model: str) -> None:
    pytest.importorskip("transformers")
    overrides = gpu_faults.settings("cuda", is_tiny=False, is_wide=False)
    assert gpu_faults.largest_shape(overrides, Gpu("GPU", "1", f"{mebibytes} MiB"), 1) == model
    total = mebibytes * 2**20
    engine = sampler_memory(load_config("srt", overrides), make_shape(model, PUBLISHED[model]), device_bytes=total)
    assert engine.offloads_learner and engine.limit_bytes >= 0.71 * total


def test_eight_gpu_stage_has_the_layout_that_auto_chooses_for_qwen3_8b(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    machine = Machine.of(Hardware(gpus=8, gpu_bytes=81559 * 2**20, device=DEVICES["h100"]))
    chosen = []
    stage = ("srt", eight_gpus.SHORTENED, eight_gpus.OVERRIDES)
    for preset, sizes, overrides in ((None, PUBLISHED["qwen3-8b"], ["rollout.max_completion_tokens=32768"]), stage):
        transformers.AutoConfig.for_model(**sizes).save_pretrained(tmp_path / str(preset))
        run = resolve(
            preset,
            [*overrides, "run.dir=unused", f"model.path={tmp_path / str(preset)}", "data.train.0.path=a.jsonl"],
            machine,
            with_pilot=True,
        )
        rollout, learner = run.config.rollout, run.config.learner
        assert run.error is None and not run.config.problems(is_final=True)
        samplers = (rollout.num_samplers, rollout.tensor_parallel_size, rollout.dtype)
        chosen.append((*samplers, run.config.cluster.colocate, learner.num_ranks, learner.stage, learner.precision))
    assert chosen == [(1, 8, "bfloat16", True, 8, 2, "bfloat16")] * 2


def test_eight_gpu_stage_runs_only_on_eight_gpus() -> None:
    obstacle, gpu = STAGES["eight-gpus"].obstacle, {"memory": "81559 MiB"}
    assert not obstacle("cuda", [gpu] * 8) and "needs 8 GPUs" in obstacle("cuda", [gpu] * 4) and obstacle("cpu", [])


def test_the_page_lists_every_stage_in_order_with_its_bound() -> None:
    table = (ROOT / "docs/reference/benchmarks.md").read_text().partition("| Stage |")[2].partition("\n\n")[0]
    rows = {line.split("`")[1]: line for line in table.splitlines() if line.startswith("| `")}
    assert list(rows) == list(STAGES)
    for name, stage in STAGES.items():
        limits = [float(bound.split()[2]) for bound in stage.bounds if "checked" not in bound]
        assert "pass" in rows[name] or all(f"{limit:g}" in rows[name] for limit in limits), name
