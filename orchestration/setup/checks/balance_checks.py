"""Checks that a run can train with `voting.rule=balanced`, and recommends that rule for class labels."""

from __future__ import annotations

from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError
from quorum.registry import built_in_name
from quorum.voting.balance import MIN_GROUPS, check_batch_size, is_balanced

from ...records.run_config import stored_config
from ...records.settings_log import has_settings
from ..stored_groups import GroupSource

MAX_CLASSES = 10
"""The most classes for which the rule is recommended. With more, a small batch lacks most of them."""


def check_balance(config: RunConfig, source: GroupSource | None = None) -> None:
    """Raise `ConfigError` if the vote rule needs large, shuffled batches and the run has none.

    `source` holds the stored groups of a `train_only` run, which keep the order of the run that generated them.
    """
    if not is_balanced(config.voting):
        return
    check_batch_size(config.voting, config.rollout.prompts_per_step, "Raise rollout.prompts_per_step")
    reason = f"voting.rule={config.voting.rule.name} selects wrong labels if the prompts are sorted by class"
    if config.run.mode != "train_only" and not config.data.shuffle:
        raise ConfigError(f"{reason}, but data.shuffle is false. Set data.shuffle=true.")
    if source and has_settings(source.path) and not stored_config(source.path).data.shuffle:
        raise ConfigError(
            f"{reason}, but the run {source.path} had data.shuffle=false. Set data.groups to a shuffled run."
        )


def balance_notes(config: RunConfig) -> list[str]:
    """Recommend the rule `balanced` for a plain vote on a few classes, or warn about filters that counteract it."""
    voting = config.voting
    rule = built_in_name("rule", voting.rule.name)
    if rule == "balanced":
        filters = {
            "voting.elect.min_agreement": voting.elect.min_agreement > 0,
            "voting.gate.min_agreement": voting.gate.min_agreement.greatest > 0,
            "voting.batch.keep_fraction": voting.batch.keep_fraction < 1,
        }
        return [
            f"{name} drops labels with few votes, which include those that voting.rule={voting.rule.name} corrects. "
            "Use voting.elect.min_margin to filter by the corrected lead."
            for name, is_set in filters.items()
            if is_set
        ]
    is_classified = built_in_name("extractor", voting.extractor.name) == "label"
    num_classes = len(voting.extractor.options.get("classes", ())) if is_classified else 0
    if rule != "majority" or not voting.uses_own_vote or not 0 < num_classes <= MAX_CLASSES:
        return []
    batch = f" and rollout.prompts_per_step={MIN_GROUPS}" if config.rollout.prompts_per_step < MIN_GROUPS else ""
    return [
        f"The answers are {num_classes} classes, so the majority vote can teach the model to always give its favorite "
        f"class. If the classes are about equally common in your data, set voting.rule=balanced{batch}. That rule "
        "lowers accuracy on imbalanced data, and does not prevent every collapse."
    ]
