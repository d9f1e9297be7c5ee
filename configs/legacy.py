"""Keeps runs from earlier releases on their original answer extraction and prompt rendering.

The legacy implementations are selected by names that end in `_1`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

from .schema import DataSource, Plugin, RunConfig
from .sections import changed

EXTRACTION_VERSION = 4
"""Current version of answer extraction and prompt rendering. run.json stores it, and a missing value means 1.

Runs below version 2 extract answers as the first release did, and runs below version 3 render prompts as it did. Runs
below `SINGLE_FORMAT_VERSION` append the full suffix to every prompt.
"""
SINGLE_FORMAT_VERSION = 4
"""First version in which `data.prompt_suffix` adds no format instruction to a prompt that already has one."""
_EXTRACTORS = frozenset(
    ("answer_tags", "boxed", "chain", "choice", "final_answer", "json_field", "last_number", "reasoning_gym")
)
_TEMPLATES = frozenset(("auto", "never"))
_EQUIVALENCES = frozenset(("exact", "math_verify", "numeric", "reasoning_gym"))


def with_legacy_names(config: RunConfig, readers: int, overrides: Sequence[str] = ()) -> RunConfig:
    """Return the configuration with the legacy components that a run of version `readers` (from run.json) used.

    An extractor or equivalence that is set explicitly in `overrides` is left unchanged.
    """
    named = [text.partition("=")[0].strip() for text in overrides]
    kept = {field for field in ("voting.extractor", "voting.equivalence") if any(n.startswith(field) for n in named)}
    return _renamed(config, readers, lambda name, known: f"{name}_1" if name in known else name, kept)


def without_legacy_names(config: RunConfig, readers: int) -> RunConfig:
    """Undo `with_legacy_names` by removing the `_1` suffixes, so that stored and displayed names are the
    original ones."""
    return _renamed(config, readers, lambda name, known: one if (one := name.removesuffix("_1")) in known else name)


def _renamed(
    config: RunConfig, readers: int, rename: Callable[[str, frozenset[str]], str], kept: Collection[str] = ()
) -> RunConfig:
    def extractor(plugin: Plugin) -> Plugin:
        """Rename an extractor and, recursively, the members of a `chain` extractor."""
        options = plugin.options
        if plugin.name.removesuffix("_1") == "chain" and "of" in options:
            members = [extractor(Plugin.model_validate(member)).model_dump() for member in options["of"]]
            options = options | {"of": members}
        return plugin.model_copy(update={"name": rename(plugin.name, _EXTRACTORS), "options": options})

    def sources(given: Sequence[DataSource]) -> tuple[DataSource, ...]:
        named = [(one, one.extractor and rename(one.extractor, _EXTRACTORS)) for one in given]
        return tuple(one.model_copy(update={"extractor": name}) for one, name in named)

    values: dict[str, Any] = {}
    if readers < 2:
        values = {
            "voting.extractor": extractor(config.voting.extractor),
            "voting.equivalence.name": rename(config.voting.equivalence.name, _EQUIVALENCES),
            "data.train": sources(config.data.train),
            "evaluation.data": sources(config.evaluation.data),
        }
    if readers < 3:
        values["data.chat_template"] = rename(config.data.chat_template, _TEMPLATES)
    return changed(config, {name: one for name, one in values.items() if name.removesuffix(".name") not in kept})
