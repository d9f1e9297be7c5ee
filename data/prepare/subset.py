"""Creates subsets of a prepared data set, and optionally noisy or partial labels for them.

Prompts can be selected at random or by difficulty. Difficulty is measured by a model's agreement or pass rate. The
selection is reproducible from the seed, and does not depend on row order or file names.

Noisy or partial labels are written to a separate table. A run trains on that table with `voting.labels: table`. The
ground-truth answers stay unchanged, so accuracy is still measured against the correct answers.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from fractions import Fraction
from pathlib import Path
from typing import Any, Literal

from quorum.errors import ConfigError, DataError
from quorum.types import prompt_id_of

from ..ground_truth.answer_forms import accepted_answers
from ..ground_truth.references import is_in_random_fraction, next_different_answer, read_label_rows
from .write import (
    Example,
    PreparedSet,
    check_no_overwrite,
    prepared_paths,
    read_prepared,
    require_same_rows,
    rows_hash,
    write_prepared,
    write_rows,
)

Measure = Literal["agreement", "pass_rate"]
COLUMNS: dict[Measure, str] = {"agreement": "labels.parquet", "pass_rate": "audit/pass_rates.parquet"}
"""For each measure of prompt difficulty, the output file of `quorum label` that contains it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubsetOptions:
    """Options that select prompts and control the generated labels."""

    by: Measure | None = None
    """How to measure a prompt's difficulty: by a model's agreement or its pass rate. Higher values mean easier.

    The values are read from a table that `quorum label` wrote.
    """
    easiest: Fraction | None = None
    """Keep only this fraction of the prompts, choosing the easiest: those with the highest agreement or pass rate."""
    quantiles: tuple[float, float] | None = None
    """Keep the prompts whose agreement or pass rate lies between these quantiles. (0, 0.5) keeps the harder half."""
    values: tuple[float, float] | None = None
    """Keep the prompts whose agreement or pass rate is in this range (minimum, maximum), including both ends."""
    sort: bool = False
    """Whether to sort the prompts from easiest to hardest instead of keeping the original order."""
    share: float = 1.0
    """Keep this random fraction of the prompts, chosen by seed and prompt ID."""
    invert: bool = False
    """Whether to keep the prompts that the random selection (`share`) leaves out, for example as a held-out set."""
    noise: float = 0.0
    """Fraction of the labels that are deliberately corrupted."""
    noise_kind: Literal["swap", "plus_one"] = "swap"
    """How to corrupt a label: `swap` uses a different answer from another prompt, and `plus_one` adds 1."""
    labelled: float = 1.0
    """Fraction of the prompts that get a label."""
    seed: int = 0

    @property
    def has_labels(self) -> bool:
        """Whether noisy or partial labels are requested, so that a label table must be written with the subset."""
        return self.noise > 0 or self.labelled < 1

    def problems(self) -> list[str]:
        """Return an error message for each invalid or conflicting option."""
        found = []
        chosen = [name for name in ("easiest", "quantiles", "values") if getattr(self, name) is not None]
        if len(chosen) > 1:
            found.append(f"--{' and --'.join(chosen)} cannot be combined; pass only one")
        if (chosen or self.sort) and self.by is None:
            found.append("ranking prompts needs --by agreement or --by pass_rate, with --table FILE")
        for name in ("share", "noise", "labelled"):
            if not 0 <= getattr(self, name) <= 1:
                found.append(f"--{name} {getattr(self, name):g}: expected a fraction between 0 and 1")
        if self.easiest is not None and not 0 < self.easiest <= 1:
            found.append(f"--easiest {self.easiest}: expected a fraction above 0 and at most 1, such as 1/3")
        for name in ("quantiles", "values"):
            bounds = getattr(self, name)
            if bounds is not None and bounds[0] > bounds[1]:
                found.append(f"--{name} {bounds[0]:g}..{bounds[1]:g}: the lower bound must come first")
        if self.quantiles is not None and not 0 <= self.quantiles[0] <= self.quantiles[1] <= 1:
            found.append(
                f"--quantiles {self.quantiles[0]:g}..{self.quantiles[1]:g}: expected fractions between 0 and 1"
            )
        return found


def make_subset(train: Path, out: Path, options: SubsetOptions, table: Path | None = None) -> dict[str, Any]:
    """Write a subset of a prepared data set. Prompts keep their IDs, so existing label tables still match.

    Args:
        train: Path of the prepared data set.
        out: Output path, `.../NAME.parquet`.
        options: Which prompts to keep and which labels to write.
        table: Output of `quorum label`: labels.parquet for agreement, or audit/pass_rates.parquet for pass rates.

    Returns:
        The manifest.

    Raises:
        ConfigError: The options are invalid or conflict.
        DataError: A file cannot be read, the table covers none of the prompts, or no prompt is left.
    """
    if problems := options.problems():
        raise ConfigError(problems)
    if (options.by is None) != (table is None):
        raise ConfigError("--by and --table must be used together: --by names a column of the --table file")
    check_no_overwrite([*prepared_paths(out), labels_path(out)], [train, table] if table else [train])
    ours = read_prepared(train)
    examples = ours.examples
    provenance: dict[str, Any] = {
        "subset_of": {"name": ours.name, "prompts_hash": ours.manifest.get("prompts_hash")},
        "options": asdict(options) | {"easiest": options.easiest and str(options.easiest)},
    }
    if options.by is not None and table is not None:
        rows = read_label_rows(str(table), ("prompt_id", options.by), COLUMNS[options.by])
        figures = {row["prompt_id"]: float(row[options.by]) for row in rows if row[options.by] is not None}
        known = {one.key: figures[pid] for one in examples if (pid := id_of(ours, one)) in figures}
        if not known:
            raise DataError(
                f"{table}: no row belongs to a prompt of {train}. Run `quorum label` on this data set, and pass the "
                "resulting table to --table."
            )
        provenance["table_hash"] = rows_hash([{"id": key, options.by: known[key]} for key in sorted(known)])
        provenance["num_without_figure"] = len(examples) - len(known)
        examples = choose(examples, known, options)
    if options.share < 1 or options.invert:
        drawn = {
            one.key
            for one in examples
            if is_in_random_fraction(id_of(ours, one), options.share, options.seed, "subset")
        }
        examples = [one for one in examples if (one.key in drawn) is not options.invert]
    if options.has_labels:
        return _write_with_labels(out, ours, examples, options, provenance)
    return write_prepared(out, examples, provenance, name=ours.name)


