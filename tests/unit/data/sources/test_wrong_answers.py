"""Tests that the family problems whose answers reasoning-gym gets wrong stay out of new runs."""

from __future__ import annotations

import pytest

from quorum.configs.behavior import behavior_of
from quorum.configs.schema import DataSource
from quorum.data.prepare.build import prepare
from quorum.data.prepare.catalog import CATALOG
from quorum.data.sources.reasoning_gym_source import FAMILY_TASK, NUM_WRONG, has_wrong_answer, wrong_answer_notes
from quorum.data.sources.rows import columns_of, read_rows

pytest.importorskip("cellpylib", reason="reasoning-gym is part of the full stack")

STORY = "John is married to Mary. They have children called Emma, Noah and James. James is married to Sarah.\n\nWho?"


def test_answer_is_checked_against_the_story():
    def is_wrong(person, answer, other):
        entry = {"question": STORY, "answer": answer, "metadata": {"person1": person, "person2": other}}
        return has_wrong_answer(entry, FAMILY_TASK, {})

    assert is_wrong("Sarah", "mother-in-law", "Mary") and not is_wrong("Mary", "mother-in-law", "Sarah")
    assert is_wrong("Emma", "nephew", "Paul") and not is_wrong("Emma", "niece", "Paul")


def test_only_a_stored_run_keeps_the_wrong_problems():
    source = DataSource(path=f"reasoning_gym:{FAMILY_TASK}", size=50)
    old, new = (list(read_rows(one, None)) for one in (source.with_behavior(behavior_of(7)), source))
    assert len(old) == 50 and new == [row for row in old if "in-law" not in row.values["answer"]]
    assert f"{50 - len(new)} problems are left out" in wrong_answer_notes(source)[0]
    seed = next(index for index, row in enumerate(old) if row not in new)
    assert columns_of(source.model_copy(update={"seed": seed})) == ("prompt", "answer")


def test_prepared_set_omits_them_and_an_earlier_one_gets_a_note(tmp_path):
    path = tmp_path / "rg_family_4_eval.parquet"
    made = prepare(CATALOG[path.stem], path, size=50)
    assert made["num_prompts"] == 50 - made[NUM_WRONG] < 50
    assert not wrong_answer_notes(DataSource(path=str(path)))
    manifest = path.with_suffix(".manifest.json")
    manifest.write_text(manifest.read_text().replace(NUM_WRONG, "other"))
    assert "an earlier release" in wrong_answer_notes(DataSource(path=str(path)))[0]
