"""Describes which prompts and columns a run has found."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from quorum.configs.schema import DataSource, RunConfig
from quorum.data.ground_truth.fallback_answers import with_fallback_answers
from quorum.data.sources.columns import ANSWER_COLUMNS, detect_prompt_column, first_column, fold
from quorum.data.sources.identity import resolved
from quorum.data.sources.questions import read_whole_question, whole_question_columns
from quorum.data.sources.rows import columns_of, first_rows_of, read_rows, source_format
from quorum.data.sources.splits import describe_source
from quorum.errors import DataError
from quorum.utils.terminal import counted

from .preflight import Preflight


def data_lines(config: RunConfig, checked: Preflight) -> Iterator[str]:
    """Yield one line per data source, with its number of prompts and its columns. No ground truth is read."""
    for sources, prompts in ((config.data.train, checked.train), (config.evaluation.data, checked.evaluation)):
        if prompts is None or prompts.facts is None:
            continue
        named = with_fallback_answers(sources, config.voting.columns)
        for source, part in zip(named, prompts.facts.parts, strict=False):
            purpose = "evaluation" if checked.num_shared else "held-out"
            count = counted(part.stop - part.start, f"{'training' if prompts is checked.train else purpose} prompt")
            line = f"{count} from {describe_source(source)} ({_columns(resolved(source))})"
            num_excluded = len(source.held_out.excluded_ids)
            yield f"{line}, without {num_excluded:,} whose questions are held out" if num_excluded else line


def _columns(source: DataSource) -> str:
    there = columns_of(source)
    names = [source.columns.answer] if source.columns.answer else ANSWER_COLUMNS
    answer = first_column(there, [fold(part) for name in names for part in (name, name.partition(".")[0])])
    answers = f"answer column {answer!r}" if answer else "no answer column"
    answers = f"answers in {source.references}" if source.references else answers
    return f"{_prompt_columns(detect_prompt_column(source, there), there)}, {answers}"


def _prompt_columns(source: DataSource, there: Sequence[str]) -> str:
    if source.prompt_template is not None:
        return f"prompt template {source.prompt_template!r}"
    names = dict.fromkeys([source.columns.prompt])
    with suppress(DataError):  # The loader has accepted the prompts, possibly with an older way of reading them.
        has_parts = source_format(source) != "reasoning_gym"
        for row in read_rows(first_rows_of(source), whole_question_columns(source)) if has_parts else ():
            names |= dict.fromkeys(read_whole_question(row, source).columns)
    prompt, *others = (repr(first_column(there, [fold(name)]) or name) for name in names)
    return f"prompt column {prompt}" + (f" with {' + '.join(others)}" if others else "")
