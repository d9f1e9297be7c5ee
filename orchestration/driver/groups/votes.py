"""Holds a step's vote results, looks up earlier votes, and explains steps that have nothing to train on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from quorum.configs.schema import RunConfig, VotingSection
from quorum.errors import NothingToLearn, StorageError
from quorum.learner.batching import StepTable
from quorum.registry import built_in_name
from quorum.types import EndState, Outcome, Prompt, PromptData, Resolution, ScoreReceipt, Tally, UpdateStats
from quorum.utils.terminal import escape_control_characters
from quorum.voting.extractors.programs import PROGRAM_ADVICE, ends_with_program
from quorum.voting.extractors.structure import suggest_extractor
from quorum.voting.resolve import PromptPast, uses_past_votes
from quorum.voting.rewards.rewards import earns_without_label

from ...monitoring.alarms import ADVICE, RunAlarms
from ...monitoring.tool_metrics import failure_examples, tool_metrics
from ...monitoring.vote_metrics import OUTCOME_METRICS
from ...records.label_history import LabelHistory
from ...records.log_client import WriteAheadLog
from .group_state import Group


@dataclass(slots=True)
class StepVote:
    """The completions of one training step with their vote results, as one group per prompt.

    A step generates in one or more rounds. Later rounds replace the prompts that filters dropped. Groups are listed
    round by round, and in ID order within a round.
    """

    groups: list[Group] = field(default_factory=list)
    """The prompts that were voted on. Only those that passed filtering have rewards."""
    teachers: list[Group] = field(default_factory=list)
    """The teacher model's completions for the step's prompts, if a teacher supplies the labels."""
    quarantined: list[Group] = field(default_factory=list)
    """The prompts that have no completions, because the samplers repeatedly failed on them."""
    skipped: list[Group] = field(default_factory=list)
    """The prompts that have no completions, because adaptive sampling expected a unanimous vote from their history."""
    num_rounds: int = 0

    @property
    def left_out(self) -> list[Group]:
        """The prompts that adaptive sampling skipped or stopped after their first wave."""
        return [group for group in (*self.groups, *self.skipped) if group.loss_weight == 0]

    @property
    def counted(self) -> list[Group]:
        """The prompts that count towards the batch size. Without adaptive sampling, these are the kept prompts."""
        return [group for group in (*self.groups, *self.skipped) if group.fills_batch]

    @property
    def kept(self) -> list[Group]:
        """The training batch: the completions of each prompt that passed filtering."""
        return [group for group in self.groups if group.rewards is not None]

    @property
    def receipts(self) -> list[ScoreReceipt]:
        """The rewards of each prompt that passed filtering."""
        return [group.rewards for group in self.groups if group.rewards is not None]

    @property
    def tallies(self) -> list[Tally]:
        return [group.collected_tally for group in self.groups]

    @property
    def resolutions(self) -> list[Resolution]:
        return [group.resolution for group in self.groups if group.resolution is not None]

    @property
    def prompt_ids(self) -> list[str]:
        return [group.prompt.prompt_id for group in self.groups]


def kept_states(
    config: RunConfig, receipts: Sequence[ScoreReceipt], *, has_learner: bool, left_out: Iterable[int] = ()
) -> list[EndState]:
    """Return what happened to each prompt of the training batch, for the run's records.

    The outcome is normally `trained`. It is `too_long` if all the prompt's completions were excluded from the loss for
    their length.

    Args:
        receipts: the rewards of each prompt in the batch.
        has_learner: whether the run trains at all. If not, every outcome is `vote_only`.
        left_out: the indices of prompts that the learner skipped for a NaN or infinite loss or gradient. Their outcome
            is `not_finite`.
    """
    if not has_learner:
        return [EndState.VOTE_ONLY] * len(receipts)
    table = StepTable.of(receipts, config.learner.overlong, config.rollout.max_completion_tokens)
    ends = dict.fromkeys(range(len(receipts)), EndState.TOO_LONG)
    ends |= dict.fromkeys(table.trained_groups(), EndState.TRAINED) | dict.fromkeys(left_out, EndState.NOT_FINITE)
    return list(ends.values())


def label_history(section: VotingSection, state: Mapping[str, Any] | None = None) -> LabelHistory:
    """Create the record of each prompt's earlier pseudo-labels, either empty or from a checkpoint's `state`.

    The latest label is always kept. Older votes are kept only if the voting settings use them.
    """
    memory = 0 if section.prompts.flips is None else section.prompts.flips.memory
    return LabelHistory.from_state(state or {}, memory, keeps_votes=uses_past_votes(section))


def prompt_histories(
    prompt_ids: Sequence[str], section: VotingSection, history: LabelHistory, base: Mapping[str, float]
) -> tuple[PromptPast, ...]:
    """Return each prompt's earlier votes, or an empty tuple if the voting settings do not use them.

    `base` maps each prompt ID to how strongly the base model's answers agreed, as read from `voting.prompts.table`.
    """
    if section.prompts.flips is None and section.prompts.table is None and not uses_past_votes(section):
        return ()
    return tuple(replace(history.past(one), base_agreement=base.get(one)) for one in prompt_ids)


def prompt_data(prompt: Prompt, section: VotingSection) -> PromptData | None:
    """Return the parts of a prompt that a voting worker needs, or None if it needs none."""
    messages = prompt.messages if section.functions else ()
    is_needed = prompt.columns or messages or any(prompt.declared)
    return PromptData(prompt.columns, messages, prompt.declared) if is_needed else None


# ---- Errors for steps that provide nothing to train on

MIN_GROUPS = 8
"""The fewest prompts that a step needs before missing answers are reported as an error."""
MIN_COMPLETIONS = 64
"""The same limit for completions. In a smaller step, missing answers could just be due to hard prompts."""
ONE_IN = 20
"""Answer extraction counts as failing if fewer than one in this many completions has an answer."""
NUM_EXAMPLES = 3
"""How many completions the error about missing answers quotes."""
HEAD = 60
TAIL = 140
"""How many characters of a quoted completion come from its start (`HEAD`) and from its end."""
_FINE = (Outcome.ANSWERED, Outcome.STOPPED)


def has_too_few_answers(config: RunConfig, vote: StepVote) -> bool:
    """Return whether almost no completion of the step has an answer that can be trained on.

    With `learner.overlong.mask`, truncated completions count as having no answer. The result is False if completions
    can earn a reward without giving an answer.
    """
    if any(earns_without_label(tally, config.voting) for tally in vote.tallies):
        return False
    num_read, num_drawn = _count_usable_answers(config, vote)
    return len(vote.groups) >= MIN_GROUPS and num_drawn >= MIN_COMPLETIONS and num_read * ONE_IN < num_drawn


def unread(config: RunConfig, vote: StepVote, log: WriteAheadLog) -> NothingToLearn:
    """Build the error for a step in which almost no answer was extracted. It quotes examples and suggests a fix."""
    num_read, num_drawn = _count_usable_answers(config, vote)
    why = Counter({"rollout/truncated_share": sum(map(_num_truncated, vote.groups))})
    why.update(OUTCOME_METRICS[outcome] for tally in vote.tallies for outcome in tally.outcomes if outcome not in _FINE)
    [(metric, count)] = why.most_common(1)
    examples = _examples(vote, log)
    advice = ADVICE[metric]
    shown = "".join(f"\n  | {_short(text)}" for text in examples)
    suggested = next(filter(None, map(suggest_extractor, examples)), None)
    is_unread = metric in ("vote/unparsed_share", "vote/ineligible_share")
    if is_unread and suggested and built_in_name("extractor", config.voting.extractor.name) == "auto":
        advice = (
            "The completions contain records, function calls or SQL queries, which the extractor auto does not read. "
            f"Set voting.extractor={suggested}" + (" and voting.equivalence=sql." if suggested == "sql" else ".")
        )
    if is_unread and examples and all(map(ends_with_program, examples)):
        advice = PROGRAM_ADVICE
    if is_unread:
        advice = next((tally.advice for tally in vote.tallies if tally.advice), advice)
    if config.rollout.tools:  # The run ends before this step can raise its alarms.
        drawn = [group.receipt for group in vote.groups]
        advice = "\n".join([advice, *RunAlarms(config).check(tool_metrics("rollout", drawn), failure_examples(drawn))])
    return NothingToLearn(
        f"Only {num_read:,} of {num_drawn:,} completions have an answer to learn from. "
        f"Examples of completions without a usable answer:{shown}\n"
        f"{metric} is {count / num_drawn:.0%}: {advice}"
    )


def _count_usable_answers(config: RunConfig, vote: StepVote) -> tuple[int, int]:
    """Return the number of completions with a usable answer, and the total number of completions.

    The total omits completions that were stopped early because their prompt's majority was already certain.
    """
    num_read = num_drawn = 0
    for group in vote.groups:
        outcomes = group.collected_tally.outcomes
        left_out = _num_truncated(group) if config.learner.overlong.mask else 0
        num_read += min(outcomes.count(Outcome.ANSWERED), len(outcomes) - left_out)
        num_drawn += len(outcomes) - group.collected_tally.num_stopped
    return num_read, num_drawn


def _num_truncated(group: Group) -> int:
    return 0 if group.receipt is None else group.receipt.finish_counts.get("length", 0)


def _examples(vote: StepVote, log: WriteAheadLog) -> list[str]:
    """Return a few completions to quote in the error about missing answers.

    They come from the prompts with the fewest extracted answers, one per prompt.
    """
    worst = sorted(vote.groups, key=lambda group: group.collected_tally.outcomes.count(Outcome.ANSWERED))[:NUM_EXAMPLES]
    try:
        groups = log.values([group.ref for group in worst], "fetch example completions")
    except StorageError:  # The groups were lost with their node. The error is still useful without examples.
        return []
    places = [
        next((i for i, one in enumerate(group.collected_tally.outcomes) if one not in _FINE), 0) for group in worst
    ]
    return [group.completions[place].text for group, place in zip(groups, places, strict=True)]


def _short(text: str) -> str:
    """Shorten a text to its start and end on a single line, with control characters escaped."""
    flat = " ".join(text.split())
    return (
        escape_control_characters(flat if len(flat) <= HEAD + TAIL else f"{flat[:HEAD]} ... {flat[-TAIL:]}")
        or "(nothing)"
    )


def explain_empty_step(vote: StepVote, stats: UpdateStats) -> str:
    """Explain why a step made no update and how to fix that.

    The text continues a sentence that the caller begins with "N steps in a row". For example, it can start with "had no
    completion to train on".
    """
    if stats.extra.get("learn/num_skipped_updates"):
        return (
            "had no update with a finite loss and gradient, so learner.non_finite=skip skipped them. Resume with a "
            "lower learner.learning_rate."
        )
    if vote.kept:
        return (
            "had no completion to train on, because learner.overlong.mask excludes truncated completions. Increase "
            "rollout.max_completion_tokens."
        )
    if vote.quarantined and not vote.groups:
        return (
            "had no group at all, because the samplers crashed on every group or rejected it. Fix the sampler errors "
            "logged above."
        )
    states = [*(made.end_state for made in vote.resolutions), *(group.end_state for group in vote.skipped)]
    ends = ", ".join(sorted({str(state) for state in states if state}))
    outcomes = [outcome for tally in vote.tallies for outcome in tally.outcomes]
    advice = "Check voting.extractor against the completions in the run's groups/ directory"
    if outcomes and 2 * outcomes.count(Outcome.INELIGIBLE) >= len(outcomes):
        metric = OUTCOME_METRICS[Outcome.INELIGIBLE]
        advice = f"{metric} is {outcomes.count(Outcome.INELIGIBLE) / len(outcomes):.0%}: {ADVICE[metric]}"
    return f"had no trainable group, because the vote dropped every group (last step: {ends}). {advice}."
