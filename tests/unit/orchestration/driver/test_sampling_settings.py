"""Tests the settings for truncated sampling, and the pre-run checks of the rollout settings."""

from __future__ import annotations

import pytest

from quorum.configs.identity import identity_differences, result_differences, result_fields
from quorum.configs.load import load_config
from quorum.errors import ConfigError
from quorum.orchestration.setup.checks.engine_checks import check_sampling, early_stop_notes
from quorum.orchestration.setup.checks.notes import setting_notes
from quorum.orchestration.setup.sampling import evaluation_sampling, train_sampling
from tests.support.resolving import preflight

LIMITS = ["rollout.top_p=0.9", "rollout.top_k=20", "rollout.min_p=0.05"]
SPECULATION = "rollout.engine.options.speculative_config={method: ngram}"


def test_rollout_and_evaluation_have_separate_limits() -> None:
    config = load_config("demo", [*LIMITS, "evaluation.top_k=5", "evaluation.min_p=0.2"])
    trained, evaluated = train_sampling(config), evaluation_sampling(config.evaluation, 8)
    greedy = evaluation_sampling(config.evaluation.model_copy(update={"temperature": 0.0}), 8)
    assert [(one.top_k, one.min_p) for one in (trained, evaluated, greedy)] == [(20, 0.05), (5, 0.2), (0, 0.0)]


@pytest.mark.parametrize("limit", LIMITS)
def test_truncated_sampling_is_never_compared_with_the_learner(limit: str) -> None:
    for ratio in ("learner.importance.mode=truncate", "learner.old_logprobs=rollout"):
        with pytest.raises(ConfigError, match=f"{limit.replace('=', ' ')} .* wrong probability ratios"):
            load_config("demo", [limit, ratio])
        load_config("demo", [limit.replace("rollout", "evaluation"), ratio])
    penalty = ["learner.kl.coefficient=0.1", "learner.kl.place=reward", "learner.algorithm=rloo"]
    assert load_config("demo", [*penalty, limit]).has_policy_pass and not load_config("demo", penalty).has_policy_pass


@pytest.mark.parametrize("section", ["rollout", "evaluation"])
@pytest.mark.parametrize("value", ["top_k=1", "top_k=-2", "top_k=0.5", "min_p=1", "min_p=-0.1"])
def test_impossible_limits_are_refused(section: str, value: str) -> None:
    with pytest.raises(ConfigError, match=f"{section}.{value.partition('=')[0]}"):
        load_config("demo", [f"{section}.{value}"])


def test_limits_belong_to_the_identity_of_a_run_only_if_they_are_used() -> None:
    plain = load_config("demo", ["rollout.top_k=-1"])
    assert not [name for name in result_fields(plain) if name.endswith(("top_k", "min_p"))]
    limited = load_config("demo", ["rollout.top_k=20", "rollout.min_p=0.1", "evaluation.top_k=20"])
    assert identity_differences(plain, limited) == ["rollout.min_p", "rollout.top_k"]
    assert result_differences(plain, limited) == ["evaluation.top_k", "rollout.min_p", "rollout.top_k"]


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (["rollout.min_p=0.1", SPECULATION], "rollout.min_p=0.1 cannot be used with .*speculative_config"),
        (["evaluation.min_p=0.1", SPECULATION], "evaluation.min_p=0.1 cannot be used"),
        (["rollout.stop=[END, '']"], "empty string"),
    ],
)
def test_settings_that_vllm_would_reject_are_refused_before_the_run(words: list[str], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        check_sampling(load_config("demo", words), syncs_weights=True)
    check_sampling(load_config("demo", words[:-1]), syncs_weights=True)


@pytest.mark.stack
def test_fake_engine_is_refused_only_with_a_real_learner() -> None:
    fake = ["rollout.engine=fake", "learner.num_ranks=1", "rollout.num_samplers=1"]
    with pytest.raises(ConfigError, match=r"Set run\.mode=rollout_only"):
        preflight(load_config("counting", fake), new_run=False)
    preflight(load_config("counting", [*fake, "run.mode=rollout_only"]), new_run=False)
    preflight(load_config("counting", fake), new_run=False, purpose="evaluate")
    preflight(load_config("counting", fake), new_run=False, purpose="simulate")


@pytest.mark.parametrize(
    ("prompt", "early"),
    [
        ('Give the answer after "####".', "\n###"),
        ("Put the answer within \\boxed{}.", "\\boxed"),
        ("Put the answer in <answer> </answer> tags.", "<answer>"),
    ],
)
def test_a_stop_string_before_the_requested_answer_gets_a_warning(prompt: str, early: str) -> None:
    [note] = early_stop_notes(["\n", " ", ".", "}", "</answer>", "\nQuestion:", early], prompt)
    assert repr(early) in note


@pytest.mark.stack
def test_dry_run_shows_the_warning_about_an_early_stop_string() -> None:
    words = ["data.prompt_suffix=' Answer after \"####\".'", "data.max_prompt_tokens=99", "rollout.stop=['###']"]
    assert any("stop before" in note for note in preflight(load_config("counting", words), new_run=False).notes)


def test_a_stop_string_at_the_end_of_the_reasoning_gets_a_warning() -> None:
    [note] = early_stop_notes(["</think>\n", "</answer>"], "What is 1 + 1?")
    assert "ends the model's reasoning" in note


@pytest.mark.stack
def test_stop_strings_are_checked_against_the_suffix_of_every_source() -> None:
    suffix = "evaluation.data.0.prompt_suffix=' Answer after \"####\".'"
    config = load_config("counting", [suffix, "data.max_prompt_tokens=99", "rollout.stop=['###']"])
    assert any("stop before" in note for note in preflight(config, new_run=False).notes)


def test_null_disables_top_k_and_min_p() -> None:
    assert load_config("demo", ["rollout.top_k=null", "rollout.min_p=null"]) == load_config("demo")


@pytest.mark.parametrize("name", ["prompt_suffix", "system_prompt"])
def test_an_evaluation_set_without_any_of_the_differing_instructions_of_training_gets_a_warning(name: str) -> None:
    shared = f"data.train.0.{name}=' Be brief.'"
    assert setting_notes(load_config("demo", [shared]), 6000) == []  # The evaluation gets what all sources share.
    own = f"data.train=[{{path: a.jsonl, {name}: ' Be brief.'}}, {{path: b.jsonl, {name}: ' Be exact.'}}]"
    [note] = setting_notes(load_config("demo", [own]), 6000)
    assert f"set evaluation.data.0.{name}" in note
    for fix in (f"evaluation.data.0.{name}=''", f"data.{name}=' Be brief.'"):
        assert setting_notes(load_config("demo", [own, fix]), 6000) == []
