"""Checks, before any training, whether a model's majority answers are good enough to train on.

Training moves the model towards its majority answers. Greedy decoding is available without training, so the majority
must beat greedy decoding, and not only one sampled answer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from quorum.orchestration.monitoring.audit.audit_scores import Interval
from quorum.orchestration.monitoring.audit.transitions import prompt_rows
from quorum.orchestration.records.run_reader import RunReader

from ..analysis.paired import format_difference, paired_difference, source_mean
from ..types import Prompt, Role

CONFIDENT_SHARE = 0.75
"""A majority counts as confident if it has at least this fraction of the votes. Completions without an answer do not
vote.
"""
CONFIDENT_VOTES = 3
"""The fewest votes of a confident majority. It keeps a lone answer among failed completions from counting."""
FEW_PROMPTS = 20
"""The fewest prompts with ground truth from which a measured accuracy is considered reliable."""
NUM_EXAMPLES = 2
"""The number of confidently wrong answers that are shown to the user."""
_MAX_CHARACTERS = 240


@dataclass(frozen=True, slots=True)
class WrongMajority:
    """A prompt on which most of the model's answers agree, although that answer is wrong."""

    prompt: str
    answer: str
    reference: str
    """The ground-truth answer."""
    votes: int
    """The number of completions that gave the wrong majority answer."""
    num_answered: int
    """The number of completions that gave any answer."""

    def lines(self) -> list[str]:
        """Format the prompt, the wrong answer and the ground truth as one line each."""
        return [
            f"  prompt: {_quoted(self.prompt)}",
            f"    majority:     {_quoted(self.answer)} ({self.votes} of {self.num_answered} votes)",
            f"    ground truth: {_quoted(self.reference)}",
        ]


@dataclass(frozen=True, slots=True)
class MajorityCheck:
    """The accuracy of a model's majority answers, compared with one sampled answer and with greedy decoding.

    All figures cover only the prompts that have ground truth. Each data source has equal weight in the accuracies.
    """

    num_prompts: int
    num_completions: int
    """The number of sampled completions that voted on each prompt."""
    majority: float
    """The fraction of prompts whose majority answer is correct. A tie counts as wrong."""
    sampled: float
    """The accuracy of one sampled answer."""
    greedy: float | None
    """The accuracy of greedy decoding, or None if it was not measured."""
    over_sampled: Interval
    """The majority's accuracy minus that of one sampled answer, with a paired 95% interval."""
    over_greedy: Interval | None
    """The majority's accuracy minus that of greedy decoding, with a paired 95% interval."""
    num_undecided: int = 0
    """The number of prompts without a majority answer, because the vote was tied or no completion had an answer."""
    num_confident: int = 0
    """The number of prompts with a confident majority, whether right or wrong (see `CONFIDENT_SHARE`)."""
    confidently_wrong: Sequence[WrongMajority] = ()
    """The prompts whose confident majority is wrong. Those with the most votes come first."""

    def figures(self) -> dict[str, object]:
        """Return the measurements for the RESULT line. Each difference is a list of [value, low, high]."""
        return {
            "num_prompts": self.num_prompts,
            "num_completions": self.num_completions,
            "majority_accuracy": self.majority,
            "average_accuracy": self.sampled,
            "greedy_accuracy": self.greedy,
            "majority_over_sample": self.over_sampled,
            "majority_over_greedy": self.over_greedy,
            "num_without_majority": self.num_undecided,
            "num_confident": self.num_confident,
            "num_confidently_wrong": len(self.confidently_wrong),
        }

    def lines(self) -> list[str]:
        """Format the three accuracies, the conclusion and any warning about wrong majorities for the terminal."""
        lines = [
            f"Accuracy on the prompts with ground truth ({self.num_prompts:,}):",
            f"  {f'majority of {self.num_completions}':18} {self.majority:6.1%}",
        ]
        baselines = {"one sampled answer": (self.sampled, self.over_sampled)}
        if self.greedy is not None and self.over_greedy is not None:
            baselines["greedy decoding"] = (self.greedy, self.over_greedy)
        for name, (accuracy, lead) in baselines.items():
            lines.append(f"  {name:18} {accuracy:6.1%}   lead of the majority: {format_difference(lead)}")
        if self.num_undecided:
            lines.append(f"Prompts with a tied vote or no answer, which count as wrong: {self.num_undecided:,}")
        lines.append(self._conclusion())
        if self.num_prompts < FEW_PROMPTS:
            lines.append("These figures come from very few prompts. Add ground-truth answers for a few dozen.")
        return lines + self._warning()

    def _conclusion(self) -> str:
        if self.over_greedy is None:
            return "Greedy decoding was not measured. A lead over one sampled answer does not show that training helps."
        if self.over_greedy.low > 0:
            return "The majority beats greedy decoding, so training on it can help."
        if self.over_greedy.value > 0:
            return (
                "The majority's lead over greedy decoding may be chance, so it is no evidence that training helps. "
                "More ground-truth answers would narrow the interval."
            )
        return "The majority does not beat greedy decoding, so training on it may gain nothing over greedy decoding."

    def _warning(self) -> list[str]:
        if not self.confidently_wrong:
            return []
        return [
            f"Warning: the majority is confidently wrong on {len(self.confidently_wrong):,} of the "
            f"{self.num_confident:,} prompts where it has at least {CONFIDENT_SHARE:.0%} of the votes. Training "
            "reinforces such errors, and no metric reveals them without ground truth. For example:",
            *(line for wrong in self.confidently_wrong[:NUM_EXAMPLES] for line in wrong.lines()),
        ]


