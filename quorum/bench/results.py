"""Formats benchmark results as a table or as JSON, and compares them with a stored earlier result."""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeGuard

from quorum.orchestration.records.run_dir import commit

from ..errors import ConfigError, DataError, StageError
from ..migration import completions_per_step, migrated_workload
from ..utils.result_line import SCHEMA, result_line
from ..utils.result_line import describe_machine as this_machine
from ..utils.result_line import versions as installed_versions
from ..utils.terminal import format_table

Figures = Mapping[str, object]
"""A benchmark's measured values by name, with the most important first."""


class Median(float):
    """A float that is the median of repeated measurements and also keeps the individual values.

    Example:
        >>> Median([3.0, 1.0, 2.0]), Median([3.0, 1.0, 2.0]).values
        (2.0, (3.0, 1.0, 2.0))
    """

    values: tuple[float, ...]
    """The individual values, in the order in which they were measured."""

    def __new__(cls, values: Iterable[float]) -> Median:
        kept = tuple(map(float, values))
        made = super().__new__(cls, statistics.median(kept))
        made.values = kept
        return made


@dataclass(frozen=True)
class BenchResult:
    """The result of one `quorum bench` command. `str()` formats it as one line, the word RESULT followed by JSON."""

    bench: str
    figures: Figures
    """The measured values by name. A value that was measured repeatedly is a `Median`."""
    seed: int
    repeats: int
    workload: Mapping[str, object] = field(default_factory=dict)
    """The benchmark's options, such as the model. Two results can be compared only if these options are equal."""

    machine: str = field(default_factory=this_machine)
    """The machine on which the benchmark's driver ran."""
    versions: Mapping[str, str] = field(default_factory=installed_versions)
    """The library versions on the machine that ran the benchmark."""

    def __str__(self) -> str:
        values = {"machine": self.machine, "versions": self.versions, **self.workload, **self.figures}
        return result_line(self.bench, values, seed=self.seed, repeats=self.repeats)

    @classmethod
    def from_output(cls, output: str, bench: str, workload: Mapping[str, object]) -> BenchResult:
        """Parse the result from the output of a benchmark that ran elsewhere, such as in a Ray job.

        The result is the JSON on the last line that starts with RESULT.

        Raises:
            StageError: The output has no complete RESULT line.
        """
        lines = [line.removeprefix("RESULT ") for line in output.splitlines() if line.startswith("RESULT ")]
        try:
            fields = json.loads(lines[-1])
        except (IndexError, ValueError) as error:
            raise StageError(
                "The benchmark ended, but its output has no complete RESULT line. Read the whole log with "
                "`ray job logs`, or run the benchmark again."
            ) from error
        header = {"bench", "schema", "machine", "versions", "seed", "repeats", *workload}
        figures = {name: value for name, value in fields.items() if name not in header}
        return cls(bench, figures, fields["seed"], fields["repeats"], workload, fields["machine"], fields["versions"])

    def document(self) -> dict[str, Any]:
        """Return the result as a JSON object, which `--json` saves to a file and `--against` reads as a baseline."""
        return {
            "bench": self.bench,
            "schema": SCHEMA,
            "workload": {**self.workload, "seed": self.seed},
            "machine": self.machine,
            "versions": dict(self.versions),
            "revision": commit(),
            "repeats": self.repeats,
            "figures": {name: float(v) if isinstance(v, float) else v for name, v in self.figures.items()},
            "spread": {
                name: {"lowest": min(v.values), "highest": max(v.values), "values": list(v.values)}
                for name, v in self.figures.items()
                if isinstance(v, Median)
            },
        }

    def table(self) -> str:
        """Format a table with the median, lowest and highest value of each measurement."""
        rows: list[tuple[str, ...]] = [("figure", "median", "lowest", "highest")]
        for name, value in self.figures.items():
            spread = (min(value.values), max(value.values)) if isinstance(value, Median) else ("", "")
            rows.append((name, _format_value(value), *map(_format_value, spread)))
        return format_table(rows, of_numbers=True)


def _format_value(value: object) -> str:
    if not _is_number(value):
        return str(value)
    return f"{value:,.0f}" if abs(value) >= 1000 or value == int(value) else f"{value:.4g}"


