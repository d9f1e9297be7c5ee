"""Finds the settings that cannot be combined with adaptive sampling."""

from __future__ import annotations

from quorum.configs.schema import RunConfig
from quorum.learner.algorithms import ALGORITHMS
from quorum.voting.rules import make_rule
from quorum.voting.sources import make_source


def adaptive_problems(config: RunConfig) -> list[str]:
    """Return an error message for each setting that cannot be combined with `rollout.adaptive`."""
    section, k = config.rollout.adaptive, config.rollout.completions_per_prompt
    if section is None or config.run.mode == "train_only":
        return []
    problems = settings_that_need_full_groups(config)
    if section.first_wave >= k:
        problems.append(
            f"rollout.adaptive.first_wave={section.first_wave} must be below rollout.completions_per_prompt={k}. "
            "Lower rollout.adaptive.first_wave"
        )
    return [f"Cannot use adaptive sampling: {problem}, or set rollout.adaptive=null." for problem in problems]


def settings_that_need_full_groups(config: RunConfig) -> list[str]:
    """Describe each setting that works only if every prompt gets all its completions.

    Each description gives the reason and then a fix. It has no final period, so that the caller can add another fix.
    """
    voting, learner = config.voting, config.learner
    rule, algorithm = make_rule(voting.rule)[0], ALGORITHMS[learner.algorithm.name].target
    functions = [term.key for term in voting.rewards if term.weight and term.key != "vote"]
    has_signal = "completions with the same answer differently, so unanimous groups are still needed for training"
    conflicts = {
        f"{', '.join(functions)} in voting.rewards can reward {has_signal}. Keep only the vote's reward": functions,
        f"voting.rule={voting.rule.name} rewards {has_signal}. Use another rule": (
            rule.refine is not None or rule.is_random
        ),
        f"voting.rule={voting.rule.name} compares all completions of a step's prompts. Use another rule": (
            rule.is_balanced
        ),
        f"voting.labels={voting.labels.name} needs all completions of each prompt's paraphrase. Use another label "
        "source": make_source(voting.labels)[0].supply == "views",
        f"voting.batch.keep_fraction={voting.batch.keep_fraction} ranks a step's prompts by the agreement of all their "
        "completions. Set it to 1": voting.batch.keep_fraction < 1,
        "voting.prompts.flips needs a full vote each time that a prompt occurs. Set it to null": (
            voting.prompts.flips is not None
        ),
        "rollout.stop_decided needs all completions of a prompt to be generated together. Set it to false": (
            config.rollout.stop_decided
        ),
        f"learner.algorithm={learner.algorithm.name} standardizes advantages over all completions of a step. Use rloo, "
        "grpo or dr_grpo": algorithm.is_standardized or algorithm.needs_critic,
        f"learner.covariance.mode={learner.covariance.mode} ranks the tokens of all completions of a step. Set it to "
        "off": learner.covariance.mode != "off",
    }
    return [description for description, applies in conflicts.items() if applies]
