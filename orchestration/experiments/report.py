"""An experiment's figure and table: SVG, Markdown and one HTML page, from the runs' curves."""

from __future__ import annotations

import hashlib
import json
import re
import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from html import escape
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq

from quorum.configs.experiment import ExperimentConfig
from quorum.configs.identity import result_fields, result_hash
from quorum.errors import ConfigError, DataError
from quorum.orchestration.experiments.figures import (
    ACCURACY,
    Band,
    RunCurves,
    Runs,
    arm_curve,
    band,
    decide,
    gains,
    read_run,
)
from quorum.orchestration.experiments.runner import ArmRun, Cell, cells_of, matrix_rows, measured_row
from quorum.orchestration.experiments.stored_runs import Stored, curves_table
from quorum.orchestration.records.run_dir import read_info
from quorum.orchestration.records.run_reader import EVALUATIONS_FILE, RunReader
from quorum.orchestration.watch.audit.audit import SCORE
from quorum.orchestration.watch.audit.audit_scores import bootstrap
from quorum.orchestration.watch.guard.replay import Replay
from quorum.orchestration.watch.report.report_page import (
    HEIGHT,
    WIDTH,
    Series,
    card,
    line_chart,
    number,
    page,
    section,
    share,
    table,
)
from quorum.storage import replacing, write_atomic
from quorum.types import Role

# ---- What the collapse guard made of an experiment's runs, run by run and detector by detector.

Table = tuple[list[str], list[list[str]]]
"""Head and rows."""


def has_alarms(runs: Runs) -> bool:
    """Whether the guard had something to say, or should have had."""
    return any(run.interventions or (guard.alarm_step, guard.lost_step) != (None, None) for run, guard in _of(runs))


def run_rows(runs: Runs) -> Table:
    """A row per run: when its accuracy had lost a tenth, and how many steps before that the alarm was raised."""
    head = ["arm", "seed", "best accuracy", "last", "lost a tenth after", "alarm after", "steps early", "done about it"]
    rows = []
    for run, guard in _of(runs):
        accuracy, lead = run.series[ACCURACY], guard.lead(guard.alarm_step)
        ends = [share(max(accuracy.values())), share(accuracy[max(accuracy)])]
        lost = "never" if guard.lost_step is None else f"{guard.lost_step:.1f}"
        silent = "none that still counts" if run.interventions else "none"  # a rollback supersedes the alarm's step
        alarm = silent if guard.alarm_step is None else str(guard.alarm_step)
        early, done = "" if lead is None else f"{lead:+.1f}", ", ".join(run.interventions)
        rows.append([run.arm, str(run.seed), *ends, lost, alarm, early, done])
    return head, rows


def detector_rows(runs: Runs) -> Table:
    """A row per detector that tripped, those first that were early in most of the runs that lost a tenth. Runs in which
    the guard did something are left out: what they would have become is not known."""
    replays = [guard for run, guard in _of(runs) if not run.interventions]
    lost = [one for one in replays if one.lost_step is not None]
    kept = [one for one in replays if one.lost_step is None]
    head = ["detector", f"early, of {len(lost)} collapses", "late", "median steps early", f"of {len(kept)} others"]
    rows = []
    for name in {name for one in replays for name in one.first_trips}:
        leads = [lead for one in lost if (lead := one.lead(one.first_trips.get(name))) is not None]
        early = sum(lead > 0 for lead in leads)
        median = f"{statistics.median(leads):+.1f}" if leads else ""
        others = sum(name in one.first_trips for one in kept)
        rows.append((-early, others, [name, str(early), str(len(leads) - early), median, str(others)]))
    return head, [row for *_, row in sorted(rows)]


def _of(runs: Runs) -> Iterator[tuple[RunCurves, Replay]]:
    """Runs that trained and were evaluated meanwhile, each with what the guard made of it."""
    for run in chain.from_iterable(runs.values()):
        if run.guard is not None and run.guard.num_steps and len(run.series.get(ACCURACY, {})) > 1:
            yield run, run.guard


# ---- The report

