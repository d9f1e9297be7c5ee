"""Compares every preset's choices with recorded ones. main_paths/test_recorded_choices.py covers eight H100s."""

import pytest

from tests.support.integration.recorded_choices import MACHINES, assert_recorded_choices

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("machine", [name for name in MACHINES if name != "8-h100"])
def test_choices_equal_the_recorded_ones(machine, tmp_path_factory, monkeypatch):
    assert_recorded_choices(machine, tmp_path_factory, monkeypatch)
