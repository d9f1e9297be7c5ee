"""Tests that the Quorum and TRL settings named in docs/how-to/migrate.md exist."""

from __future__ import annotations

import re

import pytest

from quorum.configs.aliases import HERE
from quorum.configs.validation import field_names
from tests.unit.docs.pages import is_setting, read_page

ROWS = [
    [cell.strip() for cell in line.strip("|").split("|")]
    for line in read_page("how-to/migrate.md").splitlines()
    if line.startswith("| ")
]


def test_is_setting_rejects_misspelled_names() -> None:
    assert is_setting("learner.kl.place") and not is_setting("learner.kl.plaice") and not is_setting("lerner")
    assert is_setting("learner.loss.options.clip_low") and not is_setting("learner.loss.options.clip_lo")


def test_quorum_settings_in_the_table_exist() -> None:
    ours = [name for row in ROWS[1:] for name in re.findall(r"`([a-z_.]+\.[a-z_.]+)`", row[-1])]
    assert len(ours) > 35
    assert [name for name in ours if not is_setting(name)] == []


def test_suggestions_for_other_trainers_names_match_the_table() -> None:
    rows: dict[str, str] = {}
    for row in ROWS[1:]:
        for name in re.findall(r"`(?:--)?([A-Za-z_.]+)[^`]*`", " ".join(row[1:5])):
            rows[name.rpartition(".")[2]] = rows.get(name.rpartition(".")[2], "") + row[-1]
    names = {name: called for name, called in rows.items() if "--resume" not in called}
    assert len(names) > 90
    for name, ours in HERE.items():
        assert is_setting(re.sub(r"\.0\..*", "", ours)), ours
        assert ours in rows.get(name.rpartition(".")[2], ours), f"{name}: {ours}"
    known = {name.rpartition(".")[2] for name in [*HERE, *field_names()]}
    assert set(names) - known == set()


@pytest.mark.slow
def test_trl_names_are_fields_of_grpo_config() -> None:
    trl = pytest.importorskip("trl")
    fields = set(trl.GRPOConfig.__dataclass_fields__) | {
        "model",
        "train_dataset",
        "eval_dataset",
        "reward_funcs",
        "peft_config",
    }
    named = [name for row in ROWS[1:] for name in re.findall(r"`([a-z_]+)(?:=[^`]*)?`", row[3])]
    assert len(named) > 20
    assert [name for name in named if name not in fields] == []