PLOTS: tuple[tuple[str, str, Callable[[float], str]], ...] = (
    ("Pseudo-reward", "vote/reward_mean", share),
    ("True accuracy, held out (avg@n)", ACCURACY, share),
    ("Majority accuracy, held out (maj@n)", "eval/majority_accuracy", share),
    ("True accuracy of the training groups", "audit/average_accuracy", share),
    ("Label accuracy", "audit/label_accuracy", share),
    ("Reward accuracy", "audit/reward_accuracy", share),
    ("KL to the base, nats per token", "learn/kl_mean", number),
    ("Entropy, nats per token", "learn/entropy_mean", number),
    ("Distinct answers per prompt", "vote/distinct_answers_per_prompt", number),
    ("Distinct answers over prompts", "vote/distinct_answers", number),
)
OF_AN_ARM = {"right answers": ACCURACY, "their estimate": "eval/health", "agreement": "eval/agreement_mean"}
"""Lines of an arm's own plot, all of the held-out prompts."""
COLUMNS = {
    "label accuracy": ("audit/label_accuracy", share),
    "reward accuracy": ("audit/reward_accuracy", share),
    "pseudo-reward": ("vote/reward_mean", share),
    "KL": ("learn/kl_mean", number),
    "entropy": ("learn/entropy_mean", number),
    "distinct answers": ("vote/distinct_answers_per_prompt", number),
}
"""Of the table, at the last step."""
BANDS = (
    "Means over seeds, of each run's own best and last values, in brackets the 95% bootstrap interval over prompts. "
    "Bands and +- are 95% t-intervals over seeds (mean +- t * s / sqrt(n)), and are left out with one seed. Gains are "
    "in points, from before the first to after the last step. Lost: of the best accuracy, seed by seed. "
    "Seconds: the median of all steps."
)
ALARMS = (
    "What the guard makes of these runs, with the thresholds of the version that wrote this. Lost: a tenth of the best "
    "accuracy so far, read linearly between evaluations. A detector's first trip counts."
)
MAX_ARMS = 6
"""Lines with colours of their own; of more arms the figure has a plot each."""
RANGES = "Each arm on the held-out prompts; bands reach from the lowest seed to the highest"


@dataclass(frozen=True, slots=True)
class Provenance:
    """What has to be known to repeat it."""

    name: str
    command: str
    commit: str
    config_hash: str
    machine: str
    hours: float = 0.0
    """Of all runs' steps and evaluations, one after the other."""

    def lines(self) -> list[str]:
        return [
            f"Command: `{self.command}`",
            f"Commit: `{self.commit}`",
            f"Configuration: `{self.config_hash}`",
            f"Machine: {self.machine}",
            f"Hours of steps and evaluations, all runs added up: {self.hours:g}",
        ]


@dataclass(frozen=True, slots=True)
class Results:
    """An experiment's runs and what they decide."""

    experiment: ExperimentConfig
    runs: Runs
    figures: Mapping[str, float | None]
    cells: Sequence[Cell]
    origin: Provenance

    @property
    def num_runs(self) -> int:
        """That are done."""
        return sum(map(len, self.runs.values()))

    def lines(self) -> list[str]:
        """How they came about."""
        wanted = len(self.experiment.arms) * self.experiment.seeds
        return [*self.origin.lines(), f"Runs that are done: {self.num_runs} of {wanted}"]


def arm_rows(runs: Runs) -> Table:
    """A row per arm."""
    head = ["arm", "seeds", "before", "peak", "final", "lost a tenth after", "seconds a step", "gain in points"]
    head += ["final maj@n", *COLUMNS]
    rows = []
    for arm, held in runs.items():
        series = [values for run in held if (values := run.series.get(ACCURACY))]
        of_each = ([values[min(values)], max(values.values()), values[max(values)]] for values in series)
        ends = [share(band(found).mean) for found in zip(*of_each, strict=True)] or ["", "", ""]
        ends[1] += _over_prompts([run.best_scores for run in held])
        ends[2] += _over_prompts([run.last_scores for run in held])
        lost = [run.guard.lost_step for run in held if run.guard is not None]
        ends.append(", ".join("never" if step is None else f"{step:.0f}" for step in lost))
        seconds = [value for run in held for value in run.series.get("time/step_seconds", {}).values()]
        ends.append(number(statistics.median(seconds)) if seconds else "")
        gained = _points(gains(held))
        majority = _last(held, "eval/majority_accuracy", share)
        others = [_last(held, name, shown) for name, shown in COLUMNS.values()]
        rows.append([arm, str(len(held)), *ends, gained, majority, *others])
    return head, rows


