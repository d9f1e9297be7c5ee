"""Tests the migration of single records. tests/unit/configs/test_stored_releases.py covers whole runs."""

from copy import deepcopy
from functools import partial

import pytest

from quorum import migration

OLD_CHAIN = {"name": "chain_1", "options": {"of": ["boxed_1", {"name": "choice_1"}, "mine_1"]}}
NEW_CHAIN = {"name": "chain", "options": {"of": ["boxed", {"name": "choice"}, "mine_1"]}}
NO_LINEAGE = {"prompt_sources": {}, "caveat": "", "run_id": "", "parent_id": ""}


@pytest.mark.parametrize(
    ("migrate", "stored", "expected"),
    [
        (migration.migrated_settings, {"voting": {"extractor": OLD_CHAIN}}, {"voting": {"extractor": NEW_CHAIN}}),
        (
            migration.migrated_settings,
            {"data": {"chat_template": "never_1", "system_prompt": "auto_1"}, "rollout": {"speculate": True}},
            {"data": {"chat_template": "never", "system_prompt": "auto_1"}, "rollout": {}},
        ),
        (
            migration.migrated_settings,
            {"voting.ineligible": "abstain", "voting.truncated": "abstain"},
            {"voting.truncated": "abstain"},
        ),
        (migration.migrated_source, {"extends": "auto", "run.dir": "a"}, {"run.dir": "a"}),
        (migration.migrated_workload, {"config": "auto", "steps": 3}, {"config": None, "steps": 3}),
        (
            migration.migrated_experiment_run,
            {"settings": {"voting.equivalence.name": "exact_1"}},
            {"settings": {"voting.equivalence.name": "exact"}}
            | NO_LINEAGE
            | {"counts_ties_as_wrong": True, "last_greedy_scores": {}, "questions": {}, "extractors": None},
        ),
        (migration.migrated_choice, {"reason": "a worker failed"}, {"reason": "a worker failed", "kind": "fallback"}),
        (migration.migrated_choice, {"reason": "it fits"}, {"reason": "it fits", "kind": "planned"}),
        (migration.migrated_tracker, {"id": "a"}, {"kept": {"id": "a"}, "sent": None}),
        (migration.migrated_label_entry, "7", ["7", "", [], {}, [], []]),
        (
            partial(migration.migrated_baseline, is_greedy=True),
            {"answers": {"p": ["7"]}},
            {"answers": {"p": ["7"]}, "given": {"p": ["7"]}, "is_sampled": False, "share": 1.0},
        ),
        (
            partial(migration.migrated_prompt_score, is_greedy=True),
            {"is_correct": False},
            {"is_correct": False, "greedy_correct": False, "majority_accuracy": 0.0},
        ),
        (
            lambda rows: list(migration.migrated_metrics(rows)),
            [{"step": 0, "eval/health": 1, "eval/health_noise": 0}, {"step": 2, "eval/health": 0.5}],
            [{"step": 0}, {"step": 2}],
        ),
    ],
)
def test_migration_is_pure_and_idempotent(migrate, stored, expected) -> None:
    original = deepcopy(stored)
    assert migrate(stored) == expected == migrate(expected)
    assert stored == original


@pytest.mark.parametrize(
    ("readers", "plugins", "expected"),
    [(5, ["mine"], True), (5, [], False), (4, ["mine"], False), (6, ["mine"], False)],
)
def test_only_plugins_of_release_five_get_the_stop_string(readers: int, plugins: list[str], expected: bool) -> None:
    stored = {"run": {"plugins": plugins}, "voting": {"keep_stop_string": False}}
    assert (
        migration.with_added_settings(migration.corrected_settings(stored, {"readers": readers}))["voting"][
            "keep_stop_string"
        ]
        == expected
    )


def test_stored_values_stay_even_if_they_are_null_or_malformed() -> None:
    stored = {"learner": {"dither": True, "skip": None}, "data": {"train": [{"part": "train"}, 7]}, "run": 3}
    config = migration.with_added_settings(migration.corrected_settings(stored, {}))
    assert (config["learner"]["dither"], config["learner"]["skip"], config["run"]) == (True, None, 3)
    assert (config["data"]["train"][0]["part"], config["data"]["train"][1]) == ("train", 7)
    assert "data" not in config["evaluation"]


@pytest.mark.parametrize(("name", "option"), [("auto", "strict"), ("text", "skip_reasoning"), ("tool_call", "parser")])
def test_removed_option_is_dropped_from_its_own_extractor_only(name: str, option: str) -> None:
    def chain(options: dict[str, bool]) -> dict[str, object]:
        members = [{"name": name, "options": options}, {"name": "mine", "options": {option: True}}]
        return {"voting": {"extractor": {"name": "chain", "options": {"of": members}}}}

    assert migration.migrated_settings(chain({option: False})) == chain({})
    dotted = {"voting.extractor.name": name, f"voting.extractor.options.{option}": True}
    assert migration.migrated_settings(dotted) == {"voting.extractor.name": name}
