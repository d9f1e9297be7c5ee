"""docs/settings.md says what the configuration is today, all of it."""

from __future__ import annotations

from quorum.orchestration.planning.registries import registries
from scripts.settings_page import FOR_TESTS, page
from tests.unit.docs.pages import read_page


def test_the_page_is_what_the_configuration_says() -> None:
    assert read_page("reference/settings.md") == page(), "run: python scripts/settings_page.py"


def test_every_option_says_what_it_is() -> None:
    silent = [
        f"{field} {name}: {option}"
        for field, registry in registries().items()
        for name, entry in registry.items()
        for option, known in entry.options.model_fields.items()
        if name not in FOR_TESTS and not known.description
    ]
    assert silent == []


def test_an_option_that_does_not_exist_is_refused_by_all_but_vllm() -> None:
    """Its own options are checked against the installed one."""
    entries = [named for registry in registries().values() for named in registry.items()]
    assert [name for name, entry in entries if entry.options.model_config.get("extra") != "forbid"] == ["vllm"]
