"""Turns validation errors into messages that give the dotted setting name, the invalid value and a suggested fix."""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from pydantic import BaseModel, ValidationError

from quorum.errors import ConfigError, nearest
from quorum.registry import Options, Registry
from quorum.utils.trees import flattened

from .aliases import translate_foreign_name
from .schema import Plugin, RunConfig
from .spelling import intended_name

_MAX_SHOWN = 60
"""Maximum number of characters of an invalid value that an error message quotes."""
_HOW_TO_SET = {
    **dict.fromkeys(("model", "model.path"), ". Set model.path, or pass --model NAME."),
    **dict.fromkeys(("data", "data.train"), ". Set data.train.0.path, or pass --data FILE."),
}
"""The advice for a missing setting that has a command-line option."""


def dotted(location: Iterable[str | int]) -> str:
    """Join the parts of a setting's path with dots: `("data", "train", 0, "path")` becomes `data.train.0.path`."""
    return ".".join(str(part) for part in location)


def field_names(model: type[BaseModel] = RunConfig, prefix: str = "") -> Iterator[str]:
    """Yield the dotted name of every section and setting in the schema. A section comes before its settings.

    The settings of a list item are named with the index 0, as in `data.train.0.path`.
    """
    for name, field in model.model_fields.items():
        yield prefix + name
        section, is_list = _section_of(field.annotation)
        if section is not None:
            yield from field_names(section, f"{prefix}{name}.{'0.' if is_list else ''}")


def section_at(location: Sequence[str | int], root: type[BaseModel] = RunConfig) -> type[BaseModel] | None:
    """Return the class of the configuration section at a path such as ("learner", "kl"), starting from `root`.

    Return None if the path does not lead to a section.
    """
    model = root
    is_key = False  # whether the next part is a list index or a mapping key
    for part in location:
        if isinstance(part, int) or is_key:
            is_key = False
            continue
        field = model.model_fields.get(part)
        section, is_key = _section_of(field.annotation) if field else (None, False)
        if section is None:
            return None
        model = section
    return model


def describe(
    error: ValidationError,
    *,
    prefix: tuple[str, ...] = (),
    root: type[BaseModel] | None = RunConfig,
    only: Callable[[Any], bool] = lambda detail: True,
) -> list[str]:
    """Convert a pydantic validation error into one-line messages that name the setting, the value and the fix.

    Args:
        error: The error that pydantic raised.
        prefix: Location of the validated value within the configuration.
        root: The model that was validated, used to suggest valid keys. None if it is unknown.
        only: A filter that selects which of pydantic's error details to describe.
    """
    lines: list[str] = []
    for detail in filter(only, error.errors(include_url=False)):
        location, kind, text = (*prefix, *detail["loc"]), detail["type"], detail["msg"]
        name = dotted(location)
        if kind == "extra_forbidden":
            theirs = _translated(name, detail["input"]) if root is RunConfig else []
            lines += theirs or [f"{name}: unknown key{_suggest_key(location, prefix, root)}"]
        elif kind == "missing":
            lines.append(f"{name}: missing{_description_suffix(location)}{_HOW_TO_SET.get(name, '')}")
        elif kind == "value_error":
            messages = text.removeprefix("Value error, ").splitlines()
            lines += [f"{name}: {line}" if name else line for line in messages]
        elif kind in ("tuple_type", "list_type", "model_type", "model_attributes_type"):
            lines.append(f"{name}: expected {_shape(location, detail)}, got {_shown(detail['input'])}")
        elif not _is_side_effect(detail, error):
            lines.append(f"{name}: {text[:1].lower()}{text[1:]}, got {_shown(detail['input'])}")
    return lines


def check_plugin(plugin: Plugin, registry: Registry, location: str) -> list[str]:
    """Return error messages for an unknown plug-in name or invalid plug-in options. The list is empty if all is well.

    `location` is the setting that selects the plug-in, such as "voting.rule".
    """
    entry = registry.get(plugin.name)
    if entry is None:
        return [f"{location}.name: {unknown_name(plugin.name, registry)}"]
    try:
        entry.options.model_validate(plugin.options)
    except ValidationError as error:
        return describe(error, prefix=(*location.split("."), "options"), root=entry.options)
    return []