def check_majority(path: Path, step: int, prompts: Sequence[Prompt]) -> MajorityCheck:
    """Compare the majority answers of one stored evaluation with its sampled and greedy answers.

    Args:
        path: the directory that holds the evaluation's completions and scores.
        step: the number under which the evaluation is stored. At least one of its prompts must have been scored.
        prompts: the evaluated prompts, whose text is quoted in the examples of wrong answers.
    """
    rows = list(prompt_rows(path, Role.EVAL)[step].values())
    tables = RunReader(path).groups(("prompt_id", "sizes", "cluster"), Role.EVAL, range(step, step + 1))
    groups = {group["prompt_id"]: group for table in tables for group in table.to_pylist()}
    sources = [row["data_source"] for row in rows]
    majority, sampled = ([float(row[name]) for row in rows] for name in ("is_correct", "average_accuracy"))
    greedy = [float(row["greedy_correct"]) for row in rows] if all("greedy_correct" in row for row in rows) else None
    confident = [row for row in rows if _is_confident(groups[row["prompt_id"]]["sizes"])]
    by_id = {prompt.prompt_id: prompt for prompt in prompts}
    wrong = [
        _wrong_majority(row, by_id[row["prompt_id"]], groups[row["prompt_id"]]["sizes"])
        for row in confident
        if not row["is_correct"]
    ]
    return MajorityCheck(
        num_prompts=len(rows),
        num_completions=len(groups[rows[0]["prompt_id"]]["cluster"]),
        majority=source_mean(majority, sources),
        sampled=source_mean(sampled, sources),
        greedy=None if greedy is None else source_mean(greedy, sources),
        over_sampled=paired_difference(majority, sampled, sources),
        over_greedy=None if greedy is None else paired_difference(majority, greedy, sources),
        num_undecided=sum(row["answer"] is None for row in rows),
        num_confident=len(confident),
        confidently_wrong=sorted(wrong, key=lambda one: -one.votes),
    )


def _is_confident(votes: Sequence[int]) -> bool:
    return max(votes, default=0) >= max(CONFIDENT_VOTES, CONFIDENT_SHARE * sum(votes))


def _wrong_majority(row: Mapping[str, Any], prompt: Prompt, votes: Sequence[int]) -> WrongMajority:
    question = next((turn.content for turn in reversed(prompt.messages) if turn.role == "user"), prompt.text)
    return WrongMajority(question, row["answer"], row["reference"], max(votes), sum(votes))


def _quoted(text: str) -> str:
    """Quote untrusted text on one line, so that it cannot imitate other output. A long text loses its middle."""
    half = _MAX_CHARACTERS // 2
    return repr(text if len(text) <= _MAX_CHARACTERS else f"{text[:half]} ... {text[-half:]}")
