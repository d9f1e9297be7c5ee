"""A short training trial that looks for early signs of a gain or a collapse, with the settings of a full run."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from quorum.configs.choices import with_choices
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.ground_truth.answer_kinds import AnswerKind, answer_kind
from quorum.data.ground_truth.references import load_references
from quorum.data.sources.rows import source_format
from quorum.orchestration.guard.guard import health_of_run, rows_of_run
from quorum.orchestration.guard.replay import replay_run
from quorum.orchestration.records.input_record import with_recorded_commit
from quorum.orchestration.records.jsonl import is_evaluation
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import resolve_run
from quorum.orchestration.records.settings_log import read_log
from quorum.orchestration.setup.resolve import resolve
from quorum.orchestration.setup.resume.config import with_defaults_of_run

from ..analysis.evaluation import (
    NO_SIGNAL,
    NO_SIGNAL_ADVICE,
    TRUNCATION_ADVICE,
    Change,
    compare_evaluations,
    lacks_signal,
)
from ..analysis.report.run_view import RunView
from ..api import train
from ..errors import ConfigError, DataError, ResourceError, StageError, StoppedByGuard
from ..offline.evaluate_model import config_for, measure
from ..offline.majority_check import FEW_PROMPTS, MajorityCheck
from ..types import Role
from ..utils.terminal import counted

_LOG = logging.getLogger(__name__)

# ---- The verdict on whether self-training is likely to work, based on the trial's metrics.
#
# No labels are needed, because `eval/health` estimates accuracy without them. If ground truth is
# available, the verdict also checks that the majority vote is more accurate than a single completion and than
# greedy decoding.

MIN_ANSWERED = 0.5
"""The trial objects if less than this fraction of completions has an extractable answer."""
MIN_GAIN = 0.03
"""The smallest rise in estimated accuracy (`eval/health`) that counts as learning.

