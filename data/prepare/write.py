"""Writes and reads the data sets that `quorum data` prepares.

Each consists of a prompt file, an answer file and a JSON manifest that records where the rows came from.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from quorum.errors import ConfigError, DataError, StorageError
from quorum.utils.outputs import has_keys, require_replaceable
from quorum.utils.storage import replacing, write_atomic
from quorum.utils.terminal import shell_quote

from ..sources.columns import DATA_SOURCE_COLUMN
from ..sources.identity import ANSWER_COLUMN, ID_COLUMN, METADATA_KEY, PROMPT_COLUMN, PreparedNote, read_note

MANIFEST_SCHEMA = 1


@dataclass(frozen=True, slots=True)
class Example:
    """One row of a data set that `quorum data` prepares: a prompt and, optionally, its ground-truth answer."""

    key: str
    """Key that identifies the row within its data set. `content_keys` computes it by hashing the prompt's text."""
    prompt: str
    data_source: str
    answer: str | None
    """The ground-truth answer. It is never written to the prompt file."""


@dataclass(frozen=True, slots=True)
class PreparedSet:
    """A data set written by `quorum data`, loaded into memory."""

    name: str
    """The data set's name. Each prompt's ID is a hash of this name and the row's key."""
    examples: Sequence[Example]
    manifest: Mapping[str, Any]
    """Contents of the manifest file, or an empty mapping if that file is missing."""


def content_keys(prompts: Sequence[str]) -> list[str]:
    """Return a unique key for each prompt: a hash of its text, as 16 hex digits.

    If a text is repeated, its later copies get the keys `KEY.1`, `KEY.2` and so on.
    """
    seen: Counter[str] = Counter()
    keys = []
    for prompt in prompts:
        key = hashlib.blake2b(prompt.encode(), digest_size=8).hexdigest()
        keys.append(f"{key}.{seen[key]}" if seen[key] else key)
        seen[key] += 1
    return keys


def prepared_paths(path: Path) -> tuple[Path, Path, Path]:
    """Given the path of a data set's prompt file, return the paths of its (prompt, answer, manifest) files.

    Raises DataError unless `path` ends in `.parquet`.
    """
    if path.suffix != ".parquet":
        raise DataError(
            f"{path}: prepared prompts are stored in Parquet format; give a file name that ends in .parquet"
        )
    return path, path.with_suffix(".references.parquet"), path.with_suffix(".manifest.json")


def check_no_overwrite(outputs: Iterable[Path], inputs: Iterable[Path]) -> None:
    """Raise ConfigError if writing `outputs` would overwrite an input file.

    The answer file and the manifest that belong to an input are protected too.
    """
    read: set[Path] = set()
    for path in inputs:
        whole = path.rglob("*") if path.is_dir() else prepared_paths(path) if path.suffix == ".parquet" else (path,)
        read.update(one.resolve() for one in whole)
    if taken := [path for path in outputs if path.resolve() in read]:
        raise ConfigError(f"writing {taken[0]} would overwrite an input file; choose another name for the output")


def write_prepared(
    path: Path, examples: Sequence[Example], provenance: Mapping[str, Any], *, name: str | None = None
) -> dict[str, Any]:
    """Write `NAME.parquet`, `NAME.manifest.json` and, if there are answers, `NAME.references.parquet`.

    Args:
        path: Path of the prompt file.
        examples: The rows, in order.
        provenance: JSON values that describe where the rows came from. Omit dates, so the manifest is reproducible.
        name: Data set name used in prompt IDs. Defaults to the file name.

    Returns:
        The manifest, which holds the origin of the rows, their number and their hashes. The rows are hashed instead of
            the files, because the bytes of a file depend on the pyarrow version.

    Raises:
        DataError: There are no rows, a key is repeated, the path is not writable, or it holds other data.
        ConfigError: Another file has the manifest's name.
    """
    prompts_path, references_path, manifest_path = prepared_paths(path)
    if not examples:
        raise DataError(f"{path}: nothing to write: no prompt is left. Check the input, or use less strict filters.")
    if len({one.key for one in examples}) < len(examples):
        raise DataError(
            f"{path}: the keys of prompts must be unique, but two prompts have the same key. Remove one of them."
        )
    prompts = [{ID_COLUMN: one.key, PROMPT_COLUMN: one.prompt, DATA_SOURCE_COLUMN: one.data_source} for one in examples]
    references = [{ID_COLUMN: one.key, ANSWER_COLUMN: one.answer} for one in examples if one.answer is not None]
    note = PreparedNote(name or path.name, references_path.name if references else None)
    manifest = {
        "schema": MANIFEST_SCHEMA,
        "name": note.name,
        **provenance,
        "num_prompts": len(prompts),
        "num_references": len(references),
        "prompts_hash": rows_hash(prompts),
        "references_hash": rows_hash(references) if references else None,
    }
    require_same_rows(prompts_path, prompts, note)
    require_same_rows(references_path, references)
    require_replaceable(manifest_path, "the manifest of a prepared set", has_keys("schema", "prompts_hash"))
    write_rows(prompts_path, prompts, {METADATA_KEY: json.dumps(asdict(note), sort_keys=True)})
    if references:
        write_rows(references_path, references)
    write_atomic(manifest_path, json.dumps(manifest, indent=2, ensure_ascii=False) + "\n")
    return manifest


