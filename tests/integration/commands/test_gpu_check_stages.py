"""Runs stages of `make gpu-check` on CPUs, with tiny models."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from quorum.bench.gpu.stage import is_met
from quorum.bench.gpu.stages import STAGES
from tests.support.integration.run_helpers import ROOT

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1200)]


def figures_of(stage: str, folder: Path) -> dict[str, Any]:
    options = ["--device=cpu", "--tiny", f"--only={stage}", f"--out={folder / 'result.json'}"]
    env = os.environ | {"XDG_CACHE_HOME": str(folder / "cache")}
    subprocess.run([sys.executable, "-m", "quorum.bench.gpu_check", *options], cwd=ROOT, env=env, timeout=1150)
    entry = json.loads((folder / "result.json").read_text())["stages"][stage]
    assert entry["outcome"] == "passed", entry["output_tail"]
    return entry["figures"]


def test_first_run_keeps_the_default_updates_and_exports_its_model(tmp_path: Path) -> None:
    figures = figures_of("first-run", tmp_path)
    assert (figures["num_updates"], figures["num_restarts"], figures["num_exported_weight_files"]) == (12, 0, 1)
    assert figures["logprob_gap_max"] < 0.01  # The default is bfloat16 on a CPU that has it.
    assert 0 < figures["start_share_of_run"] < 1


def test_recovery_stops_resumes_and_loses_one_sampler(tmp_path: Path) -> None:
    figures = figures_of("recovery", tmp_path)
    assert figures["steps_after_resume"] >= 1
    assert (figures["killed_samplers"], figures["unplanned_restarts"]) == (1, 0)


def test_cluster_meets_its_bounds_on_cpus(tmp_path: Path) -> None:
    figures = figures_of("cluster", tmp_path)
    assert [bound for bound in STAGES["cluster"].bounds if not is_met(bound, figures)] == []


@pytest.mark.parametrize(("stage", "updates"), [("beside-trl", 4), ("8b-beside-trl", 1)])
def test_both_trainers_are_timed_and_quorum_saves_no_checkpoint(tmp_path: Path, stage: str, updates: int) -> None:
    figures = figures_of(stage, tmp_path)
    assert (figures["trl_updates"], figures["num_updates"]) == (updates, 3 * updates)
    assert figures["over_trl"] == pytest.approx(figures["trl_step_seconds"] / figures["step_seconds"])
    assert figures["trl_rollout_seconds"] + figures["trl_learn_seconds"] < figures["trl_step_seconds"]
    assert figures["tokens"] == 32 * figures["completion_tokens_mean"]
    assert figures["trl_tokens"] == 32 * figures["trl_completion_tokens_mean"]
    assert "checkpoint: after" not in (tmp_path / f"result.logs/{stage}/quorum.log").read_text()


def test_engine_rate_times_the_sampler_and_plain_vllm(tmp_path: Path) -> None:
    figures = figures_of("engine-rate", tmp_path)
    assert figures["over_vllm"] == pytest.approx(figures["tokens_per_second"] / figures["vllm_tokens_per_second"])


def test_engine_start_times_each_way_to_start(tmp_path: Path) -> None:
    figures = figures_of("engine-start", tmp_path)
    assert len(figures) == 6 and min(figures.values()) > 0
