"""Implements `quorum data prepare`: builds a data set from the Hugging Face Hub, a local copy or a task generator.

Rows are filtered and given stable keys. The prompts and the ground-truth answers are then written to separate files.
The metadata of generated tasks is never read, because it can reveal the answers.
"""

from __future__ import annotations

import hashlib
import json
import random
import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from importlib import metadata
from itertools import chain
from pathlib import Path
from typing import Any

from quorum.configs.schema import DataSource
from quorum.errors import DataError, one_line
from quorum.types import Message

from ..answer_forms import accepted_answers, is_no_answer
from ..columns import ANSWER_COLUMNS, MISSING, PROMPT_COLUMNS, first_column, lookup, read_question
from ..conversation import ParsedPrompt, read_prompt
from ..reasoning_gym_source import PREFIX, generate_rows
from ..render import append_suffix
from ..rows import DATASETS_MARKERS, SUFFIXES, format_of_name, import_datasets, read_rows
from .catalog import CATALOG, Generated, Origin, Recipe
from .overlap import normalized
from .write import Example, check_no_overwrite, content_keys, prepared_paths, rows_hash, write_prepared

Rows = list[dict[str, Any]]
COLUMN_ROLES = ("prompt", "answer", "data_source")
ENTRIES_PER_CHUNK = 50
MAX_LISTED_VALUES = 6
PROGRESS_SECONDS = 30.0
"""Interval between progress messages."""
SPLIT_WORDS = ("train", "training", "validation", "valid", "val", "dev", "test", "testing", "eval", "evaluation")
"""Words that identify a split in a file or folder name, as in `data/test-00000-of-00001.parquet` on the Hub."""
METADATA_FILES = ("dataset_infos.json", "dataset_info.json")
"""Files in Hub repositories that hold metadata instead of rows."""
_REVISION = re.compile(r"@([0-9a-f]{40})/")


def prepare(
    recipe: Recipe,
    out: Path,
    *,
    local: Path | None = None,
    columns: Mapping[str, str] | None = None,
    split: str | None = None,
    hub: str | None = None,
    revision: str | None = None,
    suffix: str = "",
    size: int | None = None,
    say: Callable[[str], None] | None = None,
) -> dict[str, Any]:
    """Build a data set and write its prompts to `out`, with the answers and the manifest in the same directory.

    Args:
        recipe: The catalog entry to build.
        out: Path of the prompt file, `.../NAME.parquet`.
        local: A local copy to read instead of the Hub.
        columns: Overrides for the column names, keyed by role (prompt, answer, data_source).
        split: Override for the split of the repository or local directory.
        hub: Override for the Hub repository. Its columns are detected as for a local copy.
        revision: Commit, branch or tag of the repository.
        suffix: Text appended to every prompt that does not already end with it.
        size: Override for the number of entries to generate.
        say: Receives periodic progress messages during generation, which can take minutes.

    Returns:
        The manifest.

    Raises:
        ConfigError: The output would overwrite the local copy.
        DataError: The rows cannot be loaded, a column is missing, or no row is left after filtering.
    """
    columns = columns or {}
    if local is not None:
        check_no_overwrite(prepared_paths(out), [local])
    if recipe.generated is not None:
        if local or columns or split or hub or revision:
            raise DataError(
                f"{recipe.name} is generated: --from, --columns, --split, --hub and --revision do not apply. "
                "Remove these options."
            )
        generated = recipe.generated if size is None else replace(recipe.generated, size=size)
        examples, provenance = _generate(recipe, generated, say or (lambda line: None))
    elif size is not None:
        raise DataError(f"{recipe.name} is not generated, so its size is fixed; remove --size")
    elif unknown := sorted(columns.keys() - set(COLUMN_ROLES)):
        raise DataError(
            f"--columns {', '.join(unknown)}: unknown column role. The valid roles are {', '.join(COLUMN_ROLES)}, as "
            "in --columns prompt=COLUMN."
        )
    else:
        if local is None:
            origin, rows, read_from = read_hub(recipe, split, hub, revision)
        else:
            named = dict.fromkeys(one.split for one in recipe.origins)
            splits = [split] if split else sorted(named, key=lambda name: name != recipe.role)
            origin, (rows, read_from) = None, _read_local(local, splits)
        examples, provenance = _make_examples(recipe, origin or _origin_of(recipe, rows, columns), rows, columns)
        provenance = {"origin": read_from, **provenance}
    if suffix:
        examples = [replace(one, prompt=suffixed(one.prompt, suffix)) for one in examples]
        provenance["suffix"] = suffix
    return write_prepared(out, examples, {"recipe": recipe.name, **provenance})


