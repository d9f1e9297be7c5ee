"""Finds the prompts whose majority answer turned right or wrong during a run, according to ground truth."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from quorum.errors import DataError
from quorum.types import Outcome, Role

from ...records.evaluation_identity import attempts_with_other_scores
from ...records.group_table import read_file
from ...records.run_reader import RunReader

TIES = "Unlike in maj@n, a tied vote counts as wrong here."
_NUM_RESAMPLES = 2000
_MANY_UNANSWERED = 0.25
"""If at least this fraction of the completions has no answer, the estimate of sampling noise is flagged as too low."""


class PromptChange(NamedTuple):
    """Whether one prompt's majority answer was correct at each of two compared steps."""

    prompt_id: str
    data_source: str
    reference: str
    was_correct: bool
    """Whether the majority answer was correct at the first of the two compared steps.

    A tie or a missing answer counts as wrong.
    """
    is_correct: bool


@dataclass(frozen=True, slots=True)
class Transitions:
    """A comparison of two steps of a run that shows which prompts' majority answers turned right or wrong.

    Each prompt falls into one of four classes: stayed right, turned wrong, turned right or stayed wrong.
    """

    before: int
    """The earlier of the two steps whose majority answers are compared."""
    after: int
    role: Role
    right_to_right: tuple[PromptChange, ...]
    right_to_wrong: tuple[PromptChange, ...]
    wrong_to_right: tuple[PromptChange, ...]
    wrong_to_wrong: tuple[PromptChange, ...]
    num_unpaired: int = 0
    """The number of prompts that were scored at only one of the two compared steps, and so cannot be classified."""
    expected_by_chance: float | None = None
    """How many prompts are expected to turn right between two evaluations of the earlier model with different seeds.

    The same number is expected to turn wrong. The value is estimated from the earlier step's completions. It is 0 for
    greedy decoding, and None if those completions are missing or a prompt was sampled only once.
    """
    unanswered_share: float = 0.0
    """The fraction of the earlier step's sampled completions without an answer. If it is large, `expected_by_chance` is
    too low.
    """

    @property
    def num_prompts(self) -> int:
        """The number of prompts that were scored at both of the compared steps."""
        return sum(len(part) for row in self.matrix for part in row)

    @property
    def matrix(self) -> tuple[tuple[tuple[PromptChange, ...], ...], ...]:
        """The prompts as a 2 x 2 matrix: ((stayed right, turned wrong), (turned right, stayed wrong))."""
        return (self.right_to_right, self.right_to_wrong), (self.wrong_to_right, self.wrong_to_wrong)

    @property
    def points(self) -> tuple[str, str]:
        """Phrases that describe the two compared steps in a report, such as "after 0 steps" and "after 40 steps"."""
        if self.role is Role.EVAL:
            return f"after {self.before} steps", f"after {self.after} steps"
        return f"at the first occurrence from step {self.before} on", f"at the last occurrence up to step {self.after}"

    def lines(self) -> list[str]:
        """Format a table that counts the prompts that stayed right, turned wrong, turned right and stayed wrong."""
        old, new = self.points
        width = max(11, len(f"{self.num_prompts:,}"))
        lines = [f"Majority answers of {self.num_prompts:,} prompts, compared {old} and {new}:"]
        lines.append(f"{'':12}  {'right after':>{width}}  {'wrong after':>{width}}")
        for title, parts in zip(("right before", "wrong before"), self.matrix, strict=True):
            lines.append(f"{title}  " + "  ".join(f"{len(part):>{width},}" for part in parts))
        lines.append(TIES)
        if self.num_unpaired:
            lines.append(f"Prompts scored at only one of the two points: {self.num_unpaired:,}")
        return [*lines, *self.noise_lines()]

    def noise_lines(self) -> list[str]:
        """Return sentences on how many prompts would turn right or wrong without training, if that is known."""
        if self.expected_by_chance is None:
            return ["The number of changes that sampling noise alone would cause is unknown."]
        count = f"{self.expected_by_chance:,.1f}".removesuffix(".0")
        lines = [f"Other seeds alone would turn about {count} prompts right and equally many wrong, for no net gain."]
        if self.unanswered_share >= _MANY_UNANSWERED:
            reason = f"{self.unanswered_share:.0%} of the earlier completions had no answer"
            return [*lines, f"That estimate is probably too low, because {reason}."]
        return ["Sampling noise is not expected to change any of these answers."] if count == "0" else lines


