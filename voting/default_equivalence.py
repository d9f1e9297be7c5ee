"""Chooses the equivalence of voting settings that name none, for training and for votes outside a run."""

from __future__ import annotations

from collections.abc import Iterable

from quorum.configs.schema import VotingSection
from quorum.configs.sections import changed, given_settings
from quorum.registry import built_in_name

_VALUE_EXTRACTORS = (
    "auto",
    "boxed",
    "boxed_raw",
    "answer_tags",
    "final_answer",
    "last_number",
    "regex",
    "json_field",
    "chain",
)
"""The extractors whose answers can be numbers or formulas."""


def default_equivalence(
    section: VotingSection, extractors: Iterable[str | None] = (), *, stop_decided: bool = False
) -> str:
    """Return "value", or "exact" if the answers cannot be numbers or a setting needs them compared as text.

    Args:
        section: The voting settings.
        extractors: The extractor of each data source, or None for a source that uses the one in `section`.
        stop_decided: The setting `rollout.stop_decided`.
    """
    names = {name or section.extractor.name for name in extractors} or {section.extractor.name}
    has_values = any(built_in_name("extractor", name) in _VALUE_EXTRACTORS for name in names)
    needs_text = stop_decided or built_in_name("labels", section.labels.name) == "remembered"
    return "value" if has_values and not needs_text else "exact"


def names_equivalence(section: VotingSection) -> bool:
    """Return whether the user, a preset or a stored run has named the equivalence."""
    return "equivalence.name" in given_settings(section)


def with_default_equivalence(section: VotingSection) -> VotingSection:
    """Return the settings with the default equivalence for their extractor and labels, whichever they had before."""
    return changed(section, {"equivalence.name": default_equivalence(section)})
