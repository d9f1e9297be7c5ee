"""Settings for the user's reward functions, and for a verifier, which is a function that weights each vote."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, JsonValue, field_validator, model_validator

from quorum.utils.trees import flattened

from .sections import Section

VOTE, SELF_CERTAINTY = "vote", "self_certainty"
"""Names of the two built-in rewards that the setting `voting.rewards` can list besides the user's functions."""
VERIFIER, TOTAL = "verifier", "total"
"""Names in the metrics for the scores of `voting.verifier` and for the total reward."""
OBJECT_PREFIX = "python:"
"""A function that is given as an object has this prefix in its name, in place of "module:"."""
LABEL_PARAMETERS = ("solution", "ground_truth", "answer")
"""The argument names under which a reward function receives the pseudo-label even if they have a default value."""
_GROUND_TRUTH = re.compile(
    r"(?:(?:correct|expected|final|gold|golden|gt|ref|reference|target|true)_)?"
    r"(?:answer|solution|label|ground_?truth)s?|(?:gold|gt|target|reference|expected|expected_output)s?"
)
_LABEL, _PARSED_LABEL = "{label}", "{label:json}"


def suggests_ground_truth(name: str) -> bool:
    """Return whether a parameter or a data column has a name that usually stands for the ground truth.

    Example:
        >>> [suggests_ground_truth(name) for name in ("labels", "info.Gold Answer", "target_language")]
        [True, True, False]
    """
    return bool(_GROUND_TRUTH.fullmatch(re.sub(r"[ -]+", "_", name.rpartition(".")[2].strip().casefold())))


def fill_template(template: JsonValue, label: str) -> Any:
    """Return the value that a function with the `label_template` `template` receives for the answer `label`."""
    if isinstance(template, dict):
        return {key: fill_template(value, label) for key, value in template.items()}
    if isinstance(template, list):
        return [fill_template(value, label) for value in template]
    if template == _PARSED_LABEL:
        try:
            return label if (value := json.loads(label)) is None else value
        except (ValueError, RecursionError):
            return label
    return template.replace(_LABEL, label) if isinstance(template, str) else template


def is_file_source(source: str) -> bool:
    """Return whether the part of a function's name before the colon is the path of a file, and not a module."""
    return source.endswith(".py")


def is_function_address(address: str) -> bool:
    """Return whether a text has the form `module:function` or `file.py:function`."""
    source, _, name = address.rpartition(":")
    dotted = name if is_file_source(source) else f"{source}.{name}"
    return all(part.isidentifier() for part in dotted.split("."))


def source_of(address: str) -> str:
    """Return the name of the module, or the path of the file, in a function's address."""
    return address.rsplit(":", 1)[0]


def absolute_address(address: str) -> str:
    """Make the path in `file.py:function` absolute. An address with a module's name is returned unchanged."""
    return str(Path(os.path.expanduser(address)).absolute()) if is_file_source(source_of(address)) else address


class RewardFunction(Section):
    """A Python function that scores completions. It has the signature of a reward function of TRL or verl."""

    function: str
    """The function, written as `module:function` or `PATH/file.py:function`. Both start at the working directory."""
    options: dict[str, Any] = {}
    """Extra keyword arguments for every call, like verl's `reward_kwargs`."""
    needs_label: bool | str | None = None
    """Whether the function needs the pseudo-label, or the name of the argument that receives it. Such a function is
    skipped when a prompt's vote selects no label. If unset, this is true for a function with a parameter such as
    `solution`, `ground_truth`, `answer` or `label`.
    """
    label_template: JsonValue = _LABEL
    """The text, list or mapping that the function receives as the label, in which `{label}` stands for the answer. For
    example, `${label}$` suits a function that reads LaTeX only between dollar signs. The value `{label:json}` stands
    for the answer as a number, list or dictionary, if the answer is valid JSON.
    """
    format: Literal["auto", "chat", "text"] = "auto"
    """Whether a TRL reward function receives prompts and completions as chat messages or as strings. `auto` follows the
    type annotation of the function's `completions` parameter. If that has no annotation, `auto` passes chat messages
    when the run uses a chat template.
    """

    @model_validator(mode="before")
    @classmethod
    def _accept_bare_name(cls, value: Any) -> Any:
        return {"function": value} if isinstance(value, str) else value

    @field_validator("needs_label")
    @classmethod
    def _read_boolean_words(cls, value: bool | str | None) -> bool | str | None:
        if value == "":
            raise ValueError("the value is empty. Give true, false or the name of the argument that takes the label.")
        words = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)
        return words.get(str(value).lower(), value)

    @field_validator("label_template")
    @classmethod
    def _check_template(cls, template: JsonValue) -> JsonValue:
        if not any(isinstance(one, str) and (_LABEL in one or one == _PARSED_LABEL) for _, one in flattened(template)):
            raise ValueError(
                f'{template!r} has no place for the label. Put "{_LABEL}" into a string, or use "{_PARSED_LABEL}" as a '
                "whole value. YAML needs the quotes."
            )
        return template

    @model_validator(mode="after")
    def _check_function(self) -> RewardFunction:
        if not self.is_built_in and not is_function_address(self.function):
            raise ValueError(
                f"{self.function!r} is not of the form module:function or file.py:function. For the function `score` "
                f"in the file my/rewards.py, write my/rewards.py:score. voting.rewards also accepts {VOTE} and "
                f"{SELF_CERTAINTY}."
            )
        return self

    @property
    def is_built_in(self) -> bool:
        return False

    @property
    def module(self) -> str:
        """The name of the module, or the path of the file, that defines the function."""
        return source_of(self.function)

    @property
    def display_name(self) -> str:
        """The function's name in messages. Of a path, only the file's name is shown."""
        return Path(self.function.removeprefix(OBJECT_PREFIX)).name

    def with_absolute_path(self) -> Self:
        """Return these settings with the path of the function's file made absolute. A module's name is unchanged."""
        if not is_file_source(self.module):
            return self
        return self.model_copy(update={"function": absolute_address(self.function)})


class RewardTerm(RewardFunction):
    """One term of the weighted sum that gives a completion's reward."""

    function: str
    """A reward function as `module:function` or `PATH/file.py:function`, or a built-in term. `vote` is the reward of
    `voting.rule`. `self_certainty` is the policy's confidence in the completion, which costs one extra forward pass in
    the learner.
    """
    weight: Annotated[float, Field(allow_inf_nan=False)] = 1.0
    """The factor by which the term is multiplied. A term with weight 0 is only logged."""
    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9_]+$")] | None = None
    """Name under which this reward is logged, as the metric `reward/NAME_mean`. None uses the function's name. The
    built-in rewards cannot be renamed.
    """

    @property
    def is_built_in(self) -> bool:
        return self.function in (VOTE, SELF_CERTAINTY)

    @property
    def key(self) -> str:
        """The name under which the term's values are stored and logged."""
        own = self.function.replace(":", ".").rpartition(".")[2]
        return own if self.is_built_in else self.name or own
