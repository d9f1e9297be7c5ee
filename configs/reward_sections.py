"""Settings for the user's reward functions, and for a verifier, which is a function that weights each vote."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from .sections import Section

VOTE, SELF_CERTAINTY = "vote", "self_certainty"
"""Names of the two built-in rewards that the setting `voting.rewards` can list besides the user's functions."""
VERIFIER, TOTAL = "verifier", "total"
"""Names in the metrics for the scores of `voting.verifier` and for the total reward."""


class RewardFunction(Section):
    """A Python function that scores completions. It has the signature of a reward function of TRL or verl."""

    function: str
    """The function, written as `module:function`. The module can be in the working directory."""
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
        module, _, name = self.function.partition(":")
        if not self.is_built_in and not all(part.isidentifier() for part in f"{module}.{name}".split(".")):
            raise ValueError(
                f"{self.function!r} is not of the form module:function. For the function `score` in the file "
                f"my/rewards.py, write my.rewards:score. voting.rewards also accepts {VOTE} and {SELF_CERTAINTY}."
            )
        return self

    @property
    def is_built_in(self) -> bool:
        return False

    @property
    def module(self) -> str:
        return self.function.partition(":")[0]


class RewardTerm(RewardFunction):
    """One term of the weighted sum that gives a completion's reward."""

    function: str
    """A reward function as `module:function`, or a built-in term. `vote` is the reward of `voting.rule`.
    `self_certainty` is the policy's confidence in the completion, which costs one extra forward pass in the learner.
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
