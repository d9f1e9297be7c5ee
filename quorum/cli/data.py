"""The `quorum data` commands, which prepare data sets, report overlap between them and create subsets."""

from __future__ import annotations

import json
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..errors import ConfigError, DataError
from ..utils.terminal import print_escaped, print_status

if TYPE_CHECKING:
    from quorum.data.prepare.catalog import Recipe

app = typer.Typer(
    no_args_is_help=True,
    help="Prepare data sets, report duplicates and test set contamination, and create subsets.",
)

_Out = Annotated[Path, typer.Option(help="Output directory for NAME.parquet and its related files.")]
_From = Annotated[
    Path | None,
    typer.Option(
        "--from", metavar="FILE|DIR", help="Read a local JSON, JSONL, Parquet or CSV copy instead of the Hub."
    ),
]
_Columns = Annotated[
    str | None,
    typer.Option(metavar="ROLE=COLUMN,...", help="Column names for the roles prompt, answer and data_source."),
]
_Template = Annotated[
    str | None,
    typer.Option(
        help="Text that builds each question from columns. '{question}' uses that column alone. By default, the "
        "choices, passage and input of a custom data set are added."
    ),
]
_Table = Annotated[
    Path | None,
    typer.Option(
        help="Table from `quorum label`: labels.parquet for --by agreement, or audit/pass_rates.parquet for --by "
        "pass_rate."
    ),
]


@app.command("list", short_help="List the built-in data sets.")
def list_sets() -> None:
    """List the built-in data sets, their sources and the number of prompts that the papers report.

    \b
    Example:
      quorum data list
    """
    from quorum.data.prepare.catalog import CATALOG

    width = max(map(len, CATALOG))
    for recipe in CATALOG.values():
        rows = f"{recipe.rows:,}" if recipe.rows else ""
        if recipe.generated:
            where = f"generated, {recipe.generated.size:,} from seed {recipe.generated.seed:,}"
        else:
            where = " or ".join(map(str, recipe.origins))
        print_escaped(f"{recipe.name:{width}}  {recipe.role:5}  {rows:>6}  {recipe.what}: {where}")
        for origin in recipe.origins:
            if origin.note:
                print_escaped(f"{'':{width}}                 {origin.hub}: {origin.note}")


@app.command("prepare", short_help="Download or convert data sets.")
def prepare(
    names: Annotated[
        list[str],
        typer.Argument(help="Data set names from `quorum data list`, or `all`. With --from, any name is allowed."),
    ],
    out: _Out = Path("prepared"),
    local: _From = None,
    columns: _Columns = None,
    split: Annotated[str | None, typer.Option(help="Split to read instead of the data set's default.")] = None,
    hub: Annotated[str | None, typer.Option(help="Hub repository to read instead of the data set's default.")] = None,
    revision: Annotated[str | None, typer.Option(help="Commit, branch or tag of the repository.")] = None,
    suffix: Annotated[
        str,
        typer.Option(
            help="Text to append to every prompt. `paper` uses the suffix of arXiv 2505.21444, which the presets "
            "already append."
        ),
    ] = "",
    size: Annotated[
        int | None, typer.Option(min=1, help="Number of entries to create for a generated data set.")
    ] = None,
    prompt_template: _Template = None,
) -> None:
    """Download or convert data sets, storing prompts and ground-truth answers in separate files.

    Writes OUT/NAME.parquet (prompts), OUT/NAME.references.parquet (answers) and OUT/NAME.manifest.json. A run needs
    only the first path, as in data.train.0.path=prepared/dapo.parquet. The same data always gives the same manifest.
    An existing set with other content is never replaced.

    Downloads use the `datasets` package. Without network access, pass a local copy with --from. If one data set fails,
    the others are still prepared and the failures are listed at the end.

    \b
    Examples:
      quorum data prepare dapo math500 aime24 aime25 amc23
      quorum data prepare aime_1983_2023 --from AIME_Dataset_1983_2024.csv
      quorum data prepare math12k --from train.jsonl --columns prompt=question,answer=final_answer
      quorum data prepare mine --from prompts.jsonl
      quorum data prepare rg_bitwise_3 rg_bitwise_3_eval --size 2000
    """
    from quorum.data.prepare.build import prepare as make
    from quorum.data.prepare.catalog import SUFFIX

    chosen = _select_recipes(names, has_local_file=local is not None)
    if len(chosen) > 1 and (local or columns or hub or revision or split):
        raise ConfigError(
            "--from, --columns, --split, --hub and --revision apply to a single data set, but several were selected. "
            "Prepare one data set at a time."
        )
    roles = _pairs(columns)
    failures: list[DataError] = []
    for recipe in chosen:
        path = out / f"{recipe.name}.parquet"
        try:
            manifest = make(
                recipe,
                path,
                local=local,
                columns=roles,
                split=split,
                hub=hub,
                revision=revision,
                suffix=SUFFIX if suffix == "paper" else suffix,
                size=size,
                prompt_template=prompt_template,
                say=print_status,
            )
        except DataError as error:
            failures.append(error)
            continue
        _print_prepared(recipe, path, manifest)
    if len(chosen) == 1 and failures:
        raise failures[0]
    if failures:
        lines = "".join(f"\n  - {error}" for error in failures)
        raise DataError(f"{len(failures)} of {len(chosen)} sets could not be prepared:{lines}")


