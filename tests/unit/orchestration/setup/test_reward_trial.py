"""Tests the trial call of the dry run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorum.configs import trust
from quorum.orchestration.setup.checks.reward_trial import trial_notes
from quorum.voting import VotingSection
from tests.support.builders import make_prompt


def section(*names, **settings):
    return VotingSection(rewards=[f"tests.support.reward_examples:{name}" for name in names], **settings)


@pytest.mark.slow
def test_each_failure_becomes_a_note():
    settings = section("length", "compute_score", "crash", "spin", service={"reward_seconds": 2})
    missing, crashed, late = trial_notes(settings, [make_prompt()])
    assert "compute_score raised KeyError: 'points'" in missing and "extra_info.points in voting.columns" in missing
    assert "crash crashed" in crashed and "spin did not return within 2 s" in late


def test_function_receives_the_columns_of_the_first_prompt():
    prompts = [replace(make_prompt(), columns={"points": 2}), make_prompt()]
    assert trial_notes(section("compute_score", columns=["points"]), prompts) == []


def test_unapproved_function_is_not_called(tmp_path, monkeypatch):
    monkeypatch.setattr(trust, "_unapproved", {"tests.support.reward_examples:crash": tmp_path})
    [note] = trial_notes(section("crash"), [make_prompt()])
    assert "could not be tried" in note and "quorum trust" in note