# ---- Reading raw rows from the Hub or a local copy


def read_hub(
    recipe: Recipe, split: str | None = None, hub: str | None = None, revision: str | None = None
) -> tuple[Origin | None, Rows, dict[str, Any]]:
    """Download a data set's unfiltered rows, trying each Hub repository that the recipe lists until one loads.

    Returns:
        Three values. The first is the catalog's description of the repository, or None if `hub` is not in the catalog.
            The second is the rows. The third names the repository, configuration, split and commit for the manifest.

    Raises:
        DataError: No repository could be loaded. The message gives each failure and shows how to pass a local copy.
    """
    datasets = import_datasets(recipe.name)
    known = [origin for origin in recipe.origins if hub in (None, origin.hub)]
    origins = known or [replace(recipe.origins[0], hub=str(hub))]
    tried = []
    for origin in origins[:1] if revision else origins:  # a revision belongs to one repository
        origin = replace(origin, split=split or origin.split)
        try:
            loaded = datasets.load_dataset(origin.hub, origin.configuration, split=origin.split, revision=revision)
        except (OSError, ValueError, RuntimeError, datasets.exceptions.DatasetsError) as error:
            tried.append(f"{origin}: {one_line(error)[:300]}")
            continue
        addresses = (loaded.info.download_checksums or {}) if loaded.info else {}
        commits = (found[1] for address in addresses if (found := _REVISION.search(str(address))))
        provenance = {"kind": "hub", "hub": origin.hub, "configuration": origin.configuration, "split": origin.split}
        return origin if known else None, loaded.to_list(), provenance | {"revision": next(commits, revision)}
    raise DataError(
        f"{recipe.name}: could not download from the Hugging Face Hub: {'; '.join(tried)}. Without network access, "
        f"download one of these elsewhere and run: quorum data prepare {recipe.name} --from FILE_OR_DIRECTORY (JSON, "
        "JSONL, Parquet or CSV; set other column names with --columns prompt=...,answer=...)"
    )


def _read_local(path: Path, splits: Sequence[str]) -> tuple[Rows, dict[str, Any]]:
    """Read a file, a directory of files in one format (sorted by name), or a directory saved by `datasets`.

    If a directory has splits, the first of `splits` that exists is read. Otherwise all rows are read.

    Returns:
        The rows, and the names and hashes of the files that they came from, for the manifest.
    """
    split, root = splits[0], path
    if path.is_file() or any((path / marker).exists() for marker in DATASETS_MARKERS):
        files, root = [path], path.parent
        if (saved := path / "dataset_dict.json").is_file():
            split = _choose_split(path, json.loads(saved.read_text(encoding="utf-8"))["splits"], splits)
    else:
        files = _files_in(path, splits)
    read = [[dict(row.values) for row in read_rows(DataSource(path=str(file), split=split), None)] for file in files]
    file_hashes = [
        {"name": file.relative_to(root).as_posix(), "rows_hash": rows_hash(rows)}
        for file, rows in zip(files, read, strict=True)
    ]
    return list(chain(*read)), {"kind": "local", "files": file_hashes}