def markdown(results: Results) -> str:
    """The whole of NAME.md."""
    experiment, origin = results.experiment, results.origin
    manifest, seeds = experiment.evaluation, ", ".join(map(str, experiment.run_seeds))
    temperatures = ", ".join(f"{value:g}" for value in manifest.temperatures)
    shown = "Curves of every arm" if len(results.runs) <= MAX_ARMS else RANGES
    parts = [f"# {experiment.title}", ""]
    parts += [experiment.source, ""] if experiment.source else []
    parts += [f"- {line}" for line in results.lines()]
    parts += [
        f"- Every arm measured alike: {manifest.completions} completions per prompt at temperature {temperatures}, "
        f"seeds {seeds}",
        "",
        f"![{shown}]({origin.name}.svg)",
        "",
        *_markdown_table(*arm_rows(results.runs)),
        "",
        BANDS,
        "",
    ]
    if results.figures:
        parts += ["## Figures", ""]
        parts += [*_markdown_table(["figure", "value"], _figure_rows(results.figures)), ""]
    if has_alarms(results.runs):
        parts += ["## The guard", "", ALARMS, ""]
        parts += [line for made in (run_rows, detector_rows) for line in [*_markdown_table(*made(results.runs)), ""]]
    head, rows = matrix_rows(results.cells)
    if rows:
        parts += ["## Trained on, tested on", "", *_markdown_table(head, rows), ""]
        parts += ["avg@n / maj@n in percent, means over seeds.", ""]
    return "\n".join(parts)


def html(results: Results) -> str:
    """The page."""
    experiment = results.experiment
    head, rows = arm_rows(results.runs)
    body = [
        f"<h1>{escape(experiment.title)}</h1>",
        f'<p class="sub">{escape(experiment.source)}</p>' if experiment.source else "",
        "".join(f'<p class="note">{escape(line.replace("`", ""))}</p>' for line in results.lines()),
        section("Arms", table(head, rows, set(range(1, len(head)))), BANDS),
        section("Figures", table(["figure", "value"], _figure_rows(results.figures), {1})),
        section("Curves", _cards(charts(results.runs))),
        section("Arm by arm", _cards(arm_charts(results.runs)), f"{RANGES}."),
    ]
    if has_alarms(results.runs):
        body.append(section("The guard, run by run", table(*run_rows(results.runs), set(range(1, 7))), ALARMS))
        body.append(section("Detector by detector", table(*detector_rows(results.runs), set(range(1, 5)))))
    head, rows = matrix_rows(results.cells)
    body.append(section("Trained on, tested on", table(head, rows, set()), "avg@n / maj@n in percent."))
    return page(f"Quorum: {experiment.title}", "\n".join(part for part in body if part))


def charts(runs: Runs) -> list[tuple[str, str]]:
    """(title, legend and <svg>) of every plot that has something to show."""
    drawn = []
    for title, metric, shown in PLOTS:
        lines = [_series(arm, arm_curve(held, metric)) for arm, held in list(runs.items())[:MAX_ARMS]]
        chart = line_chart(lines, shown=shown)
        if chart:
            drawn.append((title, chart))
    return drawn


def arm_charts(runs: Runs) -> list[tuple[str, str]]:
    """(arm, legend and <svg>) of every arm that was evaluated, all on one scale."""
    lines = {arm: [_range(name, held, metric) for name, metric in OF_AN_ARM.items()] for arm, held in runs.items()}
    return [(arm, chart) for arm in runs if (chart := line_chart(lines[arm], shown=share, span=(0.0, 1.0)))]


def _cards(drawn: Iterable[tuple[str, str]]) -> str:
    return f'<div class="plots">{"".join(card(title, chart) for title, chart in drawn)}</div>'


