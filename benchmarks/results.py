"""What a bench measured: figures with the repeats behind them, as a table, a RESULT line and a stored baseline."""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeGuard

from quorum.errors import ConfigError, DataError, StageError
from quorum.orchestration.cli.common import SCHEMA, result_line, table
from quorum.orchestration.cli.common import machine as this_machine
from quorum.orchestration.cli.common import versions as installed_versions
from quorum.orchestration.records.run_dir import commit

Figures = Mapping[str, object]
"""By name, the most important first."""


class Median(float):
    """The median of repeats, which remembers them.

    Example:
        >>> Median([3.0, 1.0, 2.0]), Median([3.0, 1.0, 2.0]).values
        (2.0, (3.0, 1.0, 2.0))
    """

    values: tuple[float, ...]
    """In the order in which they were measured."""

    def __new__(cls, values: Iterable[float]) -> Median:
        kept = tuple(map(float, values))
        made = super().__new__(cls, statistics.median(kept))
        made.values = kept
        return made


@dataclass(frozen=True)
class BenchResult:
    """One call of `quorum bench`. Its text is the RESULT line."""

    bench: str
    figures: Figures
    """A Median where one was repeated."""
    seed: int
    repeats: int
    workload: Mapping[str, object] = field(default_factory=dict)
    """What was measured, as far as the command's options decide it: figures of another one do not compare."""

    machine: str = field(default_factory=this_machine)
    """The machine on which the benchmark's driver ran."""
    versions: Mapping[str, str] = field(default_factory=installed_versions)
    """The library versions on that machine."""

    def __str__(self) -> str:
        values = {"machine": self.machine, "versions": self.versions, **self.workload, **self.figures}
        return result_line(self.bench, values, seed=self.seed, repeats=self.repeats)

    @classmethod
    def from_output(cls, output: str, bench: str, workload: Mapping[str, object]) -> BenchResult:
        """Read the last RESULT line of a benchmark that ran elsewhere, such as in a Ray job.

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
        """What `--json` stores and `--against` reads."""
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
        """Every figure: its value, and over the repeats the lowest and the highest."""
        rows: list[tuple[str, ...]] = [("figure", "median", "lowest", "highest")]
        for name, value in self.figures.items():
            spread = (min(value.values), max(value.values)) if isinstance(value, Median) else ("", "")
            rows.append((name, _shown(value), *map(_shown, spread)))
        return table(rows, of_numbers=True)


def _shown(value: object) -> str:
    if not _is_number(value):
        return str(value)
    return f"{value:,.0f}" if abs(value) >= 1000 or value == int(value) else f"{value:.4g}"


def write_result(path: Path, result: BenchResult) -> None:
    """Store a result. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(result.document(), indent=2) + "\n", encoding="utf-8")


# ---- A result against a stored one: each figure in its better direction, a verdict past the tolerance.

_DIRECTIONS = (
    (r"^(trl|bare|copy|fresh)_|^loop_per_second|_strict_step_seconds", ""),
    (r"over_trl|over_loop", "higher"),
    (r"over_|share_of_step|lost", "lower"),
    (r"per_second|linear_share|share_of|wire_share|saved", "higher"),
    (r"seconds|(^|_)ms(_|$)|mib", "lower"),
)
"""The first pattern found in a figure's name says what is better. Nothing, or no pattern: the other side of a
comparison, whose speed is not ours to judge, or a figure that says what was measured, not how well."""
_RATIOS = re.compile(r"^(?!.*(seconds|linear_share)).*(over_|share)")
"""Figures whose two sides were measured in one run: they mean something on another machine too. Not linear_share_N,
which falls where N samplers are more than the machine has cores."""


def better(name: str) -> str:
    """ "higher", "lower", or empty where a figure of that name is not judged."""
    return next((side for pattern, side in _DIRECTIONS if re.search(pattern, name)), "")


def read_baseline(path: Path, bench: str, workload: Mapping[str, object]) -> dict[str, Any]:
    """A result that `--json` stored, of this bench and workload.

    Raises:
        DataError: it is not there, or is no such file.
        ConfigError: it is of another bench or workload.
    """
    hint = f"store one with `quorum bench {bench.partition('-')[0]} --json FILE`"
    try:
        document: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as exc:
        raise DataError(f"baseline {path} cannot be read ({exc}); {hint}") from exc
    if not isinstance(document, dict) or not {"bench", "workload", "machine", "figures"} <= document.keys():
        raise DataError(f"{path} is no stored bench result; {hint}")
    if document.get("schema") != SCHEMA:
        raise DataError(f"{path} has schema {document.get('schema')}, this version writes {SCHEMA}: store it again")
    if document["bench"] != bench:
        raise ConfigError(f"{path} is a result of bench {document['bench']}, this is {bench}: they do not compare")
    then = document["workload"]
    others = [
        f"{name} {then.get(name)!r} there, {workload.get(name)!r} here"
        for name in sorted({*then, *workload})
        if then.get(name) != workload.get(name)
    ]
    if others:
        raise ConfigError(f"{path} measured another workload: {'; '.join(others)}; give the same options")
    return document


def compare(baseline: Mapping[str, Any], now: Mapping[str, Any], tolerance: float) -> tuple[str, list[str]]:
    """The comparison as text, with what else differs between the two, and the figures that are worse by more than a
    share of the baseline's. On another machine only ratios are judged, whose two sides were measured in one run."""
    is_elsewhere = baseline["machine"] != now["machine"]
    rows, worse = [("figure", "baseline", "now", "change", "verdict")], []
    for name, before in baseline["figures"].items():
        after = now["figures"].get(name)
        if not _is_number(before) or not _is_number(after):
            continue
        change = (after - before) / abs(before) if before else float(after)
        side = better(name) if not is_elsewhere or _RATIOS.search(name) else ""
        verdict = "ok" if side else ""
        if {"higher": -change, "lower": change}.get(side, 0.0) > tolerance:
            worse.append(name)
            verdict = f"WORSE ({side} is better)"
        rows.append((name, _shown(before), _shown(after), f"{change:+.1%}", verdict))
    text = table(rows, of_numbers=True)
    if missing := sorted(set(baseline["figures"]) - set(now["figures"])):
        text += f"\nin the baseline alone: {', '.join(missing)}"
    if is_elsewhere:
        text += f"\nANOTHER MACHINE, {baseline['machine']}: only ratios of two sides of one run are judged"
    then = baseline.get("versions", {})
    if changed := [f"{name} {then[name]} -> {v}" for name, v in now["versions"].items() if then.get(name, v) != v]:
        text += f"\nversions differ: {', '.join(changed)}"
    return text, worse


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and not isinstance(value, bool)
