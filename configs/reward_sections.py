"""Settings for the user's reward functions, and for a verifier, which is a function that weights each vote."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from .sections import Section

VOTE, SELF_CERTAINTY = "vote", "self_certainty"
"""Names of the two built-in rewards that the setting `voting.rewards` can list besides the user's functions."""
VERIFIER, TOTAL = "verifier", "total"
"""Names in the metrics for the scores of `voting.verifier` and for the total reward."""


def is_file_source(source: str) -> bool:
    """Return whether the part of a function's name before the colon is the path of a file, and not a module."""
    return source.endswith(".py")


class RewardFunction(Section):
    """A Python function that scores completions. It has the signature of a reward function of TRL or verl."""

    function: str
    """The function, written as `module:function` or `PATH/file.py:function`. Both start at the working directory."""
    options: dict[str, Any] = {}
    """Extra keyword arguments for every call, like verl's `reward_kwargs`."""
    needs_label: bool | None = None
    """Whether the function needs the pseudo-label. If so, it is skipped when a prompt's vote selects no label. If
    unset, this is true for a function with a parameter named `solution`, `ground_truth` or `answer`.
    """
    label_template: Annotated[str, Field(pattern=r"\{label\}")] = "{label}"
    """The text that the function receives as the label, in which `{label}` stands for the answer. For example,
    `${label}$` suits a function that reads LaTeX only between dollar signs.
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

    @model_validator(mode="after")
    def _check_function(self) -> RewardFunction:
        module, _, name = self.function.rpartition(":")
        dotted = name if is_file_source(module) else f"{module}.{name}"
        if not self.is_built_in and not all(part.isidentifier() for part in dotted.split(".")):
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
        return self.function.rsplit(":", 1)[0]

    def with_absolute_path(self) -> Self:
        """Return these settings with the path of the function's file made absolute. A module's name is unchanged."""
        if not is_file_source(self.module):
            return self
        return self.model_copy(update={"function": str(Path(os.path.expanduser(self.function)).absolute())})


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
