"""Renders an experiment's results as a Markdown page, an SVG plot and an HTML page, and publishes them."""

from __future__ import annotations

import hashlib
import json
import logging
import re
import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from html import escape
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq

from quorum.configs.experiment import ExperimentConfig, arm_dir
from quorum.configs.identity import result_fields, result_hash
from quorum.migration import migrated_curves
from quorum.orchestration.guard.replay import Replay
from quorum.orchestration.monitoring.audit.audit import SCORE
from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.records.run_dir import read_info
from quorum.orchestration.records.run_reader import EVALUATIONS_FILE, RunReader

from ..analysis.charts import HEIGHT, WIDTH, Series, line_chart, number, share
from ..analysis.evaluation import Evaluation, read_evaluation
from ..analysis.grading import Grading
from ..analysis.report.report_page import card, page, prose, section, table
from ..analysis.rescoring import RescoredRun
from ..analysis.run_questions import evaluated_questions
from ..errors import ConfigError, DataError
from ..stats import mean_interval, seed_interval
from ..types import Role
from ..utils.outputs import has_columns, has_text, require_replaceable
from ..utils.storage import replacing, write_atomic
from .arm_grading import gradings_of
from .costs import COST_METRICS
from .figures import ACCURACY, GREEDY, RunCurves, Runs, arm_curve, decide, gains, in_points, mean_cost_curve, read_run
from .runner import FOLDER, ArmRun, Cell, cells_of, matrix_rows
from .stored_runs import Stored, curves_table
from .verdicts import NOTE, TABLE_HEAD, Verdicts, judge_arms

# ---- Tables that show how the collapse guard performed, by run and by detector.

Table = tuple[list[str], list[list[str]]]
"""A table as (column headings, rows of cells)."""


def has_alarms(runs: Runs) -> bool:
    """Return whether any run collapsed, or the collapse guard raised an alarm or intervened in any run."""
    return any(
        run.interventions or (guard.alarm_step, guard.lost_step) != (None, None)
        for run, guard in _runs_with_guard_results(runs)
    )


def run_rows(runs: Runs) -> Table:
    """Build a table with one row per run that shows when its accuracy collapsed and how early the guard warned."""
    head = [
        "arm",
        "seed",
        "best accuracy",
        "final accuracy",
        "collapse step",
        "alarm step",
        "lead in steps",
        "guard actions",
    ]
    rows = []
    for run, guard in _runs_with_guard_results(runs):
        accuracy, lead = run.series[ACCURACY], guard.lead(guard.alarm_step)
        ends = [share(max(accuracy.values())), share(accuracy[max(accuracy)])]
        lost = "never" if guard.lost_step is None else f"{guard.lost_step:.1f}"
        silent = "none after rollback" if run.interventions else "none"  # A rollback supersedes the alarm's step.
        alarm = silent if guard.alarm_step is None else str(guard.alarm_step)
        early, done = "" if lead is None else f"{lead:+.1f}", ", ".join(run.interventions)
        rows.append([run.arm, str(run.seed), *ends, lost, alarm, early, done])
    return head, rows


def detector_rows(runs: Runs) -> Table:
    """Build a table that shows how often each collapse detector warned in time, with the best detector first.

    Detectors that never fired are omitted. So are runs that the collapse guard changed, for example by a rollback,
    because it is unknown whether they would have collapsed.
    """
    replays = [guard for run, guard in _runs_with_guard_results(runs) if not run.interventions]
    lost = [one for one in replays if one.lost_step is not None]
    kept = [one for one in replays if one.lost_step is None]
    head = [
        "detector",
        f"fired early (of {len(lost)} collapses)",
        "fired late",
        "median lead in steps",
        f"false alarms (of {len(kept)} stable runs)",
    ]
    rows = []
    for name in {name for one in replays for name in one.first_trips}:
        leads = [lead for one in lost if (lead := one.lead(one.first_trips.get(name))) is not None]
        early = sum(lead > 0 for lead in leads)
        median = f"{statistics.median(leads):+.1f}" if leads else ""
        others = sum(name in one.first_trips for one in kept)
        rows.append((-early, others, [name, str(early), str(len(leads) - early), median, str(others)]))
    return head, [row for *_, row in sorted(rows)]


def _runs_with_guard_results(runs: Runs) -> Iterator[tuple[RunCurves, Replay]]:
    """Yield (run, results of the collapse detectors) for each run that trained and was evaluated at least twice."""
    for run in chain.from_iterable(runs.values()):
        if run.guard is not None and run.guard.num_steps and len(run.series.get(ACCURACY, {})) > 1:
            yield run, run.guard


# ---- The report

