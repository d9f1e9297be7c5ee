"""Tests of `quorum bench run --tune` without actors: the candidates, the search, the budget and the noise test."""

from __future__ import annotations

import json
import math
import random
from dataclasses import replace
from itertools import product

import pytest

from quorum.bench.tune import Tuner, _search_space, format_tuning
from quorum.bench.tune_candidates import TUNED, SearchSpace
from quorum.bench.tune_speedup import speedup_interval, timing_of
from quorum.configs.identity import result_differences
from quorum.configs.sections import changed
from quorum.errors import StageError
from quorum.learner.batching import plan_step
from quorum.orchestration.cluster.resources import make_plan
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.planning.estimate import Planner
from quorum.orchestration.planning.fit_suggestions import Hardware, memory_shortfalls
from quorum.orchestration.planning.layout import num_gpus
from quorum.orchestration.planning.shape import find_device
from quorum.orchestration.setup.checked_run import check_run
from quorum.types import TrainingBatch
from tests.support.builders import make_group, make_prompt, make_receipt, make_scored
from tests.support.defaults import DEFAULTS
from tests.support.integration.run_helpers import ROOT
from tests.support.kinds import others
from tests.support.published_models import shape_of

POOR = ("learner.gradient_checkpointing=true", "learner.max_tokens_per_micro_batch=64", "learner.zero_stage=3")
H100S = Hardware(gpus=16, gpu_bytes=80e9, device=find_device("h100"))


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    monkeypatch.setattr("quorum.orchestration.cluster.resources._num_local_gpus", lambda: 0)
    monkeypatch.setattr("quorum.bench.tune_candidates.usable_cores", lambda: 4)
    monkeypatch.setattr("quorum.bench.tune_candidates.memory_bytes", lambda: (200e9, 200e9))


def on_cpus(*words):
    config = load_run_config("demo", words)
    return SearchSpace(config, make_plan(config), shape_of("Qwen/Qwen2.5-Math-1.5B"), 24)


def on_gpus(*words):
    config = load_run_config("srt", ["rollout.num_samplers=4", "learner.num_ranks=4", *words])
    plan = make_plan(config, with_learner=config.run.mode == "train", cluster={"CPU": 200, "GPU": 16})
    return SearchSpace(config, plan, shape_of(config.model.path), 200, H100S, [{"CPU": 100, "GPU": 8}] * 2)


def candidates(space):
    guesses = space.first_guesses(600)
    return guesses + [one for near in (space.base, guesses[0]) for one in space.neighbors(near, is_learner_slower=True)]


def timing(rollout=5.0, learn=5.0, tokens=1000, longest=100, skipped=0.0):
    times = {"step": rollout + learn, "rollout": rollout, "learn": learn, "sync": 0.0}
    row = {f"time/{name}_seconds": value for name, value in times.items()}
    row |= {"rollout/num_generated_tokens": tokens, "rollout/completion_tokens_max": longest}
    row |= {"rollout/completion_tokens_mean": 20, "learn/num_tokens": tokens, "learn/skipped_token_share": skipped}
    return timing_of([row])


def tuned(step_seconds, budget=1e5):
    """Tune on a virtual clock. `step_seconds` maps a configuration and the number of its earlier trials to a time."""
    left, seen = [budget], []

    def measure(config, limit):
        seen.append(config)
        step = step_seconds(config, seen.count(config) - 1)
        left[0] -= min(limit, 30 + 4 * step)
        if 30 + 4 * step > limit:
            raise TimeoutError("Too slow.")
        return timing(step / 2, step / 2)

    figures = Tuner(on_cpus(*POOR), measure, lambda: left[0]).run()
    assert left[0] >= 0
    return json.loads(json.dumps(figures))


def two_ranks_are_best(config, _):
    return 10 + 20 * config.learner.gradient_checkpointing + 3 * abs(config.learner.num_ranks - 2)


def test_search_improves_on_its_first_guess():
    figures = tuned(two_ranks_are_best)
    assert (figures["verdict"], figures["speedup"]) == ("faster", pytest.approx(3))
    assert two_ranks_are_best(load_run_config("demo", [*POOR, *figures["best_overrides"]]), 0) == 10
    assert [trial["purpose"] for trial in figures["trials"][-3:]] == ["confirm", "baseline", "confirm"]
    assert "A step is 3.00 times as fast" in format_tuning(figures)


