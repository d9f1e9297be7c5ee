"""Prepares a run's metrics, ground-truth scores and sample completions for the report and the text summary."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from statistics import fmean

from pydantic import TypeAdapter

from quorum.configs.schema import RunConfig
from quorum.data.prompts.preview import PromptSample
from quorum.orchestration.guard.guard import health_of_run
from quorum.orchestration.monitoring.audit.protocol import THRESHOLDS_FILE
from quorum.orchestration.monitoring.audit.transitions import Transitions, transitions
from quorum.orchestration.monitoring.vote_metrics import by_cluster, majority_of
from quorum.orchestration.records.group_table import GroupFile, read_file
from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.records.run_dir import SAMPLE_FILE
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.stretches import Stretch, values_before, with_values
from quorum.orchestration.setup.resume.stretch_text import describe_stretch, stretches_in_force

from ...types import Role
from ...utils.terminal import counted
from ..charts import share
from ..evaluation import Between

_COLUMNS = (
    "prompt_id",
    "prompt_text",
    "answers",
    "cluster",
    "sizes",
    "representatives",
    "ineligible",
    "completions.text",
    "observations",
)
ANSWERS_SHOWN = 6


class SampleGroup:
    """One prompt's completions and votes at one step."""

    def __init__(self, step: int, row: Row) -> None:
        self.step, self.prompt_text = step, row["prompt_text"]
        self.texts = [completion["text"] for completion in row["completions"]]
        for place, observations in enumerate(row["observations"] or ()):
            self.texts[place] = "".join(seen["turn_text"] + seen["text"] for seen in observations) + self.texts[place]
        self.answers = row["answers"]
        """The answer extracted from each completion, or None for a completion without an answer."""
        clusters = by_cluster(row["cluster"])
        self.votes = {row["representatives"][number]: places for number, places in clusters.items() if number >= 0}
        """Maps each distinct answer to the indices of the completions that gave it, most common answer first."""
        self.majority = majority_of(row)
        """The most common answer, or None if there is a tie or no answer."""
        self._first = [places[0] for places in clusters.values()]

    @property
    def agreement(self) -> float:
        """The fraction of all completions that gave the most common answer."""
        return max(map(len, self.votes.values()), default=0) / len(self.answers)

    def vote(self) -> list[tuple[str, int]]:
        """Return (answer, vote count) pairs for display, such as [("7", 5), ("8", 2), ("no answer", 1)].

        Answers beyond the six most common are combined in one entry, "other answers".
        """
        shown = [(answer, len(places)) for answer, places in self.votes.items()]
        rest, given = sum(size for _, size in shown[ANSWERS_SHOWN:]), sum(size for _, size in shown)
        others = [("other answers", rest), ("no answer", len(self.answers) - given)]
        return [*shown[:ANSWERS_SHOWN], *(one for one in others if one[1])]

    def representative_indices(self, count: int) -> list[int]:
        """Return the indices of up to `count` representative completions.

        The list starts with one completion for each distinct answer, most common answer first. Any remaining places are
        filled with the other completions in order.
        """
        return [*self._first, *(place for place in range(len(self.answers)) if place not in self._first)][:count]


@dataclass(frozen=True, slots=True)
class SamplePrompt:
    """An example prompt for the report, with its completions from before and after training."""

    prompt_text: str
    reference: str | None
    """The prompt's ground-truth answer, or None if it is unknown."""
    before: SampleGroup | None
    after: SampleGroup | None