PLOTS: tuple[tuple[str, str, Callable[[float], str]], ...] = (
    ("Pseudo-reward", "vote/reward_mean", share),
    ("True accuracy, held out (avg@n)", ACCURACY, share),
    ("Majority accuracy, held out (maj@n)", "eval/majority_accuracy", share),
    ("Greedy accuracy, held out", GREEDY, share),
    ("True accuracy of the training groups", "audit/average_accuracy", share),
    ("Label accuracy", "audit/label_accuracy", share),
    ("Reward accuracy", "audit/reward_accuracy", share),
    ("Tokens per completion", "rollout/completion_tokens_mean", number),
    ("Truncated completions", "rollout/truncated_share", share),
    ("KL to the reference model, nats per token", "learn/kl_mean", number),
    ("Entropy, nats per token", "learn/entropy_mean", number),
    ("Distinct answers per prompt", "vote/distinct_answers_per_prompt", number),
    ("Distinct answers across prompts", "vote/distinct_answers", number),
)
GREEDY_PLOTS = (GREEDY, "vote/reward_mean", "audit/label_accuracy")
"""The metrics that are plotted if an experiment evaluates only with greedy decoding."""
ARM_CURVES = {"true accuracy": ACCURACY, "estimated accuracy": "eval/health", "agreement": "eval/agreement_mean"}
"""The held-out metrics that are plotted for each configuration of an experiment, as {legend label: metric}."""
GREEDY_ARM_CURVES = {"greedy accuracy": GREEDY, "label accuracy in training": "audit/label_accuracy"}
COLUMNS = {
    "label accuracy": ("audit/label_accuracy", share),
    "reward accuracy": ("audit/reward_accuracy", share),
    "pseudo-reward": ("vote/reward_mean", share),
    "KL": ("learn/kl_mean", number),
    "entropy": ("learn/entropy_mean", number),
    "distinct answers": ("vote/distinct_answers_per_prompt", number),
}
"""The table columns that show a metric's final value, as {heading: (metric, formatter)}."""
BANDS = (
    "Each row is one arm (training configuration), averaged over its seeds. The columns are:\n\n"
    "- Seeds: the number of finished runs of the arm.\n"
    "- Initial, peak and final accuracy: the accuracy of one sampled answer on held-out prompts. Each is read from "
    "every run separately and then averaged. The parentheses give a 95% interval over the prompts.\n"
    "- Collapse step: for each seed, the step at which accuracy first fell to 90% of its best value so far, for "
    "example from 60% to 54%.\n"
    "- Seconds per step: the median duration of a training step.\n"
    "- Gain in points: final minus initial accuracy, in percentage points.\n"
    "- Final maj@n: the accuracy of the majority answer on held-out prompts after training.\n\n"
    "The remaining columns are measured on the training prompts at the end of the run:\n\n"
    "- Label accuracy: the fraction of training labels that match the ground truth.\n"
    "- Reward accuracy: the fraction of completions that got the reward that the ground truth would give.\n"
    "- Pseudo-reward: the mean reward per completion.\n"
    "- KL: the divergence from the reference model, in nats per token. The cell is empty if it was not computed.\n"
    "- Entropy: the entropy of the policy, in nats per token.\n"
    "- Distinct answers: the mean number of different answers per prompt.\n\n"
    "The +- values and the bands in the metric plots are 95% t-intervals over seeds. An arm has neither if it has "
    "one seed, or if all its seeds gave the same value."
)
GREEDY_NOTE = (
    "Each row is one training run. The table gives the accuracy of greedy decoding on held-out prompts, for the base "
    "model and for the final model. The change is in percentage points. The parentheses give a 95% interval "
    "over the prompts, where it is known. A row `mean` averages the seeds of one arm (training configuration), and its "
    "+- value is a 95% t-interval over the seeds. That value is omitted if all seeds gave the same change."
)
ALARMS = (
    "A run collapses when its held-out accuracy falls to 90% of its best value so far, for example from 60% to 54%. "
    "The accuracy must still be that low at the next evaluation, if there is one. A later recovery does not undo "
    "the collapse. The tables use these terms:\n\n"
    "- Collapse step: the step of the collapse, interpolated linearly between two evaluations.\n"
    "- Alarm step: the step at which the collapse guard raised its alarm.\n"
    "- Lead in steps: the collapse step minus the alarm step. A negative lead means that the alarm came too late.\n"
    "- Detector: one of the guard's tests for a collapse. Only the first time that it fires in a run is counted.\n"
    "- False alarm: a detector fired in a stable run, which is a run that never collapsed.\n\n"
    "The results use the thresholds that the guard had when this report was written."
)
MAX_ARMS = 6
"""The maximum number of arms (configurations) in one plot, which is limited by the number of colors.

With more arms, the SVG has one plot per arm instead of one per metric.
"""
RANGES = "Each arm, with bands from the lowest to the highest seed"


