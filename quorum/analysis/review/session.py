"""Defines `Review`, which holds the prompts of one review and collects judgements from any kind of judge."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from quorum.configs.schema import RunConfig
from quorum.orchestration.records.export_evidence import MIN_HELD_OUT, update_card
from quorum.orchestration.records.input_record import prompt_kind
from quorum.orchestration.records.review_conclusion import JUDGEMENTS_FILE, OPENING, store_conclusion
from quorum.orchestration.records.run_reader import RunReader
from quorum.voting.rewards.reward_calls import Function

from ...utils.terminal import shell_quote
from ..evaluation import lacks_signal
from . import judges, sheet
from .items import BASE, Item, baseline_name
from .judgements import Judgements
from .result import ReviewResult, compare, select

FOLDER = "review"
"""The folder inside a run directory that holds the judgements and the cached answers."""


class Review:
    """Compares a run's checkpoints with its base model. Create it with `quorum.review`, judge, and call `compare`.

    Every judgement is stored immediately in the run directory, and later reviews of the run reuse it.
    """

    def __init__(
        self,
        path: Path,
        config: RunConfig,
        items: Sequence[Item],
        count: int,
        weights: Mapping[int, Path | None],
        notes: Sequence[str] = (),
        *,
        num_trained: int = 0,
    ) -> None:
        """Select the prompts to judge, and load the run's stored judgements.

        Args:
            path: the run's directory.
            config: the run's configuration, with the held-out prompts as `evaluation.data`.
            items: all held-out prompts with the models' answers, in random order.
            count: the number of prompts to judge.
            weights: the model directory or checkpoint of each reviewed training step, or None if it no longer exists.
            notes: warnings for the user about the prompts.
            num_trained: the number of the prompts on which the run has trained.
        """
        self.path, self.config, self.items, self.notes = path, config, items, tuple(notes)
        run = RunReader(path)
        self._count, self._weights, self._has_signal = count, weights, not lacks_signal(run)
        self._num_trained = num_trained
        self._exported_step = run.judged_step if run.has_export else None
        self.selected = select(items, count)
        self.judgements = Judgements(path / JUDGEMENTS_FILE)

    @property
    def pending(self) -> list[Item]:
        """The selected prompts that still have an answer to judge."""
        return [item for item in self.selected if not self.judgements.has_all(item)]

    def judge_with_references(self) -> None:
        """Judge the selected prompts against their ground-truth answers. Raise DataError if they have none."""
        self.judgements.add(judges.reference_marks(self.selected, self.config), "references")

    def judge_with_grader(self, grader: str | Function) -> None:
        """Judge the selected prompts with a function that has the signature of a reward function of TRL or verl.

        `grader` is the function, or its name as "module:function". A score of at least 0.5 means correct, and None
        leaves an answer unjudged. Each call judges all selected prompts again, in case the function has changed.
        """
        judges.run_grader(grader, self.selected, self.config, self.judgements.add)

    def write_sheet(self, path: str | Path) -> int:
        """Write the prompts that are left to judge to a new CSV file, and return how many there are.

        Skipped prompts are included. If no prompt is left, no file is written.
        """
        is_correct = self.judgements.is_correct
        items = [item for item in self.selected if any(is_correct(item, one) is None for one in item.chosen.values())]
        if items:
            sheet.write_sheet(Path(path), items)
        return len(items)

    def read_sheet(self, path: str | Path) -> list[str]:
        """Store the marks of a filled CSV sheet, and return sentences that say how many marks were found.

        Raise DataError, and store nothing, if the sheet is invalid.
        """
        self.judgements.refresh()
        marks, notes = sheet.read_sheet(Path(path), self.items)
        earlier = [(self.judgements.find(item, answer), is_correct) for item, answer, is_correct in marks]
        replaced = sum(old is not None and old.is_correct not in (None, new) for old, new in earlier)
        self.judgements.add(marks)
        return [*notes, f"Earlier judgements that this sheet changed: {replaced}."] if replaced else notes

    def compare(self) -> ReviewResult:
        """Compare each checkpoint with the base model, using the judgements made so far.

        The conclusion of a complete review is stored for `quorum report` and the model card.
        """
        self.judgements.refresh()
        result = compare(self.items, self.judgements, self._count, has_signal=self._has_signal)
        result = replace(result, exported_step=self._exported_step)
        if not result.num_pending:
            kind = prompt_kind(self._num_trained, result.num_prompts)
            text = f"{OPENING} {result.num_selected:,} of {result.num_prompts:,} {kind} prompts. {result.headline()}"
            store_conclusion(self.path, text, self._count, self._verified_steps(result), result.baseline_step)
            update_card(RunReader(self.path))
        return result

    def _verified_steps(self, result: ReviewResult) -> list[int]:
        """Return the steps of the models that enough judgements of held-out prompts cover, with the baseline's."""
        steps = [one.step for one in result.comparisons if one.num_judged >= MIN_HELD_OUT]
        return [result.baseline_step, *steps] if steps and not self._num_trained else []

    def recommendation(self, result: ReviewResult) -> str:
        """Say which model `result` recommends, and where to find its weights."""
        step, start = result.recommended_step, "Recommended so far" if result.num_pending else "Recommended"
        if step == BASE:
            return f"{start}: the base model, {self.config.model.path}. No checkpoint is shown to be better."
        if step == result.baseline_step:
            return f"{start}: {baseline_name(step)}, at step {step}. No later checkpoint is shown to be better."
        weights = self._weights[step]
        if weights is None:
            return f"{start}: the model at step {step}. Its weights are not in the run directory."
        if weights.name == "model":
            return f"{start}: the model at step {step}, which is in {weights}"
        command = f"quorum export {shell_quote(self.path)} OUT --step {step}"
        return f"{start}: the checkpoint at step {step}. Export it with `{command}`."
