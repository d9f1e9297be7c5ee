"""Grades extracted answers against ground truth.

It handles short answers, JSON records, tool calls, class names, SQL queries and free text.
"""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

from quorum.configs.schema import RunConfig, VotingSection
from quorum.configs.sections import Plugin
from quorum.data.ground_truth.answer_kinds import AnswerKind, answer_kind
from quorum.data.sources.declarations import DeclarationReader
from quorum.data.sources.identity import extractors_by_prompt
from quorum.data.sources.voting_columns import columns_by_prompt
from quorum.registry import built_in_name
from quorum.text.choice_sets import with_standard_labels
from quorum.types import Declarations, RolloutGroup
from quorum.voting.answers.kinds import differ_in_case
from quorum.voting.answers.plain_text import unstyled
from quorum.voting.answers.sql_execution import RESULT, has_expected_result
from quorum.voting.api import Voting
from quorum.voting.choices import other_names
from quorum.voting.extract import extractor_of
from quorum.voting.extractors.parts import last_part
from quorum.voting.grading import GroundTruth
from quorum.voting.inputs import group_of_texts
from quorum.voting.similarity import chrf, field_overlap

# The training driver shows these messages, so they must not quote ground truth.
_LOG = logging.getLogger(__name__)
# Each of the grader's caches is cleared when it exceeds this size.
_MAX_CACHED_PAIRS = 1 << 20
# For all other kinds, the ground truth is converted to the form in which answers are stored, and compared as text.
_COMPARED_BY_EQUIVALENCE = (AnswerKind.SHORT, AnswerKind.TEXT)
# The name of an extractor, a ground-truth answer and an extracted answer.
_Comparison = tuple[str | None, str, str]