def unknown_name(name: str, registry: Mapping[str, object]) -> str:
    """Return an error message for an unknown plug-in name, with the closest name and a list of valid ones."""
    guess = nearest(name, registry)
    hint = f"; did you mean {guess!r}?" if guess else ""
    return f"no plug-in is called {name!r}{hint} (known: {', '.join(sorted(registry))})"


def _section_of(annotation: Any) -> tuple[type[BaseModel] | None, bool]:
    """Find the configuration section class in a field's type annotation.

    Return (that class or None, whether the field holds a collection of sections). For example, `tuple[DataSource, ...]`
    gives (DataSource, True).
    """
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation, False
    for argument in typing.get_args(annotation):
        section, _ = _section_of(argument)
        if section is not None:
            return section, typing.get_origin(annotation) in (tuple, list, dict)
    return None, False


# These command-line options match no single Quorum setting. Each value says what to write instead.
_NO_SETTINGS = {
    "config": "only the file name, without an option",
    "config_file": "only the file name, without an option",
    "data": "data.train.0.path=FILE for training prompts, or evaluation.data.0.path=FILE for held-out prompts",
    "resume_from_checkpoint": "--resume RUN",
    "load_checkpoint": "--resume RUN",
}


def suggest_override_syntax(word: str) -> str:
    """Return a hint such as "write run.seed=1" for a command-line argument in another tool's syntax.

    `word` is the argument, such as `--run.seed=1` or Hydra's `+run.seed=1`. The hint is empty if the argument matches
    no setting.
    """
    typed, equals, value = word.lstrip("+-").partition("=")
    name = typed.replace("-", "_")
    if word.startswith("-") and name in _NO_SETTINGS:
        return f"write {_NO_SETTINGS[name]}"
    ours = name if "." in name and section_at(name.split(".")[:1]) else _guess_setting(name)
    shown = value if equals else "VALUE"
    return f"write {translate_foreign_name(ours) or ours}={shown}" if ours else ""


def _guess_setting(name: str) -> str | None:
    """Return the Quorum setting that an unknown `name` probably means, or None.

    `name` may be another trainer's setting, or a Quorum setting written without its section or in the wrong one.
    """
    leaf, scope = name.rpartition(".")[2], _scope_of(name)
    alike = [field for field in field_names() if field.count(".") == 1 and field.endswith(f".{leaf}")]
    section = intended_name(name.split(".")[-2], RunConfig.model_fields) if "." in name else None
    usual = [field for field in alike if len(alike) == 1 or "." not in name or field.startswith("rollout.")]
    in_section = [field for field in alike if field == f"{section}.{leaf}"]
    guess = translate_foreign_name(name) or next(iter(in_section + usual + (alike if scope else [])), None)
    if guess is None or guess.startswith(scope):
        return guess
    counterpart = f"{scope}.{guess.rpartition('.')[2]}"
    return counterpart if counterpart in field_names() else None


def _scope_of(name: str) -> str:
    """Return the Quorum section in which to look for the unknown setting `name`, or "" to look in all sections.

    For example, verl's `val_kwargs.n` gives "evaluation", so that no training setting is suggested for it.
    """
    parent = ["0" if part.isdigit() else part for part in name.split(".")[:-1]]
    if len(parent) > 1 and ".".join(parent[:2]) in field_names():
        return ".".join(parent) if "0" in parent else ".".join(parent[:2])
    if any(part.startswith(("eval", "val")) for part in parent):
        return "evaluation"
    return "learner.critic" if "critic" in parent else ""


def _translated(name: str, value: object) -> list[str]:
    """Return "did you mean" messages for the settings in an unknown section, which may come from another trainer.

    `name` is the section's name and `value` is its content. The list is empty if no setting has a Quorum equivalent.
    """
    if not isinstance(value, dict):
        return []
    inside = [setting for setting, _ in flattened(value, name)]
    known = {one: ours for one in inside if (ours := _guess_setting(one))}
    lines = [f"{one}: unknown key; did you mean {ours}?" for one, ours in known.items()]
    if lines and len(known) < len(inside):
        lines.append(f"{name}: unknown key; {len(inside) - len(known)} more settings in it are not known here")
    return lines


