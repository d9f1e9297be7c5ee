"""Looks at the base model's completions before training, to see whether the vote has anything to work with.

A few dozen completions come first. They give the completion limit, an estimate of the run's time and early warnings.
In a fork with other data, the checkpoint stands for the base model.

The base model's evaluation follows in every run, and is large enough to judge the majorities.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import replace

from quorum.configs.choices import Choice, describe_choices
from quorum.configs.run_sections import RunSection
from quorum.configs.schema import RunConfig
from quorum.errors import NothingToLearn
from quorum.registry import built_in_name
from quorum.types import GroupKey, Outcome, Role, Tally
from quorum.utils.progress import format_duration
from quorum.utils.worker_log import LOG_ONLY

from ..guard.probe_set import majority_texts
from ..monitoring.display import LASTING
from ..records.group_table import list_group_files
from ..records.log_client import WriteAheadLog
from ..records.settings_log import read_log
from ..setup.choosers.selection import CONTROL_RULES
from ..setup.choosers.token_limits import EVALUATION_LIMIT, limits_after_pilot
from ..setup.evaluation_passes import MIN_COMPLETIONS, evaluated_prompts
from ..setup.sampling import train_sampling
from ..setup.self_reward import label_terms
from .groups.group_state import Group
from .groups.rollout_manager import RolloutManager
from .pilot_programs import program_problem
from .pilot_times import PilotTimes
from .run import Run

_LOG = logging.getLogger(__name__)

NUM_PROMPTS = 16
GROUP_SIZE = 2
"""Lengths differ more between prompts than within a group, so the pilot's groups are small."""
MANY = 0.15
MOST = 0.5
CLEARLY_MOST = 0.75
"""The fraction of a few dozen completions that is conclusive without the evaluation."""
ALMOST_NONE = 0.05
MIN_PROMPTS_FOR_LENGTH = 4
MANY_PROMPTS = 100
"""If this many prompts have no majority at all, that is conclusive for any group size."""
_FORMAT_ADVICE = (
    "Ask for an answer format with data.prompt_suffix, or set voting.extractor to the format that the model uses."
)


def is_pilot_due(config: RunConfig) -> bool:
    """Return whether the run selects its model or awaits its limit, and has not begun to evaluate or train."""
    has_pilot = config.selects_model or _awaits_limit(config)
    return has_pilot and all(file.role is Role.PILOT for file in list_group_files(config.run_path))


def _awaits_limit(config: RunConfig) -> bool:
    return any(choice.kind == "provisional" for choice in read_log(config.run_path).choices)


def run_pilot(run: Run, rollout: RolloutManager, log: WriteAheadLog, step: int = 0, version: int = 0) -> None:
    """Generate the pilot's completions and act on them. This can lower the completion limit in `run.config`.

    `step` and `version` identify the weights, which are those of a checkpoint in a fork with other data.
    """
    groups = _generate(run, rollout, log, step, version)
    receipts = [group.receipt for group in groups if group.receipt is not None]
    lengths = [length for receipt in receipts for length in receipt.lengths]
    if not lengths:  # The samplers failed on every prompt.
        return
    plan = run.actors.plan
    if _awaits_limit(run.config):
        choices = limits_after_pilot(run.config.rollout.max_completion_tokens, lengths, plan.device)
        if run.config.evaluation.max_completion_tokens is not None:  # The user has set it in a resume.
            choices = [choice for choice in choices if choice.setting != EVALUATION_LIMIT]
        if not run.config.evaluation.data and run.config.rollout.max_model_len is None:
            choices.append(Choice("rollout.max_model_len", run.config.max_model_len, "a resume needs the same context"))
        run.settings.choose(*choices)
        _LOG.info(" ".join(describe_choices(choices)), extra=LOG_ONLY)
    config = run.config
    _check_programs(config, [group for group in groups if group.receipt is not None], log)
    check_first_completions(config, [group.collected_tally for group in groups], run.checked.model.max_positions)

    seconds = max(receipt.seconds for receipt in receipts)
    times = PilotTimes(config, plan, [len(group.prompt.token_ids) for group in groups], lengths, seconds)
    num_held_out = len(evaluated_prompts(config, run.checked.evaluation))
    left = run.display.expect(times.step_seconds(), times.evaluation_seconds(num_held_out))
    _LOG.info(
        f"pilot            {sum(lengths) / len(lengths):,.0f} tokens per completion, limit "
        f"{config.rollout.max_completion_tokens:,}; the run needs roughly {format_duration(left)}",
        extra=LASTING,
    )


