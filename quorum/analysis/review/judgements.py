"""Stores which answers were judged correct, in the append-only file `review/judgements.jsonl` of a run."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from quorum.orchestration.records.jsonl import append_rows, stream_rows

from ...storage import storage_errors
from .items import Item

PERSON = "person"
"""The name of the judge for judgements that come from the web page or a CSV sheet."""


class Mark(NamedTuple):
    """A judgement to store: whether the answer `item.answers[answer]` is correct. None means "cannot tell"."""

    item: Item
    answer: int
    is_correct: bool | None


class Judgement(NamedTuple):
    """A stored judgement. `is_correct` is None if the judge could not tell."""

    is_correct: bool | None
    judge: str
    priority: tuple[bool, int]
    """Ranks the judgements of one answer. A person's yes or no outranks all others. After that, the newest wins."""


class Judgements:
    """The judgements of one run. Without a `path`, they are kept only in memory."""

    def __init__(self, path: Path | None = None) -> None:
        self._path, self._num_rows = path, 0
        self._by_answer: dict[tuple[str, str], Judgement] = {}
        for row in stream_rows(path) if path else ():
            self._remember(row)

    def _remember(self, row: Mapping[str, Any]) -> None:
        key, answer, is_correct, judge = (row.get(name) for name in ("prompt_key", "answer", "is_correct", "judge"))
        if not (isinstance(key, str) and isinstance(answer, str) and isinstance(is_correct, bool | None)):
            return  # Like any other damaged line, the row is skipped, and its answer is asked about again.
        self._num_rows += 1
        new = Judgement(is_correct, str(judge), (judge == PERSON and is_correct is not None, self._num_rows))
        old = self._by_answer.get((key, answer))
        if old is None or judge == PERSON or new.priority > old.priority:
            self._by_answer[key, answer] = new

    def find(self, item: Item, answer: int) -> Judgement | None:
        """Return the judgement that applies to `item.answers[answer]`, or None if nobody has judged that answer."""
        found = (self._by_answer.get((item.key, reply.canonical)) for reply in item.answers[answer])
        return max(filter(None, found), key=lambda judgement: judgement.priority, default=None)

    def is_correct(self, item: Item, answer: int | None) -> bool | None:
        """Return whether `item.answers[answer]` is correct, or None if that is unknown.

        Pass `answer=None` for a completion without an answer, which is always wrong.
        """
        if answer is None:
            return False
        judgement = self.find(item, answer)
        return None if judgement is None else judgement.is_correct

    def has_all(self, item: Item, steps: Iterable[int] | None = None) -> bool:
        """Return whether every answer to a prompt was judged, counting "cannot tell" as a judgement.

        `steps` limits the check to the answers of the models at those training steps.
        """
        answers = (item.chosen[step] for step in (item.chosen if steps is None else steps))
        return all(answer is None or self.find(item, answer) for answer in answers)

    def add(self, marks: Iterable[Mark], judge: str = PERSON) -> None:
        """Store judgements durably. Those that repeat the same judge's stored judgement are left out.

        Raises:
            StorageError: the file cannot be written.
        """
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        rows = [
            {
                "prompt_key": item.key,
                "prompt_id": item.prompt.prompt_id,
                "answer": reply.canonical,
                "is_correct": is_correct,
                "judge": judge,
                "time": now,
            }
            for item, answer, is_correct in marks
            for reply in item.answers[answer]
            if self._by_answer.get((item.key, reply.canonical), ())[:2] != (is_correct, judge)
        ]
        if rows and self._path:
            with storage_errors(self._path):
                self._path.parent.mkdir(exist_ok=True)
            append_rows(self._path, rows)
        for row in rows:
            self._remember(row)
