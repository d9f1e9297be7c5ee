"""Tests that each planted fault still matches exactly one place in the source and names an existing test."""

import pytest

from tests.planted_faults import FAULTS, Fault
from tests.support.source_rules import ROOT


@pytest.mark.parametrize("fault", FAULTS, ids=[fault.kind for fault in FAULTS])
def test_fault_matches_one_place_and_names_an_existing_test(fault: Fault) -> None:
    assert (ROOT / fault.path).read_text(encoding="utf-8").count(fault.right) == 1
    path, _, name = fault.noticed_by.partition("::")
    assert f"def {name}" in (ROOT / path).read_text(encoding="utf-8")
