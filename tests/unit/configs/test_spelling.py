"""An unknown setting gets a suggestion only if the suggested setting does what the user asked for."""

from __future__ import annotations

import pytest

from quorum.configs.load import load_config
from quorum.errors import ConfigError


def message(key: str) -> str:
    with pytest.raises(ConfigError) as raised:
        load_config("demo", [f"{key}=1"])
    return "\n".join(raised.value.problems)


@pytest.mark.parametrize(
    "key",
    [
        "rollout.top_a",
        "rollout.typical_p",
        "rollout.min_tokens",
        "rollout.min_completion_tokens",
        "rollout.repetition_penalty",
        "rollout.max_turns",
        "evaluation.stop",
        "evaluation.seed",
        "evaluation.batch_size",
        "evaluation.max_prompt_tokens",
        "evaluation.system_prompt",
        "evaluation.data.0.temperature",
        "data.train.0.max_prompt_tokens",
        "data.min_prompt_tokens",
        "learner.lora.learning_rate",
        "learner.lora.lr",
        "checkpoint.path",
        "report.every_steps",
        "logging.every_steps",
    ],
)
def test_absent_setting_is_reported_as_absent(key: str) -> None:
    assert "there is no such setting (known: " in message(key) and "did you mean" not in message(key)


def test_setting_of_another_section_is_mentioned_with_a_warning() -> None:
    assert message("evaluation.stop").endswith("in another section, where its effect may differ: rollout.stop")


@pytest.mark.parametrize(
    ("key", "meant"),
    [
        ("rollout.temprature", "rollout.temperature"),
        ("rollout.temp", "rollout.temperature"),
        ("rollout.topp", "rollout.top_p"),
        ("rollout.top-k", "rollout.top_k"),
        ("learner.lora.r", "learner.lora.rank"),
        ("lora_alpha", "learner.lora.alpha"),
        ("actor_rollout_ref.model.target_modules", "learner.lora.target_modules"),
        ("rollout.max_tokens", "rollout.max_completion_tokens"),
        ("rollout.completion_per_prompt", "rollout.completions_per_prompt"),
        ("rollout.num_steps", "run.num_steps"),
        ("run.numSteps", "run.num_steps"),
        ("learner.kl.coef", "learner.kl.coefficient"),
        ("learner.kl.beta", "learner.kl.coefficient"),
        ("evaluation.n", "evaluation.completions_per_prompt"),
        ("evaluation.max_new_tokens", "evaluation.max_completion_tokens"),
        ("evalution.temperature", "evaluation.temperature"),
        ("chekpoint.every_steps", "checkpoint.every_steps"),
        ("actor_rollout_ref.rollout.val_kwargs.n", "evaluation.completions_per_prompt"),
        ("actor_rollout_ref.rollout.val_kwargs.temperature", "evaluation.temperature"),
        ("actor_rollout_ref.rollout.temperature", "rollout.temperature"),
        ("critic.model.path", "learner.critic"),
        ("critic.optim.lr", "learner.critic.learning_rate"),
    ],
)
def test_misspelled_or_foreign_name_gets_the_setting_with_the_same_effect(key: str, meant: str) -> None:
    assert f"did you mean {meant}?" in message(key)


def test_an_unrelated_word_is_not_called_similar() -> None:
    with pytest.raises(ConfigError, match="no such setting") as caught:
        load_config("demo", ["learner.lora.dropout=0.05"])
    assert "rollout" not in str(caught.value)