@dataclass(frozen=True, slots=True)
class Provenance:
    """The information needed to reproduce an experiment's results."""

    name: str
    command: str
    commit: str
    config_hash: str
    machine: str
    hours: float = 0.0
    """The sum of `RunCurves.seconds` over all runs, in hours."""

    def lines(self) -> list[str]:
        return [
            f"Command: `{self.command}`",
            f"Git commits of the runs (-dirty marks uncommitted changes): `{self.commit}`",
            f"Hash of the settings that determine the results: `{self.config_hash}`",
            f"Machine: {self.machine}",
            f"Total time, without each run's startup and last evaluation: {self.hours:g} hours",
        ]


@dataclass(frozen=True, slots=True)
class Results:
    """Everything that an experiment's report shows: runs, summary metrics, scores and how to reproduce them."""

    experiment: ExperimentConfig
    runs: Runs
    figures: Mapping[str, float | None]
    cells: Sequence[Cell]
    origin: Provenance

    @property
    def num_runs(self) -> int:
        """Number of finished runs."""
        return sum(map(len, self.runs.values()))

    @property
    def verdicts(self) -> Verdicts:
        """The comparison of each arm with the first."""
        return judge_arms(self.experiment, self.runs)

    def figure_rows(self) -> Table:
        """Build the table of the summary metrics."""
        rows = []
        for name, value in self.figures.items():
            figure = self.experiment.figures.get(name)
            points = "" if value is None or figure is None else in_points(figure, value, self.runs)
            rows.append([name, "not defined" if value is None else f"{value:.4f}", points])
        return ["metric", "value", "in points"], rows

    @property
    def is_greedy(self) -> bool:
        """Whether all evaluations used greedy decoding. The report then omits everything that needs sampled answers."""
        return self.experiment.evaluation.is_greedy

    @property
    def shows_alarms(self) -> bool:
        """Whether the report has collapse tables. With greedy evaluation, they appear only if the guard acted."""
        has_acted = any(run.interventions for run in chain.from_iterable(self.runs.values()))
        return has_acted if self.is_greedy else has_alarms(self.runs)

    def source_rows(self) -> Table:
        """Build the table of accuracy by evaluation set. It has no rows if it would only repeat the greedy table."""
        head, rows = matrix_rows(self.cells)
        if not self.is_greedy:
            return head, rows
        head = [title.removesuffix(", t=0") for title in head]
        return head, [[name, *(cell.partition(" / ")[0] for cell in row)] for name, *row in rows if len(row) > 1]

    def lines(self) -> list[str]:
        """Return the report's header lines: warnings about runs, the provenance and the numbers of runs and prompts."""
        wanted = sum(len(self.experiment.seeds_of(arm)) for arm in self.experiment.arms)
        runs = [*chain.from_iterable(self.runs.values())]
        lines = [f"Warning: in {run.arm} seed {run.seed}, {run.caveat}." for run in runs if run.caveat]
        lines += [
            f"Warning: the guard acted in {run.arm} seed {run.seed}: {', '.join(run.interventions)}."
            for run in runs
            if run.interventions
        ]
        if earlier := [f"{run.arm} seed {run.seed}" for run in runs if run.counts_ties_as_wrong]:
            which = "all runs" if len(earlier) == len(runs) else ", ".join(earlier)
            lines += [] if self.is_greedy else [f"An earlier release scored {which}, with a tie as wrong in maj@n."]
        lines += [*self.origin.lines(), f"Finished runs: {self.num_runs} of {wanted}", *self._stage_lines(runs)]
        counts = " or ".join(f"{count:,}" for count in sorted({len(run.last_scores) for run in runs} - {0}))
        return [*lines, f"Held-out prompts with ground truth per run: {counts}"] if counts else lines

    def _stage_lines(self, runs: Sequence[RunCurves]) -> Iterator[str]:
        stages = [f"{name} from {arm.starts_from}" for name, arm in self.experiment.arms.items() if arm.starts_from]
        if stages:
            yield f"These arms take their base model from another arm: {', '.join(stages)}"
        known = {run.run_id for run in runs}
        for run in runs:
            if run.parent_id and run.parent_id not in known:
                yield (
                    f"Warning: the base model of {run.arm} seed {run.seed} was trained more than once, "
                    "so its weights may differ from those of the earlier stage in this report."
                )