def write_result(path: Path, result: BenchResult) -> None:
    """Write a result as JSON. Raise OSError if the file cannot be written."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(result.document(), indent=2) + "\n", encoding="utf-8")


# ---- Comparison with a stored baseline

# Pairs of (pattern for a measurement's name, whether "higher" or "lower" is better). The first match applies. A
# measurement with no match or an empty direction never counts as a regression. This exempts measurements of the
# workload's size and of the baseline implementation, such as TRL.
_DIRECTIONS = (
    (r"^(trl|bare|copy|fresh)_|^loop_per_second|_strict_step_seconds", ""),
    (r"over_trl|over_loop", "higher"),
    (r"over_|share_of_step|lost", "lower"),
    (r"per_second|linear_share|share_of|wire_share|saved", "higher"),
    (r"seconds|(^|_)ms(_|$)|mib", "lower"),
)
# Matches the names of ratios between two measurements of one run. Such ratios are comparable across machines. The
# scaling efficiency `linear_share_N` is excluded because it depends on the machine: it falls once there are more
# samplers than cores.
_RATIOS = re.compile(r"^(?!.*(seconds|linear_share)).*(over_|share)")
# Matches the step times of `quorum bench run`, which grow with the batch.
_STEP_TIMES = re.compile(r"step_seconds_\d+")
# Estimated batches count as equal within this factor, because replaced and skipped groups vary between runs.
_BATCH_NOISE = 1.2


def better_direction(name: str) -> str:
    """Return the direction in which the named measurement improves: "higher", "lower", or "" if it has none."""
    return next((side for pattern, side in _DIRECTIONS if re.search(pattern, name)), "")


def read_baseline(path: Path, bench: str, workload: Mapping[str, object]) -> dict[str, Any]:
    """Read a result that `--json` stored, and check that it matches the benchmark and workload.

    Raises:
        DataError: The file is missing or is not a benchmark result.
        ConfigError: The file is from another benchmark or workload.
    """
    hint = f"Store a baseline with `quorum bench {bench.partition('-')[0]} --json FILE`."
    try:
        document: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as exc:
        raise DataError(f"The baseline {path} cannot be read ({exc}). {hint}") from exc
    if not isinstance(document, dict) or not {"bench", "workload", "machine", "figures"} <= document.keys():
        raise DataError(f"{path} is not a benchmark result. {hint}")
    if document.get("schema") != SCHEMA:
        raise DataError(
            f"The baseline {path} is in a format that Quorum cannot read. "
            f"The file has schema {document.get('schema')}, but this version reads {SCHEMA}. {hint}"
        )
    if document["bench"] != bench:
        raise ConfigError(f"The baseline {path} is from the benchmark {document['bench']}, not {bench}. {hint}")
    then = migrated_workload(document["workload"])
    others = [
        f"{name} was {then.get(name)!r} and is now {workload.get(name)!r}"
        for name in sorted({*then, *workload})
        if then.get(name) != workload.get(name)
    ]
    if others:
        raise ConfigError(
            f"The baseline {path} was measured with different benchmark options: {'; '.join(others)}. "
            "Run the benchmark with the baseline's options, or store a new baseline with --json."
        )
    return document


def compare(baseline: Mapping[str, Any], now: Mapping[str, Any], tolerance: float) -> tuple[str, list[str]]:
    """Compare the benchmark result `now` with the earlier result `baseline`, to find regressions.

    A measurement has regressed if it is worse by more than `tolerance`, where 0.1 means 10%. If the results are from
    different machines, only ratios are judged, and absolute times are not. If two results of `quorum bench run` have
    different batches, their step times are judged per prompt.

    Returns:
        A tuple (comparison table as text, names of the measurements that regressed).
    """
    is_elsewhere = baseline["machine"] != now["machine"]
    batch_ratio = _batch_ratio(baseline["figures"], now["figures"]) if now["bench"] == "run" else 1.0
    rows, worse = [("figure", "baseline", "now", "change", "verdict")], []
    for name, before in baseline["figures"].items():
        after = now["figures"].get(name)
        if not _is_number(before) or not _is_number(after):
            continue
        if _STEP_TIMES.fullmatch(name):
            before *= batch_ratio
        change = (after - before) / abs(before) if before else float(after)
        side = better_direction(name) if not is_elsewhere or _RATIOS.search(name) else ""
        verdict = "ok" if side else ""
        if {"higher": -change, "lower": change}.get(side, 0.0) > tolerance:
            worse.append(name)
            verdict = f"WORSE ({side} is better)"
        rows.append((name, _format_value(before), _format_value(after), f"{change:+.1%}", verdict))
    text = format_table(rows, of_numbers=True)
    if missing := sorted(set(baseline["figures"]) - set(now["figures"])):
        text += f"\nOnly in the baseline: {', '.join(missing)}"
    if batch_ratio != 1:
        text += (
            "\nThe baseline has another batch, so step times are compared per prompt. "
            f"The table multiplies the baseline's step times by {batch_ratio:.3g}."
        )
    if is_elsewhere:
        text += f"\nThe baseline is from another machine ({baseline['machine']}), so only ratios are judged."
    then = baseline.get("versions", {})
    if changed := [f"{name} {then[name]} -> {v}" for name, v in now["versions"].items() if then.get(name, v) != v]:
        text += f"\nVersions differ: {', '.join(changed)}"
    return text, worse


def _batch_ratio(before: Mapping[str, Any], after: Mapping[str, Any]) -> float:
    """Return the batch of the `quorum bench run` figures `after`, as a multiple of the batch of `before`."""
    if "prompts_per_step" in before and "prompts_per_step" in after:
        return float(after["prompts_per_step"] / before["prompts_per_step"])
    completions_before = completions_per_step(before)
    completions_after = completions_per_step(after)
    if not completions_before or not completions_after:
        return 1.0
    ratio = completions_after / completions_before
    is_noise = 1 / _BATCH_NOISE < ratio < _BATCH_NOISE
    return 1.0 if is_noise else ratio


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and not isinstance(value, bool)