It is about twice the estimate's sampling noise when 100 prompts are evaluated with 16 completions each.
"""

NOTHING_LEFT = 0.97
"""The trial objects if the model's single-sample accuracy is already at least this high."""
NO_PREDICTION = (
    "This does not predict that a full run fails. On a toy task, nine configurations with an inconclusive trial ended "
    "between -49 and +48 points. To measure the effect of a full run, use `quorum controls`."
)


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The measurements of a short training trial, and the resulting verdict on a full run."""

    answered: float
    """Fraction of completions from which an answer could be extracted, measured before training."""
    agreement: float
    margin: float
    num_steps: int
    """Number of steps completed, which is fewer than requested if the guard stopped the trial."""
    health: tuple[float, float]
    """The label-free accuracy estimate `eval/health` before and after training."""
    collapse_step: int | None
    """The step at which the collapse guard raised an alarm, or None if it raised none."""
    accuracy: tuple[float, float] | None = None
    """Single-sample (avg@n) and majority-vote (maj@n) accuracy before training, or None without ground truth."""
    thresholds: Mapping[str, Any] = field(default_factory=dict)
    """For several agreement thresholds, the accuracy on the prompts whose agreement reaches the threshold.

    The mapping is empty if the data has no ground truth.
    """
    similarity: tuple[float, float] | None = None
    """The answers' mean similarity to the ground truth, as (before training, after training).

    It is None unless the answers are JSON records, tool calls or free text, and the data has ground truth.
    """
    is_free_text: bool = False
    """Whether the answers are free text. If so, the trial is judged by similarity to the ground truth, not accuracy."""
    majority: MajorityCheck | None = None
    """The base model's majority answers compared with greedy decoding, or None without ground truth.

    Unlike `accuracy`, this measurement uses the sampling settings of training, and prompts from anywhere in the data.
    """
    greedy: Change | None = None
    """Greedy accuracy before and after the trial, or None if no evaluated prompt has ground truth."""
    has_signal: bool = True
    """Whether any step had a gradient."""
    caveat: str = ""
    """A clause that says so if the trial's gain in accuracy mostly comes from truncated answers of the base model."""

    @property
    def gain(self) -> float:
        """The gain in accuracy during the trial, estimated without ground truth."""
        return self.health[1] - self.health[0]

    @property
    def objections(self) -> list[str]:
        """The findings that leave the trial inconclusive, each with a suggested fix. Without any, it is promising."""
        found = [] if self.has_signal else [f"{NO_SIGNAL.capitalize()}. {NO_SIGNAL_ADVICE}"]
        if self.answered < MIN_ANSWERED:
            found.append(
                f"Only {self.answered:.0%} of the completions have an extractable answer. Check data.prompt_suffix, "
                "voting.extractor and rollout.max_completion_tokens first."
            )
        if self.is_free_text:
            return found + self._free_text_objections()
        found += self._majority_objections()
        if self.greedy is not None and self.greedy.direction < 0:
            found.append(
                f"Greedy accuracy fell from {self.greedy.before:.1%} to {self.greedy.after:.1%} during the trial. "
                "Lower learner.learning_rate, or raise rollout.prompts_per_step."
            )
        if self.collapse_step is not None:
            found.append(
                f"The guard estimates that accuracy falls after {counted(self.collapse_step, 'step')}, and it may not "
                "recover. Lower learner.learning_rate, or use a collapse mitigation (docs/reference/voting.md)."
            )
        elif self.gain < MIN_GAIN and self.has_signal:
            found.append(
                f"Estimated accuracy (eval/health) gained only {100 * self.gain:.1f} points in {self.num_steps} "
                "steps. Either there is little to learn from the vote, or learner.learning_rate is too low to show "
                "it."
            )
        return found

    @property
    def _reliable_check(self) -> MajorityCheck | None:
        """The majority check, or None if it had too few prompts to decide the verdict."""
        return self.majority if self.majority and self.majority.over_sampled.num_prompts >= FEW_PROMPTS else None

    def _majority_objections(self) -> list[str]:
        check = self._reliable_check
        accuracy = self.accuracy if check is None else (check.over_sampled.before, check.over_sampled.after)
        if accuracy is None:
            return []
        average, majority = accuracy
        if average >= NOTHING_LEFT:
            return [f"{average:.1%} of single completions are already correct. Use harder prompts."]
        if majority <= average:
            return [
                f"Majority-vote accuracy ({majority:.1%}) does not exceed single-sample accuracy ({average:.1%}), so "
                "the vote may have nothing to teach. Use easier prompts (quorum data subset) or some ground-truth "
                "labels."
            ]
        has_improved = self.greedy is not None and self.greedy.direction > 0  # A measured gain outweighs a prediction.
        if check is None or check.over_greedy is None or majority > check.over_greedy.before or has_improved:
            return []
        return [
            f"Majority-vote accuracy ({majority:.1%}) does not exceed the accuracy of greedy decoding "
            f"({check.over_greedy.before:.1%}), which needs no training. Raise rollout.completions_per_prompt or use "
            "some ground-truth labels."
        ]

    def _free_text_objections(self) -> list[str]:
        if self.similarity is None:
            return [
                "The gain on free text cannot be estimated without ground truth, because eval/health counts only "
                "identical answers. Add reference texts for some prompts, in the column that columns.answer names."
            ]
        if (gain := self.similarity[1] - self.similarity[0]) >= MIN_GAIN and self.collapse_step is None:
            return []
        ended = "" if self.collapse_step is None else ", and the guard raised an alarm"
        return [
            f"Similarity to the ground truth changed by {100 * gain:+.1f} points in "
            f"{counted(self.num_steps, 'step')}{ended}. A promising trial gains {100 * MIN_GAIN:.0f} points without "
            "an alarm. Try another learner.learning_rate."
        ]

    def figures(self) -> dict[str, object]:
        """Return the trial's measurements and verdict for the JSON line that `quorum probe` prints last."""
        average, majority = self.accuracy or (None, None)
        return {
            "go": not self.objections,
            "answered": self.answered,
            "agreement": self.agreement,
            "margin": self.margin,
            "average_accuracy": average,
            "majority_accuracy": majority,
            "greedy_accuracy": None if self.majority is None else self.majority.figures()["greedy_accuracy"],
            "majority_check": None if self.majority is None else self.majority.figures(),
            "greedy_gain": None if self.greedy is None else self.greedy.after - self.greedy.before,
            "estimated_gain": self.gain,
            "collapse_step": self.collapse_step,
            "num_steps": self.num_steps,
            **({"similarity_gain": self.similarity[1] - self.similarity[0]} if self.similarity else {}),
        }

    def text(self) -> str:
        """Format the measurements and the verdict for the terminal."""
        lines = [
            "Before training:",
            f"  completions with an answer  {self.answered:6.1%}",
            f"  agreement                   {self.agreement:6.1%}",
            f"  lead over the next answer   {self.margin:6.1%}",
        ]
        if self.accuracy is not None and self._reliable_check is None:
            lines += [
                f"  single-sample accuracy      {self.accuracy[0]:6.1%}",
                f"  majority-vote accuracy      {self.accuracy[1]:6.1%}",
            ]
        lines += _curve_lines(self.thresholds) if self.thresholds else []
        lines += self.majority.lines() if self.majority is not None else []
        ended = "no alarm" if self.collapse_step is None else f"alarm after {counted(self.collapse_step, 'step')}"
        health = f"Estimated accuracy (eval/health) went from {self.health[0]:.1%} to {self.health[1]:.1%}."
        lines.append(f"{counted(self.num_steps, 'step')} of training: {ended}. {health}")
        if self.similarity is not None:
            lines.append(
                f"Similarity to the ground truth went from {self.similarity[0]:.1%} to {self.similarity[1]:.1%}."
            )
        if self.greedy is not None:
            noise = "" if self.greedy.direction else ", which is within noise"
            change = f"went from {self.greedy.before:.1%} to {self.greedy.after:.1%}{noise}"
            lines.append(f"Greedy accuracy on {counted(self.greedy.num_prompts, 'prompt')} {change}.")
        if self.majority is None and self.accuracy is None and not self.is_free_text:
            lines.append(
                "The trial cannot tell whether the majority is right or beats greedy decoding. To check both, add "
                "ground-truth answers for a few dozen prompts."
            )
        caveat = self.caveat and f", but {self.caveat}. {TRUNCATION_ADVICE}"
        lines.append("The evaluated prompts may also have been trained on, so a gain may not hold for new prompts.")
        if not self.objections:
            return "\n".join([*lines, f"promising{caveat}"])
        lines += [f"Accuracy rose{caveat}"] if caveat else []
        return "\n".join([*lines, *(f"inconclusive: {why}" for why in self.objections), NO_PREDICTION])


