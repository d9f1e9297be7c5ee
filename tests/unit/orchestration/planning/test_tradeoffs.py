"""Advice on faster settings that change training: valid overrides, correct savings, and silence without evidence."""

import json
from dataclasses import replace

import numpy as np
import pytest

from quorum.analysis.report.report import story, write_report
from quorum.configs.sections import changed
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.planning.measured_steps import GroupLengths, MeasuredSteps, run_tradeoffs, sample_run
from quorum.orchestration.planning.tradeoffs import more_staleness, more_updates, shorter_limit
from tests.support.builders import run_config
from tests.support.defaults import DEFAULTS
from tests.support.timed_run import METRICS, timed_run


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    rollout = {"prompts_per_step": 8, "num_samplers": 4, "dispatch": {"split_groups": "never"}}
    return timed_run(tmp_path_factory.mktemp("timed") / "run", cluster={"device": "cuda"}, rollout=rollout)


def predicted(run, metrics=None, settings=None):
    """Return the time of the mildest advised change of each kind."""
    steps = replace(sample_run(run), rows=[METRICS | (metrics or {})])
    found = steps.tradeoffs(changed(run.config, settings or {}), can_overlap=True)
    return {one["kind"]: one["seconds"] for one in reversed(found)}


@pytest.mark.parametrize(
    ("words", "missing"),
    [
        ("learner.old_logprobs=current", ""),
        ("learner.old_logprobs=rollout", ""),
        ("rollout.top_p=0.9", "staleness"),
        ("rollout.engine.options.quantization=fp8", ""),
        ("cluster.colocate=true sync.backend=ipc", ""),
        ("rollout.max_off_policy_steps=1 learner.importance.mode=mask", ""),
        ("learner.updates_per_step=8", "updates"),
        ("learner.updates_per_step=4 learner.epochs_per_step=2", ""),
        ("learner.schedule=cosine learner.decay_updates=30 run.num_steps=30", ""),
        ("learner.loss=policy_gradient", "updates"),
        ("run.mode=rollout_only", "updates staleness"),
    ],
)
def test_overrides_load_and_keep_the_prompts_per_update(run, words, missing):
    config = load_run_config("srt", words.split())
    limit = sample_run(run).length_limit(config)
    changes = [*more_updates(config), *[*more_staleness(config)][:1], *shorter_limit(config, limit)]
    assert {one.kind for one in changes} == {"updates", "staleness", "length"} - set(missing.split())
    for change in changes:
        after = load_run_config("srt", [*words.split(), *change.overrides])
        assert after.model_dump() == changed(config, change.values).model_dump()
        assert len({one.rollout.prompts_per_step / one.learner.updates_per_step for one in (config, after)}) == 1
        assert after.run.num_steps == config.run.num_steps // change.num_steps
        assert after.evaluation_completion_tokens == config.evaluation_completion_tokens


def test_savings_follow_from_the_tail_the_update_and_the_sync(run):
    kept = (16 * 3 + 1500 + 112) / (16 * 3 + 1500 + 1000)
    wanted = {"updates": (10 + 1) / 4 + 5, "staleness": (10 + 5) / 2 + 1, "length": 1.12 + 5 * kept + 1}
    assert predicted(run) == pytest.approx(wanted, rel=0.01)
    assert predicted(run, {"rollout/pass_seconds": 0.03}) == pytest.approx(wanted, rel=0.01), "the clock decides"


def test_extra_forward_pass_unexplained_time_and_full_batches_reduce_the_saving(run):
    assert predicted(run, settings={"rollout.top_p": 0.9})["updates"] == pytest.approx(11 / 4 + 5 * 4 / 3, rel=0.01)
    assert predicted(run, {"rollout/pass_seconds": 0.004})["updates"] == pytest.approx(5 / 4 + 6 + 5, rel=0.01)
    for limit in ("rollout/batch_fill_share", "rollout/cache_used_share"):
        assert predicted(run, {"rollout/batch_size_mean": 5, limit: 5 / 16})["updates"] > 9