def write(results: Results, folder: Path, *, with_page: bool = True) -> list[Path]:
    """Write NAME.md, NAME.svg and, `with_page`, NAME.html into a directory. Raises StorageError."""
    name = results.origin.name
    texts = {f"{name}.md": markdown(results)} | ({f"{name}.html": html(results)} if with_page else {})
    runs = results.runs
    lines, drawn = (list(runs), charts(runs)) if len(runs) <= MAX_ARMS else (list(OF_AN_ARM), arm_charts(runs))
    texts[f"{name}.svg"] = sheet(results.experiment.title, lines, drawn)
    folder.mkdir(parents=True, exist_ok=True)
    for file, text in texts.items():
        write_atomic(folder / file, text)
    return [folder / file for file in texts]


def _over_prompts(scores: Sequence[Mapping[str, float]]) -> str:
    """The 95% interval of the runs' mean accuracy, as an ending of it; nothing where their prompts differ."""
    names = sorted(scores[0])
    if not names or any(sorted(own) != names for own in scores):
        return ""
    [found] = bootstrap([np.array([[statistics.fmean(own[name] for own in scores)] for name in names])], seed=0)
    return f" ({100 * found.low:.0f} to {100 * found.high:.0f})"


def _range(name: str, runs: Sequence[RunCurves], metric: str) -> Series:
    """The mean over seeds, in a band from the lowest to the highest of them."""
    steps = list(arm_curve(runs, metric))
    values = [[run.series[metric][step] for run in runs] for step in steps]
    return Series(name, steps, *([of(found) for found in values] for of in (statistics.fmean, min, max)))


def _series(arm: str, curve: Mapping[int, Band]) -> Series:
    points = list(curve.values())
    lows = [point.low for point in points if point.low is not None]
    highs = [point.high for point in points if point.high is not None]
    return Series(arm, list(curve), [point.mean for point in points], lows, highs)


def _points(values: Sequence[float]) -> str:
    if not values:
        return ""
    found = band(values)
    half = "" if found.high is None else f" +- {100 * (found.high - found.mean):.1f}"
    return f"{100 * found.mean:+.1f}{half}"


def _last(runs: Sequence[RunCurves], metric: str, shown: Callable[[float], str]) -> str:
    ends = [values[max(values)] for run in runs if (values := run.series.get(metric))]
    return shown(band(ends).mean) if ends else ""


def _figure_rows(figures: Mapping[str, Any]) -> list[list[str]]:
    return [[name, "not defined" if value is None else f"{value:.4f}"] for name, value in figures.items()]


