"""Tests that the command line, presets, Python API and upgrading pages match the code."""

from __future__ import annotations

import inspect
import pkgutil
import re
from enum import Enum

import pytest

import quorum
import quorum.voting
from quorum.configs.aliases import ALIASES
from quorum.configs.load import preset_names
from scripts import cli_page, model_table, presets_page
from tests.unit.docs.pages import read_page

API_ROWS = re.findall(r"^\| `(quorum\.[\w.]+)` \|([^|]*)\|", read_page("reference/python-api.md"), re.MULTILINE)


def parameters_of(target) -> list[str]:
    """Return the parameters of a function or class as the API page writes them, without annotations."""
    words: list[str] = []
    for name, parameter in inspect.signature(target).parameters.items():
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        default = parameter.default
        if default is parameter.empty:
            words.append(f"**{name}" if parameter.kind is parameter.VAR_KEYWORD else name)
        elif isinstance(default, Enum):
            words.append(f"{name}={type(default).__name__}.{default.name}")
        else:
            words.append(f"{name}={default.__name__ if isinstance(default, type) else repr(default)}")
    return words


def test_cli_page_is_up_to_date() -> None:
    assert read_page("reference/cli.md") == cli_page.page(), "run: python scripts/cli_page.py"


def test_presets_page_is_up_to_date_and_describes_every_preset_for_users() -> None:
    page = read_page("reference/presets.md")
    assert page == presets_page.page(), "run: python scripts/presets_page.py"
    described = " ".join(re.findall(r"^\| (.*) \| \w.*\. \|$", page, re.MULTILINE))
    shown = re.findall(r"presets/(\S+)\.yaml", described)
    assert shown[0] == "guessing"
    assert sorted([*shown, "bench", "eval", "mini/base", "paper/base"]) == preset_names()


def test_api_page_names_import_and_include_every_export() -> None:
    listed = [pkgutil.resolve_name(name) for name, _ in API_ROWS]
    exports = [(module, name) for module in (quorum, quorum.voting) for name in module.__all__]
    assert [name for module, name in exports if not any(getattr(module, name) is one for one in listed)] == []


def test_api_page_signatures_match_the_code() -> None:
    signatures = {name: cell.strip(" `")[1:-1] for name, cell in API_ROWS if cell.startswith(" `(")}
    assert len(signatures) > 30
    for name, documented in signatures.items():
        actual = ", ".join(parameters_of(pkgutil.resolve_name(name)))
        if documented.endswith("..."):
            assert actual.startswith(documented.removesuffix("...")), name
        else:
            assert actual == documented, name


def test_api_page_gives_the_base_class_of_each_error() -> None:
    bases = {name: cell.strip() for name, cell in API_ROWS if name.startswith("quorum.errors.")}
    assert len(bases) > 15
    assert {name: pkgutil.resolve_name(name).__base__.__name__ for name in bases} == bases


def test_upgrading_page_lists_every_alias() -> None:
    page = read_page("reference/upgrading.md")
    for name, alias in ALIASES.items():
        section, dot, _ = name.rpartition(".")
        assert f"| `{name}` | {section}{dot}{alias} |" in page


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("model", model_table.MODELS)
def test_table_of_large_models_is_up_to_date(model: str) -> None:
    assert model_table.row(model) in model_table.PAGE.read_text("utf-8"), "run: python scripts/model_table.py"