def test_run_without_a_fitted_cost_is_promised_no_gain_from_larger_batches(run):
    assert predicted(run, {"rollout/pass_seconds": None}).keys() == {"staleness", "length"}


def test_negligible_savings_are_not_advised(run):
    assert predicted(run, {"time/step_seconds": 200.0}) == {}
    assert predicted(run, settings={"run.num_steps": 4}) == {}


def test_learner_that_never_waits_needs_no_more_staleness(run):
    settings = {"rollout.max_off_policy_steps": 1, "learner.old_logprobs": "rollout"}
    assert "staleness" in predicted(run, {"time/step_seconds": 8.5, "time/rollout_seconds": 2.5}, settings)
    assert "staleness" not in predicted(run, {"time/step_seconds": 6.0, "time/rollout_seconds": 0.0}, settings)


def limit_of(num_winners, num_prompts, settings=None):
    """Return the limit for winners of 1 to `num_winners` tokens, and as many losers of 4,000 tokens."""
    won = np.array([True, False])
    groups = [GroupLengths(str(n % num_prompts), 3, np.array([n + 1.0, 4000]), won) for n in range(num_winners)]
    config = changed(run_config(rollout={"max_completion_tokens": 4000}), settings or {})
    return MeasuredSteps([], [groups]).length_limit(config)


def test_limit_keeps_99_percent_of_the_winners_clear_of_the_length_penalty():
    limit = limit_of(1000, 50)
    assert (limit.tokens, limit.lost_share, limit.truncated_share) == (992, 0.008, 0.504)
    assert limit_of(1000, 50, {"learner.overlong.penalty_tokens": 512}).tokens == 992 + 512
    [change] = shorter_limit(run_config(learner={"aggregation": "sequence_constant"}), limit)
    assert "learner.aggregation_length=1024" in change.overrides


def test_no_limit_comes_from_few_or_stopped_completions():
    assert limit_of(299, 50) is limit_of(1000, 19) is limit_of(1000, 50, {"rollout.stop_decided": True}) is None


@pytest.mark.parametrize("last", [{"incarnation": 1}, {"rollout/num_lost": 1}, {"rollout/num_samplers": 2}])
def test_disturbed_step_does_not_count(tmp_path, last):
    assert sample_run(timed_run(tmp_path / "run", last)) is None


def test_profiled_step_does_not_count(tmp_path):
    assert sample_run(timed_run(tmp_path / "run", report={"profile_steps": [3]})) is None


def test_asynchronous_overrides_keep_the_measured_samplers_on_top_of_auto(run):
    found = sample_run(run).tradeoffs(changed(run.config, {"rollout.tensor_parallel_size": 2}), can_overlap=True)
    words = next(one["overrides"] for one in found if one["kind"] == "staleness")
    rollout = load_run_config(DEFAULTS, ["model.path=unused", "data.train.0.path=unused.jsonl", *words]).rollout
    assert (rollout.num_samplers, rollout.tensor_parallel_size) == (4, 2)


def test_advice_respects_shared_cores_small_data_and_damaged_files(tmp_path):
    local = timed_run(tmp_path / "run")
    (local.path / "first_prompt.json").write_text(json.dumps({"sources": [["sums.jsonl", 20]]}))
    assert [one["title"] for one in run_tradeoffs(local)] == ["2 updates per rollout", "A length limit of 112 tokens"]
    local.files()[2].path.write_bytes(b"")
    assert run_tradeoffs(local) == []


def test_summary_and_page_give_overrides_saving_and_price(run):
    for text in (" ".join(story(run.path).split()), write_report(run.path).read_text()):
        assert "rollout.prompts_per_step=32 learner.updates_per_step=4 run.num_steps=25" in text
        assert "About 52% less time" in text and "up to 3 updates old" in text
        assert "rollout.max_off_policy_steps=1" in text and "0.0% of the 360 that won" in text
