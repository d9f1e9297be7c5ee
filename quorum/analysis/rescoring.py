"""Grades a run's stored evaluations again in memory, so that they can be compared with new ones."""

from __future__ import annotations

from pathlib import Path

from quorum.data.ground_truth.references import load_references
from quorum.orchestration.monitoring.audit.audit_scores import PromptHistory, add_greedy_scores, read_scored, summarize
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.records.run_reader import RunReader

from ..types import Role


class RescoredRun(RunReader):
    """Reads a run as if today's audit had scored its evaluations. It writes nothing.

    Raises DataError if the run's ground truth cannot be read.
    """

    def __init__(self, run_dir: Path) -> None:
        super().__init__(run_dir)
        references = load_references(self.config.evaluation.data, self.config.voting)
        history = PromptHistory()
        evaluations: list[Row] = []
        audited = {}
        with Grader(self.config.voting, self.config.run.plugins, self.config) as grader:
            for step, file in self.evaluation_files.items():
                scores = read_scored(file.path, references, grader)
                if not scores:
                    continue
                prompts = history.add({"step": step}, Role.EVAL, scores)
                result = summarize(scores)
                if (greedy := self.greedy_file(file)) is not None:
                    add_greedy_scores(result, prompts, read_scored(greedy.path, references, grader))
                evaluations.append({"step": step, **result})
                audited[step] = {row["prompt_id"]: row for row in prompts}
        self.evaluations = evaluations
        self.audited_prompts = audited

    def series(self, name: str) -> dict[int, float]:
        """Return one metric's values by step, with the new scores in place of the stored ones."""
        return super().series(name) | {row["step"]: row[name] for row in self.evaluations if name in row}
