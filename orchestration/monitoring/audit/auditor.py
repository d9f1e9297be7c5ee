"""Scores each step's stored completions against ground truth, and writes the results under `audit/`.

This code runs in a separate process (see `audit.py`), which keeps the ground truth away from training. The process
polls `groups/` for finished Parquet files of completions, and ends when the driver closes its stdin. It appends to
these files:

- labels.jsonl: one row per training step.
- eval.jsonl: one row per evaluation.
- prompts.jsonl: one row per prompt in each training step or evaluation.
- thresholds.jsonl: one row per training step and per evaluation.
"""

from __future__ import annotations

import heapq
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from quorum.configs.load import import_plugins
from quorum.configs.schema import RunConfig
from quorum.data.ground_truth.references import References, load_references
from quorum.errors import QuorumError
from quorum.types import Role
from quorum.utils.storage import replacing, storage_errors
from quorum.utils.terminal import counted

from ...records.group_table import ClosedFiles, GroupFile, closed_files
from ...records.jsonl import append_rows, read_rows, stream_rows
from ...records.run_config import stored_config
from ...records.run_reader import RunReader
from ...records.stretches import first_graded_attempt
from .audit_scores import (
    PromptHistory,
    PromptScore,
    add_greedy_scores,
    label_metrics,
    read_scored,
    score_in_parts,
    summarize,
    threshold_row,
)
from .grader import Grader
from .protocol import ANSWERS_HASH, FILES, FINISH, GRADING, PROMPTS_FILE, THRESHOLDS_FILE, WAKE
from .stale_scores import remove_scores, stale_files

# The training driver shows these messages, so they must not quote ground truth.
_LOG = logging.getLogger(__name__)

FILE_NAME = "pass_rates.parquet"
"""The file under `audit/` that stores each prompt's pass rate, the fraction of its completions that are correct."""
# Some file systems record modification times only to the second.
_IDLE_SECONDS = 2.0
"""The interval at which the audit looks for new steps while the driver is not waiting for a score."""
_CLOCK_TICK_NS = 1_000_000_000


class Auditor:
    """Scores each step's stored completions against ground truth.

    After a restart, it skips the steps already scored.
    """

    def __init__(self, run_dir: Path, config: RunConfig, roles: Collection[Role] = FILES) -> None:
        """Prepare to score the groups of these `roles` against ground truth, and load the run's existing scores.

        Raises:
            ConfigError: the configuration names an unknown plug-in or method of comparing answers.
            StorageError: `audit/` cannot be created.
        """
        self._run_dir, self._config, self._roles = run_dir, config, roles
        self._folder = run_dir / "audit"
        with storage_errors(self._folder):
            self._folder.mkdir(exist_ok=True)
        import_plugins(config.run.plugins)
        self._grader = Grader(config.voting, run=config)
        self._grading = {GRADING: first} if (first := first_graded_attempt(run_dir)) else {}
        self._references: dict[Role, References] = {}
        self._done = {
            (role, row["step"], row["branch"], row["incarnation"])
            for role, name in FILES.items()
            for row in read_rows(self._folder / name)
        }
        self._history = PromptHistory(stream_rows(self._folder / PROMPTS_FILE))
        self._files, self._reader = ClosedFiles(run_dir), RunReader(run_dir)
        # A heap of unscored files for each role.
        self._waiting: dict[Role, list[GroupFile]] = {role: [] for role in FILES}
        # The modification time of `groups/` at the last scan, in nanoseconds.
        self._scanned_mtime_ns = 0

    def poll(self, should_stop: Callable[[], bool] = lambda: False) -> None:
        """Score every finished file of completions that has no scores yet. Stop early if `should_stop()` is true.

        Files are scored in step order. Evaluations come first and interrupt the scoring of a training step, because
        the driver waits for their results.
        """
        while not should_stop():
            self._scan_for_new_files()
            if evaluation := self._next_file(Role.EVAL):
                self._score_evaluation(evaluation)
            elif step := self._next_file(Role.TRAIN):
                self._score_step(step)
            else:
                return

    def _next_file(self, role: Role) -> GroupFile | None:
        """Remove and return the earliest file of `role` that needs scores, or None if there is none."""
        waiting = self._waiting[role]
        while waiting:
            file = heapq.heappop(waiting)
            is_scored = (role, file.step, file.branch, file.incarnation) in self._done
            if self._files.is_current(file) and not is_scored:
                return file
        return None

    def _scan_for_new_files(self) -> None:
        """Queue the files of completions that have appeared in `groups/` since the last scan."""
        folder = self._run_dir / "groups"
        changed = folder.stat().st_mtime_ns if folder.is_dir() else 0
        if changed == self._scanned_mtime_ns:
            return
        # Otherwise another file could still appear with the same timestamp.
        if time.time_ns() - changed > _CLOCK_TICK_NS:
            self._scanned_mtime_ns = changed
        for file in self._files.find_new():
            if file.role in self._roles:
                heapq.heappush(self._waiting[file.role], file)

    def _answers(self, role: Role) -> References:
        if role not in self._references:
            self._references[role] = _load_answers(self._config, role)
        return self._references[role]

    def _score_step(self, file: GroupFile) -> None:
        """Score a training step, and any evaluations that finish meanwhile."""
        scores: list[PromptScore] = []
        for part in score_in_parts(file.path, self._answers(Role.TRAIN), self._grader):
            scores += part
            self._scan_for_new_files()
            while evaluation := self._next_file(Role.EVAL):
                self._score_evaluation(evaluation)
        prompts = self._history.add(_place(file), Role.TRAIN, scores)
        self._write(file, scores, prompts, label_metrics(scores))

    def _score_evaluation(self, file: GroupFile) -> None:
        references = self._answers(Role.EVAL)
        scores = read_scored(file.path, references, self._grader)
        prompts = self._history.add(_place(file), Role.EVAL, scores)
        result = summarize(scores)
        if (greedy := self._reader.greedy_file(file)) is not None:
            graded = scores if greedy == file else read_scored(greedy.path, references, self._grader)
            add_greedy_scores(result, prompts, graded)
        unusable = [
            one for one in self._grader.unusable_prompts if references.accepted(one) or one in references.unreadable
        ]
        if unusable:
            result["num_unusable_references"] = len(unusable)
        self._write(file, scores, prompts, result)

    def _write(
        self, file: GroupFile, scores: list[PromptScore], prompts: list[dict[str, Any]], result: dict[str, Any]
    ) -> None:
        """Append a file's rows. Its `result` comes last, because that row marks the file as scored."""
        place = _place(file)
        if prompts:
            append_rows(self._folder / PROMPTS_FILE, prompts)
            row = place | {"role": file.role.value} | threshold_row(scores)
            append_rows(self._folder / THRESHOLDS_FILE, [row])
        answers = {ANSWERS_HASH: self._answers(file.role).content_hash}
        append_rows(self._folder / FILES[file.role], [place | answers | self._grading | result])
        self._done.add((file.role, file.step, file.branch, file.incarnation))

    def close(self) -> None:
        """Stop the grader's worker processes."""
        self._grader.close()


