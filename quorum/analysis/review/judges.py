"""Judges answers automatically, with the ground truth of the held-out prompts or with the user's grader function."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
from pydantic import ValidationError

from quorum.configs.schema import RunConfig, VotingSection
from quorum.data.ground_truth.references import References, load_references
from quorum.data.sources.voting_columns import columns_by_prompt
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.voting.inputs import group_of_texts
from quorum.voting.rewards.reward_calls import Function, is_extra
from quorum.voting.rewards.reward_functions import RewardFunctions, load_functions, name_callables
from quorum.voting.workers.pool import START_SECONDS

from ...errors import ConfigError, DataError, VotingError
from ...types import RolloutGroup, Tally
from ...utils.coroutines import map_concurrently, run_in_thread
from .items import Item
from .judgements import Mark

PASSING_SCORE = 0.5
"""An answer is correct if the grader gives it at least this score."""


def reference_marks(items: Sequence[Item], config: RunConfig) -> list[Mark]:
    """Judge the answers of `items` against the ground truth in `evaluation.data`, as an evaluation does.

    A prompt without usable ground truth gets no judgement.

    Raises:
        DataError: the data cannot be read, or none of the prompts has usable ground truth.
    """
    references = _load_ground_truth(config)
    asked = [
        (item.prompt.prompt_id, references.accepted(item.prompt.prompt_id), [one[0].canonical for one in item.answers])
        for item in items
    ]
    with Grader(config.voting, config.run.plugins, config) as grader:
        verdicts = zip(items, grader.grade_prompts(asked), strict=True)
    marks = [Mark(item, index, is_correct) for item, row in verdicts for index, is_correct in enumerate(row or ())]
    if items and not marks:
        raise _no_ground_truth(config)
    return marks


def _load_ground_truth(config: RunConfig) -> References:
    try:
        return load_references(config.evaluation.data, config.voting)
    except DataError as error:
        raise DataError(
            f"Cannot read the ground truth: {str(error).rstrip('.')}. If the prompt file has moved, give its new path "
            "with --prompts FILE."
        ) from error


def _no_ground_truth(config: RunConfig) -> DataError:
    return DataError(
        f"No selected prompt of {', '.join(source.path for source in config.evaluation.data)} has a usable "
        "ground-truth answer. Set evaluation.data.0.columns.answer to the column that holds the answers, or judge the "
        "answers yourself."
    )


def run_grader(
    grader: str | Function, items: Sequence[Item], config: RunConfig, store: Callable[[list[Mark], str], None]
) -> None:
    """Judge the answers of `items` with a function that has the signature of a reward function of TRL or verl.

    Args:
        grader: the function, or its name as "module:function". Its label parameter, if any, gets the ground truth.
        items: the prompts and answers to judge.
        config: the run's configuration, which supplies the data columns and the time limit per call.
        store: receives each prompt's judgements and the grader's name as soon as the prompt is judged.

    Raises:
        ConfigError: the function cannot be imported, or its signature is not supported.
        DataError: the function needs ground truth, but the prompts have none.
        VotingError: the function failed, timed out or returned an invalid result.
    """
    [term], callables = name_callables([grader])
    service, name = config.voting.service, term["function"]
    try:
        section = VotingSection(rewards=(term | {"name": "grader"},), columns=config.voting.columns, service=service)
        functions = RewardFunctions(section, callables)
    except ValidationError as error:
        raise ConfigError(f"Expected the grader as module:function, such as my_grader:grade, got {name!r}.") from error
    except ConfigError as error:
        raise ConfigError([problem.replace("voting.rewards:", "--grader:") for problem in error.problems]) from error
    labels: dict[str, str | None] = {}
    if any(one.needs_label for one in load_functions(section, callables)):
        references = _load_ground_truth(config)
        labels = {item.key: references.get(item.prompt.prompt_id) for item in items}
        if items and not any(labels.values()):
            raise _no_ground_truth(config)
    columns = columns_by_prompt(config)

    async def judge(item: Item) -> None:
        group = replace(_as_group(item), columns=columns.get(item.prompt.prompt_id, {}))
        empty = Tally(group_id=0, answers=(), outcomes=(), cluster=(), sizes=(), representatives=())
        terms = (await functions.add_values(group, empty, labels.get(item.key))).terms
        for scores in (term for term in terms if not is_extra(term.name)):
            known = [(index, score) for index, score in enumerate(scores.values) if score is not None]
            store([Mark(item, index, score >= PASSING_SCORE) for index, score in known], name)

    try:
        work = map_concurrently(items, judge, service.reward_workers)
        run_in_thread(work, START_SECONDS + service.reward_seconds, lambda: functions.num_calls)
    except VotingError as error:
        problem = str(error).replace("The reward function", "The grader").partition(" The completions of group")[0]
        raise VotingError(f"{problem} The judgements made so far are stored.") from error
    finally:
        functions.pool.stop()


def _as_group(item: Item) -> RolloutGroup:
    """Return a group that holds one complete model output for each distinct answer of `item`."""
    replies = [spellings[0] for spellings in item.answers]
    group = group_of_texts(0, [reply.completion for reply in replies], item.prompt.prompt_id)
    completions = tuple(
        replace(completion, token_ids=np.array(reply.token_ids, np.int32))
        for completion, reply in zip(group.completions, replies, strict=True)
    )
    return replace(group, prompt_text=item.prompt.text, data_source=item.prompt.data_source, completions=completions)
