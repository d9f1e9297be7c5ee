"""Divides a data set into training and held-out rows. The division never depends on the ground truth."""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Iterable

from quorum.configs.schema import DataSource
from quorum.errors import DataError

from .columns import Row
from .questions import read_whole_question

FRACTION = 0.1
MAX_QUESTIONS = 200


def rows_in_part(source: DataSource, rows: Iterable[Row]) -> list[bool]:
    """Return whether each of a source's `rows` belongs to `source.part`.

    The questions with the smallest seeded hashes are held out. Only the first copy of such a question is evaluated,
    and no copy is trained on.

    Raises:
        DataError: A prompt is invalid, or all rows have the same question.
    """
    hashes = [_hash_question(source, row) for row in rows]
    distinct = set(hashes)
    if len(distinct) < 2:
        raise DataError(
            f"{source.path} has only 1 distinct prompt, so none can be held out. Add prompts, or train without "
            "evaluation by setting evaluation.data=[]."
        )
    held_out = set(heapq.nsmallest(min(MAX_QUESTIONS, max(1, round(FRACTION * len(distinct)))), distinct))
    if source.part == "train" or not source.behavior.evaluates_one_copy:
        return [(one in held_out) == (source.part == "held_out") for one in hashes]
    first: dict[bytes, int] = {}
    return [one in held_out and first.setdefault(one, index) == index for index, one in enumerate(hashes)]


def _hash_question(source: DataSource, row: Row) -> bytes:
    """Hash the user turns of a row's prompt, ignoring case and whitespace."""
    turns = read_whole_question(row, source).asked.turns()
    texts = [turn.content for turn in turns if turn.role == "user"] or [turn.content for turn in turns]
    return hashlib.blake2b(ascii((source.seed, "".join("".join(texts).casefold().split()))).encode()).digest()[:8]