class Grader:
    """Compares answers with ground truth. Close the grader to stop the worker processes that it uses for this.

    Example:
        with Grader(config.voting) as grader:
            grader.grade("1/2", ["0.5", None, "3"])
    """

    def __init__(
        self,
        section: VotingSection,
        plugins: Sequence[str] = (),
        run: RunConfig | None = None,
        columns: Mapping[str, Mapping[str, Any]] | None = None,
        declared: Callable[[str], Declarations] | None = None,
        equivalence: str | None = None,
    ) -> None:
        """Create a grader that extracts and compares answers as the voting settings in `section` specify.

        Args:
            section: the voting settings.
            plugins: the plug-in modules to import.
            run: the run's configuration. It is needed if data sources set their own extractor or SQL databases.
            columns: the data columns of each prompt, by prompt ID. None reads them from the run's data.
            declared: gives the choices and tools of the prompt with an ID. None reads them from the run's data.
            equivalence: the name of the equivalence to grade with. With None, it follows from `section`.

        Raises:
            ConfigError: the extractor or the equivalence is unknown.
        """
        self.equivalence = _grading_equivalence(section) if equivalence is None else Plugin(name=equivalence)
        reading = section.for_comparing(self.equivalence)
        self._section, self._run, self._voting = section, run, Voting(reading, plugins=plugins)
        self._given_columns = columns
        self._declared = declared or DeclarationReader.of_run(run).get
        self._cache: dict[_Comparison, bool] = {}
        # Maps (prompt ID, text) to the text's canonical record, class or query result. None means unusable.
        self._forms: dict[tuple[str, str], str | None] = {}
        self._has_warned = False
        self.unusable_prompts: set[str] = set()
        """The IDs of the prompts that could not be graded because their ground truth is invalid."""

    @cached_property
    def _extractors(self) -> Mapping[str, str]:
        return extractors_by_prompt(self._run)

    @cached_property
    def _columns(self) -> Mapping[str, Mapping[str, Any]]:
        reads_calls = answer_kind(self._section) is AnswerKind.TOOL_CALL
        is_needed = self._section.equivalence.options.get("column") or reads_calls
        return self._given_columns or (columns_by_prompt(self._run) if is_needed else {})

    def _kind(self, prompt_id: str) -> AnswerKind:
        return answer_kind(self._section, self._extractors.get(prompt_id))

    def grade(self, reference: str, answers: Sequence[str | None]) -> list[bool]:
        """Return, for each extracted answer, whether it is equivalent to the ground truth `reference`.

        Numbers that differ only in notation, such as "43" and "43.0", always match. An answer is wrong if it is None,
        if its comparison times out, or if the ground truth is empty.

        Raises:
            VotingError: no worker process can be started.
        """
        self._compare_batch([(None, reference, answers)])
        return [answer is not None and self._cache[None, reference, answer] for answer in answers]

    def _compare_batch(self, rows: Iterable[tuple[str | None, str, Sequence[str | None]]]) -> None:
        """Compare answers with ground truth in parallel, and cache the results.

        Each row holds the name of its data source's own extractor (or None), the ground truth and the answers.
        """
        if len(self._cache) > _MAX_CACHED_PAIRS:
            self._cache.clear()
        verdicts: dict[_Comparison, bool] = {}
        for extractor, reference, answers in rows:
            new = [one for one in answers if one is not None and (extractor, reference, one) not in self._cache]
            if new:
                truth = GroundTruth(reference, extractor_of(self._section, extractor))
                forms = {*new, *map(last_part, new)}
                verdicts |= {(extractor, reference, form): truth.matches(form) for form in forms}
        verdicts |= _compare(self._voting, [one for one, is_right in verdicts.items() if not is_right])
        for (extractor, reference, answer), is_right in verdicts.items():
            has_right_end = verdicts[extractor, reference, last_part(answer)]
            self._cache[extractor, reference, answer] = is_right or has_right_end

    def grade_prompts(
        self, prompts: Sequence[tuple[str, Sequence[str], Sequence[str | None]]]
    ) -> list[list[bool] | None]:
        """Grade the answers to many prompts in parallel. An answer is correct if it matches any accepted answer.

        Args:
            prompts: for each prompt, its ID, its accepted ground-truth answers and the extracted answers to grade.

        Returns:
            For each prompt, whether each answer is correct. The entry is None if the prompt has no usable ground truth,
            for example because its record is malformed or its query fails.
        """
        accepted = [
            (name, self._accepted(name, truths), self._named(name, answers)) for name, truths, answers in prompts
        ]
        self._compare_batch(
            (self._extractors.get(name), reference, answers)
            for name, references, answers in accepted
            if self._kind(name) in _COMPARED_BY_EQUIVALENCE
            for reference in references
        )
        self._convert_batch(prompts)
        verdicts = [self._grade_prompt(*prompt) for prompt in accepted]
        unusable = [name for (name, refs, _), one in zip(prompts, verdicts, strict=True) if refs and one is None]
        if unusable and not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                f"The accuracy leaves out {len(unusable):,} of the {len(prompts):,} prompts just graded, "
                f"such as {unusable[0]}. "
                "Their ground truth is not a valid answer for this task. Depending on the task, it must be a "
                "short answer, a JSON record, a class name or a SQL query that returns rows. "
                "This warning is not repeated."
            )
        self.unusable_prompts.update(unusable)
        return verdicts

    def _accepted(self, name: str, references: Sequence[str]) -> Sequence[str]:
        """Return a prompt's short ground-truth answers that are not blank, with both names of each correct choice."""
        if self._kind(name) is not AnswerKind.SHORT:
            return references
        readable = [reference for reference in references if unstyled(reference)]
        if not readable or not (choices := self._declared(name).choices):
            return [*readable, repr(readable)] if len(readable) > 1 else readable  # The list may be one value.
        readable = [with_standard_labels(reference, choices) for reference in readable]
        extract = extractor_of(self._section, self._extractors.get(name))
        return [*readable, *(other for one in readable for other in other_names(one, choices, extract))]

    def _named(self, name: str, answers: Sequence[str | None]) -> Sequence[str | None]:
        """Return a prompt's answers, with those that name its choices written as the vote writes them."""
        if self._kind(name) is not AnswerKind.SHORT or not (choices := self._declared(name).choices):
            return answers
        return [answer and with_standard_labels(answer, choices) for answer in answers]

    def _is_right(self, name: str, reference: str, answer: str) -> bool:
        is_equal = self._cache[self._extractors.get(name), reference, answer]
        return is_equal and not differ_in_case(reference, answer, self._declared(name).cased)

    def _grade_prompt(self, name: str, references: Sequence[str], answers: Sequence[str | None]) -> list[bool] | None:
        if self._kind(name) in _COMPARED_BY_EQUIVALENCE:
            verdicts = [
                answer is not None and any(self._is_right(name, reference, answer) for reference in references)
                for answer in answers
            ]
            return verdicts if references and answers else None
        accepted = {form for reference in references if (form := self._forms[name, reference]) is not None}
        forms = [answer and self._forms.get((name, answer), answer) for answer in answers]
        is_same = has_expected_result if self._kind(name) is AnswerKind.QUERY else operator.eq
        verdicts = [form is not None and any(is_same(form, one) for one in accepted) for form in forms]
        return verdicts if accepted else None

    def _convert_batch(self, prompts: Sequence[tuple[str, Sequence[str], Sequence[str | None]]]) -> None:
        """Convert structured ground truth to the canonical form of extracted answers, and cache the results.

        Each prompt is given as (ID, ground-truth answers, extracted answers). The canonical form of a SQL query is its
        result, so queries are executed, including those among the extracted answers.
        """
        if len(self._forms) > _MAX_CACHED_PAIRS:
            self._forms.clear()
        extractors: dict[tuple[str, str], str | None] = {}
        for name, references, answers in prompts:
            if self._kind(name) is AnswerKind.QUERY:
                queries = [*references, *(one for one in answers if one and not RESULT.fullmatch(one))]
                extractors |= {(name, query): "text" for query in queries}
            elif self._kind(name) not in _COMPARED_BY_EQUIVALENCE:
                extractors |= {(name, reference): self._extractors.get(name) for reference in references}
        new = [entry for entry in extractors if entry not in self._forms]
        groups = [self._as_group(name, text) for name, text in new]
        tallies = self._voting.tally(groups, extractors=[extractors[entry] for entry in new])
        self._forms |= {entry: tally.answers[0] for entry, tally in zip(new, tallies, strict=True)}

    def _as_group(self, name: str, text: str) -> RolloutGroup:
        """Return a group whose only completion is `text`, with the data that its prompt `name` gives the vote."""
        declared = self._declared(name) if self._kind(name) is AnswerKind.TOOL_CALL else Declarations()
        return replace(group_of_texts(0, [text]), columns=self._columns.get(name, {}), declared=declared)

    def similarity(self, prompt_id: str, references: Sequence[str], answers: Sequence[str | None]) -> float | None:
        """Return the answers' mean similarity to the closest ground truth. Call `grade_prompts` on the prompt first.

        The similarity is the fraction of matching fields for records and tool calls, and chrF for free text. A missing
        answer has similarity 0. The result is None for other kinds of answer, which get no partial credit.
        """
        kind, given = self._kind(prompt_id), [answer for answer in answers if answer is not None]
        if kind is AnswerKind.TEXT:
            return sum(max(chrf(answer, references)) for answer in given) / len(answers)
        if kind not in (AnswerKind.RECORD, AnswerKind.TOOL_CALL):
            return None
        records = [record for one in references if (record := self._forms[prompt_id, one]) is not None]
        lists = self._section.rule.options.get("lists", "by_position")
        return sum(max(field_overlap(answer, record, lists) for record in records) for answer in given) / len(answers)

    @property
    def pids(self) -> list[int]:
        """The process IDs of the worker processes that compare answers."""
        return self._voting.pids

    def close(self) -> None:
        """Stop the worker processes."""
        self._voting.close()

    def __enter__(self) -> Grader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _grading_equivalence(section: VotingSection) -> Plugin:
    """Return the vote's equivalence, unless that compares short answers only as text."""
    name = built_in_name("equivalence", section.equivalence.name)
    if name == "raw":
        return Plugin(name="math_verify")
    if name == "exact" and answer_kind(section) is AnswerKind.SHORT:
        return Plugin(name="value", options=section.equivalence.options)
    return section.equivalence


def _compare(voting: Voting, comparisons: Sequence[_Comparison]) -> dict[_Comparison, bool]:
    """Return the verdict of an equivalence on each comparison in which neither answer is blank."""
    comparable = [one for one in comparisons if all(map(voting.key, one[1:]))]
    return dict(zip(comparable, voting.same([one[1:] for one in comparable]), strict=True))