def _print_prepared(recipe: Recipe, path: Path, manifest: dict[str, Any]) -> None:
    from quorum.data.sources.reasoning_gym_source import NUM_WRONG, omitted_note

    print_escaped(
        f"{path}: {manifest['num_prompts']:,} prompts, {manifest['num_references']:,} references in a separate file"
    )
    if manifest.get(NUM_WRONG):
        print_escaped(f"note: {omitted_note(manifest[NUM_WRONG])}")
    if recipe.rows not in (None, manifest["num_prompts"]):
        print_escaped(f"note: the paper states {recipe.rows:,} prompts; this copy differs")


def _select_recipes(names: list[str], *, has_local_file: bool) -> list[Recipe]:
    from quorum.data.prepare.catalog import CATALOG, find_recipe, own_recipe

    if names == ["all"]:
        return list(CATALOG.values())
    if has_local_file and len(names) == 1 and names[0] not in CATALOG:
        return [own_recipe(names[0])]
    return [find_recipe(name) for name in names]


@app.command("report", short_help="Find duplicate prompts and overlap with test sets.")
def report(
    train: Annotated[Path, typer.Argument(help="A training set from `quorum data prepare`.")],
    against: Annotated[list[Path] | None, typer.Option(help="A prepared test set. Repeat to pass several.")] = None,
    kinds: Annotated[
        str, typer.Option(help="Comma-separated kinds of match: exact, near, ngram.")
    ] = "exact,near,ngram",
    threshold: Annotated[
        float, typer.Option(min=0.5, max=1.0, help="Minimum Jaccard similarity of word 3-grams for a near-duplicate.")
    ] = 0.9,
    ngram: Annotated[
        int, typer.Option(min=1, help="Number of consecutive shared words that counts as contamination.")
    ] = 13,
    drop: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Write the training set without the matched prompts to this file."),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="Path of the JSON report.  [default: TRAIN's path, ending in .overlap.json]")
    ] = None,
    show: Annotated[int, typer.Option(min=0, help="Number of matches to print for each kind.")] = 3,
) -> None:
    """Find duplicate prompts in TRAIN and prompts that also occur in test sets. Print a summary and write JSON.

    Texts are compared after normalizing Unicode, case and whitespace. There are three kinds of match.

    An `exact` match has the same text.

    A `near` match shares most of its three-word sequences (3-grams) with another prompt. Symbols count as words. Two
    problems that differ only in a number can be near matches.

    A prompt is an `ngram` match if it shares 13 consecutive words with a test prompt. A shorter test prompt must occur
    in full, and must have at least 8 words.

    If all your prompts come from one template, they all resemble each other. In that case, use --kinds exact.

    \b
    Examples:
      quorum data report prepared/dapo.parquet --against prepared/aime24.parquet --against prepared/math500.parquet
      quorum data report prepared/math12k.parquet --against prepared/math500.parquet --drop prepared/clean.parquet
    """
    from quorum.data.prepare.overlap import KINDS, OverlapOptions, make_report, write_clean
    from quorum.data.prepare.write import check_no_overwrite, prepared_paths

    from ..utils.outputs import has_keys, require_replaceable
    from ..utils.storage import write_atomic

    wanted = tuple(kind for kind in KINDS if kind in kinds.split(","))
    if not wanted or set(kinds.split(",")) - set(KINDS):
        raise ConfigError(f"--kinds {kinds} is invalid. Choose from {', '.join(KINDS)}, separated by commas.")
    where = out or train.with_suffix(".overlap.json")
    check_no_overwrite([where, *(prepared_paths(drop) if drop else ())], [train, *(against or [])])
    require_replaceable(where, "a report of `quorum data report`", has_keys("train", "inside", "between"))
    made = make_report(train, against or [], OverlapOptions(kinds=wanted, threshold=threshold, ngram=ngram))
    write_atomic(where, json.dumps(made.as_json(), indent=2, ensure_ascii=False) + "\n")
    print_escaped(f"{train}: {len(made.train.examples):,} prompts")
    for name, matches in {"inside the set": made.inside, **made.between}.items():
        counts = {kind: sum(one.kind == kind for one in matches) for kind in wanted}
        print_escaped(
            f"  {name}: " + (", ".join(f"{count:,} {kind}" for kind, count in counts.items() if count) or "none")
        )
        for kind in wanted:
            for one in [one for one in matches if one.kind == kind][:show]:
                print_escaped(
                    f"    {kind} {one.similarity:.2f}  {_short(one.prompt)!r}  |  {_short(one.other_prompt)!r}"
                )
    print_escaped(f"report: {where}")
    if drop is not None:
        manifest = write_clean(made, drop)
        print_escaped(f"{drop}: {manifest['num_prompts']:,} prompts, {len(made.dropped):,} left out")


