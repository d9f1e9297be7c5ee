"""Converts the texts, prompts and columns that a caller passes to the voting API into groups."""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from quorum.configs.reward_sections import LABEL_PARAMETERS
from quorum.errors import ConfigError
from quorum.text.choice_lists import listed_choices
from quorum.text.letter_case import letters_in_both_cases
from quorum.types import (
    Completion,
    Message,
    Role,
    RolloutGroup,
    VersionSpan,
)

from .rules import SCORED, VOTE_RULES, NoveltyOptions, WeightOptions

Group = RolloutGroup | Sequence[str]
"""The completions of one prompt, either as a `RolloutGroup` or as a list of texts."""


def with_prompts(
    groups: list[RolloutGroup], prompts: Sequence[str | Sequence[Mapping[str, str]]] | None
) -> list[RolloutGroup]:
    """Return copies of `groups` in which group i has the prompt `prompts[i]`. If `prompts` is None, return `groups`.

    A prompt is a string or a list of chat messages.
    """
    if prompts is None:
        return groups
    if isinstance(prompts, str) or len(prompts) != len(groups):
        raise ValueError(
            f"The argument prompts must be a list with one prompt for each of the {len(groups)} groups, got "
            f"{reprlib.repr(prompts)}."
        )
    made = []
    for group, prompt in zip(groups, prompts, strict=True):
        turns = () if isinstance(prompt, str) else tuple(Message(role=m["role"], content=m["content"]) for m in prompt)
        text = prompt if isinstance(prompt, str) else "\n".join(turn.content for turn in turns)
        question = next((turn.content for turn in reversed(turns) if turn.role == "user"), text)
        declared = group.declared._replace(choices=listed_choices(question), cased=letters_in_both_cases(question))
        made.append(replace(group, prompt_text=text, messages=turns, declared=declared))
    return made


def as_groups(groups: Iterable[Group]) -> list[RolloutGroup]:
    """Convert lists of completion texts to `RolloutGroup` objects. Existing `RolloutGroup` objects pass through.

    A converted group uses its position as its ID, and none of its completions counts as truncated.

    Raises:
        ValueError: An item is not a valid group. The message gives its position.
    """
    if isinstance(groups, (str, RolloutGroup)):
        raise ValueError("Expected a list of groups, but got a single string or group. Wrap it in a list.")
    return [
        group if isinstance(group, RolloutGroup) else group_of_texts(number, group)
        for number, group in enumerate(groups)
    ]


def with_columns(groups: Iterable[Group], columns: Mapping[str, Sequence[Any]]) -> list[RolloutGroup]:
    """Attach data set columns to each prompt's completions, and return them as `RolloutGroup` objects.

    `columns` maps a column name to one value per prompt, as in `{"unit": ["km", "kg"]}`.

    Raises:
        ValueError: A column does not have one value per group, or has a name that is reserved for the pseudo-label.
    """
    made = as_groups(groups)
    columns = {name: values.tolist() if hasattr(values, "tolist") else values for name, values in columns.items()}
    for name, values in columns.items():
        if name in LABEL_PARAMETERS:
            raise ValueError(
                f"The column name {name!r} is reserved, because reward functions receive the pseudo-label under that "
                "name. Remove the column."
            )
        if isinstance(values, str) or len(values) != len(made):
            raise ValueError(
                f"The column {name!r} must be a list with one value for each of the {len(made)} groups, got "
                f"{reprlib.repr(values)}."
            )
    for index, group in enumerate(made if columns else ()):
        row = {**group.columns, **{name: values[index] for name, values in columns.items()}}
        made[index] = replace(group, columns=row, data_source=group.data_source or str(row.get("data_source") or ""))
    return made


def group_of_texts(number: int, texts: Iterable[str], prompt_id: str | None = None) -> RolloutGroup:
    """Build a `RolloutGroup` without token data from completion texts.

    `number` becomes the group ID, and also the prompt ID unless `prompt_id` is given.

    Raises:
        ValueError: `texts` is a single string, or one of its items is not a string.
    """
    if isinstance(texts, str):
        raise ValueError(
            f"Group {number} is a single string, but a group must be a list of completion texts. To vote on one "
            "group, call vote([texts])."
        )
    completions = []
    for index, text in enumerate(texts):
        if not isinstance(text, str):
            raise ValueError(f"Completion {index} of group {number} must be a string, got {type(text).__name__}.")
        completions.append(
            Completion(
                index=index,
                token_ids=np.empty(0, dtype=np.int32),
                text=text,
                rollout_logprobs=np.empty(0, dtype=np.float32),
                finish_reason="stop",
                spans=(VersionSpan(0, 0),),
            )
        )
    return RolloutGroup(
        group_id=number,
        prompt_id=str(number) if prompt_id is None else prompt_id,
        branch=0,
        role=Role.TRAIN,
        data_source="",
        prompt_token_ids=np.empty(0, dtype=np.int32),
        prompt_text="",
        completions=tuple(completions),
    )


def check_tokens(groups: Sequence[RolloutGroup], rule: str, options: Any) -> None:
    """Raise `ConfigError` if a vote rule needs token IDs or entropies that the completions in `groups` do not have.

    `rule` is the name of the rule, and `options` holds its validated options.
    """
    if VOTE_RULES[rule].target.needs_scores(options) and any(group.scores is None for group in groups):
        instead = "weight=mean_logprob" if isinstance(options, WeightOptions) else "tau_low=0"
        raise ConfigError(
            f"With these options, the vote rule {rule} needs full token distributions from the learner. They are "
            f"available only during training. To vote without them, set the rule's option {instead}."
        )
    what = ""
    if isinstance(options, WeightOptions) and options.weight not in ("one", *SCORED):
        what, instead = f"weight={options.weight}", "weight=one"
    elif isinstance(options, NoveltyOptions) and options.unit == "tokens":
        what, instead = "unit=tokens", "unit=characters"
    if groups and what and not any(len(completion.token_ids) for group in groups for completion in group.completions):
        raise ConfigError(
            f"The vote rule {rule} needs token data for its option {what}, but these groups contain only text. "
            f"Pass groups that a training run stored, or change the option to {instead}."
        )
