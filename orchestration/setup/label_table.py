"""Finds each training prompt's row in a label table. A prompt's ID is not enough, because it may be a row number."""

from __future__ import annotations

import logging
from collections.abc import Container, Mapping
from os.path import commonprefix
from pathlib import Path

import pyarrow.parquet as pq

from quorum.configs.schema import RunConfig
from quorum.data.ground_truth.references import read_label_rows
from quorum.data.prompts.loading import PromptSet
from quorum.data.sources.identity import resolved
from quorum.data.sources.stored_questions import parsed_prompts
from quorum.errors import DataError
from quorum.migration import earlier_question_hash, ignores_case, is_earlier_question_hash
from quorum.text.questions import VARIANT_DIGITS
from quorum.types import Role
from quorum.utils.terminal import shell_quote

from ..records.run_config import stored_config
from ..records.run_reader import RunReader

_LOG = logging.getLogger(__name__)
UNFINISHED_FILE = "unfinished_label.json"
"""The file that lies beside a table until `quorum label` has finished it."""


def refuse_unfinished(path: str) -> None:
    """Raise DataError if `quorum label` has not finished the table at `path`."""
    folder = Path(path).parent
    if Path(path).name != "labels.parquet" or not (folder / UNFINISHED_FILE).exists():
        return
    config = stored_config(folder)
    options = ["--n", str(config.rollout.completions_per_prompt), "--temperature", str(config.rollout.temperature)]
    words = ["quorum", "label", config.model.path, config.data.train[0].path, *options, "--out", str(folder)]
    raise DataError(
        f"The label table {path} is unfinished, so some prompts have no label. Finish it with "
        f"`{' '.join(map(shell_quote, words))}`, and add the preset and overrides of the first command. To train on "
        f"the partial table, delete {folder / UNFINISHED_FILE}."
    )


def match_rows(path: str, prompts: PromptSet, config: RunConfig) -> dict[str, str]:
    """Return, by prompt ID, the ID of the table's row for the same question. A prompt without such a row is omitted.

    A question is recognized by its hash or by its rendered text. If the run renders every question differently, a
    prompt keeps the row with its ID, provided that all such texts overlap.

    Raises:
        DataError: The table cannot be read, or is unfinished.
    """
    refuse_unfinished(path)
    table_ids = {row["prompt_id"] for row in read_label_rows(path)}
    ids = list(prompts.column("prompt_id"))
    same_ids = [one for one in ids if one in table_ids]
    texts = dict(zip(ids, prompts.column("text"), strict=True))
    hashes = dict(zip(ids, prompts.column("question_hash"), strict=True))
    table_texts = _column(path, "prompt_text") or _texts_beside(path, table_ids)
    table_hashes = _column(path, "question_hash")
    # Rows without a question, which a user may have added, have only their ID.
    unchecked = {one: one for one in same_ids if one not in table_texts and one not in table_hashes}
    if prompts.facts and any(map(is_earlier_question_hash, table_hashes.values())):
        hashes = _earlier_hashes(config, texts.keys())
    variants = {one: question[:VARIANT_DIGITS] for one, question in hashes.items() if question}
    matches = _equal_values(variants, {one: value for one, value in table_hashes.items() if ignores_case(value)})
    matches |= _equal_values(hashes, table_hashes) | _equal_values(texts, table_texts)
    matches = (matches or _overlapping_texts(texts, table_texts)) | unchecked
    if unchecked and any(resolved(source).columns.id is None for source in config.data.train):
        _LOG.warning(
            f"{path} does not store the questions of {len(unchecked):,} prompts, so they are matched by row number. "
            "If rows of the data have been deleted or moved since, run `quorum label` again."
        )
    if num_changed := sum(one not in matches for one in same_ids):
        _LOG.warning(
            f"{path} has no row for {num_changed:,} training prompts, because their questions have changed. To label "
            "them, run `quorum label` again with this run's data and prompt template."
        )
    return matches


def _earlier_hashes(config: RunConfig, ids: Container[str]) -> dict[str, str]:
    """Return the hashes that a table of an earlier release has for the training prompts `ids`."""
    return {
        prompt_id: earlier_question_hash((turn.role, turn.content) for turn in asked.turns())
        for prompt_id, asked in parsed_prompts(config.data.train)
        if prompt_id in ids
    }


def _column(path: str, name: str) -> dict[str, str]:
    """Return the values of an optional column by prompt ID."""
    rows = read_label_rows(path, ("prompt_id", name)) if name in pq.read_schema(path).names else []
    return {row["prompt_id"]: row[name] for row in rows if row[name]}


def _texts_beside(path: str, ids: set[str]) -> dict[str, str]:
    """Return the texts of the prompts `ids` from the completions that `quorum label` stored beside a table."""
    parts = RunReader(Path(path).parent).groups(["prompt_id", "prompt_text"], Role.LABEL)
    rows = (row for part in parts for row in part.to_pylist())
    return {row["prompt_id"]: row["prompt_text"] for row in rows if row["prompt_id"] in ids}


def _equal_values(own: Mapping[str, str], table: Mapping[str, str]) -> dict[str, str]:
    """Map each ID in `own` to an ID in `table` with the same value. Among duplicates, the same ID is preferred."""
    id_of = {value: one for one, value in table.items()}
    return {one: one if table.get(one) == value else id_of[value] for one, value in own.items() if value in id_of}


def _overlapping_texts(own: Mapping[str, str], table: Mapping[str, str]) -> dict[str, str]:
    """Map each shared ID to itself if, for all of them, the question in one of its two texts occurs in the other.

    A single overlap proves nothing, because "2 + 3" also occurs in "12 + 35".
    """
    questions = _without_common_ends(own)
    table_questions = _without_common_ends(table)

    def overlaps(one: str) -> bool:
        return questions[one] in table[one] or table_questions[one] in own[one]

    shared = [one for one in own if one in table]
    return {one: one for one in shared} if all(map(overlaps, shared)) else {}


def _without_common_ends(texts: Mapping[str, str]) -> dict[str, str]:
    """Remove the start and the end that all texts share, such as a chat template. A text never becomes empty."""
    start = len(commonprefix(list(texts.values())))
    end = len(commonprefix([text[::-1] for text in texts.values()]))
    return {one: text[start : len(text) - end] or text for one, text in texts.items()}
