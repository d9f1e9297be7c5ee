"""A step's groups after their vote: what the vote goes by, how its groups end, and what is said where nothing can be
learned from them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from quorum.configs.schema import RunConfig, VotingSection
from quorum.data.prompts import PromptSet
from quorum.data.references import load_agreements
from quorum.errors import DataError, NothingToLearn, StorageError
from quorum.learner.plan import StepTable
from quorum.orchestration.records.group_state import Group, LabelHistory
from quorum.orchestration.records.log_client import DurableLog
from quorum.orchestration.watch.metrics import ADVICE, OUTCOME_METRICS
from quorum.terminal import inert
from quorum.types import EndState, Outcome, Prompt, Resolution, ScoreReceipt, Tally, UpdateStats
from quorum.voting.resolve import PromptPast, recalls


@dataclass(slots=True)
class StepVote:
    """One step's groups after the vote, round after round, in group order."""

    groups: list[Group] = field(default_factory=list)
    """Each with its tally and resolution, and its rewards where it stays in the batch."""
    teachers: list[Group] = field(default_factory=list)
    """A teacher's groups, by which they were judged."""
    quarantined: list[Group] = field(default_factory=list)
    """Groups that were given up: they never came to the vote."""
    num_rounds: int = 0

    @property
    def kept(self) -> list[Group]:
        """Those that stay in the batch."""
        return [group for group in self.groups if group.rewards is not None]

    @property
    def receipts(self) -> list[ScoreReceipt]:
        """Rewards of those that stay."""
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
    """[P] end state of each group that stayed in the batch: trained; too_long where every completion was left out for
    its length; not_finite where `UpdateStats.left_out` names it; vote_only without a learner."""
    if not has_learner:
        return [EndState.VOTE_ONLY] * len(receipts)
    table = StepTable.of(receipts, config.learner.overlong, config.rollout.max_completion_tokens)
    ends = dict.fromkeys(range(len(receipts)), EndState.TOO_LONG)
    ends |= dict.fromkeys(table.trained_groups(), EndState.TRAINED) | dict.fromkeys(left_out, EndState.NOT_FINITE)
    return list(ends.values())


def label_history(section: VotingSection, state: Mapping[str, Any] | None = None) -> LabelHistory:
    """Of the prompts, from the start or as a checkpoint has it: their last labels, and what else the vote asks for."""
    memory = 0 if section.prompts.flips is None else section.prompts.flips.memory
    return LabelHistory.from_state(state or {}, memory, keeps_votes=recalls(section))


def load_base_agreements(config: RunConfig, prompts: PromptSet | Sequence[Prompt] | None = None) -> Mapping[str, float]:
    """Agreement by prompt id in the table that `voting.prompts.table` names; empty where it names none.

    Raises:
        DataError: it cannot be read, or knows none of the training prompts, where these are given.
    """
    path = config.voting.prompts.table
    if path is None:
        return {}
    agreements = load_agreements(path)
    known = prompts if isinstance(prompts, PromptSet) or prompts is None else PromptSet(prompts)
    if known is not None and not any(prompt_id in agreements for prompt_id, _ in known.identities()):
        raise DataError(
            f"voting.prompts.table={path} has no training prompt; make it with `quorum label` from the same file"
        )
    return agreements


def pasts_of(
    prompt_ids: Sequence[str], section: VotingSection, history: LabelHistory, base: Mapping[str, float]
) -> tuple[PromptPast, ...]:
    """[P] what is known of each prompt; empty where the vote asks for nothing. `base` is as `load_base_agreements` has
    it."""
    if section.prompts.flips is None and section.prompts.table is None and not recalls(section):
        return ()
    return tuple(replace(history.past(one), base_agreement=base.get(one)) for one in prompt_ids)


# ---- Steps of which nothing can be learned: when one ends the run, and what is said then.

