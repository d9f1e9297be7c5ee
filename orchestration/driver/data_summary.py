"""Describes which prompts and columns a run has found, and summarizes a dry run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from quorum.configs.schema import DataSource, RunConfig
from quorum.data.columns import ANSWER_COLUMNS, detect_prompt_column, first_column, fold
from quorum.data.fallback_answers import with_fallback_answers
from quorum.data.identity import resolved
from quorum.data.references import load_references
from quorum.data.rows import columns_of
from quorum.errors import DataError

from .preflight import Preflight


def data_lines(config: RunConfig, checked: Preflight) -> Iterator[str]:
    """Yield one line per data source, with its number of prompts and its columns. No ground truth is read."""
    for purpose, sources, prompts in (
        ("training", config.data.train, checked.train),
        ("held-out", config.evaluation.data, checked.evaluation),
    ):
        named = with_fallback_answers(sources, config.voting.columns)
        for source, part in zip(named, prompts.facts.parts if prompts and prompts.facts else (), strict=False):
            count = part.stop - part.start
            yield f"{count:,} {purpose} prompt{'s' * (count != 1)} from {source.path} ({_columns(resolved(source))})"


def _columns(source: DataSource) -> str:
    there = columns_of(source)
    prompt = detect_prompt_column(source, there).columns.prompt
    names = [source.columns.answer] if source.columns.answer else ANSWER_COLUMNS
    answer = first_column(there, [fold(part) for name in names for part in (name, name.partition(".")[0])])
    answers = f"answer column {answer!r}" if answer else "no answer column"
    answers = f"answers in {source.references}" if source.references else answers
    return f"prompt column {first_column(there, [fold(prompt)]) or prompt!r}, {answers}"


def summary_lines(config: RunConfig, checked: Preflight, overrides: Sequence[str]) -> Iterator[str]:
    """Yield the last lines of a dry run. `overrides` holds the settings that the user typed."""
    rollout, terms = config.rollout, config.voting.rewards
    yield f"run directory    {config.run.dir}"
    yield f"model            {config.model.path}, on {checked.plan.device}"
    yield from (f"data             {line}" for line in data_lines(config, checked))
    yield f"verdict          {_describe_verdict(config, checked)}"
    yield f"reward           {' + '.join(f'{term.weight:g} x {term.key}' for term in terms) or 'vote'}"
    yield (
        f"training         {config.run.num_steps:,} steps of {rollout.prompts_per_step} prompts x "
        f"{rollout.completions_per_prompt} completions, at learning rate {config.learner.learning_rate:g}"
    )
    if overrides:
        yield f"your overrides   {' '.join(' '.join(overrides).split())}"


def _describe_verdict(config: RunConfig, checked: Preflight) -> str:
    if checked.evaluation is None:
        return "None, because no prompts are held out. Set evaluation.data to measure whether training helps."
    try:
        references = load_references(config.evaluation.data, config.voting)
    except DataError as error:
        return f"The ground truth cannot be read: {error}"
    count = sum(references.get(one) is not None for one in checked.evaluation.column("prompt_id"))
    text = f"{count:,} of {len(checked.evaluation.prompts):,} held-out prompts have a ground-truth answer."
    return text if count else f"{text} Judge the trained model with `quorum review`."