def transitions(
    run_dir: str | Path, before: int | None = None, after: int | None = None, role: Role = Role.EVAL
) -> Transitions:
    """Find the prompts whose majority answer turned right or wrong between two steps of a run.

    With `Role.EVAL`, the evaluations at steps `before` and `after` are compared. An evaluation's step is the number of
    training steps that were complete when it ran.

    With `Role.TRAIN`, each step has different prompts, so `before` and `after` define an inclusive range of steps. Each
    prompt's first occurrence in that range is compared with its last.

    Args:
        run_dir: the run directory.
        before: the earlier step. None selects the first scored step. If the evaluation prompts changed during the
            run, None selects the first evaluation on the current prompts.
        after: the later step. None selects the last scored step.
        role: whether to compare evaluation prompts or training prompts.

    Returns:
        The prompts that stayed right, turned wrong, turned right and stayed wrong, each sorted by prompt ID.

    Raises:
        DataError: nothing was scored for this role, a step has no scored evaluation, or `before` is not less than
            `after`.
    """
    reader = RunReader(run_dir)
    rows = reader.prompt_rows(role)
    if not rows:
        raise DataError(
            f"Cannot compare the {role.value} steps of {run_dir}, because no prompt was scored against ground truth "
            "in those steps. Use prompts that have ground-truth answers."
        )
    others = attempts_with_other_scores(Path(run_dir)) if role is Role.EVAL else frozenset()
    alike = [step for step, found in rows.items() if next(iter(found.values()))["incarnation"] not in others] or [*rows]
    first = alike[0] if before is None else before
    last = alike[-1] if after is None else after
    if first >= last:
        raise DataError(
            f"{run_dir}: cannot compare step {first} with step {last}. The comparison needs two different scored "
            "steps, with the earlier one first."
        )
    old: dict[str, Mapping[str, Any]] = {}
    new: dict[str, Mapping[str, Any]] = {}
    if role is Role.EVAL:
        if missing := [point for point in (first, last) if point not in rows]:
            known = ", ".join(map(str, rows))
            raise DataError(
                f"{run_dir}: there is no scored evaluation at step {missing[0]}. Choose from these steps: {known}."
            )
        old |= rows[first]
        new |= rows[last]
    else:
        for step, found in rows.items():
            for prompt_id, row in found.items() if first <= step <= last else ():
                (new if prompt_id in old else old)[prompt_id] = row
    changes = [
        PromptChange(name, row["data_source"], row["reference"], old[name]["is_correct"], row["is_correct"])
        for name, row in sorted(new.items())
        if name in old
    ]
    rr, rw, wr, ww = (
        tuple(change for change in changes if (change.was_correct, change.is_correct) == kind)
        for kind in product((True, False), repeat=2)
    )
    chance = _expected_by_chance(reader, role, (old[change.prompt_id] for change in changes))
    return Transitions(first, last, role, rr, rw, wr, ww, len(old.keys() ^ new.keys()), *chance)


def _expected_by_chance(
    reader: RunReader, role: Role, scores: Iterable[Mapping[str, Any]]
) -> tuple[float | None, float]:
    """Estimate how many majority answers would turn right if the same model answered the same prompts again.

    `scores` holds one row of `audit/prompts.jsonl` for each prompt.

    Returns:
        The estimate, or None if there is none, and the fraction of the sampled completions that have no answer.
    """
    by_step: dict[int, list[Mapping[str, Any]]] = defaultdict(list)
    for score in scores:
        by_step[score["step"]].append(score)
    files, total, num_sampled, num_unanswered = reader.files(role), 0.0, 0, 0
    for step, scored in by_step.items():
        if (file := files.get(step)) is None:
            return None, 0.0
        if role is Role.EVAL and reader.greedy_file(file) == file:
            continue
        groups = {row["group_id"]: row for row in read_file(file.path, ("group_id", "sizes", "outcomes")).to_pylist()}
        for score in scored:
            group = groups.get(score["group_id"], {})
            count = sum(outcome != Outcome.STOPPED for outcome in group.get("outcomes") or ())
            if count < 2:
                return None, 0.0
            sizes = tuple(sorted(filter(None, group["sizes"]), reverse=True))
            total += chance_of_turning_right(sizes, count, round(score["average_accuracy"] * count))
            num_sampled += count
            num_unanswered += count - sum(sizes)
    return total, num_unanswered / max(1, num_sampled)


@lru_cache(maxsize=4096)
def chance_of_turning_right(sizes: tuple[int, ...], num_completions: int, num_correct: int) -> float:
    """Estimate the probability that a prompt's majority answer is wrong in one evaluation and right in the next.

    The model is assumed not to change. If its majority answer is right with probability p, the result is p (1 - p).
    The probability p is estimated by resampling the n completions of one evaluation. Resamples vary less than new
    samples would, so the result is multiplied by n / (n - 1). The estimate is still too low if only a few of the
    completions have an answer. No unbiased estimate exists, because that would take 2n completions of the same model.

    Args:
        sizes: the number of completions that gave each distinct answer, in descending order.
        num_completions: the number n of completions, including those without an answer. It must be at least 2.
        num_correct: the number of correct completions.
    """
    is_correct: list[bool] = []
    for size in sizes:  # Answers with equal counts are interchangeable, so the counts identify the correct ones.
        is_correct.append(size == num_correct or (size < num_correct and num_correct not in sizes[len(is_correct) :]))
        num_correct -= size * is_correct[-1]
    if not any(is_correct):
        return 0.0
    fractions = np.array([*sizes, num_completions - sum(sizes)]) / num_completions
    votes = np.random.default_rng(0).multinomial(num_completions, fractions, _NUM_RESAMPLES)[:, :-1]
    is_top = votes == np.maximum(votes.max(axis=1, keepdims=True), 1)
    p = np.mean((is_top.sum(axis=1) == 1) & is_top[:, is_correct].any(axis=1))
    return float(p * (1 - p)) * num_completions / (num_completions - 1)