def _markdown_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    lines = [head, ["---"] * len(head), *rows]
    return ["| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines]


# ---- All plots as one SVG file with its own colours, for pages that show only images.

_TARGET = re.compile(r'<circle class="target".*?</circle>')
"""What a mouse points at: an image has no mouse."""
SHEET_COLUMNS = 3
TITLE, HEAD, GAP = 26, 64, 18
COLORS = ("#2563c9", "#d9730d", "#16876a", "#9b4dca", "#7d8592", "#b8860b")
_STYLE = """text { font-family: system-ui, sans-serif; } .grid { stroke: #e4e5e7; stroke-width: 1; }
.tick { fill: #667085; font-size: 11px; } .line { fill: none; stroke-width: 1.8; stroke-linejoin: round; }
.band { opacity: .16; } .target { fill: transparent; } """


def sheet(title: str, arms: Sequence[str], charts: Sequence[tuple[str, str]]) -> str:
    """One file. `arms` name the lines, in the order of their colours; `charts` are as that function gives them."""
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


# ---- What an experiment leaves for others: figure, table and curves, and its entry in docs/results/summary.json.

RESULTS = Path("docs") / "results"
SUMMARY = "summary.json"


def config_hash(experiment: ExperimentConfig, runs: Sequence[ArmRun]) -> str:
    """Hash (32 hex digits) of what every run's results follow from, offline training included."""
    hashes = {f"{run.arm}/{run.seed}": result_hash(run.config) for run in runs}
    arms = {run.arm: experiment.arms[run.arm].distill for run in runs}
    hashes |= {name: distill.model_dump_json() for name, distill in arms.items() if distill is not None}
    return hashlib.blake2b(json.dumps(hashes, sort_keys=True).encode(), digest_size=16).hexdigest()


def publish(results: Results, num_runs: int, folder: Path = RESULTS) -> list[Path]:
    """Write figure, table, curves and entry of an experiment, of which at least `num_runs` runs have to be done.

    Raises:
        ConfigError: runs are missing.
        DataError: the summary there is not readable.
    """
    if (there := results.num_runs) < num_runs:
        raise ConfigError(f"{there} of {num_runs} runs are done: call the command again to finish it, then publish")
    written = write(results, folder, with_page=False)
    written.append(folder / f"{results.origin.name}.parquet")
    with replacing(written[-1]) as beside:
        pq.write_table(curves_table(results.runs), beside, compression="zstd")
    path, origin = folder / SUMMARY, results.origin
    known = {name: value for name, value in asdict(origin).items() if name != "name"}
    seeds = {"seeds": results.experiment.seeds, "first_seed": results.experiment.first_seed}
    entry = {"figures": dict(results.figures)} | known | seeds
    others = {name: held for name, held in _read(path).items() if name != origin.name}
    experiments = {**others, origin.name: entry}
    figures = (pair for held in experiments.values() for pair in held.get("figures", {}).items())
    summary = {name: value for name, value in figures if value is not None} | {"experiments": experiments}
    write_atomic(path, json.dumps(summary, indent=2) + "\n")
    return [*written, path]


def _read(path: Path) -> dict[str, Any]:
    """Entries of the experiments published before."""
    if not path.is_file():
        return {}
    try:
        found = json.loads(path.read_text(encoding="utf-8"))["experiments"]
        return {name: dict(entry) for name, entry in found.items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise DataError(
            f"{path} cannot be read: {type(error).__name__}: {error}; expected an object with `experiments`; move it "
            "away, or mend it"
        ) from error


# ---- From an experiment's run directories to its results; a run that is not done is left out.


def is_scored(run: Path) -> bool:
    """Whether the audit came to a run's last evaluation; it writes a row without references too."""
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
    """Read what is done, with the cells that were measured at other temperatures. `say` is told of runs that are left
    out though they are done. `earlier` stand in for runs that are not done here."""
    held: dict[str, list[RunCurves]] = {}
    missing = set()
    for run in runs:
        found = _read_done(experiment, run, machine, say) or (earlier or {}).get((run.arm, run.seed))
        if found is None:
            missing.add(run.arm)
        else:
            held.setdefault(run.arm, []).append(found)
    held = {arm: held[arm] for arm in experiment.arms if arm in held}
    done = [*chain.from_iterable(held.values())]
    manifest = experiment.evaluation
    presets = {arm: own.preset for arm, own in experiment.arms.items() if own.preset and not manifest.data}
    cells = [*cells_of(done, manifest.temperatures[0], presets), *others]
    commits, machines = ", ".join(sorted({run.commit for run in done})), sorted({run.machine for run in done})
    hours = round(sum(run.seconds for run in done) / 3600, 2)
    origin = Provenance(name, command, commits, config_hash(experiment, runs), "; ".join(machines) or machine, hours)
    return Results(experiment, held, decide(experiment.figures, held, missing), cells, origin)


def _read_done(experiment: ExperimentConfig, run: ArmRun, machine: str, say: Callable[[str], None]) -> RunCurves | None:
    if run.standing() != "done":
        return None
    if not is_scored(run.path):
        say(f"{run.name} is left out: its last evaluation is not scored; `{SCORE} {run.path}` does it")
        return None
    found, commit = read_run(run.arm, run.seed, run.path), read_info(run.path).commit or "unknown"
    found = replace(found, settings=result_fields(run.config), commit=commit, machine=machine)
    if experiment.arms[run.arm].distill is None:
        return found
    offline = measured_row(run.path)
    return None if offline is None else found.ending(run.config.run.num_steps, offline)
