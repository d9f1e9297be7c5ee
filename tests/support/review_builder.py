"""Builds finished runs with stored greedy answers, for tests of `quorum review`."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, TypeVar

from quorum.analysis.inspect.server import LocalServer
from quorum.analysis.review.items import Item
from quorum.analysis.review.page import ReviewServer
from quorum.analysis.review.session import Review
from quorum.types import Role
from tests.support.run_builder import Answers, close_step, make_run

RIGHT = "7"
Server = TypeVar("Server", bound=LocalServer)


def greedy_run(folder: Path, answers: Mapping[int, Answers], **changes: Any) -> Path:
    """Create a run in which the model at each step gave `answers[step]`. The correct answer is always 7.

    The run trained only on one further prompt, which is not in its evaluations.
    """
    run, size = folder / "run", len(answers[0])
    evaluation = {"data": [{"path": str(folder / "sums.jsonl")}], "temperature": 0}
    config = make_run(run, [RIGHT] * (size + 1), **{"evaluation": evaluation} | changes)
    (run / "run.json").write_text(json.dumps({"state": "done", "readers": 5}))
    close_step(run, config, max(answers) - 1, {size: [RIGHT]}, Role.TRAIN)
    for step, given in answers.items():
        close_step(run, config, step, {index: [answer] for index, answer in enumerate(given)}, Role.EVAL)
    return run


def changes(gained: int = 0, lost: int = 0, still_wrong: int = 0, same: int = 0) -> dict[int, Answers]:
    """Return the answers of the base model and of the model at step 4, with the given numbers of outcomes."""
    pairs = [("3", RIGHT)] * gained + [(RIGHT, "3")] * lost + [("3", "4")] * still_wrong + [(RIGHT, RIGHT)] * same
    return {0: [before for before, _ in pairs], 4: [after for _, after in pairs]}


def texts(item: Item) -> list[str]:
    """Return an item's answers as the judge sees them."""
    return [spellings[0].text for spellings in item.answers]


def serving(opened: Review) -> AbstractContextManager[ReviewServer]:
    """Serve a review's page in a thread."""
    return running(ReviewServer(opened))


@contextmanager
def running(server: Server) -> Iterator[Server]:
    """Answer a server's requests in a thread."""
    with server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join(timeout=10)
