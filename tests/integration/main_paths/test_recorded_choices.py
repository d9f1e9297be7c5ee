"""Compares every preset's choices on eight H100s with recorded ones."""

import pytest

from tests.support.integration.recorded_choices import assert_recorded_choices

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_choices_equal_the_recorded_ones(tmp_path_factory, monkeypatch):
    assert_recorded_choices("8-h100", tmp_path_factory, monkeypatch)
