"""Read-only access to a run directory. It tolerates missing files and skips the superseded records."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from quorum.configs.schema import RunConfig
from quorum.errors import DataError
from quorum.migration import HEALTH, evaluates_training_rows
from quorum.types import Role

from .evaluation_identity import (
    attempts_with_other_sampling,
    attempts_with_other_scores,
    earlier_curves,
    last_graded_attempts,
)
from .fork_record import start_step
from .group_table import GroupFile, closed_files, file_stem, read_file, row_groups
from .input_record import read_inputs
from .jsonl import PLACE, Row, current_rows, is_evaluation, needs_reference, stream_rows, supersession_fields
from .remote_groups import has_group_file
from .rollbacks import Rollbacks
from .run_config import stored_config
from .run_end import final_step
from .selection_record import Selection, read_selection
from .trained_questions import inherited_questions, stored_questions

METRICS_FILE, EVALUATIONS_FILE = "metrics.jsonl", "audit/eval.jsonl"
RUN_FILES = (METRICS_FILE, "audit/labels.jsonl", EVALUATIONS_FILE)
"""The files in a run directory that contain metrics. Those under `audit/` hold scores against ground truth."""
PromptRows = Mapping[int, Mapping[str, Row]]
"""The rows of `audit/prompts.jsonl`, keyed by step in ascending order and then by prompt ID."""


class RunReader:
    """Reads a run's configuration, completions and metrics. The run may be active, killed or from an older release.

    If a restart or rollback repeated a step, only the newest records of that step are returned. Steps that a rollback
    has discarded are omitted, and so are those after a finished run's end.

    Groups are streamed in small batches and metrics are stored as numeric columns, so that
    long runs need little memory.
    """

    def __init__(self, run_dir: str | Path) -> None:
        self.path = Path(run_dir).absolute()

    @cached_property
    def config(self) -> RunConfig:
        """The run's resolved configuration. Raises DataError if the path is not a run directory."""
        return stored_config(self.path)

    @cached_property
    def info(self) -> dict[str, Any]:
        """The contents of `run.json`, or an empty dict if the file cannot be read."""
        try:
            return dict(json.loads((self.path / "run.json").read_text(encoding="utf-8")))
        except (OSError, ValueError):
            return {}

    @cached_property
    def selection(self) -> Selection | None:
        """The model that the finished run has selected. None if the run is unfinished or exported its last model."""
        return read_selection(self.path) if self.info.get("state") == "done" else None

    @property
    def has_export(self) -> bool:
        """Whether the run has finished, and has written its model."""
        is_done = self.info.get("state") == "done"
        return is_done and self.config.run.mode != "rollout_only" and not self.is_evaluation_only

    @cached_property
    def judged_step(self) -> int:
        """The number of steps of the model that all of the run's results describe.

        That is the exported model. In a run without an export, it is the latest scored, or else evaluated, one.
        """
        if self.selection is not None:
            return self.selection.step
        if self.has_export and self.steps_done:
            return self.steps_done
        scored = [row["step"] for row in self.evaluations]
        return max(scored or self.evaluation_files or self.series(HEALTH), default=0)

    @cached_property
    def start_step(self) -> int:
        """The number of steps that the run has inherited as a fork."""
        return start_step(self.path)

    @cached_property
    def baseline_step(self) -> int:
        """The step with which the judged model is compared: the run's start, or else its first evaluation."""
        steps = [row["step"] for row in self.evaluations] or [*self.evaluation_files]
        return self.start_step if self.start_step in steps else min(steps, default=self.start_step)

    @cached_property
    def holds_out_prompts(self) -> bool:
        """Whether the run evaluates prompts, and neither it nor an ancestor trains on any of their questions."""
        if not self.config.evaluation.data:
            return False
        if self.is_evaluation_only:
            return True
        if (num_shared := read_inputs(self.path).num_shared) is not None:
            return num_shared == 0
        return not evaluates_training_rows(self.config.model_dump()) and not self._stored_overlap[0]

    @cached_property
    def is_evaluation_only(self) -> bool:
        """Whether a command such as `quorum eval` wrote the directory. Its `data.train` is only a placeholder."""
        return self.info.get("prompts_hash") == "" and not self.steps_done

    @cached_property
    def partial_overlap(self) -> tuple[int, int] | None:
        """(training prompts among the evaluation prompts, evaluation prompts), or None if none or all are such."""
        if self.holds_out_prompts or not self.config.evaluation.data:
            return None
        inputs = read_inputs(self.path)
        if inputs.num_shared is None and not evaluates_training_rows(self.config.model_dump()):
            num_shared, total = self._stored_overlap
        else:
            num_shared, total = inputs.num_shared or 0, inputs.num_evaluation_prompts or 0
        return (num_shared, total) if num_shared < total else None

    @cached_property
    def _stored_overlap(self) -> tuple[int, int]:
        """(the latest evaluation's prompts whose questions are in the stored training steps, all of its prompts)."""
        with suppress(DataError):  # Whatever needs the completions reports a damaged file.
            for file in [*self.evaluation_files.values()][-1:]:
                trained = stored_questions(self.path, only_local=True) | inherited_questions(self.path)
                asked = read_file(file.path, ["question_hash", "prompt_text"]).to_pylist()
                return sum(not trained.isdisjoint(row.values()) for row in asked), len(asked)
        return 0, 0

    def compared_steps(self, between: tuple[int, int] | None = None) -> tuple[int, int]:
        """Return the steps of the two models that a report compares. `between` is the user's choice."""
        return between or (self.baseline_step, self.judged_step)

    def files(self, role: Role = Role.TRAIN) -> dict[int, GroupFile]:
        """Return the Parquet file that holds each finished step's completions, keyed by step in ascending order.

        `role` selects the kind of completions, such as training or evaluation.
        """
        return closed_files(self.path, role)

    def example_files(self) -> dict[int, GroupFile]:
        """Return the training steps from which to take examples: those on this disk, or all if none is."""
        files = self.files()
        return {step: file for step, file in files.items() if file.path.is_file()} or files

    @cached_property
    def evaluation_files(self) -> dict[int, GroupFile]:
        """The file of completions of each evaluation on the current curve, by step in ascending order."""
        return {
            step: file for step, file in self.files(Role.EVAL).items() if file.incarnation not in self._other_attempts
        }

    def greedy_file(self, evaluation: GroupFile) -> GroupFile | None:
        """Return the file with the greedy completions of one evaluation, or None if that evaluation has none.

        `evaluation` is the file of the evaluation's main pass. It is returned itself if that pass was greedy.
        """
        stem = file_stem(evaluation.step, evaluation.branch, evaluation.incarnation, Role.GREEDY)
        path = evaluation.path.with_name(f"{stem}.parquet")
        if has_group_file(path):
            return evaluation._replace(role=Role.GREEDY, path=path)
        # The stored configuration does not describe an attempt whose settings were changed on a later resume.
        is_described = evaluation.incarnation not in attempts_with_other_sampling(self.path)
        return evaluation if is_described and self.config.evaluation.temperature == 0 else None

    def greedy_files(self) -> dict[int, GroupFile]:
        """Return the files with greedy completions of the current evaluation prompts, by step in ascending order.

        Step 0 holds the base model's completions. Evaluations without greedy completions are omitted.
        """
        return {file.step: file for file in map(self.greedy_file, self.evaluation_files.values()) if file is not None}

    def groups(
        self, columns: Sequence[str] = (), role: Role = Role.TRAIN, steps: range | None = None
    ) -> Iterator[pa.Table]:
        """Yield the stored completions and votes of finished steps as small Arrow tables, with one row per prompt.

        The tables come in step order. `columns` selects the columns to read, by default all. Raise DataError if a file
        cannot be read.
        """
        for step, file in self.files(role).items():
            if steps is None or step in steps:
                yield from row_groups(file.path, columns)

    @cached_property
    def steps_done(self) -> int:
        """Number of training steps that the run has completed. It can decrease after a restart or rollback."""
        if (last := final_step(self.path)) is not None:
            return last
        places = [(file.branch, file.incarnation, step) for step, file in self.files().items()]
        return max(places, default=(0, 0, self.start_step - 1))[-1] + 1

    def rows(self, name: str, role: Role | None = None, steps: range | None = None) -> dict[int, list[Row]]:
        """Read a JSON Lines file of the run, such as `audit/prompts.jsonl`, and return its rows by step.

        Rows made obsolete by a restart or rollback are skipped. `role` restricts the result to one kind of group, such
        as training or evaluation. `steps` restricts it to a range of steps.
        """
        rows = self._stream(name, "" if role is None else json.dumps(role.value))
        if role is not None:
            rows = (row for row in rows if row.get("role") == role.value)
        if steps is None:
            return current_rows(rows)
        found = current_rows(row if row["step"] in steps else supersession_fields(row) for row in rows)
        return {step: held for step, held in found.items() if step in steps}

    def _stream(self, name: str, mark: str = "") -> Iterator[Row]:
        """Yield the valid rows of a JSON Lines file that contain the text `mark`, without those of an earlier curve."""
        role = Role.EVAL if name == EVALUATIONS_FILE else Role.TRAIN
        for row in stream_rows(self.path / name, mark):
            is_evaluated = role is Role.EVAL or is_evaluation(row) or row.get("role") == Role.EVAL
            attempt = row.get("incarnation", 0)
            is_measured_otherwise = is_evaluated and (attempt in self._other_attempts or attempt not in self._graded)
            if self._rollbacks.keep_row(row, role) and not is_measured_otherwise:
                yield row

    @cached_property
    def _other_attempts(self) -> frozenset[int]:
        return attempts_with_other_scores(self.path)

    @cached_property
    def _graded(self) -> range:
        return last_graded_attempts(self.path)

    @cached_property
    def _rollbacks(self) -> Rollbacks:
        return Rollbacks(self.path, final_step(self.path))

    def prompt_rows(self, role: Role) -> PromptRows:
        """Read the ground-truth scores of each training or evaluation prompt. In a step, a prompt's last row counts."""
        steps = self.rows("audit/prompts.jsonl", role)
        return {step: {row["prompt_id"]: row for row in rows} for step, rows in steps.items()}

    def earlier_evaluations(self) -> list[list[Row]]:
        """Return the evaluations of each curve that ended when a resume changed the held-out prompts or sampling."""
        curves = []
        valid = [row for row in stream_rows(self.path / EVALUATIONS_FILE) if self._rollbacks.keep_row(row, Role.EVAL)]
        for attempts in earlier_curves(self.path):
            rows = (row for row in valid if row["incarnation"] in attempts)
            curves.append([found[-1] for found in current_rows(rows).values() if "sources" in found[-1]])
        return [curve for curve in curves if curve]

    @cached_property
    def audited_prompts(self) -> PromptRows:
        """The ground-truth scores of each evaluation prompt."""
        return self.prompt_rows(Role.EVAL)

    @cached_property
    def evaluations(self) -> list[Row]:
        """The ground-truth metrics, such as accuracy, of each evaluation in step order.

        Evaluations that were generated or graded in another way than the latest one are omitted.
        """
        last = [rows[-1] for rows in self.rows(EVALUATIONS_FILE).values()]
        return [row for row in last if "sources" in row]

    @cached_property
    def metrics(self) -> pa.Table:
        """A table of all logged metrics, with one row per step in ascending order.

        Three int64 columns come first: step, branch (the rollback number) and incarnation (the attempt number). Each
        metric follows as a float64 column, in order of first appearance, with null where it was not measured. Metrics
        computed from ground truth are merged into their step's row and override any value that the driver logged.
        """
        counting = {name: self._current_row_keys(name) for name in RUN_FILES}
        places = {row["step"]: row for name in reversed(RUN_FILES) for row in counting[name].values()}
        steps = sorted(places)
        positions = {step: position for position, step in enumerate(steps)}
        found: dict[str, np.ndarray] = {}
        for name in RUN_FILES:
            for number, row in enumerate(self._stream(name)):
                if number not in counting[name]:
                    continue
                for metric in [one for one in row if "/" in one and (name == METRICS_FILE or needs_reference(one))]:
                    if metric not in found:
                        found[metric] = np.full(len(steps), math.nan)
                    found[metric][positions[row["step"]]] = math.nan if row[metric] is None else row[metric]
        names = sorted(found, key=lambda name: int(np.argmax(~np.isnan(found[name]))))
        table = {key: pa.array([places[step][key] for step in steps], pa.int64()) for key in PLACE}
        return pa.table(table | {name: pa.array(found[name], pa.float64(), from_pandas=True) for name in names})

    def _current_row_keys(self, name: str) -> dict[int, Row]:
        """Map the index of each valid row in the log file `name` to the row's step, rollback count and restart count.

        Rows that a restart or rollback has replaced are omitted. Whole rows are not returned, to save memory.
        """
        rows = enumerate(self._stream(name))
        current = current_rows(supersession_fields(row) | {"number": number} for number, row in rows)
        return {row["number"]: row for held in current.values() for row in held}

    def series(self, name: str) -> dict[int, float]:
        """Return one metric's values by step, omitting the steps at which it was not measured."""
        if name not in self.metrics.column_names:
            return {}
        pairs = zip(self.metrics["step"].to_pylist(), self.metrics[name].to_pylist(), strict=True)
        return {step: value for step, value in pairs if value is not None}
