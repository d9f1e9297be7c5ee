"""Grades a run's stored evaluations again in memory, so that they can be compared with another run's."""

from __future__ import annotations

import math
from collections import ChainMap, defaultdict
from collections.abc import Container, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pyarrow as pa

from quorum.configs.schema import RunConfig
from quorum.data.ground_truth.references import References, load_references
from quorum.data.sources.declarations import DeclarationReader
from quorum.data.sources.identity import extractors_by_prompt
from quorum.data.sources.stored_questions import question_hashes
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
from quorum.orchestration.records.run_questions import COLUMNS, RunQuestions
from quorum.orchestration.records.run_reader import RunReader
from quorum.voting.api import Voting

from ..errors import DataError
from ..types import Completion, Role, RolloutGroup
from .grading import Grading, common_grading
from .run_questions import evaluated_questions


def grading_for(runs: Sequence[RunReader]) -> Grading:
    """Return the grading under which runs are compared: one ground truth per question, and the lowest token limit.

    An answer comes from the first run whose data has the question today, or else from the first that has stored one.
    """
    grading = common_grading([run.config for run in runs])
    in_data = [_answers_in_data(grading.applied_to(run.config)) for run in runs]
    candidates: ChainMap[str, set[tuple[str, ...]]] = ChainMap(*in_data, *map(_stored_answers, runs))
    # Copies of a question can have different answers, for example with other tools. Each then keeps its own.
    answers = {question: next(iter(found)) for question, found in candidates.items() if len(found) == 1}
    max_tokens = min(run.config.evaluation_completion_tokens for run in runs)
    return replace(grading, max_tokens=max_tokens, answers=answers)


def _answers_in_data(config: RunConfig) -> dict[str, set[tuple[str, ...]]]:
    """Return the accepted answers of each question's copies in a run's evaluation data. Unanswered ones are omitted."""
    found = defaultdict(set)
    with suppress(DataError):  # A run can be compared without its data.
        references = load_references(config.evaluation.data, config.voting)
        for questions in question_hashes(config.evaluation.data):
            for prompt_id, question in questions.items():
                if accepted := references.accepted(prompt_id):
                    found[question].add(accepted)
    return dict(found)


def _stored_answers(run: RunReader) -> dict[str, set[tuple[str, ...]]]:
    """Return the answers against which the run's latest scored evaluation was graded, in the same form."""
    found: dict[str, set[tuple[str, ...]]] = defaultdict(set)
    for step, rows in [*run.audited_prompts.items()][-1:]:
        for prompt_id, question in evaluated_questions(run, step).items():
            if prompt_id in rows:
                found[question].add((rows[prompt_id]["reference"],))
    return dict(found)


class RescoredRun(RunReader):
    """Reads a run as if today's rules had read and scored its evaluations. It writes nothing.

    `grading` replaces the run's own settings. `steps` limits the work to some evaluations. Raises DataError if a
    file of completions cannot be read.
    """

    def __init__(self, run_dir: Path, grading: Grading, steps: Container[int] | None = None) -> None:
        super().__init__(run_dir)
        history = PromptHistory()
        evaluations: list[Row] = []
        audited = {}
        with ExitStack() as cleanup:
            scorer = _Scorer(self, grading, cleanup)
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
    """Extracts the answers of stored completions again, and scores them against the grading's ground truth."""

    def __init__(self, run: RunReader, grading: Grading, cleanup: ExitStack) -> None:
        config = grading.applied_to(run.config)
        self._grading = grading
        self._questions = RunQuestions(run.path, Role.EVAL)
        self._own_references = References({})
        with suppress(DataError):
            self._own_references = load_references(config.evaluation.data, config.voting)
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
            scores += score_rows(counted, self._references_of(rows), self._grader)
        return scores

    def _references_of(self, rows: pa.Table) -> References:
        answers = {}
        for row in rows.select(COLUMNS).to_pylist():
            own = self._own_references.accepted(row["prompt_id"])
            answers[row["prompt_id"]] = self._grading.answers.get(self._questions.of(row), own)
        return References({name: accepted for name, accepted in answers.items() if accepted})

    def _with_prompt_data(self, group: RolloutGroup) -> RolloutGroup:
        name = group.prompt_id
        completions = tuple(_within_limit(one, self._grading.max_tokens) for one in group.completions)
        columns, declared = self._columns.get(name, {}), self._declarations.get(name)
        return replace(group, completions=completions, columns=columns, declared=declared)


def _within_limit(completion: Completion, max_tokens: int | None) -> Completion:
    """Return a completion as a lower limit would have cut it off. Its text is shortened in proportion."""
    num_tokens = len(completion.token_ids) + completion.num_observation_tokens
    if max_tokens is None or num_tokens <= max_tokens:
        return completion
    num_removed = math.ceil(len(completion.transcript) * (1 - max_tokens / num_tokens))
    return replace(completion, text=completion.text[:-num_removed], finish_reason="length")