def arm_rows(runs: Runs) -> Table:
    """Build the main results table, with one row per arm (training configuration)."""
    head = [
        "arm",
        "seeds",
        "initial accuracy",
        "peak accuracy",
        "final accuracy",
        "collapse step",
        "seconds per step",
        "gain in points",
    ]
    head += ["final maj@n", *COLUMNS]
    rows = []
    for arm, held in runs.items():
        series = [values for run in held if (values := run.series.get(ACCURACY))]
        of_each = ([values[min(values)], max(values.values()), values[max(values)]] for values in series)
        ends = [share(statistics.fmean(found)) for found in zip(*of_each, strict=True)] or ["", "", ""]
        ends[1] += _format_prompt_interval(held, is_peak=True)
        ends[2] += _format_prompt_interval(held)
        lost = [run.guard.lost_step for run in held if run.guard is not None and run.first_and_last(ACCURACY)]
        ends.append(", ".join("never" if step is None else f"{step:.0f}" for step in lost))
        seconds = [value for run in held for value in run.series.get("time/step_seconds", {}).values()]
        ends.append(number(statistics.median(seconds)) if seconds else "")
        gained = _format_gain(gains(held))
        majority = _format_final_value(held, "eval/majority_accuracy", share)
        others = [_format_final_value(held, name, shown) for name, shown in COLUMNS.values()]
        rows.append([arm, str(len(held)), *ends, gained, majority, *others])
    return head, rows


def greedy_rows(runs: Runs, *, with_intervals: bool = False) -> Table:
    """Build a table of greedy accuracy before and after training, with one row for each run that measured it.

    An arm (training configuration) with several seeds also gets a row of means. Set `with_intervals` to show the final
    accuracy's interval over prompts. That is valid only if the runs' main evaluation was greedy.
    """
    rows = []
    for arm, held in runs.items():
        known = [run for run in held if run.first_and_last(GREEDY)]
        groups = [(str(run.seed), [run]) for run in known] + ([("mean", known)] if len(known) > 1 else [])
        for seed, group in groups:
            pairs = [pair for run in group if (pair := run.first_and_last(GREEDY))]
            before, after = (share(statistics.fmean(values)) for values in zip(*pairs, strict=True))
            after += _format_prompt_interval(group) if with_intervals else ""
            rows.append([arm, seed, before, after, _format_gain(gains(group, GREEDY))])
    return ["arm", "seed", "base model", "final model", "change in points"], rows


def markdown(results: Results) -> str:
    """Render the experiment's report as Markdown."""
    experiment, origin = results.experiment, results.origin
    manifest, seeds = experiment.evaluation, ", ".join(map(str, experiment.run_seeds))
    temperatures = ", ".join(f"{value:g}" for value in manifest.temperatures)
    shown = "Curves of every arm" if len(results.runs) <= MAX_ARMS else RANGES
    parts = [f"# {experiment.title}", ""]
    parts += [f"Background: {experiment.source}", ""] if experiment.source else []
    parts += [f"- {line}" for line in results.lines()]
    sampling = f"{manifest.completions} completions per prompt at temperature {temperatures}"
    parts += [
        f"- Evaluation of every arm: {'greedy decoding' if results.is_greedy else sampling}\n"
        f"- Random seeds of the training runs: {seeds}",
        "",
        f"![{shown}]({origin.name}.svg)",
        "",
    ]
    if (verdicts := results.verdicts).by_arm:
        parts += [f"## {_comparison_title(verdicts)}", "", *(f"- {line}" for line in verdicts.sentences()), ""]
        parts += [*_markdown_table(TABLE_HEAD, verdicts.rows()), "", NOTE, ""]
    if not results.is_greedy:
        parts += ["## Arms", "", *_markdown_table(*arm_rows(results.runs)), "", BANDS, ""]
    head, rows = greedy_rows(results.runs, with_intervals=manifest.temperatures[0] == 0)
    if rows:
        parts += ["## Greedy accuracy", "", *_markdown_table(head, rows), "", GREEDY_NOTE, ""]
    if results.figures:
        parts += [
            "## Summary metrics\n\nThe experiment's YAML file defines these metrics in its `figures` section.",
            "",
        ]
        parts += [*_markdown_table(*results.figure_rows()), ""]
    if results.shows_alarms:
        parts += ["## Collapse detection", "", ALARMS, ""]
        parts += [line for made in (run_rows, detector_rows) for line in [*_markdown_table(*made(results.runs)), ""]]
    head, rows = results.source_rows()
    if rows:
        parts += ["## Accuracy by evaluation set", "", *_markdown_table(head, rows), "", _sources_note(results), ""]
    return "\n".join(parts)


def _comparison_title(verdicts: Verdicts) -> str:
    return f"Each arm against {verdicts.baseline}"


def _comparison_section(verdicts: Verdicts) -> str:
    if not verdicts.by_arm:
        return ""
    sentences = "".join(f"<p>{escape(line)}</p>" for line in verdicts.sentences())
    rows = table(TABLE_HEAD, verdicts.rows(), set(range(3, len(TABLE_HEAD))))
    return section(
        _comparison_title(verdicts), f'{sentences}{rows}<p class="note">{NOTE}</p>{_cards(verdicts.charts())}'
    )