FEWEST_GROUPS, FEWEST_COMPLETIONS = 8, 64
"""Of fewer nothing is concluded: their prompts may be the hard ones."""
ONE_IN = 20
"""With answers in fewer than one of so many completions there is nothing to vote on."""
NUM_EXAMPLES, HEAD, TAIL = 3, 60, 140
"""Completions shown, and characters of each."""
_FINE = (Outcome.ANSWERED, Outcome.STOPPED)


def is_unread(config: RunConfig, vote: StepVote) -> bool:
    """Whether the vote read next to no answer in a step, or what it read was cut at the limit and is left out there."""
    num_read, num_drawn = _num_read(config, vote)
    return len(vote.groups) >= FEWEST_GROUPS and num_drawn >= FEWEST_COMPLETIONS and num_read * ONE_IN < num_drawn


def unread(config: RunConfig, vote: StepVote, log: DurableLog) -> NothingToLearn:
    """The error of such a step: how many answers were read, some completions without, and the setting that helps."""
    num_read, num_drawn = _num_read(config, vote)
    why = Counter({"rollout/truncated_share": sum(map(_num_cut, vote.groups))})
    why.update(OUTCOME_METRICS[outcome] for tally in vote.tallies for outcome in tally.outcomes if outcome not in _FINE)
    [(metric, count)] = why.most_common(1)
    shown = "".join(f"\n  | {text}" for text in _examples(vote, log))
    return NothingToLearn(
        f"{num_read:,} of {num_drawn:,} completions have an answer to learn from; some of the others:{shown}\n"
        f"{metric} is {count / num_drawn:.0%}: {ADVICE[metric]}"
    )


def _num_read(config: RunConfig, vote: StepVote) -> tuple[int, int]:
    """Completions with an answer to learn from, and all but those that were stopped once their vote was decided."""
    num_read = num_drawn = 0
    for group in vote.groups:
        outcomes = group.collected_tally.outcomes
        left_out = _num_cut(group) if config.learner.overlong.mask else 0
        num_read += min(outcomes.count(Outcome.ANSWERED), len(outcomes) - left_out)
        num_drawn += len(outcomes) - group.collected_tally.num_stopped
    return num_read, num_drawn


def _num_cut(group: Group) -> int:
    return 0 if group.receipt is None else group.receipt.finish_counts.get("length", 0)


def _examples(vote: StepVote, log: DurableLog) -> list[str]:
    """A completion of each of the groups with the fewest answers."""
    worst = sorted(vote.groups, key=lambda group: group.collected_tally.outcomes.count(Outcome.ANSWERED))[:NUM_EXAMPLES]
    try:
        groups = log.values([group.ref for group in worst], "come back to be shown")
    except StorageError:  # lost with their node; what is to be said does not depend on them
        return []
    places = [
        next((i for i, one in enumerate(group.collected_tally.outcomes) if one not in _FINE), 0) for group in worst
    ]
    return [_short(group.completions[place].text) for group, place in zip(groups, places, strict=True)]


def _short(text: str) -> str:
    """How it begins and ends, on one line and harmless in a terminal."""
    flat = " ".join(text.split())
    return inert(flat if len(flat) <= HEAD + TAIL else f"{flat[:HEAD]} ... {flat[-TAIL:]}") or "(nothing)"


def why_empty(vote: StepVote, stats: UpdateStats) -> str:
    """What to say, after "N steps in a row", of a step without an update."""
    if stats.extra.get("learn/num_skipped_updates"):
        return (
            "had no update with a finite loss and gradient (learner.non_finite=skip left them out): lower "
            "learner.learning_rate in a new run from the last checkpoint"
        )
    if vote.kept:
        return (
            "had no completion to train on: learner.overlong.mask leaves out those cut at "
            "rollout.max_completion_tokens, which needs to be larger"
        )
    if vote.quarantined and not vote.groups:
        return "had no group at all: samplers died of them or refused them, as the events above say; see to that first"
    ends = ", ".join(sorted({str(made.end_state) for made in vote.resolutions if made.end_state}))
    return (
        f"had no trainable group (last: {ends}); the voting rule drops everything: look at voting.extractor and the "
        "completions in groups/"
    )
