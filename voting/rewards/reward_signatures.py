"""Reads the signature of a reward function: its calling convention, and which parameters receive the pseudo-label."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

from quorum.configs.reward_sections import LABEL_PARAMETERS, RewardFunction, suggests_ground_truth

Function = Callable[..., Any]

TRL = ("prompts", "completions", "completion_ids", "log_extra", "log_metric", *LABEL_PARAMETERS)
VERL = ("data_source", "solution_str", "ground_truth", "extra_info")
VERL_BATCH = ("data_sources", "solution_strs", "ground_truths", "extra_infos")
NO_TRAINER_STATE = (
    "TRL's argument 'trainer_state', which is not available because groups can be scored before their training step is "
    "known. Make the function work without it."
)


def parameters_of(function: Function) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function, except those to which `functools.partial` has given a value.

    The mapping is empty if Python cannot determine the parameters.
    """
    try:
        parameters = inspect.signature(function).parameters
    except (TypeError, ValueError):
        return {}
    return {name: parameter for name, parameter in parameters.items() if name not in _bound_names(function)}


def _bound_names(function: Function) -> Collection[str]:
    return function.keywords if isinstance(function, partial) else ()


def _takes_any_keyword(function: Function) -> bool:
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters_of(function).values())


def accepted(function: Function, arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments that `function` accepts, except those that `functools.partial` has already set."""
    names = arguments.keys() - _bound_names(function) if _takes_any_keyword(function) else parameters_of(function)
    return {name: value for name, value in arguments.items() if name in names}


def convention_of(function: Function) -> tuple[str, ...]:
    """Return the arguments of the function's calling convention: TRL, VERL, VERL_BATCH, or () if none fits."""
    marks = {"completions": TRL, "completion_ids": TRL, "solution_str": VERL, "solution_strs": VERL_BATCH}
    parameters = parameters_of(function)
    return next((convention for name, convention in marks.items() if name in parameters), ())


def _given_names(function: Function, columns: Collection[str]) -> list[str]:
    convention = convention_of(function)
    return [*convention, *(name.partition(".")[0] for name in columns if convention == TRL)]


def unfilled_parameters(function: Function, settings: RewardFunction, columns: Collection[str]) -> dict[str, bool]:
    """Return {name: whether it is required} for each parameter that no convention, data column or option fills."""
    given = {*_given_names(function, columns), *settings.options}
    return {
        name: parameter.default is parameter.empty
        for name, parameter in parameters_of(function).items()
        if name not in given and parameter.kind not in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL)
    }


def own_label_names(function: Function, settings: RewardFunction, columns: Collection[str]) -> list[str]:
    """Return the arguments that receive the pseudo-label, besides those of the function's calling convention."""
    if isinstance(settings.needs_label, str):
        return [settings.needs_label]
    unfilled = unfilled_parameters(function, settings, columns)
    return [name for name, is_required in unfilled.items() if is_required and suggests_ground_truth(name)]


def label_read_from_kwargs(function: Function) -> str | None:
    """Guess whether a reward function reads the label from its `**kwargs`, and return the key that it uses, or None.

    The guess is based on finding a string such as "solution" in the function's code. A trial call would not reveal
    `kwargs.get("solution")`, which raises no error.
    """
    inner = inspect.unwrap(function.func if isinstance(function, partial) else function)
    code = getattr(inner if inspect.isroutine(inner) else type(inner).__call__, "__code__", None)
    constants = code.co_consts if code and _takes_any_keyword(function) else ()
    return next((name for name in usual_label_names(function) if name in constants), None)


def usual_label_names(function: Function) -> list[str]:
    """Return the names under which a function of this calling convention usually expects the ground truth."""
    names = ("ground_truths",) if convention_of(function) == VERL_BATCH else LABEL_PARAMETERS
    return [name for name in names if name not in _bound_names(function)]


def missing_input_advice(function: Function, name: str) -> str:
    """Say how to supply the argument or data field `name`, without ever suggesting to pass the ground truth."""
    if convention_of(function) == TRL:
        label, column = f"set the term's `needs_label` to {name}", "list it in voting.columns"
    else:
        label = f"read the argument {convention_of(function)[2]} instead"
        column = f"list {name} or extra_info.{name} in voting.columns and read it from {convention_of(function)[3]}"
    advice = f"If {name!r} stands for the ground truth, {label}, so that the function gets the pseudo-label."
    return advice if suggests_ground_truth(name) else f"{advice} If it is data that reveals no answer, {column}."


def signature_problem(function: Function, settings: RewardFunction, columns: Collection[str]) -> str | None:
    """Explain why a reward function cannot be called, or return None if it can. `columns` is `voting.columns`."""
    parameters, labels = parameters_of(function), own_label_names(function, settings, columns)
    if not convention_of(function):
        return (
            f"has the parameters ({', '.join(parameters)}), which match neither TRL's signature (completions, "
            f"**kwargs) nor verl's ({', '.join(VERL)}, or their plurals). Rename its parameters. If it creates a "
            "reward function, call it in your own module and name the result."
        )
    for name, parameter in parameters.items():
        if parameter.kind is parameter.POSITIONAL_ONLY and parameter.default is parameter.empty:
            return f"takes the argument {name!r} only by position, but receives keywords. Remove the `/` after it."
    for name, is_required in unfilled_parameters(function, settings, columns).items():
        if is_required and name == "trainer_state":
            return f"requires {NO_TRAINER_STATE}"
        if is_required and name not in labels:
            return (
                f"requires the argument {name!r}, but receives only these keyword arguments: "
                f"{', '.join(_given_names(function, columns))}. {missing_input_advice(function, name)} Give a constant "
                "in the term's `options`."
            )
    for field, names in (("options", settings.options), ("needs_label", labels)):
        unknown = sorted(set(names) - {*parameters, *_bound_names(function)})
        if unknown and not _takes_any_keyword(function):
            return f"has no parameter {unknown[0]!r}. Remove that name from the term's `{field}`."
    return None
