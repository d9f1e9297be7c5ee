"""Tests that the columns in `voting.columns` reach the prompts and the vote, and that answer columns never do."""

from __future__ import annotations

import json

import pytest

from quorum.configs.identity import result_fields
from quorum.configs.schema import DataSource
from quorum.data.ground_truth.choice_answers import read_choices
from quorum.data.prepare.build import prepare
from quorum.data.prepare.catalog import own_recipe
from quorum.data.prompts.loading import load_prompts
from quorum.data.sources.rows import read_rows
from quorum.data.sources.voting_columns import columns_by_prompt, require_columns
from quorum.errors import DataError
from quorum.voting.inputs import with_columns
from tests.support.builders import run_config
from tests.support.sample_data import LetterTokenizer, data_section, write_jsonl

ROWS = [
    {"prompt": "a?", "db": ["x.db"], "gold": "1", "extra_info": {"index": 0, "answer": "1"}},
    {"prompt": "b?", "gold": "2", "extra_info": {"index": 1, "answer": "2"}},
]


def load(tmp_path, columns, rows=ROWS):
    source = DataSource(path=str(write_jsonl(tmp_path / "a.jsonl", rows)), columns={"answer": "gold"})
    return source, load_prompts([source], data_section(), LetterTokenizer(), max_prompt_tokens=99, columns=columns)


def test_prompts_carry_only_the_named_columns(tmp_path):
    source, loaded = load(tmp_path, ["db", "extra_info.index"])
    expected = [{"db": ["x.db"], "extra_info.index": 0}, {"db": None, "extra_info.index": 1}]
    assert [prompt.columns for prompt in loaded.prompts] == expected
    config = run_config(data={"train": [source.model_dump()]}, voting={"columns": ["db", "extra_info.index"]})
    assert columns_by_prompt(config) == {prompt.prompt_id: prompt.columns for prompt in loaded.prompts}
    assert [prompt.columns for prompt in load(tmp_path, [])[1].prompts] == [{}, {}]


@pytest.mark.parametrize(
    "name", ["gold", "Gold", "gold.text", "answer", "reward_model", "extra_info", "extra_info.answer", "prompt"]
)
def test_column_that_can_hold_the_answer_is_refused(tmp_path, name):
    with pytest.raises(DataError, match="Answers must stay out of training"):
        load(tmp_path, [name])


def test_misspelled_column_is_refused_with_a_suggestion(tmp_path):
    source, loaded = load(tmp_path, ["db", "dbs"])
    require_columns([source], ["db"], loaded.column("columns"))
    require_columns([source], [], loaded.column("columns"))
    with pytest.raises(DataError, match=r"'dbs'.*did you mean 'db'"):
        require_columns([source], ["db", "dbs"], loaded.column("columns"))


def test_resume_notices_a_changed_column_value(tmp_path):
    changed = [ROWS[0] | {"db": ["y.db"]}, ROWS[1]]
    assert load(tmp_path, ["db"])[1].content_hash() != load(tmp_path, ["db"], changed)[1].content_hash()
    assert load(tmp_path, [])[1].content_hash() == load(tmp_path, [], changed)[1].content_hash()


def test_unset_columns_do_not_change_the_hash_of_a_run():
    assert not any(name.startswith("voting.columns") for name in result_fields(run_config()))
    assert result_fields(run_config(voting={"columns": ["db"]}))["voting.columns.0"] == "db"


def test_vote_gives_each_group_its_value_of_a_column():
    assert [group.columns for group in with_columns([["1"], ["2"]], {"db": ["x", "y"]})] == [{"db": "x"}, {"db": "y"}]
    with pytest.raises(ValueError, match="one value for each of the 2 groups"):
        with_columns([["1"], ["2"]], {"db": "xy"})
    with pytest.raises(ValueError, match="reserved"):
        with_columns([["1"]], {"solution": ["1"]})


def test_answer_in_a_list_of_records_is_refused(tmp_path):
    with pytest.raises(DataError, match="whose field 'answer'"):
        load(tmp_path, ["steps"], [row | {"steps": [{"hint": "add"}, {"answer": "7"}]} for row in ROWS])


def prompts_of(sources):
    return load_prompts(sources, data_section(), LetterTokenizer(), max_prompt_tokens=99)


@pytest.mark.parametrize(
    ("row", "name"),
    [
        ({"question": "Why?", "Context": "secret", "choices": ["x", "y"]}, "Context"),
        ({"question": "Why?", "input": "secret"}, "input"),
        ({"instruction": "Why?", "input": "secret"}, "input"),
        ({"question": "Why?", "passage": "shown", "options": ["secret", "y"]}, "options"),
        ({"question": "Why?", "A": "secret", "B": "x", "C": "y"}, "A"),
    ],
)
def test_column_enters_the_prompt_only_through_the_printed_template(tmp_path, row, name):
    def config(**source):
        sources = [{"path": str(write_jsonl(tmp_path / "a.jsonl", [row])), **source}]
        return run_config(data={"train": sources}, evaluation={"data": sources}, voting={"columns": [name]})

    for sources in (config().data.train, config().evaluation.data):
        loaded = prompts_of(sources)
        assert "secret" not in loaded.prompts[0].text
    [template] = [json.loads(note.partition("template: ")[2]) for note in loaded.facts.notes if "voting.col" in note]
    asked = prompts_of(config(prompt_template=template).data.train).prompts[0].text
    assert "secret" in asked


def test_only_the_named_field_of_a_record_is_hidden(tmp_path):
    rows = [{"question": "Why?", "context": {"title": "secret", "text": "shown"}}]
    text = load(tmp_path, ["context.title"], rows)[1].prompts[0].text
    assert "shown" in text and "secret" not in text


def test_hidden_choices_still_explain_the_ground_truth(tmp_path):
    rows = [{"question": text, "choices": ["cat", "dog"]} for text in ("Who?", "Who?\nA. cat\nB. dog")]
    found = read_choices(load(tmp_path, [], rows)[0].hiding(("choices",)))
    assert [(one.texts, labels) for _, one, labels in found] == [(("cat", "dog"), ()), (("cat", "dog"), ("A", "B"))]


def test_prepare_adds_only_the_columns_of_its_template(tmp_path):
    local = write_jsonl(tmp_path / "a.jsonl", [{"question": "Why?", "context": "secret", "answer": "1"}])
    prepare(own_recipe("b"), tmp_path / "b.parquet", local=local, prompt_template="{question}")
    assert [row.values["prompt"] for row in read_rows(DataSource(path=str(tmp_path / "b.parquet")), None)] == ["Why?"]
    for template in ("{answer}", "{missing}"):
        with pytest.raises(DataError, match="prompt_template"):
            prepare(own_recipe("c"), tmp_path / "c.parquet", local=local, prompt_template=template)