@app.command("subset", short_help="Create a subset, optionally with noisy or partial labels.")
def subset(
    train: Annotated[Path, typer.Argument(help="A data set from `quorum data prepare`.")],
    out: Annotated[Path, typer.Option(help="Output file, NAME.parquet.")],
    by: Annotated[
        str | None, typer.Option(help="Column of --table that ranks prompts: agreement or pass_rate.")
    ] = None,
    table: _Table = None,
    easiest: Annotated[
        str | None, typer.Option(metavar="SHARE", help="Keep this fraction of the prompts, easiest first, such as 1/3.")
    ] = None,
    quantiles: Annotated[
        str | None,
        typer.Option(metavar="A..B", help="Keep this quantile range, where 0 is the hardest and 1 the easiest."),
    ] = None,
    values: Annotated[
        str | None, typer.Option(metavar="A..B", help="Keep prompts whose --by value is in this range.")
    ] = None,
    sort: Annotated[
        bool,
        typer.Option("--sort", help="Sort the easiest prompts first. Train with data.shuffle=false to keep the order."),
    ] = False,
    share: Annotated[float, typer.Option(help="Keep this random fraction of the prompts.")] = 1.0,
    invert: Annotated[bool, typer.Option("--invert", help="Keep the prompts that --share would remove.")] = False,
    noise: Annotated[float, typer.Option(help="Write a label table in which this fraction of labels is wrong.")] = 0.0,
    noise_kind: Annotated[
        str, typer.Option(help="How to corrupt a label: swap (use another prompt's answer) or plus_one.")
    ] = "swap",
    labelled: Annotated[float, typer.Option(help="Write a label table for this fraction of the prompts.")] = 1.0,
    seed: Annotated[int, typer.Option(min=0, help="Seed for all random choices.")] = 0,
) -> None:
    """Create a subset of a data set, optionally with noisy or partial labels.

    Prompts keep their IDs, so existing label tables still match. Random choices depend only on the seed and the prompt
    IDs, and the manifest records the options. --noise and --labelled also write NAME.labels.parquet for use with
    voting.labels=table. The ground-truth answers stay unchanged, so a run can still measure how many labels are wrong.

    \b
    Examples:
      quorum data subset prepared/dapo.parquet --out prepared/dapo_easy.parquet --by agreement \\
        --table runs/labels/labels.parquet --easiest 1/3
      quorum data subset prepared/dapo.parquet --out prepared/middle.parquet --by pass_rate \\
        --table runs/labels/audit/pass_rates.parquet --values 0.3..0.7
      quorum data subset prepared/dapo.parquet --out prepared/dapo_heldout.parquet --share 0.01
      quorum data subset prepared/dapo.parquet --out prepared/dapo_rest.parquet --share 0.01 --invert
      quorum data subset prepared/dapo.parquet --out prepared/noisy.parquet --noise 0.2 --noise-kind plus_one
      quorum data subset prepared/dapo.parquet --out prepared/tenth.parquet --labelled 0.1
    """
    from quorum.data.prepare.subset import COLUMNS, SubsetOptions, labels_path, make_subset

    if by is not None and by not in COLUMNS:
        raise ConfigError(f"--by {by} is not a column that can rank prompts. Use {' or '.join(COLUMNS)}.")
    if noise_kind not in ("swap", "plus_one"):
        raise ConfigError(f"--noise-kind {noise_kind} is not a known kind of label noise. Use swap or plus_one.")
    given: dict[str, Any] = {"by": by, "noise_kind": noise_kind}
    options = SubsetOptions(
        **given,
        easiest=_fraction(easiest),
        quantiles=_range("--quantiles", quantiles),
        values=_range("--values", values),
        sort=sort,
        share=share,
        invert=invert,
        noise=noise,
        labelled=labelled,
        seed=seed,
    )
    manifest = make_subset(train, out, options, table)
    print_escaped(
        f"{out}: {manifest['num_prompts']:,} prompts, {manifest['num_references']:,} references in a separate file"
    )
    if options.has_labels:
        counts = f"{manifest['num_labels']:,} labels, {manifest['num_wrong_labels']:,} of them wrong on purpose"
        print_escaped(f"{labels_path(out)}: {counts}")
    if manifest.get("num_without_figure"):
        print_escaped(f"{manifest['num_without_figure']:,} prompts have no {by} and were left out")


def _pairs(text: str | None) -> dict[str, str]:
    pairs = [pair.partition("=") for pair in (text or "").split(",") if pair]
    if any(not role.strip() or not column.strip() for role, _, column in pairs):
        raise ConfigError(f"--columns {text} is malformed. Use ROLE=COLUMN,... as in prompt=Problem,answer=Answer.")
    return {role.strip(): column.strip() for role, _, column in pairs}


def _fraction(text: str | None) -> Fraction | None:
    if text is None:
        return None
    try:
        return Fraction(text)
    except (ValueError, ZeroDivisionError) as error:
        raise ConfigError(f"--easiest {text} is not a valid fraction. Use a value such as 1/3 or 0.25.") from error


def _range(option: str, text: str | None) -> tuple[float, float] | None:
    if text is None:
        return None
    low, _, high = text.partition("..")
    try:
        return float(low), float(high)
    except ValueError as error:
        raise ConfigError(f"{option} {text} is not a valid range. Use the form A..B, as in 0.3..0.7.") from error


def _short(text: str) -> str:
    line = " ".join(text.split())
    return line if len(line) <= 60 else line[:57] + "..."
