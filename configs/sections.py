"""Base classes, field types and helpers for the sections of the configuration."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from pathlib import Path
from typing import Annotated, Any, Literal, Self, TypeVar

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainSerializer,
    TypeAdapter,
    model_validator,
)

PositiveInt = Annotated[int, Field(ge=1)]
GroupSize = Annotated[int, Field(ge=1, le=4096)]
"""A number of completions for one prompt."""
WorkerCount = Annotated[int, Field(ge=1, le=16384)]
"""A number of processes or devices."""
NonNegativeInt = Annotated[int, Field(ge=0)]
PositiveFloat = Annotated[float, Field(gt=0)]
NonNegativeFloat = Annotated[float, Field(ge=0)]
Share = Annotated[float, Field(ge=0, le=1)]
Temperature = Annotated[float, Field(gt=0, le=2)]
"""A sampling temperature. vLLM rejects values above 2."""
UserPath = Annotated[str, AfterValidator(lambda path: str(Path(path).expanduser()) if path.startswith("~") else path)]
"""A path or a Hub name. A leading ~ expands to the home directory of the user who loads the configuration."""
EvalTemperature = Annotated[float, Field(ge=0, le=2)]


def _check_top_k(top_k: int) -> int:
    if top_k == 1:
        raise ValueError(
            "top_k=1 always picks the most likely token, so all completions of a prompt would be equal. Use 2 or more, "
            "or 0 for no limit. To evaluate with greedy decoding, set evaluation.temperature=0."
        )
    return max(top_k, 0)


_NULL_IS_ZERO = BeforeValidator(lambda value: 0 if value is None else value)
"""Reads null as 0, because TRL's configurations disable a sampling limit with null."""
TopK = Annotated[int, Field(ge=-1), _NULL_IS_ZERO, AfterValidator(_check_top_k)]
"""A limit for top-k sampling, where 0 means no limit. vLLM also accepts -1 for no limit, so -1 is read as 0."""
MinP = Annotated[float, Field(ge=0, lt=1), _NULL_IS_ZERO]


class Section(BaseModel):
    """Base class of all configuration sections. Instances are immutable and reject unknown keys."""

    model_config = ConfigDict(extra="forbid", frozen=True, use_attribute_docstrings=True, validate_default=True)

    @model_validator(mode="wrap")
    @classmethod
    def _name_plugins(cls, given: Any, validate: Callable[[Any], Self]) -> Self:
        """Fill in the default plug-in name if only options are given, as in `engine: {options: ...}`.

        Such a name counts as unset, so that Quorum may still choose it.
        """
        if not isinstance(given, dict):
            return validate(given)
        named = {}
        for name, field in cls.model_fields.items():
            plugin = given.get(name)
            if isinstance(plugin, dict) and "name" not in plugin and isinstance(field.default, Plugin):
                named[name] = {"name": field.default.name, **plugin}
        section = validate(given | named)
        for name in named:
            getattr(section, name).model_fields_set.discard("name")
        return section


AnySection = TypeVar("AnySection", bound=Section)


class Plugin(Section):
    """The name of a registered plug-in, together with its options."""

    name: str
    """Name under which the plug-in is registered."""
    options: dict[str, Any] = {}
    """Options of the plug-in. Before the run starts, they are checked against the options that the plug-in declares."""

    @model_validator(mode="before")
    @classmethod
    def _accept_bare_name(cls, value: Any) -> Any:
        """Accept a plug-in's name alone, so that `rule: majority` means `rule: {name: majority}`."""
        return {"name": value} if isinstance(value, str) else value


def _check_interval(steps: float) -> float:
    """Return a whole number as an integer, which is how stored configurations have it."""
    if 0 < steps < 1:
        raise ValueError("must be 0 or at least 1, because it counts steps")
    return int(steps) if steps == int(steps) else steps


StepInterval = Annotated[
    float,
    Field(ge=0, allow_inf_nan=False),
    AfterValidator(_check_interval),
    PlainSerializer(lambda steps: steps),  # The default would convert an integer back to a float.
]


