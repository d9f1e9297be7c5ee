"""Tests of `quorum bench run` without actors: layouts, averaging, the bottleneck, advice and the chart."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from quorum.bench.results import BenchResult, compare, write_result
from quorum.bench.run import Layout, group_by_run, make_point, measure, plan_layouts
from quorum.bench.run_summary import (
    PHASES,
    Point,
    find_bottleneck,
    format_chart_page,
    format_summary,
    phase_seconds,
    read_stored_rates,
    summarize,
)
from quorum.errors import ConfigError, StageError
from quorum.orchestration.cluster.resources import make_plan
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.monitoring.metrics import TIME_PARTS
from quorum.orchestration.planning.estimate import Rates
from quorum.orchestration.planning.measured_steps import sample_run
from tests.support.timed_run import timed_run
from tests.unit.docs.pages import is_setting

ASYNC = ("rollout.max_off_policy_steps=1", "learner.importance.mode=truncate")


def point(samplers: int = 1, *, rate: float = 100.0, **phases: float) -> Point:
    """Build a point whose steps generate 1,200 tokens. `rate` is the tokens per second of one busy sampler."""
    seconds = dict.fromkeys(PHASES, 0.0) | phases
    step = sum(seconds.values())
    return Point(
        samplers=samplers,
        ranks=2,
        devices=samplers + 2,
        overrides=(),
        first_step=1,
        step_seconds=(step - 0.5, step + 0.5),
        phase_seconds=seconds,
        tokens_per_second=1200 / step,
        sampler_tokens_per_second=rate,
        learner_tokens_per_second=300.0,
        completion_tokens_mean=50.0,
        mfu=None,
    )


def summary(points: list[Point], *words: str, device: str = "cuda", is_colocated: bool = False) -> dict[str, Any]:
    return dict(summarize(load_run_config("smollm", words), points, device=device, is_colocated=is_colocated))


def counts_by_run(layouts: list[Layout]) -> list[list[int]]:
    return [[layout.num_samplers for layout in group] for group in group_by_run(layouts)]


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """Simulate a machine with 4 cores and an adjustable number of GPUs."""
    hardware = {"gpus": 0}
    monkeypatch.setattr("quorum.orchestration.cluster.resources._num_local_gpus", lambda: hardware["gpus"])
    monkeypatch.setattr("quorum.orchestration.setup.machine.usable_cores", lambda: 4)
    return hardware


def test_one_run_measures_all_counts_starting_with_the_largest(machine: dict[str, int]) -> None:
    assert counts_by_run(plan_layouts("demo", [], [1, 2, 4])) == [[4, 2, 1]]
    assert counts_by_run(plan_layouts("demo", [], [])) == [[2]], "the default is the configuration's own count"


def test_counts_that_get_different_cores_use_separate_runs(machine: dict[str, int]) -> None:
    layouts = plan_layouts("smollm", [], [1, 2, 4, 8])
    assert [layout.config.cluster.cpus_per_sampler for layout in layouts] == [1, 1, 2, 4]
    assert counts_by_run(layouts) == [[8, 4], [2], [1]]


def test_colocated_ranks_grow_with_the_samplers(machine: dict[str, int]) -> None:
    machine["gpus"] = 8
    layouts = plan_layouts("smollm", ["rollout.tensor_parallel_size=2"], [1, 2])
    assert [(one.config.cluster.colocate, one.config.learner.num_ranks) for one in layouts] == [(True, 4), (True, 2)]
    assert counts_by_run(layouts) == [[2], [1]]


def test_ranks_on_separate_gpus_keep_the_count_that_training_would_choose(machine: dict[str, int]) -> None:
    machine["gpus"] = 8
    layouts = plan_layouts("smollm", ASYNC, [1, 2])
    assert [layout.config.learner.num_ranks for layout in layouts] == [6, 6]
    assert counts_by_run(layouts) == [[2, 1]]


def test_guard_actions_trackers_uploads_and_autoscaling_are_turned_off(machine: dict[str, int]) -> None:
    words = ["report.sinks=[wandb]", "run.copy_to=file:///copy", "rollout.autoscale={min_samplers: 2, max_samplers: 4}"]
    words += ["evaluation.every_steps=2", "checkpoint.keep_best=2", "guard.on_alarm=[rollback]"]
    [layout] = plan_layouts("demo", [*words, "rollout.min_samplers=2"], [1])
    config = layout.config
    assert not (config.report.sinks or config.run.copy_to or config.rollout.autoscale or config.guard.actions)
    assert config.evaluation.data and layout.job.guard.actions


@pytest.mark.parametrize(
    ("words", "wanted"),
    [
        (["rollout.fleet=[{num_samplers: 2}]"], "--samplers cannot be used, because the setting rollout.fleet"),
        (["run.mode=train_only", "data.groups=other"], "train_only has no samplers"),
    ],
)
def test_samplers_that_cannot_be_varied_are_refused(machine: dict[str, int], words: list[str], wanted: str) -> None:
    with pytest.raises(ConfigError, match=wanted):
        plan_layouts("smollm", words, [1, 2])


def step_metrics(rollout: float, learn: float, rate: float) -> dict[str, float]:
    times = dict.fromkeys(PHASES, 0.0) | {"rollout": rollout, "learn": learn, "step": rollout + learn}
    return {f"time/{name}_seconds": seconds for name, seconds in times.items()} | {
        "rollout/tokens_per_second": rate,
        "rollout/num_samplers": 2.0,
        "rollout/num_lost": 0.0,
        "rollout/num_groups": 8.0,
        "rollout/completion_tokens_mean": 10.0,
    }


@pytest.mark.parametrize(("words", "tokens"), [((), 100 + 150), (ASYNC, 200 + 300)])
def test_throughput_is_all_tokens_over_all_step_time(words: tuple[str, ...], tokens: int) -> None:
    config = load_run_config("demo", ["cluster.device=cpu", *words])
    made = make_point(Layout(config, ()), make_plan(config), 1, [step_metrics(1, 1, 100), step_metrics(3, 3, 50)])
    assert made.tokens_per_second == tokens / 8
    assert (made.phase_seconds["rollout"], made.devices, made.mfu) == (2.0, 4, None)


@pytest.mark.parametrize("fault", [{"rollout/num_lost": 1.0}, {"rollout/num_samplers": 1.0}])
def test_step_with_a_missing_sampler_is_not_reported_as_a_measurement(fault: dict[str, float]) -> None:
    config = load_run_config("demo", ["cluster.device=cpu"])
    with pytest.raises(StageError, match="Step 2 cannot be used .* \\(expected 2\\)"):
        make_point(Layout(config, ()), make_plan(config), 1, [step_metrics(1, 1, 100) | fault])


def test_efficiency_is_relative_to_linear_scaling_from_the_smallest_count() -> None:
    small, large = summary([point(4, rollout=2, learn=4), point(2, rollout=4, learn=4)])["points"]
    assert (small["samplers"], small["scaling_efficiency"], small["tokens_per_second_per_device"]) == (2, 1.0, 37.5)
    assert (large["step_seconds"], large["tokens_per_second"], large["scaling_efficiency"]) == (6.0, 200.0, 0.6667)


@pytest.mark.parametrize(
    ("phases", "is_async", "wanted"),
    [
        ({"rollout": 2.0, "learn": 5.0}, False, "learn"),
        ({"rollout": 2.0, "learn": 5.0}, True, "rollout"),
        ({"rollout": 0.1, "learn": 5.0}, True, "learn"),
        ({"rollout": 2.0, "learn": 1.0, "sync": 4.0}, True, "sync"),
    ],
)
def test_asynchronous_learner_that_waits_is_limited_by_rollout(
    phases: dict[str, float], is_async: bool, wanted: str
) -> None:
    assert find_bottleneck(point(**phases), is_async=is_async) == wanted


def test_the_host_is_the_bottleneck_if_it_takes_a_quarter_of_the_step() -> None:
    usual = point(rollout=8.0, learn=12.0)
    assert summary([replace(usual, host_wait_seconds=2.0)])["bottleneck"] == "learn"
    figures = summary([replace(usual, host_wait_seconds=7.0)])
    assert figures["bottleneck"] == "host" and "waits 7" in format_summary(figures)


@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize(("device", "is_colocated"), [("cpu", False), ("cuda", False), ("cuda", True)])
def test_advice_for_every_bottleneck_names_existing_settings(phase: str, device: str, is_colocated: bool) -> None:
    words = ("learner.lora.rank=8", "learner.gradient_checkpointing=true") if device == "cuda" else ()
    figures = summary([point(**{phase: 5.0})], *words, device=device, is_colocated=is_colocated)
    named = re.findall(r"\b[a-z]+(?:\.[a-z_]+)+", " ".join(figures["advice"]))
    assert figures["bottleneck"] == phase
    assert named and [name for name in named if not is_setting(name)] == []


def test_more_samplers_are_advised_only_while_they_still_help() -> None:
    scaling = summary([point(1, rollout=12), point(2, rollout=6)])
    flat = summary([point(1, rollout=12), point(2, rate=55, rollout=11)])
    assert scaling["advice"] == ["Raise rollout.num_samplers above 2."]
    assert "only 1.10 times as fast" in flat["advice"][0] and "rollout.prompts_per_step" in flat["advice"][0]


def test_asynchronous_training_is_advised_only_where_the_phases_can_overlap(tmp_path: Path) -> None:
    measured = replace(point(rollout=10, learn=5), sample=sample_run(timed_run(tmp_path / "run")))

    def is_advised(*words: str, **layout: Any) -> bool:
        words += ("run.num_steps=100", "rollout.max_completion_tokens=1024")
        figures = json.loads(json.dumps(summary([measured], *words, **layout)))
        assert Rates.model_validate(figures["rates"]).length_limit.tokens == 112
        assert "rollout.max_completion_tokens=112" in format_chart_page(figures, "title", "machine")
        return "max_off_policy_steps=1" in format_summary(figures)

    assert is_advised()
    assert not (is_advised(*ASYNC) or is_advised(is_colocated=True) or is_advised(device="cpu"))


def test_table_and_chart_show_every_point_and_mfu_only_if_known() -> None:
    points = [point(1, rollout=8, learn=4), point(2, rollout=4, learn=4, sync=2)]
    head, first, second = format_summary(summary(points)).splitlines()[:3]
    assert "MFU" not in head and first.split()[-3:] == ["100.0", "33.3", "100%"] and second.split()[-1] == "60%"
    html = format_chart_page(summary([replace(one, mfu=0.41) for one in points]), "<my>.yaml", "a machine")
    assert "measured, samplers 2: 120" in html and "linear scaling, samplers 2: 200" in html
    assert "41.0%" in html and "<my>" not in html


def test_comparison_judges_throughput_and_step_time_of_each_count() -> None:
    def stored(learn: float) -> dict[str, Any]:
        return BenchResult("run", summary([point(1, rollout=8), point(2, rollout=4, learn=learn)]), 0, 2).document()

    assert compare(stored(4.0), stored(4.4), 0.1)[1] == []
    assert compare(stored(4.0), stored(6.0), 0.1)[1] == ["tokens_per_second_2", "step_seconds_2"]


@pytest.mark.parametrize("stores_batch", [True, False])
def test_baseline_with_another_batch_is_compared_per_prompt(stores_batch: bool) -> None:
    def stored(prompts: int, seconds: float, length: float = 50.0) -> dict[str, Any]:
        rate = prompts * 8 * length / seconds
        measured = replace(point(rollout=seconds), tokens_per_second=rate, completion_tokens_mean=length)
        return BenchResult("run", summary([measured], f"rollout.prompts_per_step={prompts}"), 0, 2).document()

    baseline = stored(16, 10.0)
    if not stores_batch:
        del baseline["figures"]["prompts_per_step"]
    text, worse = compare(baseline, stored(64, 40.0), 0.1)
    assert worse == [] and "step times by 4." in text
    assert compare(baseline, stored(64, 48.0), 0.1)[1] == ["tokens_per_second_1", "step_seconds_1"]
    assert "step_seconds_1" in compare(baseline, stored(8, 8.0), 0.1)[1], "a smaller batch must not hide a regression"
    text, worse = compare(baseline, stored(16, 20.0, length=100.0), 0.1)
    assert worse == ["step_seconds_1"] and "another batch" not in text


def test_result_of_a_job_is_read_from_its_log_with_the_clusters_machine() -> None:
    workload = {"config": "my.yaml", "samplers": [1]}
    remote = BenchResult("run", summary([point(rollout=8)]), 3, 2, workload, "the head node", {"ray": "9"})
    assert BenchResult.from_output(f"progress\n{remote}\nmore\n", "run", workload).document() == remote.document()
    for log in ("progress\n", str(remote)[:40]):
        with pytest.raises(StageError, match="no complete RESULT line"):
            BenchResult.from_output(log, "run", workload)


def test_stored_result_holds_rates_per_sampler_and_per_rank(tmp_path: Path) -> None:
    path = tmp_path / "result.json"
    write_result(path, BenchResult("run", summary([point(rollout=8), point(2, rate=90, rollout=4, sync=1)]), 0, 2))
    rates = {"sampler_tokens_per_second": 90, "learner_tokens_per_second": 150, "mean_completion_tokens": 50}
    assert read_stored_rates(path) == rates | {"sync_seconds": 1, "tensor_parallel_size": 1}
    write_result(path, BenchResult("run", summary([replace(point(rollout=8), learner_tokens_per_second=None)]), 0, 2))
    with pytest.raises(ConfigError, match="without sampler and learner rates"):
        read_stored_rates(path)
    path.write_text(json.dumps(rates))
    assert read_stored_rates(path) is None


def test_later_run_is_refused_before_the_first_one_starts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(config: object) -> None:
        raise AssertionError("a run started before all runs were checked")

    monkeypatch.setattr("quorum.bench.run.group_by_run", lambda layouts: [[layout] for layout in layouts])
    monkeypatch.setattr("quorum.bench.run.training_loop", start)
    (tmp_path / "samplers-1").mkdir()
    (tmp_path / "samplers-1/notes.txt").touch()
    with pytest.raises(ConfigError, match="samplers-1"):
        measure("demo", [f"model.path={tmp_path / 'absent'}"], [1, 2], steps=1, warm_up=0, keep=tmp_path)


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_one_measurement_shows_that_the_longest_completion_limits_rollout(device: str) -> None:
    cost = {"pass_seconds": 0.01, "token_seconds": 1e-6, "longest_completion_tokens": 1000.0}
    measured = replace(point(2, rollout=10, learn=1), cost=cost, batch_fill=0.125)
    figures = summary([measured], "rollout.max_completion_tokens=1000", device=device)
    [advice] = figures["advice"]
    assert "cannot help" in advice and "(1,000 tokens) alone takes 10.0 s" in advice
    assert ("rollout.tensor_parallel_size" in advice) == (device == "cuda")
    assert cost.items() <= figures["rates"].items() and "12.5%" in format_summary(figures)


def test_samplers_that_would_get_no_group_are_not_advised() -> None:
    [advice] = summary([point(4, rollout=10)], "rollout.prompts_per_step=4")["advice"]
    assert "cannot help" in advice and "rollout.dispatch.split_groups=spread" in advice


def test_ranks_leave_room_for_the_most_samplers_within_the_given_gpus(machine):
    machine["gpus"] = 16
    layouts = plan_layouts("smollm", [*ASYNC, "cluster.num_gpus=8"], [2, 4])
    assert [layout.config.learner.num_ranks for layout in layouts] == [4, 4]


def test_a_benchmarks_phases_include_the_whole_handover() -> None:
    row = {f"time/{part}_seconds": 1.0 for part in TIME_PARTS}
    assert sum(phase_seconds(row, phase) for phase in PHASES) == len(TIME_PARTS)
