"""Tests that docs/reference/settings.md is current and describes every setting."""

from __future__ import annotations

from quorum.orchestration.config_loader import registries
from scripts.settings_page import FOR_TESTS, page
from tests.unit.docs.pages import read_page


def test_settings_page_matches_the_schema() -> None:
    assert read_page("reference/settings.md") == page(), "run: python scripts/settings_page.py"


def test_every_plugin_option_has_a_description() -> None:
    silent = [
        f"{field} {name}: {option}"
        for field, registry in registries().items()
        for name, entry in registry.items()
        for option, known in entry.options.model_fields.items()
        if name not in FOR_TESTS and not known.description
    ]
    assert silent == []


def test_every_plugin_except_vllm_rejects_unknown_options() -> None:
    """The vLLM engine's options are checked against the installed vLLM instead."""
    entries = [named for registry in registries().values() for named in registry.items()]
    assert [name for name, entry in entries if entry.options.model_config.get("extra") != "forbid"] == ["vllm"]