def outlook(run: Path) -> TrialResult:
    """Read a short run's evaluations and judge whether the trial is promising.

    Raises:
        StageError: the run was not evaluated before its first step.
    """
    rows = rows_of_run(run)
    before = next((row for step, row in rows if step == 0 and is_evaluation(row)), None)
    if before is None:
        raise StageError(
            f"{run} was not evaluated before its first step, so its gain cannot be estimated. Repeat the trial with "
            "evaluation enabled."
        )
    health = health_of_run(run) or {0: 0.0}  # There is no estimate if no completion had an answer.
    view = RunView(run)
    scored, curves = view.evaluations, view.threshold_curves(Role.EVAL)
    first = scored[0] if scored and scored[0]["step"] == 0 else None
    similarities = [value for row in scored if (value := row.get("eval/reference_similarity")) is not None]
    is_free_text = answer_kind(view.config.voting) is AnswerKind.TEXT
    compared = None if first is None or is_free_text else compare_evaluations(view)
    return TrialResult(
        answered=1.0 - before["eval/abstain_share"],
        agreement=before["eval/agreement_mean"],
        margin=before["eval/margin_mean"],
        num_steps=view.steps_done,
        health=(health[min(health)], health[max(health)]),
        collapse_step=replay_run(run).alarm_step,
        accuracy=None if first is None else (first["eval/average_accuracy"], first["eval/majority_accuracy"]),
        thresholds=curves[0] if first is not None and curves else {},
        similarity=(similarities[0], similarities[-1]) if first is not None and similarities else None,
        is_free_text=is_free_text,
        greedy=None if compared is None else compared.change("greedy"),
        has_signal=not lacks_signal(view),
        caveat="" if compared is None else compared.truncation_caveat(),
    )


