"""Applies the rules of a stored run (see `behavior.py`) to its configuration.

Old implementations have the suffix `_1`. For example, `boxed_1` is the old version of the answer extractor `boxed`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

from .behavior import CURRENT, Behavior
from .schema import DataSource, Plugin, RunConfig
from .sections import changed

_EXTRACTORS = frozenset(
    ("answer_tags", "boxed", "chain", "choice", "final_answer", "json_field", "last_number", "reasoning_gym")
)
_TEMPLATES = frozenset(("auto", "never"))
_EQUIVALENCES = frozenset(("exact", "math_verify", "numeric", "reasoning_gym"))


def with_legacy_names(config: RunConfig, behavior: Behavior, overrides: Sequence[str] = ()) -> RunConfig:
    """Return a configuration whose sections follow the rules of a stored run.

    Components that have changed since the first release get the suffix `_1`, so `boxed` becomes `boxed_1`. An extractor
    or equivalence check that the user sets in `overrides` keeps its name.
    """
    if not behavior.skips_by_default and not config.learner.skip.model_fields_set:
        config = changed(config, {"learner.skip.enabled": False})
    config = changed(config, {"voting": config.voting.with_behavior(behavior)})
    config = _with_legacy_inputs(config, behavior)
    named = [text.partition("=")[0].strip() for text in overrides]
    kept = {field for field in ("voting.extractor", "voting.equivalence") if any(n.startswith(field) for n in named)}
    return _renamed(config, behavior, lambda name, known: f"{name}_1" if name in known else name, kept)


def without_legacy_names(config: RunConfig, behavior: Behavior) -> RunConfig:
    """Remove the suffixes that `with_legacy_names` added, so that the extractor `boxed_1` becomes `boxed` again.

    A run stores its configuration without these suffixes.
    """
    config = _with_legacy_inputs(config, CURRENT)
    return _renamed(config, behavior, lambda name, known: one if (one := name.removesuffix("_1")) in known else name)


def without_solution_tags(plugin: Plugin) -> Plugin:
    """Return an extractor's settings for a run in which `auto` does not know `<solution>` tags."""
    if plugin.name == "auto":
        return Plugin(name="auto", options={"solution_tags": False} | plugin.options)
    if plugin.name.removesuffix("_1") == "chain" and "of" in plugin.options:
        members = [without_solution_tags(Plugin.model_validate(one)).model_dump() for one in plugin.options["of"]]
        return Plugin(name=plugin.name, options=plugin.options | {"of": members})
    return plugin


def _with_legacy_inputs(config: RunConfig, behavior: Behavior) -> RunConfig:
    columns = config.voting.columns
    config = config.with_sources(lambda source: source.with_behavior(behavior).hiding(columns))
    return changed(config, {"model": config.model.with_behavior(behavior)})


def _renamed(
    config: RunConfig, behavior: Behavior, rename: Callable[[str, frozenset[str]], str], kept: Collection[str] = ()
) -> RunConfig:
    def extractor(plugin: Plugin) -> Plugin:
        # A `chain` extractor holds other extractors, which are renamed too.
        options = plugin.options
        if plugin.name.removesuffix("_1") == "chain" and "of" in options:
            members = [extractor(Plugin.model_validate(member)).model_dump() for member in options["of"]]
            options = options | {"of": members}
        return plugin.model_copy(update={"name": rename(plugin.name, _EXTRACTORS), "options": options})

    def sources(given: Sequence[DataSource]) -> tuple[DataSource, ...]:
        named = [(one, one.extractor and rename(one.extractor, _EXTRACTORS)) for one in given]
        return tuple(one.model_copy(update={"extractor": name}) for one, name in named)

    values: dict[str, Any] = {}
    if not behavior.has_revised_extractors:
        values = {
            "voting.extractor": extractor(config.voting.extractor),
            "voting.equivalence.name": rename(config.voting.equivalence.name, _EQUIVALENCES),
            "data.train": sources(config.data.train),
            "evaluation.data": sources(config.evaluation.data),
        }
    if not behavior.has_revised_rendering:
        values["data.chat_template"] = rename(config.data.chat_template, _TEMPLATES)
    return changed(config, {name: one for name, one in values.items() if name.removesuffix(".name") not in kept})
