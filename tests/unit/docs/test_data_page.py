"""Tests that the how-to pages list exactly the public data sets and paper presets that exist."""

from __future__ import annotations

import re

from quorum.configs.load import preset_names
from quorum.data.prepare.catalog import CATALOG
from tests.unit.docs.pages import read_page


def test_data_page_lists_every_public_set() -> None:
    page = read_page("how-to/prepare-data.md")
    assert [name for name in CATALOG if not name.startswith("rg_") and f"`{name}`" not in page] == []
    prepared = " ".join(re.findall(r"^quorum data prepare (.*)", page, re.MULTILINE)).split()
    assert CATALOG.keys() & set(prepared) >= {"dapo", "math12k", "rg_bitwise_3"}


def test_experiments_page_lists_exactly_the_paper_presets() -> None:
    table = read_page("how-to/run-experiments.md").partition("| Presets (`paper/...`)")[2].partition("\n\n")[0]
    named = re.findall(r"`([\w.-]+)`", table)
    presets = [name.removeprefix("paper/") for name in preset_names() if name.startswith("paper/")]
    whole = [name for name in named if not name.startswith("-") and "..." not in name and "MODEL" not in name]
    assert len(whole) > 25 and [name for name in whole if name not in presets] == []
    prefixes = tuple(name.partition("...")[0].partition("MODEL")[0] for name in named if not name.startswith("-"))
    bases = ("base", "eval-math500", "qwen3-14b-base")
    assert [name for name in presets if not name.startswith(prefixes) and name not in bases] == []