def _curve_lines(curve: Mapping[str, Any]) -> list[str]:
    """Format a text table of accuracy by minimum agreement. `curve` is a row of `audit/thresholds.jsonl`."""
    lines = [f"Accuracy by agreement, on {counted(curve['num_prompts'], 'prompt')} with ground truth:"]
    lines.append("  agreement at least  prompts  majority right  a completion right")
    for at in range(0, len(curve["threshold"]), 4):
        if curve["majority_accuracy"][at] is not None:
            kept, majority, average = (
                curve[name][at] for name in ("kept_share", "majority_accuracy", "average_accuracy")
            )
            lines.append(f"  {curve['threshold'][at]:18.0%} {kept:8.0%} {majority:15.1%} {average:19.1%}")
    return lines


NUM_EVALUATIONS = 10
"""Number of evaluations to aim for during the trial."""
MAX_GENERATED = 100_000
"""The maximum number of training prompts that are generated for a reasoning-gym task.

Each prompt is generated from a random seed. The seeds of the evaluation prompts start at this number, so no seed is
used for both training and evaluation.
"""
DEFAULT_STEPS = 40
"""The length of a trial, before Quorum merges steps into one rollout. A shorter full run limits it."""
_PLANNED_PROMPTS = 4096
"""The size that stands for an endless reasoning-gym task while the full run's settings are chosen."""
_LENGTH_DEPENDENT = (
    "rollout.prompts_per_step",
    "rollout.completions_per_prompt",
    "learner.updates_per_step",
    "guard.detectors",
    "guard.patience_steps",
)
"""The automatic settings that the trial's own length, evaluations and export would change."""