def test_lucky_trial_of_the_search_is_not_reported_as_a_gain():
    figures = tuned(lambda config, earlier: 5 if config.learner.num_ranks == 1 and not earlier else 10 + earlier / 10)
    assert max(trial["speedup"] for trial in figures["trials"]) == 2
    assert (figures["verdict"], figures["speedup"], figures["best_overrides"]) == ("no gain", 1, [])
    assert "within the noise" in format_tuning(figures)


@pytest.mark.parametrize("hangs", [False, True])
def test_search_survives_failing_candidates(hangs):
    def step_seconds(config, earlier):
        if config.learner.stage == 3:
            return two_ranks_are_best(config, earlier)
        if hangs:
            return math.inf
        raise StageError("Out of memory.")

    figures = tuned(step_seconds, budget=2000)
    assert figures["speedup"] == pytest.approx(3) and "Trial 2 failed" in format_tuning(figures)


def test_winner_that_fails_when_repeated_is_replaced_by_the_runner_up():
    figures = tuned(lambda one, earlier: math.inf if (s := two_ranks_are_best(one, 0)) == 10 and earlier else s)
    assert figures["speedup"] == pytest.approx(30 / 13) and "learner.num_ranks=1" in figures["best_overrides"]


@pytest.mark.parametrize(("budget", "verdict"), [(160, "no gain"), (400, "unconfirmed"), (600, "faster")])
def test_short_budget_is_kept_and_reported(budget, verdict):
    figures = tuned(two_ranks_are_best, budget)
    assert figures["verdict"] == verdict and "Raise --budget" in format_tuning(figures)
    assert (figures["speedup"] > 1) == (verdict == "faster")


def test_budget_below_one_trial_is_an_error():
    with pytest.raises(StageError, match=r"could not be measured.*Raise --budget"):
        tuned(two_ranks_are_best, 100)


@pytest.mark.parametrize("repeats", [2, *others(4)])
def test_interval_covers_the_true_speedup_in_95_percent_of_cases(repeats):
    rng = random.Random(0)

    def runs(seconds):
        return [timing(seconds * rng.lognormvariate(0, 0.1), 0) for _ in range(repeats)]

    intervals = [speedup_interval(runs(12), runs(10)) for _ in range(600)]
    assert 0.92 < sum(one.low < 1.2 < one.high for one in intervals) / len(intervals) < 0.98


@pytest.mark.parametrize(
    "lighter",
    [
        timing(4, 4, tokens=800),
        timing(rollout=2.5, longest=50),
        timing(learn=2.5, skipped=0.5),
        timing(tokens=1300),  # More tokens can be free, if fixed costs dominate.
    ],
)
def test_difference_in_work_is_no_gain(lighter):
    found = speedup_interval([timing()] * 2, [lighter] * 2)
    assert found.low - 1e-9 <= 1 <= found.high + 1e-9


def test_real_gain_is_found_despite_a_difference_in_work():
    found = speedup_interval([timing()] * 2, [timing(2.75, 2.75, tokens=1100)] * 2)
    assert found.value == pytest.approx(2) and found.low > 1.8


def test_candidates_change_exactly_the_listed_settings_and_none_that_affects_results():
    slow = ("learner.offload=optimizer", "learner.fused_kernels=false", "learner.lora.rank=8")
    slow += ("rollout.engine.options={enforce_eager: true, max_num_seqs: 2}",)
    names = set()
    for space in (on_cpus(*POOR, "rollout.dispatch.max_completions_per_sampler=16"), on_gpus(*slow)):
        for config in candidates(space):
            names |= space.changes(config).keys()
            assert not result_differences(space.base, config)
            assert load_run_config(space.base, space.overrides(config)).model_dump() == config.model_dump()
    assert names == TUNED
    assert not space.allows(changed(space.base, {"sync.kv_cache": "keep"}))


