"""Tests that conflicting settings are rejected, and that every setting is documented and used."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

import pytest
from pydantic import ValidationError

from quorum.configs.learner_sections import LearnerSection
from quorum.configs.load import load_config
from quorum.configs.schema import CheckpointSection, RunConfig
from quorum.configs.sections import Ramp
from quorum.configs.validation import field_names, section_at
from quorum.errors import ConfigError
from quorum.orchestration.monitoring.metrics import METRICS
from quorum.orchestration.records.run_reader import needs_reference


def problems(top_p=1.0, **settings):
    return LearnerSection.model_validate(settings).problems(top_p=top_p)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"updates_per_step": 8, "epochs_per_step": 3}, "does not divide learner.updates_per_step 8"),
        ({"aggregation_length": 10}, "applies only to learner.aggregation=sequence_constant"),
        ({"schedule": "cosine"}, "needs learner.decay_updates above learner.warmup_steps"),
        ({"kl": {"target": 0.1}}, "would stay 0; set it above 0"),
        ({"kl": {"coefficient": 0.1, "place": "loss", "estimator": "k1"}}, "use k2 or k3"),
        ({"kl": {"reference": "average"}}, "set learner.kl.coefficient above 0"),
        ({"old_logprobs": "current", "updates_per_step": 2}, "use rollout or recompute"),
        ({"covariance": {"mode": "clip"}}, "set learner.old_logprobs to recompute or rollout"),
        ({"covariance": {"mode": "kl"}, "old_logprobs": "recompute"}, "set learner.updates_per_step above 1"),
        ({"importance": {"mode": "truncate", "low": 0.5}}, "applies only to mode=mask"),
        ({"importance": {"mode": "mask", "low": 3.0}}, "must be below high 2"),
        ({"importance": {"mode": "truncate"}, "updates_per_step": 2}, "always 1 with learner.old_logprobs=rollout"),
        ({"num_ranks": 3, "sequence_parallel_size": 2}, "does not divide learner.num_ranks 3"),
        ({"offload": "all", "zero_stage": 2}, "needs learner.zero_stage 3"),
        ({"offload": "optimizer", "zero_stage": 0}, "needs learner.zero_stage 1 or more"),
    ],
)
def test_conflicting_learner_settings_give_one_error_with_a_fix(settings, expected):
    [problem] = problems(**settings)
    assert expected in problem


@pytest.mark.parametrize("settings", [{"importance": {"mode": "truncate"}}, {"updates_per_step": 2}])
def test_top_p_conflicts_with_sampler_logprob_ratios(settings):
    [problem] = problems(top_p=0.9, **settings)
    assert "set rollout.top_p=1" in problem
    assert problems(top_p=1.0, **settings) == []


def test_auto_old_logprobs_is_current_only_with_one_update_per_step():
    assert LearnerSection().old_source == "current"
    assert LearnerSection(updates_per_step=2).old_source == "rollout"
    assert LearnerSection(old_logprobs="recompute").old_source == "recompute"


QUANTIZED = "rollout.engine.options.quantization=fp8_per_tensor"


AHEAD = ("rollout.max_off_policy_steps=1", "learner.importance.mode=truncate")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (
            ["rollout.max_off_policy_steps=1", "learner.importance.mode=off"],
            "correction is enabled; set learner.importance.mode=truncate",
        ),
        ([QUANTIZED, "learner.importance.mode=off"], "correction is enabled; set learner.importance.mode=truncate"),
        (["rollout.carried_groups=1"], "with max_off_policy_steps 0 and prompts_per_step 64, at most 0 groups"),
        ([*AHEAD, "rollout.carried_groups=64"], "at most 63 groups can be deferred"),
        ([*AHEAD, "rollout.carried_groups=4", "voting.labels=cross_view"], "needs a prompt and its paraphrase"),
        ([*AHEAD, "cluster.colocate=true"], "GPUs, so training cannot be asynchronous"),
        (["rollout.max_model_len=40"], "prompt 24 + completion 24 tokens = 48 exceed rollout.max_model_len"),
        (["rollout.min_samplers=3"], "rollout.min_samplers 3 is above the 2 samplers that the run starts"),
        (
            ["rollout.autoscale.min_samplers=3", "rollout.autoscale.max_samplers=8"],
            "rollout.autoscale keeps between 3 and 8 samplers, but the run starts with 2",
        ),
        (["rollout.autoscale.min_samplers=1"], "max_samplers"),
        (["rollout.dispatch.order=shortest"], "longest_first"),
        (["voting.batch.unlabeled=zero_reward", "voting.batch.no_signal=drop"], "zero_reward"),
        (["voting.batch.unlabeled=zero_reward", "voting.batch.max_rounds=2"], "zero_reward"),
        (["voting.batch.keep_fraction=0.5", "voting.batch.max_rounds=2"], "keep_fraction"),
        (["voting.service.group_seconds=200"], "deadlines.vote_seconds"),
        (["voting.train.num_completions=99"], "voting.train.num_completions"),
        (["voting.service.num_replicas=3", "voting.service.max_replicas=2"], "max_replicas"),
        (
            ["voting.gate.min_agreement={start: 0.1, end: 0.8, steps: 9}", "voting.gate.max_agreement=0.7"],
            "min_agreement reaches 0.8 and max_agreement 0.7",
        ),
    ],
)
def test_conflicting_settings_are_named_in_the_error(words, said):
    with pytest.raises(ConfigError) as caught:
        load_config("demo", words)
    assert said in str(caught.value)


def test_quantized_samplers_enable_importance_correction_by_default():
    [(values, _)] = load_config("demo", [QUANTIZED]).implied_settings()
    assert values == {"learner.importance.mode": "truncate"}
    assert load_config("demo", [QUANTIZED, "learner.old_logprobs=rollout"]).implied_settings() == []
    assert load_config("demo").implied_settings() == []


def test_fleet_size_is_the_sum_over_its_kinds():
    words = ["rollout.fleet=[{num_samplers: 2, tensor_parallel_size: 2}, {num_samplers: 3, device: cpu}]"]
    config = load_config("demo", [*words, "rollout.min_samplers=5"])
    assert config.rollout.num_started == 5


EVALUATED = {"data": [{"path": "p"}], "every_steps": 5}
KEPT = {"evaluation": EVALUATED, "checkpoint": {"keep_best": 1}}
BY_ACCURACY = {"keep_best": 1, "best_metric": "eval/average_accuracy"}


def config(**sections):
    needed = {"run": {"dir": "r"}, "model": {"path": "m"}, "data": {"train": [{"path": "p"}]}}
    return RunConfig.model_validate(needed | sections)


@pytest.mark.parametrize(
    ("sections", "said"),
    [
        *(
            ({"guard": {field: ["rollback"]}, "checkpoint": {"keep_best": 0}}, "checkpoint.best_metric")
            for field in ("on_alarm", "on_warning")
        ),
        (
            {"guard": {"on_alarm": ["rollback"]}, "checkpoint": {"keep_best": 2, "best_metric": "eval/agreement_mean"}},
            "checkpoint.best_metric",
        ),
        ({"guard": {"on_alarm": ["raise_kl"]}, "learner": {"kl": {"coefficient": 0.0}}}, "learner.kl.coefficient"),
        ({"guard": {"on_alarm": ["raise_kl"]}, "learner": {"kl": {"coefficient": 0.1, "target": 0.1}}}, "kl.target"),
        ({"guard": {"on_alarm": ["switch_vote"], "on_warning": ["rollback"]}, **KEPT}, "guard.on_alarm"),
        ({"guard": {"on_alarm": ["lower_lr"]}, "run": {"dir": "r", "mode": "rollout_only"}}, "run.mode"),
        ({"guard": {"on_alarm": ["explode"]}}, "on_alarm"),
        ({"guard": {"learning_rate_factor": 1.0}}, "learning_rate_factor"),
        ({"guard": {"kl_factor": 1.0}}, "kl_factor"),
        ({"guard": {"alarm_at": 0.0}}, "alarm_at"),
        ({"checkpoint": {"keep_best": 2}, "evaluation": {"data": []}}, "evaluation.every_steps"),
        ({"checkpoint": {"keep_best": 2}, "evaluation": {**EVALUATED, "every_steps": 0}}, "evaluation.every_steps"),
        ({"checkpoint": BY_ACCURACY, "evaluation": EVALUATED, "report": {"audit": False}}, "average_accuracy"),
        # outside the engine's range
        *(({"rollout": {"temperature": wrong}}, "rollout.temperature") for wrong in (0, 2.5)),
    ],
)
def test_invalid_guard_and_checkpoint_settings_are_rejected(sections, said):
    with pytest.raises(ValueError, match=said):
        config(**sections)


def test_valid_guard_and_checkpoint_settings_are_accepted():
    assert config().guard.actions == frozenset(), "by default, the guard only raises alarms"
    assert config(guard={"on_alarm": ["rollback"]}, **KEPT).guard.actions == {"rollback"}
    assert config(guard={"on_alarm": ["switch_vote", "rollback"]}, **KEPT).guard.safe_labels.name == "anchored"
    assert config(guard={"on_alarm": ["raise_kl"]}, learner={"kl": {"coefficient": 0.01}}).guard.actions == {"raise_kl"}
    config(guard={"on_alarm": ["stop"]}, run={"dir": "r", "mode": "rollout_only"})
    config(checkpoint=BY_ACCURACY, evaluation=EVALUATED)
    config(checkpoint={"keep_best": 1}, evaluation=EVALUATED, report={"audit": False})


def test_best_metric_is_registered_and_label_free_by_default():
    names = get_args(CheckpointSection.model_fields["best_metric"].annotation)
    assert set(names) - METRICS.keys() == {"auto"}
    assert not needs_reference(CheckpointSection().best_metric)


def test_a_number_is_a_constant():
    ramp = Ramp.model_validate(0.25)
    assert [ramp.at(step) for step in (0, 1, 10**6)] == [0.25] * 3
    assert ramp == Ramp.constant(0.25)
    assert Ramp.model_validate(ramp.model_dump()) == ramp


def test_linear_and_cosine_meet_at_both_ends_and_in_the_middle():
    linear = Ramp(start=1.0, end=0.0, steps=100, begin=50)
    cosine = Ramp(start=1.0, end=0.0, steps=100, begin=50, shape="cosine")
    assert [linear.at(step) for step in (0, 50, 75, 100, 150, 500)] == [1.0, 1.0, 0.75, 0.5, 0.0, 0.0]
    assert cosine.at(50) == 1.0 and cosine.at(150) == 0.0 and cosine.at(100) == pytest.approx(0.5)
    assert cosine.at(75) == pytest.approx(1 - (1 - 2**-0.5) / 2)


def test_invalid_ramp_is_rejected():
    for value in (1.5, -0.1, True, "half", {"start": 0.1}):
        with pytest.raises(ValidationError):
            Ramp.model_validate(value)


ROOT = Path(__file__).parents[3]


STAGES = ("quorum", "data", "rollout", "voting", "learner", "orchestration")


def leaves():
    names = list(field_names())
    return [name for name in names if not any(other.startswith(name + ".") for other in names)]


def test_every_field_has_a_description():
    for name in field_names():
        parent, _, leaf = name.rpartition(".")
        section = section_at(parent.split(".") if parent else [])
        assert section is not None
        if section is not RunConfig:
            assert section.model_fields[leaf].description, name


def test_every_field_is_read_outside_configs():
    source = "\n".join(path.read_text() for stage in STAGES for path in sorted((ROOT / stage).rglob("*.py")))
    attributes = set(re.findall(r"\.([a-z_][a-z0-9_]*)\b", source))
    # the alarm thresholds are looked up by metric name
    own = [name for name in leaves() if not name.startswith("voting.alarms.")]
    unread = [name for name in own if name.rpartition(".")[2] not in attributes]
    assert unread == [], f"fields nobody reads (delete them or use them): {unread}"


FP8_CACHE = "rollout.engine.options.kv_cache_dtype=fp8"
TRUNCATE = {"learner.importance.mode": "truncate"}


@pytest.mark.parametrize(
    ("words", "implied"),
    [
        ([FP8_CACHE], [TRUNCATE]),
        ([FP8_CACHE, "learner.updates_per_step=4"], [TRUNCATE | {"learner.old_logprobs": "recompute"}]),
        ([QUANTIZED, "learner.updates_per_step=4"], [TRUNCATE | {"learner.old_logprobs": "recompute"}]),
        ([FP8_CACHE, "learner.old_logprobs=rollout"], []),
        # Every stored run states its mode.
        ([FP8_CACHE, "learner.importance.mode=off"], []),
        ([FP8_CACHE, "learner.importance.mode=off", "rollout.top_p=0.9"], []),
        ([QUANTIZED, "learner.importance.mode=off", "learner.updates_per_step=4"], []),
    ],
)
def test_quantized_samplers_get_importance_weights_unless_the_user_decides_otherwise(words, implied):
    assert [values for values, _ in load_config("demo", words).implied_settings()] == implied