def _sources_note(results: Results) -> str:
    cells = (
        "Each cell shows greedy accuracy in percent, averaged over seeds."
        if results.is_greedy
        else "Each cell shows two accuracies in percent, averaged over seeds. The first is the accuracy of one "
        "sampled answer (avg@n), and the second is that of the majority answer (maj@n). Each column heading "
        "names an evaluation set and the sampling temperature t."
    )
    return f"{cells} A row `base` is the model before training."


def html(results: Results) -> str:
    """Render the experiment's report as an HTML page."""
    experiment = results.experiment
    head, rows = arm_rows(results.runs)
    greedy = greedy_rows(results.runs, with_intervals=experiment.evaluation.temperatures[0] == 0)
    by_arm = arm_charts(results) if not results.is_greedy or len(results.runs) > MAX_ARMS else []
    body = [
        f"<h1>{escape(experiment.title)}</h1>",
        f'<p class="sub">{escape(experiment.source)}</p>' if experiment.source else "",
        "".join(f'<p class="note">{prose(line)}</p>' for line in results.lines()),
        _comparison_section(results.verdicts),
        "" if results.is_greedy else section("Arms", table(head, rows, set(range(1, len(head)))), BANDS),
        section("Greedy accuracy", table(*greedy, set(range(1, 5))), GREEDY_NOTE),
        section("Summary metrics", table(*results.figure_rows(), {1, 2})),
        section("Curves", _cards(charts(results))),
        section("Curves by arm", _cards(by_arm) if by_arm else "", f"{RANGES}."),
    ]
    if results.shows_alarms:
        body.append(section("Collapse detection by run", table(*run_rows(results.runs), set(range(1, 7))), ALARMS))
        body.append(section("Collapse detection by detector", table(*detector_rows(results.runs), set(range(1, 5)))))
    note = _sources_note(results)
    body.append(section("Accuracy by evaluation set", table(*results.source_rows(), set()), note))
    return page(f"Quorum: {experiment.title}", "\n".join(part for part in body if part))


def charts(results: Results) -> list[tuple[str, str]]:
    """Plot each metric that has data, with one curve per configuration. Return a list of (title, HTML of the plot)."""
    plots = []
    for title, metric, shown in PLOTS:
        if results.is_greedy and metric not in GREEDY_PLOTS:
            continue
        curves = {arm: arm_curve(held, metric) for arm, held in list(results.runs.items())[:MAX_ARMS]}
        lines = [_series(arm, curve, is_fraction=shown is share) for arm, curve in curves.items()]
        chart = line_chart(lines, shown=shown)
        if chart:
            plots.append((title, chart))
    return plots + _cost_charts(results)


def _cost_charts(results: Results) -> list[tuple[str, str]]:
    """Plot accuracy against each cost that one of the experiment's summary metrics compares."""
    compared = {figure.options.get("cost") for figure in results.experiment.figures.values()}
    plots = []
    for cost in (cost for cost in COST_METRICS if cost in compared):
        curves = {arm: mean_cost_curve(held, cost) for arm, held in list(results.runs.items())[:MAX_ARMS]}
        lines = [Series(arm, [x for x, _ in curve], [y for _, y in curve]) for arm, curve in curves.items()]
        if chart := line_chart(lines, shown=share, x_name=cost, x_shown=number):
            plots.append((f"Held-out accuracy against training {cost}", chart))
    return plots


def arm_charts(results: Results) -> list[tuple[str, str]]:
    """Return one accuracy plot for each evaluated arm (training configuration), all on the same scale.

    Each plot is (the arm's name, HTML with legend and SVG).
    """
    runs, curves = results.runs, _arm_curves(results)
    lines = {arm: [_range(name, held, metric) for name, metric in curves.items()] for arm, held in runs.items()}
    return [(arm, chart) for arm in runs if (chart := line_chart(lines[arm], shown=share, span=(0.0, 1.0)))]


def _arm_curves(results: Results) -> Mapping[str, str]:
    return GREEDY_ARM_CURVES if results.is_greedy else ARM_CURVES


def _cards(plots: Iterable[tuple[str, str]]) -> str:
    return f'<div class="plots">{"".join(card(title, chart) for title, chart in plots)}</div>'