def _place(file: GroupFile) -> dict[str, Any]:
    return {"step": file.step, "branch": file.branch, "incarnation": file.incarnation}


def _load_answers(config: RunConfig, role: Role) -> References:
    return load_references(config.evaluation.data if role is Role.EVAL else config.data.train, config.voting)


def discard_stale_scores(run_dir: Path, config: RunConfig, held_out_hash: str) -> None:
    """Remove the scores whose ground truth has changed. See `stale_files` for `held_out_hash`."""
    for role, data, noun in ((Role.EVAL, "held-out", "evaluation"), (Role.TRAIN, "training", "step")):
        if not (run_dir / "audit" / FILES[role]).exists():
            continue
        if files := stale_files(run_dir, role, _load_answers(config, role), held_out_hash):
            remove_scores(run_dir, role, files)
            _LOG.warning(
                f"The {data} answers or their grading have changed, so Quorum scores {counted(len(files), noun)} again."
            )


def follow(auditor: Auditor, driver: int) -> None:
    """Grade each step's completions against ground truth as they are written, until the training run ends.

    `driver` is the file descriptor of a pipe from the training driver. The run has ended when that pipe closes. If the
    driver sent the FINISH message first, all remaining steps are graded. If not, the driver has died, and grading stops
    after the current step.
    """
    received: list[bytes] = []
    is_woken = threading.Event()

    def listen() -> None:
        message = b""
        while data := os.read(driver, 64):
            message += data.replace(WAKE, b"")
            is_woken.set()
        received.append(message)
        is_woken.set()

    threading.Thread(target=listen, daemon=True).start()
    while not received:
        auditor.poll(lambda: received == [b""])
        is_woken.wait(_IDLE_SECONDS)
        is_woken.clear()
    if received == [FINISH]:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # The driver may no longer be there to stop this process.
        auditor.poll()


def run(run_dir: Path, *, should_follow: bool, rescore: str | None = None) -> int:
    """Score a run's completions against ground truth, and return the process's exit code.

    With `should_follow`, keep scoring new steps until training ends. A `QuorumError` is printed to stderr without a
    traceback. With `rescore`, the hash of the held-out prompts, discard stale scores and score only the evaluations.
    """
    try:
        config = stored_config(run_dir)
        if rescore is not None:
            discard_stale_scores(run_dir, config, rescore)
        auditor = Auditor(run_dir, config, FILES if rescore is None else [Role.EVAL])
        try:
            if should_follow:
                os.nice(5)
                follow(auditor, sys.stdin.fileno())
            else:
                auditor.poll()
                if closed_files(run_dir, Role.LABEL):
                    write_pass_rates(run_dir, config)
        finally:
            auditor.close()
    except QuorumError as error:
        sys.stderr.write(f"audit: {error}\n")
        return error.exit_code
    return 0


def write_pass_rates(run_dir: Path, config: RunConfig) -> tuple[Path, int] | None:
    """Grade the completions that `quorum label` generated, and write the fraction that is correct for each prompt.

    The output, `audit/pass_rates.parquet`, has the columns prompt_id, data_source, pass_rate, num_completions,
    num_correct and is_label_correct.

    Args:
        run_dir: a directory with `groups/label-step-*.parquet` files.
        config: the directory's configuration. `evaluation.data` supplies the ground truth.

    Returns:
        The path of the output and its number of rows. None if no prompt has ground truth; nothing is written then.

    Raises:
        DataError: the ground truth or the groups cannot be read.
        StorageError: the file cannot be written.
    """
    references = load_references(config.evaluation.data, config.voting)
    if not len(references):
        return None
    import_plugins(config.run.plugins)
    with Grader(config.voting, run=config) as grader:
        rows = [
            {
                "prompt_id": score.prompt_id,
                "data_source": score.data_source,
                "pass_rate": score.accuracy,
                "num_completions": len(score.correct),
                "num_correct": sum(score.correct),
                "is_label_correct": None if score.label is None else score.label_correct,
            }
            for file in closed_files(run_dir, Role.LABEL).values()
            for score in read_scored(file.path, references, grader)
        ]
    if not rows:
        return None
    path = run_dir / "audit" / FILE_NAME
    with replacing(path) as temporary:
        path.parent.mkdir(exist_ok=True)
        pq.write_table(pa.Table.from_pylist(rows), temporary, compression="zstd")
    return path, len(rows)