def require_same_rows(path: Path, rows: Sequence[Mapping[str, Any]], note: PreparedNote | None = None) -> None:
    """Raise DataError if `path` exists with other rows or another note, because a stored run may need that file."""
    from pyarrow import parquet

    if not path.exists():
        return
    with suppress(OSError, ValueError):
        if parquet.read_table(path).to_pylist() == rows and (note is None or read_note(path) == note):
            return
    raise DataError(
        f"{path} already exists with other content, which stored runs may need. Choose another name or folder, or "
        "delete the files of that set first."
    )


def write_rows(path: Path, rows: Sequence[Mapping[str, Any]], metadata: Mapping[Any, Any] | None = None) -> None:
    """Write rows to a Parquet file atomically. Raises DataError on failure."""
    import pyarrow as pa
    from pyarrow import parquet

    table = pa.Table.from_pylist(rows).replace_schema_metadata(metadata)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path) as beside:
            parquet.write_table(table, beside, compression="zstd")
    except (OSError, StorageError) as error:
        raise DataError(f"{path}: cannot be written: {error}") from error


def rows_hash(rows: Iterable[Mapping[str, Any]]) -> str:
    """Return the 128-bit BLAKE2b hash of the rows, serialized in order as JSON lines."""
    digest = hashlib.blake2b(digest_size=16)
    for row in rows:
        digest.update(json.dumps(row, sort_keys=True, default=str).encode() + b"\n")
    return digest.hexdigest()


def read_prepared(path: Path) -> PreparedSet:
    """Load a data set that `quorum data` wrote, including its ground-truth answers.

    Only data preparation may call this function, because the answers must stay hidden from training. Raises DataError
    if the file is missing or damaged, or was not written by `quorum data`.
    """
    import pyarrow
    from pyarrow import parquet

    manifest_path = prepared_paths(path)[2]
    if not path.is_file():
        raise DataError(f"{path}: no such file; create it with `quorum data prepare`")
    note = read_note(path)
    if note is None:
        raise DataError(
            f"{path}: this file was not written by `quorum data`. Convert it with: quorum data prepare NAME --from "
            f"{shell_quote(path)}"
        )

    def read(file: Path, *names: str) -> list[list[Any]]:
        return [column.to_pylist() for column in parquet.read_table(file, columns=list(names)).select(names).columns]

    try:
        keys, *prompts = read(path, ID_COLUMN, PROMPT_COLUMN, DATA_SOURCE_COLUMN)
        answers: dict[str, str] = {}
        if note.references and (beside := path.parent / note.references).is_file():
            answers = dict(zip(*read(beside, ID_COLUMN, ANSWER_COLUMN), strict=True))
        manifest = json.loads(manifest_path.read_text(encoding="utf-8")) if manifest_path.is_file() else {}
    except (OSError, ValueError, KeyError, pyarrow.ArrowException) as error:
        raise DataError(
            f"{path}: cannot be read as a prepared set ({error}). Delete its files, and create it again with "
            "`quorum data prepare`."
        ) from error
    examples = [Example(*one) for one in zip(keys, *prompts, map(answers.get, keys), strict=True)]
    return PreparedSet(note.name, examples, manifest)