def labels_path(out: Path) -> Path:
    """Return the path of the label table that accompanies the subset `out`."""
    return out.with_suffix(".labels.parquet")


def id_of(ours: PreparedSet, example: Example) -> str:
    """Return the prompt ID that a training run will assign to `example`, a row of the data set `ours`."""
    return prompt_id_of(ours.name, example.key)


def choose(examples: Sequence[Example], figures: Mapping[str, float], options: SubsetOptions) -> Sequence[Example]:
    """Select examples by difficulty, for example the easiest third, as `options` specifies.

    `figures` maps each example's key to its agreement or pass rate. Examples without a value are dropped. Ties are
    broken by the seed and the key, so row order has no effect.
    """
    have = [one for one in examples if one.key in figures]
    ranked = sorted(have, key=lambda one: (figures[one.key], _random_rank(options.seed, one.key)))
    if options.easiest is not None:
        ranked = ranked[len(have) - math.floor(len(have) * options.easiest) :]
    elif options.quantiles is not None:
        start, stop = (math.floor(len(have) * bound + 0.5) for bound in options.quantiles)
        ranked = ranked[start:stop]
    elif options.values is not None:
        low, high = options.values
        ranked = [one for one in ranked if low <= figures[one.key] <= high]
    if options.sort:
        return ranked[::-1]
    chosen = {one.key for one in ranked}
    return [one for one in have if one.key in chosen]


def make_labels(ours: PreparedSet, examples: Sequence[Example], options: SubsetOptions) -> dict[str, str]:
    """Create training labels from the ground-truth answers, and return them by example key.

    Only a fraction `options.labelled` of the examples gets a label. A fraction `options.noise` of the labels is made
    wrong on purpose.

    Raises:
        DataError: No example has an answer, or the noise cannot be applied. `plus_one` noise needs integer answers, and
            `swap` noise needs at least two different answers.
    """
    truth = _truth(examples)
    if not truth:
        raise DataError(
            "--noise and --labelled make labels from the ground-truth answers, but no prompt has an answer. Prepare "
            "the data set again with --columns answer=COLUMN."
        )
    ring = sorted(truth, key=lambda key: _random_rank(options.seed, key))
    answers = [truth[key] for key in ring]
    labels: dict[str, str] = {}
    for place, key in enumerate(ring):
        prompt_id, answer = prompt_id_of(ours.name, key), answers[place]
        if not is_in_random_fraction(prompt_id, options.labelled, options.seed, "labelled"):
            continue
        if not is_in_random_fraction(prompt_id, options.noise, options.seed, "noise"):
            labels[key] = answer
        elif options.noise_kind == "plus_one":
            labels[key] = _plus_one(answer, key)
        elif (other := next_different_answer(answers, place)) is None:
            raise DataError(
                "--noise makes wrong labels by swapping ground-truth answers (references) between prompts, but all "
                "references are equal. Use --noise-kind plus_one if the answers are integers."
            )
        else:
            labels[key] = other
    return labels


def _truth(examples: Sequence[Example]) -> dict[str, str]:
    """Map each example's key to its first accepted ground-truth answer."""
    return {one.key: accepted_answers(one.answer)[0] for one in examples if one.answer is not None}


def _write_with_labels(
    out: Path, ours: PreparedSet, examples: Sequence[Example], options: SubsetOptions, provenance: dict[str, Any]
) -> dict[str, Any]:
    """Write a subset and its label table, unless either would replace other data. Return the manifest.

    The table has the format of `quorum label`, with an agreement of 1 for every label.
    """
    path = labels_path(out)
    labels, truth = make_labels(ours, examples, options), _truth(examples)
    if not labels:
        raise DataError(
            f"{path}: --labelled {options.labelled:g} leaves no label, because this fraction of the prompts is too "
            "small. Raise --labelled."
        )
    rows = [
        {"prompt_id": id_of(ours, one), "data_source": one.data_source, "label": labels[one.key], "agreement": 1.0}
        for one in examples
        if one.key in labels
    ]
    names = ("noise", "noise_kind", "labelled", "seed")
    metadata = {f"quorum.labels.{name}": str(getattr(options, name)) for name in names}
    counts = {"num_labels": len(labels), "num_wrong_labels": sum(truth[key] != one for key, one in labels.items())}
    require_same_rows(path, rows)
    manifest = write_prepared(out, examples, provenance | counts, name=ours.name)
    write_rows(path, rows, {"quorum.labels.made_of": "references", **metadata})
    return manifest


def _plus_one(answer: str, key: str) -> str:
    try:
        return str(int(answer) + 1)
    except ValueError as error:
        raise DataError(
            f"--noise-kind plus_one adds 1 to an answer, but the answer of prompt {key} is {answer!r}, not a whole "
            "number. Use --noise-kind swap instead."
        ) from error


def _random_rank(seed: int, key: str) -> bytes:
    return hashlib.blake2b(f"{seed}/{key}".encode(), digest_size=16).digest()