class RunView(RunReader):
    """Reads a run's files and derives the data that reports show. Missing data is returned as empty or None."""

    @cached_property
    def first_prompt(self) -> PromptSample | None:
        """The run's first prompt as the model received it, or None if the run did not record it."""
        try:
            return TypeAdapter(PromptSample).validate_json((self.path / SAMPLE_FILE).read_bytes())
        except (OSError, ValueError):
            return None

    @cached_property
    def health(self) -> dict[int, float]:
        """The accuracy estimated without labels (eval/health), by step.

        Evaluations that cannot be compared with the latest evaluation are left out.
        """
        return health_of_run(self.path)

    @cached_property
    def changes(self) -> list[tuple[int, str]]:
        """The number of steps before each change of the settings or rules, with a sentence that describes it."""
        return [(stretch.step, describe_stretch(stretch)) for stretch in self._stretches]

    def config_at(self, step: int) -> RunConfig:
        """Return the settings with which the run has trained `step`, counted from 0."""
        later = [stretch for stretch in self._stretches if stretch.step > step]
        return with_values(self.config, values_before(later))

    @cached_property
    def _stretches(self) -> list[Stretch]:
        return stretches_in_force(self.path)

    def end_steps(self, name: str) -> tuple[list[int], list[int]]:
        """Return the first five and the last five steps that logged a metric, or the two halves of fewer than ten."""
        steps = [*self.series(name)]
        width = max(1, min(5, len(steps) // 2))
        return steps[:width], steps[-width:]

    def ends(self, name: str) -> tuple[float, float] | None:
        """Return a metric's means over its first and its last steps (`end_steps`), or None if it was never logged."""
        values, (first, last) = self.series(name), self.end_steps(name)
        return (fmean(values[step] for step in first), fmean(values[step] for step in last)) if values else None

    def compared_values(self, values: Mapping[int, float], between: Between = None) -> tuple[float, float] | None:
        """Return a metric's values for the two compared models, or None if the later one lacks it."""
        first, last = self.compared_steps(between)
        return (values.get(first, values[min(values)]), values[last]) if last in values else None

    def own_step_seconds(self) -> list[float]:
        """Return the duration of each step that the run has trained itself, as opposed to a fork's parent."""
        return [seconds for step, seconds in self.series("time/step_seconds").items() if step >= self.start_step]

    def agreement(self) -> tuple[float, float] | None:
        """Return the policy's agreement with its own majority in the first and the last steps, whatever the labels."""
        has_own_vote = self.config.voting.uses_own_vote and not any(self.series("vote/num_revealed_labels").values())
        return self.ends("vote/agreement_mean" if has_own_vote else "vote/majority_ratio_mean")

    def label_accuracy(self) -> list[str]:
        """Format the pseudo-label accuracy of the first and the last steps with its number of prompts, if known."""
        name = "audit/label_accuracy"
        values, labels, references = map(self.series, (name, "audit/num_labels", "audit/num_references"))

        def describe(steps: list[int]) -> str:
            # Without a count of the labels, the number of prompts with ground truth is an upper limit.
            bound = "" if labels.keys() >= set(steps) else "at most "
            counts = [labels.get(step, references.get(step, 0)) for step in steps]
            mean = fmean([values[step] for step in steps], None if bound else counts)
            return f"{share(mean)} on {bound}{counted(round(sum(counts)), 'prompt')}"

        return list(map(describe, self.end_steps(name))) if values else []

    def transitions(self, between: Between = None) -> Transitions | None:
        """Compare two evaluations and find the prompts whose majority answer became or stayed right or wrong.

        By default, the result is None unless the judged model is scored, and is later than the baseline.

        Raises:
            DataError: a step in `between` has no scored evaluation.
        """
        first, last = self.compared_steps(between)
        is_scored = any(row["step"] == last for row in self.evaluations)
        return transitions(self.path, first, last) if between or (first < last and is_scored) else None

    @cached_property
    def histories(self) -> Mapping[str, Sequence[tuple[int, bool, str | None]]]:
        """Maps each evaluation prompt's ID to its results over time, as (step, is correct, majority answer) tuples."""
        found: dict[str, list[tuple[int, bool, str | None]]] = {}
        for step, rows in self.audited_prompts.items():
            for prompt_id, row in rows.items():
                found.setdefault(prompt_id, []).append((step, row["is_correct"], row["answer"]))
        return found

    def other_regressions(self, found: Transitions) -> dict[str, bool]:
        """Find additional prompts whose majority answer went from right to wrong at some point in the run.

        `found` is a comparison of just two evaluations, so it misses a prompt that went wrong and then recovered, for
        example. Prompts that `found` lists as right-to-wrong are excluded.

        Returns:
            {prompt ID: whether the majority answer was right in the prompt's last evaluation}.
        """
        others = (*found.right_to_right, *found.wrong_to_right, *found.wrong_to_wrong)
        histories = {change.prompt_id: self.histories[change.prompt_id] for change in others}
        return {
            prompt_id: history[-1][1]
            for prompt_id, history in histories.items()
            if any(was and not now for (_, was, _), (_, now, _) in pairwise(history))
        }

    def threshold_curves(self, role: Role) -> list[Row]:
        """Return one curve per scored step, showing the accuracy on prompts whose agreement reaches each threshold.

        `role` selects training or evaluation prompts. Each curve is a row of `audit/thresholds.jsonl`. Evaluations that
        were generated or graded in another way than the latest one are left out.
        """
        return [held[-1] for held in self.rows(f"audit/{THRESHOLDS_FILE}", role).values() if "threshold" in held[-1]]

    @property
    def prompt_kind(self) -> str:
        """The word that describes the evaluated prompts: "held-out", or "training" if the run trains on them.

        It is "evaluation" if the run trains on only some of them, or has only evaluated a given model.
        """
        if self.is_evaluation_only or self.partial_overlap:
            return "evaluation"
        return "training" if self.config.evaluation.data and not self.holds_out_prompts else "held-out"

    @cached_property
    def prompt_texts(self) -> dict[str, str]:
        """Maps the ID of each prompt in the latest evaluation to its text."""
        files = self.files(Role.EVAL)
        if not files:
            return {}
        table = read_file(files[max(files)].path, ("prompt_id", "prompt_text"))
        return dict(zip(*table.to_pydict().values(), strict=True))

    def samples(self, between: Between = None) -> list[SamplePrompt]:
        """Pick `report.num_sample_prompts` prompts to show before and after training, sorted by gain, best first.

        The evaluations of `compared_steps` are compared. With fewer than two evaluations, the first and the last
        training step are used.

        The gain is measured in accuracy if there is ground truth, and in agreement otherwise.
        """
        count, files = self.config.report.num_sample_prompts, self.evaluation_files
        files = files if len(files) > 1 else self.example_files() or files
        if not files or count == 0:
            return []
        steps = self.compared_steps(between) if len(self.evaluation_files) > 1 else (min(files), max(files))
        if not files.keys() >= set(steps) or (steps[0] >= steps[1] and len(files) > 1 and not between):
            return []
        first, last = (files[step] for step in steps)
        before, after = _read_samples(first), _read_samples(last) if last != first else {}
        audited = [self.audited_prompts.get(file.step, {}) if file.role is Role.EVAL else {} for file in (first, last)]

        def gain(prompt_id: str) -> float:
            old, new = (rows.get(prompt_id) for rows in audited)
            if old and new:
                return float(new["average_accuracy"] - old["average_accuracy"])
            return after[prompt_id].agreement - before[prompt_id].agreement

        common = sorted(before.keys() & after.keys(), key=lambda prompt_id: (-gain(prompt_id), prompt_id))
        count_common = min(count, len(common))
        chosen = [common[round(i * (len(common) - 1) / max(count_common - 1, 1))] for i in range(count_common)]
        return [
            SamplePrompt(
                prompt_text=(after if prompt_id in after else before)[prompt_id].prompt_text,
                reference=self.reference(prompt_id),
                before=before.get(prompt_id),
                after=after.get(prompt_id),
            )
            for prompt_id in chosen or [*list(before)[:count], *list(after)[:count]]
        ]

    def reference(self, prompt_id: str) -> str | None:
        """Return the ground truth of an evaluation prompt, or None if the prompt was not scored."""
        return next((rows[prompt_id]["reference"] for rows in self.audited_prompts.values() if prompt_id in rows), None)


def _read_samples(file: GroupFile) -> dict[str, SampleGroup]:
    rows = read_file(file.path, _COLUMNS).to_pylist()
    step = file.step + (file.role is Role.TRAIN)  # Training steps are shown from 1, as in the terminal.
    return {row["prompt_id"]: SampleGroup(step, row) for row in rows if row["answers"] is not None}