def write(results: Results, folder: Path, *, with_page: bool = True) -> list[Path]:
    """Write NAME.md, NAME.svg and, if `with_page` is set, NAME.html to `folder`, and return their paths.

    Raises:
        ConfigError: another file has one of these names.
        StorageError: a file could not be written.
    """
    name = results.origin.name
    texts = {f"{name}.md": markdown(results)} | ({f"{name}.html": html(results)} if with_page else {})
    fits = len(results.runs) <= MAX_ARMS
    lines, plots = ([*results.runs], charts(results)) if fits else ([*_arm_curves(results)], arm_charts(results))
    texts[f"{name}.svg"] = sheet(results.experiment.title, lines, [*results.verdicts.charts(), *plots])
    folder.mkdir(parents=True, exist_ok=True)
    for file in texts:
        mark = ".s0 { stroke: " if file.endswith(".svg") else "Command: "
        require_replaceable(folder / file, "a report of an experiment", has_text(mark))
    for file, text in texts.items():
        write_atomic(folder / file, text)
    return [folder / file for file in texts]


def _format_prompt_interval(runs: Sequence[RunCurves], *, is_peak: bool = False) -> str:
    """Format the 95% interval over prompts of the runs' mean final or peak accuracy in percent, as " (41 to 58)".

    The result is empty if the runs were evaluated on different prompts.
    """
    scores = [run.best_scores if is_peak else run.last_scores for run in runs]
    if not scores[0] or any(own.keys() != scores[0].keys() for own in scores):
        return ""
    means = {name: statistics.fmean(own[name] for own in scores) for name in scores[0]}
    sources = [runs[0].prompt_sources.get(name, "") for name in means]
    found = mean_interval([*means.values()], sources, [runs[0].questions.get(name, name) for name in means])
    digits = int(found.high - found.low < 0.02)  # Whole percentages could round both bounds to the same number.
    return f" ({100 * found.low:.{digits}f} to {100 * found.high:.{digits}f})"


def _range(name: str, runs: Sequence[RunCurves], metric: str) -> Series:
    """Return a metric's mean curve over seeds, with a band from the minimum to the maximum."""
    curve = arm_curve(runs, metric)
    return Series(name, list(curve), *([of(found) for found in curve.values()] for of in (statistics.fmean, min, max)))


def _series(arm: str, curve: Mapping[int, Sequence[float]], *, is_fraction: bool) -> Series:
    """Convert a curve to a line with a band of t-intervals. The band of a fraction is cut off at 0 and 1."""
    means = [*map(statistics.fmean, curve.values())]
    bands = [seed_interval(values) or [values[0]] * 3 for values in curve.values() if len(values) > 1]
    lows, highs = [band[1] for band in bands], [band[2] for band in bands]
    if is_fraction and all(0 <= mean <= 1 for mean in means):
        lows, highs = [max(0.0, low) for low in lows], [min(1.0, high) for high in highs]
    return Series(arm, list(curve), means, lows, highs)


def _format_gain(values: Sequence[float]) -> str:
    half = f" +- {100 * (found.high - found.value):.1f}" if (found := seed_interval(values)) else ""
    return f"{100 * statistics.fmean(values):+.1f}{half}" if values else ""


def _format_final_value(runs: Sequence[RunCurves], metric: str, shown: Callable[[float], str]) -> str:
    ends = [values[max(values)] for run in runs if (values := run.series.get(metric))]
    return shown(statistics.fmean(ends)) if ends else ""


def _markdown_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    lines = [head, ["---"] * len(head), *rows]
    return ["| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines]


# ---- All plots in one self-contained SVG file, for pages that can embed only images.

# Matches the hover targets of a chart, which a static image does not need.
_TARGET = re.compile(r'<circle class="target".*?</circle>')
SHEET_COLUMNS = 3
TITLE, HEAD, GAP = 26, 64, 18
COLORS = ("#2563c9", "#d9730d", "#16876a", "#9b4dca", "#7d8592", "#b8860b")
_STYLE = """text { font-family: system-ui, sans-serif; } .grid { stroke: #e4e5e7; stroke-width: 1; }
.tick { fill: #667085; font-size: 13px; } .line { fill: none; stroke-width: 1.8; stroke-linejoin: round; }
.band { opacity: .16; } .target { fill: transparent; } .mark { stroke: #667085; stroke-dasharray: 4 3; }
.interval { stroke: #1d2129; fill: #1d2129; stroke-width: 2; } """


def sheet(title: str, arms: Sequence[str], charts: Sequence[tuple[str, str]]) -> str:
    """Combine several charts into one SVG image with a shared legend.

    `charts` holds (title, chart) pairs. `arms` holds the names of the plotted configurations for the legend, in the
    same order as the curves in each chart.
    """
    rows = -(-len(charts) // SHEET_COLUMNS)
    cell = (WIDTH + GAP, HEIGHT + TITLE + GAP)
    width, height = SHEET_COLUMNS * cell[0] + GAP, HEAD + rows * cell[1] + GAP
    colors = "".join(f".s{i} {{ stroke: {c}; }} .f{i} {{ fill: {c}; }} " for i, c in enumerate(COLORS))
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}">',
        f'<style>{_STYLE}{colors}</style><rect width="100%" height="100%" fill="#ffffff"/>',
        f'<text x="{GAP}" y="26" font-size="17" font-weight="600">{escape(title)}</text>',
    ]
    at = GAP
    for color, arm in enumerate(arms):
        parts.append(f'<rect class="f{color}" x="{at}" y="40" width="11" height="11"/>')
        parts.append(f'<text x="{at + 16}" y="50" font-size="13">{escape(arm)}</text>')
        at += 34 + 8 * len(arm)
    for index, (name, chart) in enumerate(charts):
        x, y = GAP + index % SHEET_COLUMNS * cell[0], HEAD + index // SHEET_COLUMNS * cell[1]
        drawing = chart[chart.index("<svg ") :]
        placed = f'<svg x="{x}" y="{y + TITLE}" width="{WIDTH}" height="{HEIGHT + 4}" '
        parts.append(f'<text x="{x}" y="{y + 18}" font-size="14" font-weight="600">{escape(name)}</text>')
        parts.append(_TARGET.sub("", drawing).replace("<svg ", placed, 1))
    return "\n".join([*parts, "</svg>", ""])