def _files_in(path: Path, splits: Sequence[str]) -> list[Path]:
    """Return the data files in the directory `path` that belong to the first of `splits` that has any.

    A file's split is inferred from its path, as in `test-00000.parquet`. If no path names a split, return all files.
    """
    files = sorted(file for file in path.rglob("*") if format_of_name(file) is not None)
    if not files:
        what = f"no file in this directory ends in {', '.join(chain(*SUFFIXES.values()))}"
        raise DataError(f"--from {path}: {what if path.exists() else 'no such file or directory'}")
    wanted = [split.lower() for split in splits]
    words = sorted({*SPLIT_WORDS, *wanted}, key=len, reverse=True)
    pattern = re.compile(rf"(?<![a-z])(?:{'|'.join(map(re.escape, words))})(?![a-z])")
    found: dict[str, list[Path]] = {}
    for file in files:
        if named := pattern.findall(file.relative_to(path).as_posix().lower()):
            found.setdefault(named[-1], []).append(file)  # the last word wins: train_and_test/test.jsonl
    if found:
        chosen = found[_choose_split(path, found, wanted)]
        others = (file for file in set(files).difference(*found.values()) if file.name not in METADATA_FILES)
        if names := sorted({file.name for file in others if format_of_name(file) == format_of_name(chosen[0])}):
            raise DataError(
                f"--from {path}: cannot infer the split of {', '.join(names[:5])} from the file names. Pass a single "
                "file to --from."
            )
        files = chosen
    if len(formats := sorted({str(format_of_name(file)) for file in files})) > 1:
        raise DataError(
            f"--from {path}: the files have several formats ({', '.join(formats)}). Pass a single file to --from."
        )
    return files


def _choose_split(path: Path, there: Collection[str], splits: Sequence[str]) -> str:
    if found := [split for split in splits if split in there]:
        return found[0]
    raise DataError(
        f"--from {path}: no split {' or '.join(map(repr, splits))}; it has {', '.join(there)} (choose with --split)"
    )


# ---- Selecting rows and columns


def _make_examples(
    recipe: Recipe, origin: Origin, rows: Sequence[Mapping[str, Any]], columns: Mapping[str, str]
) -> tuple[list[Example], dict[str, Any]]:
    """Filter the rows and convert them to examples. Also return the columns and filters used, for the manifest."""
    kept = [row for row in rows if _passes_filters(row, origin)]
    if not kept:
        wanted = {**origin.where, **{name: list(bounds) for name, bounds in origin.between.items()}}
        got = {name: _values(rows, name) for name in wanted}
        raise DataError(
            f"{recipe.name}: none of the {len(rows):,} rows passes the filter. The filter requires "
            f"{wanted or 'any row'}, but the rows have {got}. To use every row, pass a local copy (--from) without the "
            "filter columns."
        )
    names = {"prompt": columns.get("prompt", origin.prompt), "answer": columns.get("answer", origin.answer)}
    texts, answers, sources = [], [], []
    for index, row in enumerate(kept):
        where = f"{recipe.name} row {index}"
        value = lookup(row, names["prompt"])
        if value is MISSING or value is None:
            raise DataError(
                f"{where}: column {names['prompt']!r} has no prompt. The row's columns are {', '.join(map(str, row))}. "
                "Select the right ones with --columns prompt=COLUMN,answer=COLUMN."
            )
        prompt = _as_text(read_question(row, value, names["prompt"], where)).strip()
        answer = read_reference(lookup(row, names["answer"]), is_whole=not recipe.is_own)
        if answer is None and not recipe.is_own:
            raise DataError(
                f"{where}: column {names['answer']!r} must hold an answer, but it is missing or empty. Select the "
                "answer column with --columns answer=COLUMN."
            )
        if origin.choices:
            prompt, answer = _with_choices(prompt, str(answer), [_text(row, name, where) for name in origin.choices])
        texts.append(prompt)
        answers.append(answer)
        sources.append(_text(row, columns["data_source"], where) if "data_source" in columns else recipe.name)
    return [Example(*one) for one in zip(content_keys(texts), texts, sources, answers, strict=True)], {
        "columns": names,
        "filter": {"where": dict(origin.where), "between": {k: list(v) for k, v in origin.between.items()}},
        "num_rows_read": len(rows),
    }


