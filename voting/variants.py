"""Overrides voting settings with a rule name and flat options, for `vote(...)` and `quorum vote`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from quorum.configs.schema import Plugin, VotingSection
from quorum.configs.validation import describe, unknown_name
from quorum.errors import ConfigError, nearest

from .default_equivalence import names_equivalence, with_default_equivalence
from .resolve import check
from .rules import VOTE_RULES

SECTIONS = ("elect", "batch", "train")
"""The parts of the `voting` configuration whose fields `vote` accepts as plain keyword arguments.

For example, `vote(groups, min_agreement=0.5)` sets `voting.elect.min_agreement`.
"""
PLUGINS = ("extractor", "equivalence", "labels")
"""The voting settings that select a plug-in by name, as in `equivalence=math_verify`.

An option of the selected plug-in is set with a dotted name, as in `equivalence.strict=false`.
"""


def variant(section: VotingSection, rule: str | None = None, options: Mapping[str, Any] | None = None) -> VotingSection:
    """Return a copy of the voting settings with another vote rule or with some values changed.

    A key in `options` can be a dotted path, such as `elect.denominator`, `gate.max_agreement` or
    `equivalence.float_rounding`. It can also be a plain name, such as `min_agreement`. A plain name refers to the first
    of the following that has this name:

    - An option of the vote rule.
    - One of the settings `extractor`, `equivalence`, `labels` and `truncated`.
    - A field of `voting.elect`, `voting.batch` or `voting.train`.

    Args:
        section: The settings to start from.
        rule: The name of the vote rule to switch to. The new rule starts from its default options. None keeps the
            current rule and options.
        options: The values to change, by option name.

    Raises:
        ConfigError: A name is unknown, a value is invalid or settings conflict. The error suggests similar names.

    Example:
        >>> made = variant(VotingSection(), "soft", {"min_agreement": 0.5, "denominator": "all"})
        >>> made.rule.options, made.elect.min_agreement, made.elect.denominator
        ({'denominator': 'all'}, 0.5, 'all')
    """
    return with_options(section, section.model_dump(), rule, options)


def with_options(
    base: VotingSection, tree: dict[str, Any], rule: str | None, options: Mapping[str, Any] | None
) -> VotingSection:
    """Return validated voting settings, built from the dictionary `tree` with a new vote rule and changed values.

    `rule` is the name of the new rule, or None to keep the current one. `options` maps setting names to new values.
    `base` is the section that `tree` came from.
    """
    if rule is not None:
        tree["rule"] = {"name": rule, "options": {}}
    name = tree["rule"]["name"]
    if name not in VOTE_RULES:
        raise ConfigError(unknown_name(name, VOTE_RULES))
    places = _option_paths(VOTE_RULES[name].options.model_fields)
    problems = []
    for key, value in sorted((options or {}).items(), key=lambda item: item[0] not in PLUGINS):
        plugin, _, option = key.partition(".")
        if option and plugin in (*PLUGINS, "rule"):
            tree = _set_path(tree, (plugin, "options", option), value)
        elif key in places:
            tree = _set_path(tree, places[key], _plugin(value) if key in PLUGINS else value)
        else:
            problems.append(_unknown_option_message(key, name, places))
    if problems:
        raise ConfigError(problems)
    try:
        made = VotingSection.model_validate(tree).hiding_stop(base.hidden_stop).with_tools(base.has_tools)
    except ValidationError as error:
        raise ConfigError(describe(error, prefix=("voting",))) from error
    if not names_equivalence(base) and "equivalence" not in (options or {}):
        made = with_default_equivalence(made)
    if problems := check(made):
        raise ConfigError(problems)
    return made


def _option_paths(own: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Map each keyword that `vote` accepts to its path in the voting settings.

    For example, "min_agreement" maps to ("elect", "min_agreement"). `own` lists the names of the vote rule's options.
    """
    annotations: dict[str, Any] = {name: VotingSection.model_fields[name].annotation for name in (*SECTIONS, "gate")}
    fields = [(section, name) for section, annotation in annotations.items() for name in annotation.model_fields]
    return {
        **{f"{section}.{name}": (section, name) for section, name in fields},
        **{name: (section, name) for section, name in fields if section in SECTIONS},
        **{name: (name,) for name in (*PLUGINS, "truncated")},
        **{name: ("rule", "options", name) for name in own},
    }


def _set_path(tree: Mapping[str, Any], place: Sequence[str], value: Any) -> dict[str, Any]:
    """Return a copy of a nested mapping in which the entry at the path `place` is set to `value`."""
    name, *inner = place
    return {**tree, name: _set_path(tree[name], inner, value) if inner else value}


def _plugin(value: Any) -> dict[str, Any]:
    if isinstance(value, Plugin):
        return value.model_dump()
    return {"options": {}, **value} if isinstance(value, Mapping) else {"name": value, "options": {}}


def _unknown_option_message(key: str, rule: str, places: Mapping[str, tuple[str, ...]]) -> str:
    guess = nearest(key, [name for name in places if ("." in name) == ("." in key)])
    hint = f"; did you mean {guess}?" if guess else ""
    own = [name for name, place in places.items() if place[0] == "rule"]
    others = [name for name in places if name not in own and "." not in name]
    options = f"Options of rule {rule}: {', '.join(own)}" if own else f"Rule {rule} has no options"
    return f"Unknown option {key!r}{hint or '.'} {options}. Options for all rules: {', '.join(others)}."
