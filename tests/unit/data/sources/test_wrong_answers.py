"""Tests that the family problems whose answers reasoning-gym gets wrong stay out of new runs."""

from __future__ import annotations

import pytest

from quorum.configs.schema import DataSource
from quorum.data.prepare.build import prepare
from quorum.data.prepare.catalog import CATALOG
from quorum.data.sources.reasoning_gym_source import (
    FAMILY_TASK,
    NUM_WRONG,
    generate_rows,
    has_wrong_answer,
    wrong_answer_notes,
)
from quorum.data.sources.rows import columns_of, read_rows

pytest.importorskip("cellpylib", reason="reasoning-gym is part of the full stack")

STORY = "John is married to Mary. They have children called Emma, Noah and James. James is married to Sarah.\n\nWho?"


def test_answer_is_checked_against_the_story():
    def is_wrong(person, answer, other):
        entry = {"question": STORY, "answer": answer, "metadata": {"person1": person, "person2": other}}
        return has_wrong_answer(entry, FAMILY_TASK, {})

    assert is_wrong("Sarah", "mother-in-law", "Mary") and not is_wrong("Mary", "mother-in-law", "Sarah")
    assert is_wrong("Emma", "nephew", "Paul") and not is_wrong("Emma", "niece", "Paul")


def test_wrong_problems_are_left_out():
    source = DataSource(path=f"reasoning_gym:{FAMILY_TASK}", size=50)
    answers = [entry["answer"] for entry in generate_rows(source)]
    kept = [row.values["answer"] for row in read_rows(source, None)]
    assert len(answers) == 50 and kept == [answer for answer in answers if "in-law" not in answer]
    assert f"{50 - len(kept)} problems are left out" in wrong_answer_notes(source)[0]
    seed = next(index for index, answer in enumerate(answers) if "in-law" in answer)
    assert columns_of(source.model_copy(update={"seed": seed})) == ("prompt", "answer")


def test_prepared_set_omits_them_and_an_earlier_one_gets_a_note(tmp_path):
    path = tmp_path / "rg_family_4_eval.parquet"
    made = prepare(CATALOG[path.stem], path, size=50)
    assert made["num_prompts"] == 50 - made[NUM_WRONG] < 50
    assert not wrong_answer_notes(DataSource(path=str(path)))
    manifest = path.with_suffix(".manifest.json")
    manifest.write_text(manifest.read_text().replace(NUM_WRONG, "other"))
    assert "an earlier release" in wrong_answer_notes(DataSource(path=str(path)))[0]
