"""Stores which answers were judged correct, in the append-only file `review/judgements.jsonl` of a run."""

from __future__ import annotations

import fcntl
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from quorum.orchestration.records.jsonl import append_rows, stream_rows

from ...errors import StorageError
from ...utils.storage import storage_errors
from .items import Item

PERSON = "person"
"""The name of the judge for judgements that come from the web page or a CSV sheet."""
_LOCK_SECONDS = 30.0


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
    """The sort key among the judgements of one answer: whether this is a person's yes or no, then its row number."""


class Judgements:
    """The judgements of one run. Without a `path`, they are kept only in memory."""

    def __init__(self, path: Path | None = None) -> None:
        self._path, self._num_rows, self._size = path, 0, 0
        self._by_answer: dict[tuple[str, str], Judgement] = {}
        self.refresh()

    def refresh(self) -> None:
        """Read the file again if another process has changed it."""
        if self._path and (size := self._path.stat().st_size if self._path.is_file() else 0) != self._size:
            self._size, self._by_answer = size, {}
            for row in stream_rows(self._path):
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
        """Return the judgement that applies to `item.answers[answer]`, or None if that answer is unjudged."""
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

    def has_all(self, item: Item) -> bool:
        """Return whether every answer to a prompt was judged, counting "cannot tell" as a judgement."""
        return all(self.find(item, answer) for answer in range(len(item.answers)))

    def add(self, marks: Iterable[Mark], judge: str = PERSON) -> None:
        """Store judgements durably. A judgement is not stored again if the same judge has already made it.

        Raises:
            StorageError: the file cannot be written.
        """
        self.refresh()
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
            with _locked(self._path):
                self.refresh()
                append_rows(self._path, rows)
                self._size = self._path.stat().st_size
        for row in rows:
            self._remember(row)


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Create the file if needed, and lock it. Without the lock, one review's append could cut off another's rows."""
    deadline = time.monotonic() + _LOCK_SECONDS
    with storage_errors(path):
        path.parent.mkdir(exist_ok=True)
        with path.open("ab") as file:
            while True:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError as error:
                    if time.monotonic() > deadline:
                        raise StorageError(
                            f"Another review has locked {path} for {_LOCK_SECONDS:g} s. Stop it, and try again."
                        ) from error
                    time.sleep(0.02)
            yield