def trial_config(full_run: Callable[[Sequence[str]], RunConfig], num_steps: int | None) -> RunConfig:
    """Return the configuration of a trial, which trains as `quorum train` would.

    `full_run` loads the full run's configuration with further overrides, over which those of the user prevail.
    """
    given = full_run([])
    source = given.data.train[0]
    is_endless = source_format(source) == "reasoning_gym" and source.size is None
    planned = resolve(full_run([f"data.train.0.size={_PLANNED_PROMPTS}"]) if is_endless else given, with_pilot=True)
    full = planned.config
    if num_steps is None:
        num_merged = full.learner.updates_per_step // given.learner.updates_per_step
        num_steps = min(DEFAULT_STEPS // num_merged, full.run.num_steps)
    words = [
        f"run.num_steps={num_steps}",
        f"run.max_empty_steps={num_steps + 1}",  # Reach a verdict even if no step has anything to train on.
        f"evaluation.every_steps={max(1, num_steps // NUM_EVALUATIONS)}",
        "evaluation.max_prompts=0",
        "guard.on_alarm=[stop]",
        "checkpoint.export=last",  # A trial reports where training leads.
    ]
    if is_endless:
        wanted = num_steps * full.rollout.prompts_per_step * full.voting.batch.max_rounds
        words.append(f"data.train.0.size={min(wanted, MAX_GENERATED)}")
    return with_choices(full_run(words), [choice for choice in planned.choices if choice.setting in _LENGTH_DEPENDENT])


def run_trial(
    model: str,
    data: str,
    *,
    num_steps: int | None,
    num_prompts: int,
    out: str | Path,
    preset: str | None,
    overrides: Sequence[str] = (),
    live: bool | None = None,
) -> TrialResult:
    """Run a short training trial with frequent evaluations and return the verdict. A guard alarm ends it early.

    Args:
        model: a Hugging Face model directory or Hub name.
        data: a dataset, as a CSV, JSONL or Parquet file, a `datasets` directory or a Hub name. Ground-truth answers are
            optional.
        num_steps: the maximum number of training steps, or None for `DEFAULT_STEPS`.
        num_prompts: the number of prompts to evaluate on, taken from the start of `data`. The majority is checked on
            up to this many prompts with ground truth, wherever they are in `data`.
        out: the run directory to create.
        preset: the preset or YAML file that the full run would use, if any.
        overrides: settings to override, each as `section.field=value`.
        live: whether to show the live display. With None, it is shown if the output is a terminal.

    Raises:
        ConfigError, DataError, ResourceError: a check failed before anything started.
        StageError: generation, voting or training failed.
    """
    words = [f"evaluation.data.0.size={num_prompts}", "evaluation.skip_prompts=0"]
    words += [f"evaluation.data.0.seed={MAX_GENERATED}"] if data.startswith("reasoning_gym:") else []
    config = trial_config(lambda more: config_for(model, data, out, preset, [*words, *more, *overrides]), num_steps)
    with suppress(StoppedByGuard):  # A collapse is a valid result of the trial.
        train(config, live=live)
    path = resolve_run(config.run.dir)
    return with_majority_check(outlook(path), config, path, num_prompts, live)


CHECK_FOLDER = "majority-check"
"""The subdirectory of a trial run that holds the base model's completions for the prompts with ground truth."""


def with_majority_check(
    trial: TrialResult, config: RunConfig, path: Path, num_prompts: int, live: bool | None = None
) -> TrialResult:
    """Evaluate the base model's majority answers against ground truth, and add the outcome to a trial's result.

    The trial's own evaluations are not used, for two reasons. They cover only the first prompts, which may have no
    ground truth. They can also use another temperature or number of completions than the votes in training.

    Args:
        trial: the result of the finished trial. It is returned unchanged if there is no usable ground truth or no
            vote, or if the evaluation fails.
        config: the trial's configuration.
        path: the trial's run directory.
        num_prompts: the maximum number of prompts to evaluate.
        live: whether to show the live display.
    """
    if trial.is_free_text or config.rollout.completions_per_prompt < 2 or not config.rollout.temperature:
        return trial
    stored = stored_config(path)
    config = with_defaults_of_run(config, stored, read_log(path).choices)
    config = with_recorded_commit(config, path)
    rollout = config.rollout
    sources = tuple(
        source if source_format(source) == "reasoning_gym" else changed(source, {"size": None})
        for source in config.evaluation.data
    )
    settings = {f"evaluation.{name}": getattr(rollout, name) for name in ("top_p", "top_k", "min_p")}
    settings |= {"evaluation.data": sources, "evaluation.max_completion_tokens": None, "evaluation.greedy": "always"}
    config = changed(config, settings | {"run.dir": str(path / CHECK_FOLDER), "run.copy_to": ""})
    try:
        if not len(load_references(sources, config.voting)):
            return trial
        result = measure(config, [rollout.temperature], rollout.completions_per_prompt, live, max_prompts=num_prompts)
    except (ConfigError, DataError, ResourceError, StageError) as error:  # The trial still has a verdict.
        _LOG.warning(f"The majority answers could not be compared with the ground truth: {error}")
        return trial
    check, [curve] = result.checks[rollout.temperature], RunView(result.path).threshold_curves(Role.EVAL)
    return replace(trial, majority=check, thresholds=curve)
