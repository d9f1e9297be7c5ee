"""Checks, before any training, whether a model's majority answers are good enough to train on.

Training moves the model towards its majority answers. Greedy decoding is available without training, so the majority
must beat greedy decoding, and not only one sampled answer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.records.run_reader import RunReader

from ..analysis.evaluation import TRUNCATION_ADVICE, Change, EvaluationPair, read_evaluation
from ..stats import format_difference
from ..types import Prompt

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

    num_completions: int
    """The number of sampled completions that voted on each prompt."""
    over_sampled: Change
    """The step from the accuracy of one sampled answer to that of the majority. A tie is decided at random."""
    over_greedy: Change | None
    """The step from the accuracy of greedy decoding to that of the majority, or None without greedy completions."""
    num_undecided: int = 0
    """The number of prompts without a majority answer, because the vote was tied or no completion had an answer."""
    num_confident: int = 0
    """The number of prompts with a confident majority, whether right or wrong (see `CONFIDENT_SHARE`)."""
    confidently_wrong: Sequence[WrongMajority] = ()
    """The prompts whose confident majority is wrong. Those with the most votes come first."""

    def figures(self) -> dict[str, object]:
        """Return the measurements for the RESULT line. Each difference is a list of [value, low, high]."""
        return {
            "num_prompts": self.over_sampled.num_prompts,
            "num_completions": self.num_completions,
            "majority_accuracy": self.over_sampled.after,
            "average_accuracy": self.over_sampled.before,
            "greedy_accuracy": self.over_greedy and self.over_greedy.before,
            "majority_over_sample": self.over_sampled.difference,
            "majority_over_greedy": self.over_greedy and self.over_greedy.difference,
            "num_without_majority": self.num_undecided,
            "num_confident": self.num_confident,
            "num_confidently_wrong": len(self.confidently_wrong),
        }

    def lines(self) -> list[str]:
        """Format the three accuracies, the conclusion and any warning about wrong majorities for the terminal."""
        lines = [
            f"Accuracy on the prompts with ground truth ({self.over_sampled.num_prompts:,}):",
            f"  {f'majority of {self.num_completions}':18} {self.over_sampled.after:6.1%}",
        ]
        for name, lead in {"one sampled answer": self.over_sampled, "greedy decoding": self.over_greedy}.items():
            if lead is not None:
                difference = format_difference(lead.difference)
                lines.append(f"  {name:18} {lead.before:6.1%}   lead of the majority: {difference}")
        if self.num_undecided:
            lines.append(
                f"Prompts with a tied vote or no answer: {self.num_undecided:,}. A tie counts as its expected accuracy."
            )
        lines.append(self._conclusion())
        if self.over_sampled.num_prompts < FEW_PROMPTS:
            lines.append("These figures come from very few prompts. Add ground-truth answers for a few dozen.")
        return lines + self._warning()

    def _conclusion(self) -> str:
        if self.over_greedy is None:
            return "Greedy decoding was not measured. A lead over one sampled answer does not show that training helps."
        if caveat := self.over_greedy.truncation_caveat("greedy decoding"):
            return f"The majority beats greedy decoding, but {caveat}. {TRUNCATION_ADVICE}"
        if self.over_greedy.direction > 0:
            return "The majority beats greedy decoding, so training on it can help."
        if self.over_greedy.difference.value > 0:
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
    run = RunReader(path)
    found, by_id = read_evaluation(run, step), {prompt.prompt_id: prompt for prompt in prompts}
    sampled, greedy = (EvaluationPair(found, found).change("majority", baseline=one) for one in ("average", "greedy"))
    assert sampled is not None
    scored = run.audited_prompts[step]
    confident = {name: scored[name] for name, votes in found.votes.items() if _is_confident(votes)}
    wrong = [
        _wrong_majority(row, by_id[name], found.votes[name]) for name, row in confident.items() if not row["is_correct"]
    ]
    wrong.sort(key=lambda one: -one.votes)
    num_undecided = [*found.answers["majority"].values()].count(None)
    return MajorityCheck(found.num_completions, sampled, greedy, num_undecided, len(confident), wrong)


def _is_confident(votes: Sequence[int]) -> bool:
    return max(votes, default=0) >= max(CONFIDENT_VOTES, CONFIDENT_SHARE * sum(votes))


def _wrong_majority(row: Row, prompt: Prompt, votes: Sequence[int]) -> WrongMajority:
    question = next((turn.content for turn in reversed(prompt.messages) if turn.role == "user"), prompt.text)
    return WrongMajority(question, row["answer"], row["reference"], max(votes), sum(votes))


def _quoted(text: str) -> str:
    """Quote untrusted text on one line, so that it cannot imitate other output. A long text loses its middle."""
    half = _MAX_CHARACTERS // 2
    return repr(text if len(text) <= _MAX_CHARACTERS else f"{text[:half]} ... {text[-half:]}")
