"""Tests that a stored run of each release keeps its prompts, votes and grades.

Each archive in tests/data/releases holds the first step and evaluation of a run that the release made, without weights.
Its `readings.jsonl` holds what that release's `quorum.vote` returned for texts on which the releases differ.
"""

from __future__ import annotations

import json
from dataclasses import fields, replace
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from quorum.configs.behavior import CURRENT, CURRENT_VERSION, Behavior, behavior_of
from quorum.configs.legacy import with_legacy_names
from quorum.configs.schema import Plugin, RunConfig, VotingSection
from quorum.configs.sections import changed
from quorum.configs.trust import TRUSTED, agree, needs
from quorum.data.ground_truth.references import load_references
from quorum.data.model_files import load_tokenizer
from quorum.orchestration.monitoring.audit.audit_scores import read_scored
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.orchestration.records.group_table import groups_of
from quorum.orchestration.records.jsonl import read_rows
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import run_behavior
from quorum.orchestration.setup.inputs import load_run_prompts
from quorum.voting import Voting, vote
from tests.support.stored_run import extract

ROOT = Path(__file__).parents[3]
VERSIONS = {
    "5283677": 1,
    "c0142db": 3,
    "d9da07a": 4,
    "38ddf2f": 5,
    "bba2ffc": 6,
    "c6674db1": 7,
    "6772b8e9": 8,
    "0.8": 9,
}
RUN = Path("runs/a")


@pytest.fixture(params=VERSIONS)
def config(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunConfig:
    pytest.importorskip("transformers")  # The base package lacks it, and Reasoning Gym too.
    extract(ROOT / f"tests/data/releases/{request.param}.tar.gz", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv(TRUSTED, "")
    assert run_behavior(RUN) == behavior_of(VERSIONS[request.param])
    stored = stored_config(RUN)
    agree(needs(stored, RUN.absolute()))
    return stored


def test_run_keeps_its_prompts(config: RunConfig) -> None:
    tokenizer = load_tokenizer(config.model)
    train = load_run_prompts(config, config.data.train, tokenizer)
    assert train.content_hash() == json.loads((RUN / "run.json").read_text())["prompts_hash"]
    held_out = load_run_prompts(config, config.evaluation.data, tokenizer)
    texts = {prompt.prompt_id: prompt.text for prompt in held_out.prompts}
    evaluated = pq.read_table(RUN / "groups/eval-step-000000.b00.i00.parquet").to_pylist()
    assert texts == {row["prompt_id"]: row["prompt_text"] for row in evaluated}


def test_run_keeps_its_votes_and_grades(config: RunConfig) -> None:
    file = RUN / "groups/step-000000.b00.i00.parquet"
    stored = pq.read_table(file)
    without_functions = changed(config.voting, {"rewards": (), "verifier": None, "rule": Plugin(name="majority")})
    with Voting(without_functions) as voting:
        tallies = voting.tally(groups_of(stored))
    for name in ("answers", "outcomes", "cluster"):
        assert [list(getattr(tally, name)) for tally in tallies] == stored[name].to_pylist()

    references = load_references(config.data.train, config.voting)
    with Grader(config.voting, run=config) as grader:
        scores = read_scored(file, references, grader)
    audited = [row for row in read_rows(RUN / "audit/prompts.jsonl") if row["role"] == "train"]
    assert audited
    assert {score.group_id: (score.reference, score.accuracy) for score in scores} == {
        row["group_id"]: (row["reference"], pytest.approx(row["average_accuracy"])) for row in audited
    }


@pytest.mark.parametrize("needs_workers", [False, pytest.param(True, marks=pytest.mark.all)])
def test_run_keeps_the_readings_of_its_release(config: RunConfig, needs_workers: bool) -> None:
    cases = [case for case in read_rows(Path("readings.jsonl")) if (case["equivalence"] != "exact") == needs_workers]
    assert cases
    for case in cases:
        section = VotingSection(extractor=case["extractor"], equivalence=case["equivalence"])
        earlier = with_legacy_names(changed(config, {"voting": section}), run_behavior(RUN))
        [group] = vote([case["texts"]], earlier.voting)
        assert (list(group.answers), list(group.tally.cluster)) == (case["answers"], case["cluster"])


def test_new_run_follows_every_rule() -> None:
    assert behavior_of(CURRENT_VERSION) == CURRENT != behavior_of(CURRENT_VERSION - 1)


def test_some_code_reads_every_rule() -> None:
    files = [
        path for folder in ("configs", "data", "voting", "orchestration") for path in (ROOT / folder).rglob("*.py")
    ]
    source = "".join(path.read_text("utf-8") for path in files if path.name != "behavior.py")
    assert [rule.name for rule in fields(Behavior) if f".{rule.name}" not in source] == []


def test_released_flags_select_the_same_rules() -> None:
    section = VotingSection()
    assert section.before_version_8().behavior == behavior_of(7)
    assert section.before_version_7().behavior == behavior_of(6)
    fifth = section.before_version_7().ignoring_ineligible()
    assert fifth.behavior == replace(behavior_of(5), hides_stop_strings=True)
    assert fifth.hiding_stop(None).behavior == behavior_of(5)
    for version in (5, 6, 7, 8):
        earlier = section.with_behavior(behavior_of(version))
        flags = earlier.predates_version_6, earlier.predates_version_7, earlier.predates_version_8
        assert flags == (version < 6, version < 7, version < 8)