def _origin_of(recipe: Recipe, rows: Sequence[Mapping[str, Any]], columns: Mapping[str, str]) -> Origin:
    """Decide which columns and row filters to use for a copy of a data set whose source repository is unknown.

    The columns are those of the first repository in the recipe whose column names the rows have. A filter is skipped if
    the copy appears to be filtered already. That is assumed if the filter's column is missing, or if all rows have one
    value that no filter in the catalog uses. For example, verl's files have `math_dapo` in every row.
    """
    there, plain = tuple(rows[0]) if rows else (), Origin("a local copy")
    origins = recipe.origins if any(one.choices for one in recipe.origins) else (*recipe.origins, plain)
    if recipe.is_own:
        prompt = first_column(there, PROMPT_COLUMNS) or plain.prompt
        origins = (replace(plain, prompt=prompt, answer=_answer_column(there, rows)),)
    for origin in origins:
        needed = [columns.get("prompt", origin.prompt), *origin.choices]
        if "answer" in columns or not recipe.is_own:
            needed.append(columns.get("answer", origin.answer))
        if all(name.partition(".")[0] in there for name in needed):
            where = {
                name: value
                for one in recipe.origins
                for name, value in one.where.items()
                if name in there and not _is_one_unknown({str(lookup(row, name)) for row in rows})
            }
            between = {name: bounds for one in recipe.origins for name, bounds in one.between.items() if name in there}
            return replace(origin, where=where, between=between)
    expected = "; ".join(f"{one} has {one.prompt} and {one.answer}" for one in recipe.origins)
    raise DataError(
        f"{recipe.name}: the expected columns are missing. This copy has columns {', '.join(sorted(there)) or 'none'}, "
        f"but {expected}. Select the columns with --columns prompt=COLUMN,answer=COLUMN"
    )


def _is_one_unknown(values: set[str]) -> bool:
    known = {value for recipe in CATALOG.values() for origin in recipe.origins for value in origin.where.values()}
    return len(values) == 1 and not values & known


def _values(rows: Sequence[Mapping[str, Any]], name: str) -> list[str]:
    """Return a few distinct values of a column, for an error message."""
    values = (lookup(row, name) for row in rows)
    return sorted({"no such column" if value is MISSING else str(value) for value in values})[:MAX_LISTED_VALUES]


def _passes_filters(row: Mapping[str, Any], origin: Origin) -> bool:
    if any(str(lookup(row, name)) != value for name, value in origin.where.items()):
        return False
    try:
        return all(low <= float(lookup(row, name)) <= high for name, (low, high) in origin.between.items())
    except (TypeError, ValueError):
        return False  # the row has no numeric value in this column


def _answer_column(there: Sequence[str], rows: Sequence[Mapping[str, Any]]) -> str:
    """Return the answer column that a run would use for the first row that has an answer. Default to "answer"."""
    named = ((name, first_column(there, (name.partition(".")[0],))) for name in ANSWER_COLUMNS)
    tried = [".".join((top, *name.split(".")[1:])) for name, top in named if top is not None]
    return next((name for row in rows for name in tried if read_reference(lookup(row, name)) is not None), "answer")


# ---- Serializing prompts and answers so that a run reads them as it would read the original file


def _as_text(asked: ParsedPrompt, suffix: str = "") -> str:
    """Append `suffix` to a prompt and convert it to one string: plain text for a single user turn, else JSON turns."""
    messages = append_suffix(asked.turns(), suffix, "the set")
    if asked.begun:
        messages = (*messages, Message(role="assistant", content=asked.begun))
    if len(messages) == 1 and messages[0].role == "user":
        return messages[0].content
    return json.dumps([{"role": one.role, "content": one.content} for one in messages], ensure_ascii=False)


def suffixed(prompt: str, suffix: str) -> str:
    """Append `suffix` to a stored prompt (plain text, or chat turns as JSON), unless it already ends with `suffix`."""
    return _as_text(read_prompt(prompt, "the set"), suffix)


