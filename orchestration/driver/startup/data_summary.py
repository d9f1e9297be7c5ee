"""Describes which prompts and columns a run has found."""

from __future__ import annotations

from collections.abc import Iterator

from quorum.configs.schema import DataSource, RunConfig
from quorum.data.ground_truth.fallback_answers import with_fallback_answers
from quorum.data.sources.columns import ANSWER_COLUMNS, detect_prompt_column, first_column, fold
from quorum.data.sources.identity import resolved
from quorum.data.sources.rows import columns_of
from quorum.utils.terminal import counted

from .preflight import Preflight


def data_lines(config: RunConfig, checked: Preflight) -> Iterator[str]:
    """Yield one line per data source, with its number of prompts and its columns. No ground truth is read."""
    for purpose, sources, prompts in (
        ("training", config.data.train, checked.train),
        ("held-out", config.evaluation.data, checked.evaluation),
    ):
        if prompts is None or prompts.facts is None:
            continue
        named = with_fallback_answers(sources, config.voting.columns)
        for source, part in zip(named, prompts.facts.parts, strict=False):
            count = part.stop - part.start
            yield f"{counted(count, f'{purpose} prompt')} from {source.path} ({_columns(resolved(source))})"


def _columns(source: DataSource) -> str:
    there = columns_of(source)
    prompt = detect_prompt_column(source, there).columns.prompt
    names = [source.columns.answer] if source.columns.answer else ANSWER_COLUMNS
    answer = first_column(there, [fold(part) for name in names for part in (name, name.partition(".")[0])])
    answers = f"answer column {answer!r}" if answer else "no answer column"
    answers = f"answers in {source.references}" if source.references else answers
    return f"prompt column {first_column(there, [fold(prompt)]) or prompt!r}, {answers}"