def _suggest_key(location: Sequence[str | int], prefix: tuple[str, ...], root: type[BaseModel] | None) -> str:
    """Return a hint for the unknown setting at the path `location`, such as "; did you mean run.seed?".

    `root` is the class that was validated, and `prefix` is the part of `location` that leads to it.
    """
    parent, key = location[:-1], str(location[-1])
    siblings = section_at(location[len(prefix) : -1], root) if root is not None else None
    own = list(siblings.model_fields) if siblings else []
    name, close, elsewhere = dotted(location), None, []
    if root is RunConfig and (not parent or translate_foreign_name(name)):
        close = _guess_setting(name)
    if close is None and (guess := intended_name(key, own)):
        close = dotted((*parent, guess))
    if close is None and root is RunConfig:
        elsewhere = _named_alike(key)
        # A specific name, such as `learning_rate`, means the same setting even if it is in the wrong section.
        if len(elsewhere) == 1 and "_" in key and elsewhere[0].count(".") == 1 and not _scope_of(name):
            close = elsewhere[0]
    if close:
        return f"; did you mean {close}?"
    if not own:
        return " (it has no options). Remove it."
    if prefix[-1:] == ("options",):
        return f"; there is no such setting (known: {', '.join(sorted(own))}). Remove it."
    similar = f". A similar name exists in another section, where its effect may differ: {', '.join(elsewhere)}"
    return f"; there is no such setting (known: {', '.join(sorted(own))}){similar if elsewhere else ''}"


def _named_alike(key: str) -> list[str]:
    """Return the dotted names of the settings called `key` in any section, allowing for a typo in `key`.

    If the matches are nested to different depths, only the shallowest are returned.
    """
    # Requiring the same first letter keeps unrelated words apart, such as `dropout` and `rollout`.
    fields = [field for field in field_names() if field.rpartition(".")[2][:1] == key[:1].lower()]
    leaf = intended_name(key, {field.rpartition(".")[2] for field in fields})
    found = [field for field in fields if field.rpartition(".")[2] == leaf]
    return [field for field in found if field.count(".") == min(other.count(".") for other in found)]


def _description_suffix(location: Sequence[str | int]) -> str:
    section = section_at(location[:-1])
    field = section.model_fields.get(str(location[-1])) if section else None
    return f" ({field.description.rstrip('.')})" if field and field.description else ""


def _shape(location: Sequence[str | int], detail: Any) -> str:
    """Describe the form that a setting expects, such as "a list, as in [x]", after the user gave a single value."""
    section = section_at(location)
    fields = list(section.model_fields) if section else []
    if detail["type"] in ("tuple_type", "list_type"):
        one = str(detail["input"])
        return f"a list, as in [{{{fields[0]}: {one}}}]" if fields else f"a list, as in [{one}]"
    return "a section with fields" + (f" ({', '.join(fields)})" if fields else "")


def _is_side_effect(detail: Any, error: ValidationError) -> bool:
    """Return whether `detail` reports a list as too short only because pydantic rejected the list's items."""
    location = detail["loc"]
    return detail["type"] == "too_short" and any(
        len(other["loc"]) > len(location) and other["loc"][: len(location)] == location for other in error.errors()
    )


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _MAX_SHOWN else text[: _MAX_SHOWN - 3] + "..."


def choose(registry: Registry, plugin: Plugin, location: str) -> tuple[Any, Options]:
    """Look up a configured plug-in and return (its implementation, its validated options).

    Raises ConfigError for an unknown name or invalid options. `location` is the dotted setting name for the message.
    """
    problems = check_plugin(plugin, registry, location)
    if problems:
        raise ConfigError(problems)
    entry = registry[plugin.name]
    return entry.target, entry.options.model_validate(plugin.options)