def _generate(run: Run, rollout: RolloutManager, log: WriteAheadLog, step: int, version: int) -> list[Group]:
    """Generate and store the base model's completions for prompts from all parts of the training data."""
    prompts = run.checked.train.prompts
    sampling = replace(train_sampling(run.config), num_completions=GROUP_SIZE)
    requests = [
        rollout.request(GroupKey(0, Role.PILOT, index), prompts[index * len(prompts) // NUM_PROMPTS], sampling, version)
        for index in range(NUM_PROMPTS)
    ]
    run.display.phase(
        "pilot", f"{NUM_PROMPTS * GROUP_SIZE} completions of {'the checkpoint' if step else 'the base model'}"
    )
    # An engine's first request is slow, which would inflate the estimate of the whole run.
    brief = replace(sampling, max_completion_tokens=min(2, sampling.max_completion_tokens))
    warm_up = [GroupKey(0, Role.PILOT, NUM_PROMPTS + index) for index in range(run.actors.plan.num_samplers)]
    rollout.run([rollout.request(key, prompts[0], brief, version) for key in warm_up], step=step)
    groups = rollout.run(requests, step=step)
    log.close_step(step, 0, Role.PILOT, groups, dropped=warm_up)
    log.flush()
    return groups


def _check_programs(config: RunConfig, groups: Sequence[Group], log: WriteAheadLog) -> None:
    """Stop if most replies to one data source are programs."""
    stored = log.values([group.ref for group in groups], "read the pilot's completions")
    texts = [[completion.text for completion in one.completions] for one in stored]
    replies = [(group.prompt, group.collected_tally, own) for group, own in zip(groups, texts, strict=True)]
    if config.run.mode == "train" and (problem := program_problem(config, replies)):
        _stop_or_warn(config, problem)


def check_first_completions(config: RunConfig, tallies: Sequence[Tally], context: int | None = None) -> None:
    """Warn if many of the pilot's completions are cut off or have no answer. Stop if nearly all are cut off."""
    outcomes = [outcome for tally in tallies for outcome in tally.outcomes]
    num_cut_off = outcomes.count(Outcome.TRUNCATED)
    num_unparsed = outcomes.count(Outcome.UNPARSED)
    limit = config.rollout.max_completion_tokens
    truncation = _describe_truncation(
        "rollout.max_completion_tokens", limit, _room(config, context), num_cut_off, len(outcomes)
    )
    if num_cut_off > CLEARLY_MOST * len(outcomes):
        _stop_or_warn(config, truncation)
    elif num_cut_off > MANY * len(outcomes):
        _LOG.warning(f"warning: Training will favor short completions. {truncation}")
    if num_unparsed + num_cut_off > MOST * len(outcomes) and num_unparsed > MANY * len(outcomes):
        _LOG.warning(
            f"warning: {num_unparsed + num_cut_off} of the pilot's {len(outcomes)} completions contain no answer. The "
            f"vote will mostly teach the answer format, and the answers can get worse meanwhile. {_FORMAT_ADVICE}"
        )


def check_pilot(
    config: RunConfig, tallies: Sequence[Tally], lengths: Sequence[int], context: int | None = None
) -> None:
    """Warn if training cannot be expected to work. Raise NothingToLearn instead if the run may be stopped.

    Args:
        tallies: the vote counts of the base model's answers to each held-out prompt.
        lengths: the number of tokens in each of those completions.
        context: the model's context length in tokens, if it is known.
    """
    if config.run.mode != "train":
        return
    if problem := _length_problem(config, tallies, lengths, context) or _majority_problem(config, tallies):
        _stop_or_warn(config, problem)


def _stop_or_warn(config: RunConfig, problem: str) -> None:
    # The default of the setting exceeds the steps of a very short run, which must not count as an override.
    override = max(config.run.num_steps, RunSection.model_fields["max_empty_steps"].default) + 1
    is_watched = config.selects_model or not config.evaluation.data  # Without evaluations, only a pilot checks.
    is_control = built_in_name("rule", config.voting.rule.name) in CONTROL_RULES
    may_stop = is_watched and not is_control and built_in_name("engine", config.rollout.engine.name) != "fake"
    if may_stop and config.run.max_empty_steps < override and not _has_reward_without_label(config):
        raise NothingToLearn(
            f"The run stopped before training. {problem} To train anyway, set run.max_empty_steps={override}."
        )
    _LOG.warning(problem)


def _has_reward_without_label(config: RunConfig) -> bool:
    """Return whether a completion can earn a reward even if its group has no majority."""
    needs_label = label_terms(config)
    return any(term.weight and term.key not in needs_label for term in config.voting.rewards)


def _length_problem(config: RunConfig, tallies: Sequence[Tally], lengths: Sequence[int], context: int | None) -> str:
    setting = "rollout.max_completion_tokens"
    limit = config.rollout.max_completion_tokens
    num_cut_off = sum(tally.outcomes.count(Outcome.TRUNCATED) for tally in tallies)
    if config.evaluation_completion_tokens < limit:
        setting = "evaluation.max_completion_tokens"
        limit = config.evaluation_completion_tokens
    elif config.voting.truncated != "vote":  # Training may have a lower limit than this evaluation had.
        num_cut_off = max(num_cut_off, sum(length > limit for length in lengths))
    if len(tallies) < MIN_PROMPTS_FOR_LENGTH or num_cut_off <= MOST * len(lengths):
        return ""
    return _describe_truncation(setting, limit, _room(config, context), num_cut_off, len(lengths))


def _room(config: RunConfig, context: int | None) -> float:
    """Return the highest completion limit that fits in the model's context."""
    return math.inf if context is None else context - config.data.max_prompt_tokens


def _describe_truncation(setting: str, limit: int, room: float, num_cut_off: int, num_completions: int) -> str:
    higher = min(4 * limit, room)
    fix = f"Start a new run with {setting}={higher}."
    if higher <= limit:
        fix = "The model's context has no room for more. Lower data.max_prompt_tokens, or ask for shorter reasoning."
    return (
        f"The limit of {limit:,} tokens cuts off {num_cut_off:,} of the base model's {num_completions:,} completions, "
        f"so they cannot vote. {fix} If the answer comes first in a completion, set voting.truncated=vote instead."
    )


def _majority_problem(config: RunConfig, tallies: Sequence[Tally]) -> str:
    # With partial credit, answers earn rewards without being equal.
    votes = [tally for tally in tallies if len(tally.answers) >= MIN_COMPLETIONS and not tally.similarities]
    num_decided = sum(bool(majority_texts(tally)) and max(tally.sizes) > 1 for tally in votes)
    if not votes or not config.voting.uses_own_vote:
        return ""
    size = len(votes[0].answers)
    # Training's larger groups have more pairs of completions, so a rare majority becomes that much more likely.
    factor = max(1, math.comb(config.rollout.completions_per_prompt, 2) / math.comb(size, 2))
    has_enough_prompts = len(votes) >= min(factor / ALMOST_NONE, MANY_PROMPTS)
    if not has_enough_prompts or factor * num_decided >= ALMOST_NONE * len(votes):
        return ""
    answered = sum(sum(tally.sizes) for tally in votes) / (size * len(votes))
    problem = f"Only {num_decided:,} of {len(votes):,} held-out prompts have a majority among {size} completions."
    if answered < MOST:
        return f"{problem} An answer was found in {answered:.0%} of the completions. {_FORMAT_ADVICE}"
    larger = max(4 * size, config.rollout.completions_per_prompt)
    return (
        f"{problem} Use a stronger model, or start a new run with rollout.completions_per_prompt={larger} "
        f"evaluation.completions_per_prompt={larger}. If equal answers are worded differently, set voting.equivalence."
    )
