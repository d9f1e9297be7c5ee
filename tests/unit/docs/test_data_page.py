"""Tests that the page on preparing data lists every public data set."""

from __future__ import annotations

import re

from quorum.data.prepare.catalog import CATALOG
from tests.unit.docs.pages import read_page


def test_data_page_lists_every_public_set() -> None:
    page = read_page("how-to/prepare-data.md")
    assert [name for name in CATALOG if not name.startswith("rg_") and f"`{name}`" not in page] == []
    prepared = " ".join(re.findall(r"^quorum data prepare (.*)", page, re.MULTILINE)).split()
    assert CATALOG.keys() & set(prepared) >= {"dapo", "math12k", "rg_bitwise_3"}