def test_tuned_learner_settings_keep_the_loss_weights_and_the_sample_that_sets_the_learning_rate():
    groups = [
        make_group([[5 + j] * (20 + i) for j in range(4)], group_id=i, prompt=make_prompt(i, [3 + i] * 90))
        for i in range(12)
    ]
    scored = [make_scored(group, [1, 1, 1, i % 2]) for i, group in enumerate(groups)]
    batch = TrainingBatch(step=0, branch=0, groups=tuple(groups), receipts=tuple(map(make_receipt, scored)))
    base = load_run_config("demo", ["learner.max_update_kl=0.01", "learner.updates_per_step=2"])

    def trained(**learner):
        plan = plan_step(batch, changed(base, {"learner": changed(base.learner, learner)}))[0]
        updates = [(one.positions, one.num_tokens, one.kl_sample.rows) for one in plan.updates]
        return plan.table.loss_weights.tolist(), updates

    for ranks, stage, tokens in product((1, 3), (0, 3), (64, 2048)):
        assert trained(num_ranks=ranks, zero_stage=stage, max_tokens_per_micro_batch=tokens) == trained()
    assert trained(sequence_parallel_size=2) != trained() and "learner.sequence_parallel_size" not in TUNED


@pytest.mark.parametrize("device", [H100S.device, *others(None)])
def test_gpu_candidates_fit_on_the_same_gpus_and_start_with_the_planners_best(device):
    space = replace(on_gpus(), hardware=replace(H100S, device=device))
    found, planner = candidates(space), Planner(space.shape, replace(H100S, gpus=8), mean_tokens=600)
    assert all(num_gpus(one) <= 8 and not memory_shortfalls(one, space.shape, H100S) for one in found)
    assert replace(space, hardware=None).first_guesses(600)[0].cluster.colocate
    assert planner.step(found[0]).seconds <= 1.05 * planner.fastest_layout(space.base)[1].seconds


@pytest.mark.parametrize(
    ("word", "kept"),
    [
        ("rollout.engine.options.quantization=fp8", "rollout.tensor_parallel_size"),
        *others(
            ("rollout.autoscale.max_samplers=6", "cluster.colocate"),
            ("rollout.max_off_policy_steps=1", "cluster.colocate"),
            ("rollout.fleet=[{num_samplers: 4}]", "rollout.num_samplers"),
            ("run.mode=rollout_only", "learner."),
        ),
    ],
)
def test_candidates_keep_what_another_setting_depends_on(word, kept):
    space = on_gpus(word, "learner.importance.mode=truncate")
    names = {name for one in candidates(space) for name in space.changes(one)}
    assert names and not any(name.startswith(kept) for name in names)


def test_cpu_candidates_stay_within_the_cluster():
    space = replace(on_cpus(), nodes=[{"CPU": 3}, {"CPU": 4}])
    assert max(make_plan(one).total_cpus for one in candidates(space)) == 7
    assert max(make_plan(one).total_cpus for one in candidates(replace(space, nodes=[{"CPU": 6}]))) == 5


@pytest.mark.slow
@pytest.mark.parametrize("preset", [DEFAULTS, "replication"], ids=["defaults", "replication"])
def test_training_with_the_printed_overrides_gets_the_candidate(tmp_path, preset):
    (tmp_path / "p.jsonl").write_text("\n".join(json.dumps({"prompt": f"1+{n}"}) for n in range(40)))
    words = [f"run.dir={tmp_path}/run", f"model.path={ROOT}/data/demo/base", f"data.train.0.path={tmp_path}/p.jsonl"]
    words += [
        "data.max_prompt_tokens=24",
        "rollout.max_completion_tokens=24",
        f"evaluation.data.0.path={tmp_path}/p.jsonl",
    ]
    space, _ = _search_space(preset, words)
    config = next(one for one in candidates(space) if one.learner.num_ranks == 2)
    assert check_run(preset, [*words, *space.overrides(config)], None).config.model_dump() == config.model_dump()


@pytest.mark.parametrize(("dtype", "is_allowed"), [("bfloat16", True), ("float16", False)])
def test_lower_zero_stage_must_suit_dithering_at_the_default_precision(dtype, is_allowed):
    words = ["model.path=unused", "data.train.0.path=unused.jsonl", f"rollout.dtype={dtype}"]
    space = replace(on_gpus(), base=load_run_config(DEFAULTS, words), hardware=None)
    assert space.allows(changed(space.base, {"learner.zero_stage": 1})) == is_allowed


@pytest.mark.parametrize("width", [1, 2])
def test_hanging_baseline_names_tensor_parallelism_if_it_is_on(width):
    def hang(*_):
        raise TimeoutError("Too slow.")

    with pytest.raises(StageError) as caught:
        Tuner(on_gpus(f"rollout.tensor_parallel_size={width}"), hang, lambda: 0.0).run()
    assert ("rollout.tensor_parallel_size=1" in str(caught.value)) == (width > 1)