# ---- Publishing an experiment's report, curves and entry in docs/results/summary.json.

_LOG = logging.getLogger(__name__)
RESULTS = Path("docs") / "results"
SUMMARY = "summary.json"


def config_hash(experiment: ExperimentConfig, runs: Sequence[ArmRun]) -> str:
    """Return a 32-digit hex hash of all settings that determine the runs' results, including offline training."""
    hashes = {f"{run.arm}/{run.seed}": result_hash(run.config) for run in runs}
    arms = {run.arm: experiment.arms[run.arm].distill for run in runs}
    hashes |= {name: distill.model_dump_json() for name, distill in arms.items() if distill is not None}
    hashes |= {f"{run.arm}/starts_from": run.parent.arm for run in runs if run.parent}
    return hashlib.blake2b(json.dumps(hashes, sort_keys=True).encode(), digest_size=16).hexdigest()


def publish(results: Results, num_runs: int, folder: Path = RESULTS) -> list[Path]:
    """Write an experiment's report, curves and entry in `summary.json` to `folder`, and return the written paths.

    A page with the report's name but without its plot belongs to the user, and is not overwritten.

    Raises:
        ConfigError: fewer than `num_runs` runs have finished.
        DataError: the existing `summary.json` is not readable.
    """
    if (there := results.num_runs) < num_runs:
        raise ConfigError(
            f"Only {there} of {num_runs} runs are done. Run the command again to finish the experiment before "
            "publishing it."
        )
    folder.mkdir(parents=True, exist_ok=True)
    page = folder / f"{results.origin.name}.md"
    is_taken = page.is_file() and not page.with_suffix(".svg").is_file()
    if is_taken:
        _LOG.warning(f"The report was not published, because it would overwrite {page}. Rename or remove that page.")
    written = [] if is_taken else write(results, folder, with_page=False)
    written.append(folder / f"{results.origin.name}.parquet")
    require_replaceable(written[-1], "the curves of an experiment", has_columns("arm", "seed", "step"))
    with replacing(written[-1]) as beside:
        pq.write_table(curves_table(results.runs), beside, compression="zstd")
    origin = results.origin
    known = {name: value for name, value in asdict(origin).items() if name != "name"}
    seeds = {"seeds": len(results.experiment.run_seeds), "first_seed": results.experiment.first_seed}
    entry = {"figures": dict(results.figures), "preset": results.experiment.base.preset} | known | seeds
    return [*written, update_summary(folder, origin.name, entry)]


def update_summary(folder: Path, measurement: str, entry: dict[str, Any]) -> Path:
    """Store `entry` under the name `measurement` in the file `summary.json` in `folder`, and return the file's path.

    The values in `entry["figures"]` are also copied to the file's top level, and so is any `entry["preset"]`, under the
    key `<measurement>_preset`. Other measurements are kept.
    """
    path = folder / SUMMARY
    experiments = {name: held for name, held in _read(path).items() if name != measurement} | {measurement: entry}
    figures = (pair for held in experiments.values() for pair in held.get("figures", {}).items())
    presets = {f"{name}_preset": held["preset"] for name, held in experiments.items() if "preset" in held}
    summary = {name: value for name, value in figures if value is not None} | presets | {"experiments": experiments}
    write_atomic(path, json.dumps(summary, indent=2) + "\n")
    return path