class Ramp(Section):
    """A schedule for a value between 0 and 1, which moves from `start` to `end` over a range of training steps.

    The value is constant before and after that range. A plain number in the configuration gives a constant value.
    """

    start: Share
    """Value up to step `begin`."""
    end: Share
    """Value from step `begin` + `steps` onward."""
    steps: PositiveInt
    """Number of steps that the transition takes."""
    begin: NonNegativeInt = 0
    """Step at which the transition starts, counted from 0."""
    shape: Literal["linear", "cosine"] = "linear"
    """Interpolation between `start` and `end`. `cosine` changes slowly at both ends."""

    @model_validator(mode="before")
    @classmethod
    def _accept_number(cls, value: Any) -> Any:
        """Accept a plain number, such as `share: 0.1`, as a constant schedule."""
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        return {"start": value, "end": value, "steps": 1} if is_number else value

    @classmethod
    def constant(cls, share: float) -> Ramp:
        """Return a schedule with the same value at every step."""
        return cls(start=share, end=share, steps=1)

    @property
    def least(self) -> float:
        """The minimum value over all steps."""
        return min(self.start, self.end)

    @property
    def greatest(self) -> float:
        """The maximum value over all steps."""
        return max(self.start, self.end)

    def at(self, step: int) -> float:
        """Return the scheduled value at a step.

        Example:
            >>> ramp = Ramp(start=0.2, end=0.6, steps=10, begin=5)
            >>> [round(ramp.at(step), 3) for step in (0, 5, 10, 15, 99)]
            [0.2, 0.2, 0.4, 0.6, 0.6]
        """
        done = min(1.0, max(0.0, (step - self.begin) / self.steps))
        if done in (0.0, 1.0):
            return self.end if done else self.start
        if self.shape == "cosine":
            done = (1.0 - math.cos(math.pi * done)) / 2.0
        return self.start + (self.end - self.start) * done


def changed(section: AnySection, values: Mapping[str, Any]) -> AnySection:
    """Return a copy of `section` with some settings replaced, without validating the new values.

    `values` is keyed by dotted name, as in `changed(config, {"run.seed": 1})`.
    """
    for name, value in values.items():
        section = _with_value(section, name, value)
    return section


def _with_value(parent: Any, name: str, value: Any) -> Any:
    field, _, rest = name.partition(".")
    inner = _with_value(_child(parent, field), rest, value) if rest else value
    if isinstance(parent, tuple):
        return (*parent[: int(field)], inner, *parent[int(field) + 1 :])
    return parent.model_copy(update={field: inner})


def _child(parent: Any, field: str) -> Any:
    return parent[int(field)] if isinstance(parent, tuple) else getattr(parent, field)


def parse_setting(section: Section, name: str, value: Any) -> Any:
    """Convert the JSON value of the setting with this dotted name to the setting's type."""
    *parents, field = name.split(".")
    owner = reduce(_child, parents, section)
    kind: Any = type(owner).model_fields[field].annotation
    return TypeAdapter(kind).validate_python(value)


def without_settings(section: AnySection, names: Iterable[str]) -> AnySection:
    """Return a copy of `section` in which the settings with these dotted names are unset, and have their defaults."""
    for name in names:
        field, _, rest = name.partition(".")
        if rest:
            section = section.model_copy(update={field: without_settings(getattr(section, field), [rest])})
        else:
            section = section.model_copy(update={field: type(section).model_fields[field].default})
            section.model_fields_set.discard(field)
    return section


def merged(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two nested mappings recursively. Values from `theirs` take precedence.

    Example:
        >>> merged({"a": {"b": 1, "c": 2}}, {"a": {"b": 3}})
        {'a': {'b': 3, 'c': 2}}
    """
    both = {
        name: merged(ours[name], value)
        for name, value in theirs.items()
        if isinstance(value, Mapping) and isinstance(ours.get(name), Mapping)
    }
    return {**ours, **theirs, **both}


def given_settings(section: Section) -> frozenset[str]:
    """Return the dotted names of the settings to which a preset, a file or an override has given a value."""
    names = set(section.model_fields_set)
    for name in section.model_fields_set:
        if isinstance(inner := getattr(section, name), Section):
            names.update(f"{name}.{rest}" for rest in given_settings(inner))
    return frozenset(names)