def read_reference(value: Any, *, is_whole: bool = False) -> str | None:
    """Convert a ground-truth cell to the string that is stored in the answer file. Return None if it has no answer.

    A cell with several accepted answers becomes a JSON list. With `is_whole`, a list is instead treated as one answer
    with several parts, so [1, 2] becomes "1, 2".
    """
    if isinstance(value, str) and is_whole:
        return value.strip() or None
    if value is MISSING or is_no_answer(value):
        return None
    if isinstance(value, str):
        return value.strip()
    if is_whole and isinstance(value, list):
        return ", ".join(filter(None, map(read_reference, value))) or None
    found = accepted_answers(value)
    return found[0] if len(found) == 1 else json.dumps(found, ensure_ascii=False)


def _text(row: Mapping[str, Any], name: str, where: str) -> str:
    value = lookup(row, name)
    if not isinstance(value, str) or not value.strip():
        raise DataError(
            f"{where}: column {name!r} must hold a text value. Correct this row or the column name. The row's columns "
            f"are {', '.join(map(str, row))}."
        )
    return value.strip()


def _with_choices(question: str, right: str, wrong: Sequence[str]) -> tuple[str, str]:
    """Build a multiple-choice prompt and return it with the letter of the correct choice.

    The choices are shuffled with a seed derived from the question, so their order is reproducible.
    """
    choices = [right, *wrong]
    seed = int.from_bytes(hashlib.blake2b(question.encode(), digest_size=8).digest(), "big")
    random.Random(seed).shuffle(choices)
    lines = [f"{letter}) {choice}" for letter, choice in zip("ABCDEFGHIJ", choices, strict=False)]
    return "\n".join([question, *lines]), "ABCDEFGHIJ"[choices.index(right)]


# ---- Generated sets


def _generate(recipe: Recipe, generated: Generated, say: Callable[[str], None]) -> tuple[list[Example], dict[str, Any]]:
    """Generate examples, removing duplicates and questions that occur in the evaluation set (`generated.avoid`)."""
    entries = _entries(recipe.name, generated, say)
    avoided: set[str] = set()
    if (other := generated.avoid) is not None:
        if generated.seed < other.seed + other.size and other.seed < generated.seed + generated.size:
            raise DataError(
                f"{recipe.name}: {generated.size:,} entries from seed {generated.seed:,} would share seeds with the "
                f"evaluation set, which starts at seed {other.seed:,}. Lower --size."
            )
        avoided = {normalized(entry["question"]) for entry in _entries(recipe.name, other, say)}
    texts = [normalized(entry["question"]) for entry in entries]
    kept: dict[str, tuple[str, str]] = {}
    for text, entry in zip(texts, entries, strict=True):
        if text not in avoided:
            kept.setdefault(text, (str(entry["question"]).strip(), str(entry["answer"]).strip()))
    num_avoided = sum(text in avoided for text in texts)
    keys = content_keys([prompt for prompt, _ in kept.values()])
    origin = {
        "kind": "reasoning_gym",
        "task": generated.task,
        "options": dict(generated.options),
        "seeds": [generated.seed, generated.seed + generated.size - 1],
        "version": metadata.version("reasoning-gym"),
    }
    return [Example(key, one[0], recipe.name, one[1]) for key, one in zip(keys, kept.values(), strict=True)], {
        "origin": origin,
        "num_rows_read": len(entries),
        "num_repeated": len(entries) - num_avoided - len(kept),
        "num_in_evaluation": num_avoided,
    }


def _entries(name: str, generated: Generated, say: Callable[[str], None]) -> list[dict[str, Any]]:
    """Generate the entries of a reasoning-gym task in chunks, so that progress can be reported between chunks.

    The chunk size does not affect the result, because entry i depends only on the seed plus i.
    """
    entries: list[dict[str, Any]] = []
    last_report = time.monotonic()
    while len(entries) < generated.size:
        source = DataSource(
            path=f"{PREFIX}{generated.task}",
            task_options=dict(generated.options),
            size=min(ENTRIES_PER_CHUNK, generated.size - len(entries)),
            seed=generated.seed + len(entries),
        )
        entries += generate_rows(source)
        if time.monotonic() - last_report >= PROGRESS_SECONDS:
            say(f"{name}: {len(entries):,} of {generated.size:,} entries from seed {generated.seed:,}")
            last_report = time.monotonic()
    return entries
