"""Tests of the layout that Quorum chooses on several GPUs, and of the published comparisons."""

from __future__ import annotations

import re

import pytest

from quorum.bench.components.scale_layouts import compare_auto
from quorum.configs.identity import config_identity_hash
from quorum.configs.load import load_config
from quorum.configs.sections import changed
from quorum.orchestration.planning.capacity import gpu_limit
from quorum.orchestration.planning.estimate import Planner, faster_layout
from quorum.orchestration.planning.fit_suggestions import Hardware
from quorum.orchestration.planning.layout import num_gpus
from quorum.orchestration.planning.shape import find_device
from quorum.orchestration.setup.choosers.draft import Draft
from quorum.orchestration.setup.choosers.hardware import choose_gpu_layout
from quorum.orchestration.setup.choosers.memory import choose_memory_settings
from quorum.orchestration.setup.choosers.speed import choose_fastest_layout
from quorum.orchestration.setup.machine import Machine
from scripts.published_runs import RUNS, read_runs, score, table
from tests.support.defaults import DEFAULTS
from tests.support.kinds import others
from tests.support.published_models import shape_of
from tests.unit.docs.pages import ROOT, read_page

SEVEN_B, SMALL = "Qwen/Qwen2.5-Math-7B", "Qwen/Qwen2.5-Math-1.5B"
WORK = ("model.path=unused", "data.train.0.path=unused.jsonl", "rollout.max_completion_tokens=3072")


def planner_for(model=SEVEN_B, gpus=8, device="h100", mean=None, **hardware):
    sheet = find_device(device)
    room = Hardware(gpus=gpus, gpu_bytes=1e9 * sheet.memory_gb, device=sheet, **hardware)
    return Planner(shape_of(model), room, mean_tokens=mean)


def laid_out(config, planner):
    """Return the configuration with the chosen layout, which must fit and keep the training and the GPUs."""
    draft = Draft(config, Machine.of(planner.hardware))
    draft.limit = gpu_limit(planner.shape, planner.hardware, "train")
    choose_gpu_layout(draft)
    choose_memory_settings(draft)
    before = draft.config
    choose_fastest_layout(draft)
    after = draft.config
    assert draft.limit.fits(after) and num_gpus(after) == num_gpus(before)
    assert config_identity_hash(after) == config_identity_hash(before)
    return after


@pytest.mark.parametrize(
    ("hardware", "given", "expected"),
    [
        ({}, "", (2, 4, 2)),
        ({"nvlink_gpus": 1}, "", (8, 1, 2)),
        ({}, "rollout.tensor_parallel_size=1 learner.zero_stage=3", (8, 1, 3)),
        ({}, "rollout.num_samplers=2 learner.num_ranks=6", (2, 1, 2)),
        *others(
            ({}, "run.safe_mode=always", (8, 1, 2)),
            ({}, "rollout.min_samplers=4", (4, 2, 2)),
            ({"model": SMALL}, "rollout.prompts_per_step=128", (8, 1, 2)),
            ({"model": SMALL, "device": "h100-pcie"}, "learner.max_tokens_per_micro_batch=4096", (8, 1, 0)),
            ({"model": "Qwen/Qwen2.5-14B"}, "", (1, 8, 2)),
        ),
    ],
)
def test_the_layout_follows_the_hardware_and_keeps_the_users_settings(hardware, given, expected):
    found = laid_out(load_config(DEFAULTS, [*WORK, *given.split()]), planner_for(**hardware))
    assert (found.rollout.num_samplers, found.rollout.tensor_parallel_size, found.learner.zero_stage) == expected


def test_the_zero_stage_keeps_dithering_out_of_the_samplers_weights():
    config = load_config(DEFAULTS, [*WORK, "learner.max_tokens_per_micro_batch=4096", "rollout.dtype=float16"])
    assert laid_out(config, planner_for(SMALL, device="h100-pcie")).learner.zero_stage == 2


@pytest.mark.slow
def test_the_readmes_layouts_are_fast_and_its_scaled_run_gains(tmp_path):
    readme, path = (ROOT / "README.md").read_text("utf-8"), tmp_path / "my.yaml"
    path.write_text(readme.partition("# my.yaml\n")[2].partition("```")[0])
    words, count, comment = re.search(r"my.yaml (.*)\nquorum scale .* --samplers (\d+)(.*)", readme).groups()
    for gpus, overrides in ((4, []), (6, words.split())):
        planner = planner_for(SMALL, gpus)
        config = laid_out(load_config(path, overrides), planner)
        assert faster_layout(config, planner.shape, planner.hardware) is None
    before, after = (
        planner.step(one).seconds for one in (config, changed(config, {"rollout.num_samplers": int(count)}))
    )
    assert before > 1.2 * after and f"{before:.0f} s before, {after:.0f} s after" in comment


@pytest.mark.slow
def test_auto_is_clearly_faster_than_one_sampler_per_gpu_in_simulation():
    assert compare_auto(load_config("srt"), planner_for(mean=900), range(1, 2))["auto_speedup"] >= 1.35


@pytest.mark.slow
def test_the_planner_predicts_most_published_figures_as_the_manual_shows():
    fitted, held_out = read_runs(RUNS), read_runs(RUNS.with_stem("published-runs-held-out"))
    close, total = map(int, score(fitted).split(" of "))
    assert close >= 0.8 * total
    page = read_page("results/speed-and-memory.md")
    assert table(fitted) in page and score(fitted) in page and score(held_out) in page
