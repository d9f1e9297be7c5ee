"""Grades a run's stored evaluations again in memory, so that they can be compared with another run's."""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pyarrow as pa

from quorum.configs.schema import RunConfig
from quorum.data.ground_truth.references import load_references
from quorum.data.sources.declarations import DeclarationReader
from quorum.data.sources.identity import extractors_by_prompt
from quorum.data.sources.voting_columns import columns_by_prompt
from quorum.orchestration.monitoring.audit.audit_scores import (
    PromptHistory,
    PromptScore,
    add_greedy_scores,
    score_rows,
    summarize,
)
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.orchestration.records.group_table import StepRecord, groups_of, row_groups, to_batch
from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.records.run_reader import RunReader
from quorum.voting.api import Voting

from ..types import Role, RolloutGroup
from .evaluation import has_earlier_tie_rule
from .grading import Grading, common_grading


def grading_for(runs: Sequence[RunReader]) -> Grading | None:
    """Return one grading for runs that other settings or releases have graded, or None if their scores serve."""
    rules = {(run.info.get("readers"), has_earlier_tie_rule(run)) for run in runs if run.evaluations}
    own = Grading(runs[0].config.voting) if len(rules) > 1 else None
    return common_grading([run.config for run in runs]) or own


class RescoredRun(RunReader):
    """Reads a run as if today's rules had read and scored its evaluations. It writes nothing.

    `grading` replaces the run's own settings. `steps` limits the work to some evaluations. Raises DataError if the
    run's ground truth cannot be read.
    """

    def __init__(self, run_dir: Path, grading: Grading, steps: Container[int] | None = None) -> None:
        super().__init__(run_dir)
        history = PromptHistory()
        evaluations: list[Row] = []
        audited = {}
        with ExitStack() as cleanup:
            scorer = _Scorer(grading.applied_to(self.config), cleanup)
            for step, file in self.evaluation_files.items():
                scores = scorer.score(file.path) if steps is None or step in steps else []
                if not scores:
                    continue
                prompts = history.add({"step": step}, Role.EVAL, scores)
                result = summarize(scores)
                if (greedy := self.greedy_file(file)) is not None:
                    add_greedy_scores(result, prompts, scores if greedy == file else scorer.score(greedy.path))
                evaluations.append({"step": step, **result})
                audited[step] = {row["prompt_id"]: row for row in prompts}
        self.evaluations = evaluations
        self.audited_prompts = audited

    def series(self, name: str) -> dict[int, float]:
        """Return one metric's values by step, with the new scores in place of the stored ones."""
        return super().series(name) | {row["step"]: row[name] for row in self.evaluations if name in row}


class _Scorer:
    """Extracts the answers of stored completions again, and scores them against a run's ground truth."""

    def __init__(self, config: RunConfig, cleanup: ExitStack) -> None:
        self._references = load_references(config.evaluation.data, config.voting)
        self._extractors = extractors_by_prompt(config)
        self._columns, self._declarations = columns_by_prompt(config), DeclarationReader.of_run(config)
        self._voting = cleanup.enter_context(Voting(config.voting, plugins=config.run.plugins))
        self._grader = cleanup.enter_context(Grader(config.voting, config.run.plugins, config))

    def score(self, path: Path) -> list[PromptScore]:
        """Return the score of each prompt in a group file that has ground truth."""
        scores = []
        for rows in row_groups(path):
            groups = list(map(self._with_prompt_data, groups_of(rows)))
            extractors = [self._extractors.get(group.prompt_id) for group in groups]
            tallies = self._voting.tally(groups, extractors=extractors)
            records = [StepRecord(group.key, tally) for group, tally in zip(groups, tallies, strict=True)]
            counted = pa.Table.from_batches([to_batch(0, 0, groups, records)])
            scores += score_rows(counted, self._references, self._grader)
        return scores

    def _with_prompt_data(self, group: RolloutGroup) -> RolloutGroup:
        name = group.prompt_id
        return replace(group, columns=self._columns.get(name, {}), declared=self._declarations.get(name))