def _read(path: Path) -> dict[str, Any]:
    if not path.is_file():
        return {}
    try:
        found = json.loads(path.read_text(encoding="utf-8"))["experiments"]
        return {name: dict(entry) for name, entry in found.items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise DataError(
            f"{path} cannot be read ({type(error).__name__}: {error}). It must be a JSON object with the key "
            "`experiments`. Repair or remove the file."
        ) from error


# ---- Collecting an experiment's results from the directories of its finished runs.


def is_scored(run: Path) -> bool:
    """Return whether a run's last evaluation has been compared with the ground-truth answers yet.

    A background process does that scoring. It also reports completion if the data has no answers.
    """
    reader = RunReader(run)
    return max(reader.rows(EVALUATIONS_FILE), default=-1) >= max(reader.files(Role.EVAL), default=-1)


def gather(
    name: str,
    experiment: ExperimentConfig,
    runs: Sequence[ArmRun],
    *,
    command: str,
    machine: str,
    others: Sequence[Cell] = (),
    say: Callable[[str], None] = print,
    earlier: Stored | None = None,
) -> Results:
    """Load an experiment's finished runs and compute its summary metrics.

    Args:
        others: the scores measured at additional temperatures.
        say: receives a message for each finished run that has to be skipped.
        earlier: previously published curves. They are used for any run that has no results on this machine.
    """
    held: dict[str, list[RunCurves]] = {}
    missing, earlier = set(), earlier or {}
    gradings = gradings_of(runs)
    for run in runs:
        found = _read_done(experiment, run, machine, say, earlier, grading=gradings.get(run.name)) or earlier.get(
            (run.arm, run.seed)
        )
        if found is None:
            missing.add(run.arm)
        else:
            series = migrated_curves(found.series, is_greedy=experiment.evaluation.temperatures[0] == 0)
            held.setdefault(run.arm, []).append(replace(found, series=series))
    held = {arm: held[arm] for arm in experiment.arms if arm in held}
    done = [*chain.from_iterable(held.values())]
    manifest = experiment.evaluation
    presets = {arm: own.preset for arm, own in experiment.arms.items() if own.preset and not manifest.data}
    later_stages = {arm for arm, own in experiment.arms.items() if own.starts_from}
    cells = [*cells_of(done, manifest.temperatures[0], presets, later_stages), *others]
    commits, machines = ", ".join(sorted({run.commit for run in done})), sorted({run.machine for run in done})
    hours = round(sum(run.seconds for run in done) / 3600, 2)
    origin = Provenance(name, command, commits, config_hash(experiment, runs), "; ".join(machines) or machine, hours)
    return Results(experiment, held, decide(experiment.figures, held, missing), cells, origin)


def _parent_id(run: ArmRun, earlier: Stored) -> str:
    """Return the ID of the finished run that `run` starts from, or an empty string.

    A parent that was trained again takes the published run's ID if all its gradient norms equal the published ones.
    """
    parent = run.parent
    if parent is None or parent.status() != "done":
        return ""
    published = earlier.get((parent.arm, parent.seed)) if parent.is_model_only else None
    if published and published.series.get("learn/grad_norm") == RunReader(parent.path).series("learn/grad_norm"):
        return published.run_id
    return read_info(parent.path).run_id


def _read_done(
    experiment: ExperimentConfig,
    run: ArmRun,
    machine: str,
    say: Callable[[str], None],
    earlier: Stored,
    *,
    grading: Grading | None,
) -> RunCurves | None:
    if run.is_model_only or run.status() != "done":
        return None
    if not is_scored(run.path):
        say(f"Skipping {run.name}, because its last evaluation is not scored. Score it with `{SCORE} {run.path}`.")
        return None
    info = read_info(run.path)
    is_parent = any(arm.starts_from == run.arm for arm in experiment.arms.values())
    found = replace(
        read_run(run.arm, run.seed, run.path, grading=grading),
        settings=result_fields(run.config),
        commit=info.commit or "unknown",
        machine=machine,
        run_id=info.run_id if is_parent else "",
        parent_id=_parent_id(run, earlier),
    )
    if run.parent is not None:  # Published results must not reveal or depend on the output directory.
        found = replace(found, model=str(arm_dir(Path(), run.parent.arm, run.parent.seed) / "model"))
    if experiment.arms[run.arm].distill is None:
        return found
    offline = read_offline(run.path, grading=grading)
    if offline is None:
        return None
    row, evaluation = offline
    return found.ending(run.config.run.num_steps, row).with_last(evaluation)


def read_offline(run_path: Path, *, grading: Grading | None) -> tuple[Row, Evaluation] | None:
    """Return the scores of the model that `quorum distill` trained for a run, or None if it is not evaluated yet."""
    measured = RunReader(run_path / FOLDER)
    if not measured.evaluations:
        return None
    if grading:
        measured = RescoredRun(measured.path, grading)
    return measured.evaluations[0], replace(read_evaluation(measured, 0), questions=evaluated_questions(measured, 0))
