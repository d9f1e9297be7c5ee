"""Tests that ground-truth answers are stored separately, joined by ID and revealed only as configured."""

from __future__ import annotations

import pickle
from decimal import Decimal

import pyarrow.parquet as pq
import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import ColumnNames, DataSource
from quorum.configs.sections import Ramp
from quorum.data.ground_truth.references import Dispenser, References, RevealedLabel, load_references
from quorum.data.prepare.write import Example, content_keys, write_prepared
from quorum.data.prompts.loading import load_prompts
from quorum.data.sources.identity import extractors_by_prompt
from quorum.errors import DataError
from tests.support.rows import rows
from tests.support.sample_data import ROWS, LetterTokenizer, data_section, write_jsonl, write_parquet, write_set


def load(source):
    return list(load_prompts([source], data_section(), LetterTokenizer(), max_prompt_tokens=99).prompts)


def answers_of(source):
    """Return the ground-truth answer of each prompt in a source, looked up by ID."""
    references = load_references([source])
    return [references.get(prompt.prompt_id) for prompt in load(source)]


def test_answers_are_parsed_from_every_storage_form(tmp_path):
    gsm8k = "48/2 = <<48/2=24>>24 clips in May.\n#### 72"
    worked = r"First \boxed{no}, then $x = \boxed{\frac{1}{2}}$."
    said = {"6 + 6 = 12\n**Answer:** 12": "12", "Son 3 + 4. La respuesta es 7.": "7", "\u7b54\u6848\uff1a5": "5"}
    given = said | {
        gsm8k: "72",
        72.0: "72",
        3.5: "3.5",
        None: None,
        worked: r"\frac{1}{2}",
        r"\boxed{3": None,
        r"\frac{1}{2}": r"\frac{1}{2}",
    }
    rows = [{"prompt": f"q{i}", "answer": one} for i, one in enumerate(given)]
    path = write_jsonl(tmp_path / "a.jsonl", [*rows, {"prompt": "without"}])
    assert answers_of(DataSource(path=str(path))) == [*given.values(), None]


def test_missing_answers_are_allowed_but_an_empty_answer_column_is_an_error(tmp_path):
    rows = [{"prompt": "a"}, {"prompt": "b", "label": None}, {"prompt": "c", "label": 3}]
    path = str(write_jsonl(tmp_path / "a.jsonl", rows))
    assert answers_of(DataSource(path=path, columns=ColumnNames(answer="label"))) == [None, None, "3"]
    with pytest.raises(DataError, match=r"no column 'labl'.*columns\.answer"):
        load_references([DataSource(path=path, columns=ColumnNames(answer="labl"))])


def test_decimal_answers_are_formatted_like_other_numbers(tmp_path):
    rows = [{"prompt": "a", "answer": Decimal("72.00")}, {"prompt": "b", "answer": Decimal("3.50")}]
    assert answers_of(DataSource(path=str(write_parquet(tmp_path / "a.parquet", rows)))) == ["72", "3.5"]


def test_sources_without_an_extractor_are_not_read_for_extractors():
    assert extractors_by_prompt(load_config("demo", ["data.train=[{path: /gone/set}]"])) == {}


def test_hidden_solution_takes_precedence_over_a_placeholder_label(tmp_path):
    hidden = {"ground_truth": "LABEL_BY_SELF_CONSISTENCY", "solution_hidden_during_training": "34"}
    rows = [{"prompt": "a", "reward_model": hidden}, {"prompt": "b", "reward_model": {"ground_truth": "5"}}]
    assert answers_of(DataSource(path=str(write_jsonl(tmp_path / "a.jsonl", rows)))) == ["34", "5"]


def test_references_survive_pickling_and_do_not_print_answers(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "a", "answer": "secret"}])
    references = load_references([DataSource(path=str(path))])
    assert "secret" not in repr(references)
    assert len(pickle.loads(pickle.dumps(references))) == 1


def test_dispenser_reveals_only_allowed_prompts(tmp_path):
    source = DataSource(path=str(write_jsonl(tmp_path / "a.jsonl", ROWS)))
    references, ids = load_references([source]), [prompt.prompt_id for prompt in load(source)]
    assert Dispenser(references).reveal(ids[0]) is None
    dispenser = Dispenser(references, [ids[1], "f" * 32])
    assert dispenser.reveal(ids[0]) is None
    assert dispenser.reveal("f" * 32) is None
    for _ in range(2):
        assert dispenser.reveal(ids[1]) == RevealedLabel(prompt_id=ids[1], answer="2", provenance="ground_truth")


def test_scheduled_share_reveals_nested_sets_independent_of_order():
    ids = [f"{number:032x}" for number in range(400)]
    references = References({one: "7" for one in ids})

    def revealed(step, start, end, order=ids):
        dispenser = Dispenser(references, ids, seed=3, share=Ramp(start=start, end=end, steps=10))
        return {one for one in order if dispenser.reveal(one, step) is not None}

    falling = [revealed(step, 0.5, 0.1) for step in (0, 5, 10, 99)]
    assert [round(len(one) / 400, 1) for one in falling] == [0.5, 0.3, 0.1, 0.1]
    assert falling[0] > falling[1] > falling[2] == falling[3]
    assert revealed(5, 0.1, 0.5, ids[::-1]) == falling[1]
    assert revealed(0, 0.0, 0.5) == set()


@pytest.mark.parametrize(("value", "accepted"), rows("answers/accepted"))
def test_every_accepted_answer_is_known(tmp_path, value, accepted):
    source = DataSource(path=str(write_jsonl(tmp_path / "a.jsonl", [{"prompt": "q", "answer": value}])))
    assert list(load_references([source]).accepted(load(source)[0].prompt_id)) == accepted
    assert answers_of(source) == accepted[:1]


TEXTS = ["What is 1 + 1?", "What is 2 + 2?", "What is 1 + 1?"]


def test_prepared_path_supplies_ids_and_the_references_file(tmp_path):
    source = DataSource(path=str(write_set(tmp_path / "sums.parquet", TEXTS, ["2", "4", None])))
    assert [(prompt.text, prompt.data_source) for prompt in load(source)] == [(text, "unit") for text in TEXTS]
    assert answers_of(source) == ["2", "4", None]


def test_no_answer_is_anywhere_in_the_prompt_file(tmp_path):
    path = write_set(tmp_path / "sums.parquet", TEXTS, ["secret-2", "secret-4", "secret-2"])
    assert pq.read_schema(path).names == ["id", "prompt", "data_source"]
    assert b"secret" not in path.read_bytes()
    assert "secret" not in path.with_suffix(".manifest.json").read_text()


def test_prompts_without_their_references_file_train_unlabelled(tmp_path):
    path = write_set(tmp_path / "sums.parquet", TEXTS, ["2", "4", "2"])
    path.with_suffix(".references.parquet").unlink()
    assert len(load_references([DataSource(path=str(path))])) == 0
    assert len(load(DataSource(path=str(path)))) == 3


def test_a_prepared_file_without_its_id_column_names_the_cause(tmp_path):
    path = write_set(tmp_path / "sums.parquet", TEXTS, ["2", "4", "2"])
    pq.write_table(pq.read_table(path).drop_columns("id"), path)
    with pytest.raises(DataError, match="`quorum data` wrote this file, but its column 'id' has been removed"):
        load(DataSource(path=str(path)))


def test_a_configured_references_file_wins_and_must_be_there(tmp_path):
    path = write_set(tmp_path / "sums.parquet", TEXTS, ["2", "4", "2"])
    keys = content_keys(TEXTS)
    other = write_jsonl(tmp_path / "other.jsonl", [{"id": keys[1], "answer": "five"}])
    source = DataSource(path=str(path), references=str(other))
    assert answers_of(source) == [None, "five", None]
    with pytest.raises(DataError, match="no such file"):
        load_references([DataSource(path=str(path), references=str(tmp_path / "gone.parquet"))])


def test_separate_references_work_for_any_file_with_ids(tmp_path):
    rows = [{"n": 7, "prompt": "a", "answer": "never read"}, {"n": 8, "prompt": "b", "answer": "never read"}]
    path = write_jsonl(tmp_path / "a.jsonl", rows)
    answers = write_jsonl(tmp_path / "b.jsonl", [{"n": 8, "gold": 3}, {"n": 7, "gold": 2}])
    source = DataSource(path=str(path), references=str(answers), columns=ColumnNames(id="n", answer="gold"))
    assert answers_of(source) == ["2", "3"]
    with pytest.raises(DataError, match="columns.id"):
        load_references([DataSource(path=str(path), references=str(answers))])


def test_ids_depend_on_the_text_and_the_set_s_name_not_on_row_or_folder(tmp_path):
    first = load(DataSource(path=str(write_set(tmp_path / "sums.parquet", TEXTS, [None] * 3))))
    examples = [Example(key, text, "sums", None) for key, text in zip(content_keys(TEXTS), TEXTS, strict=True)]
    write_prepared(tmp_path / "sub" / "part.parquet", examples[1:][::-1], {}, name="sums.parquet")
    part = load(DataSource(path=str(tmp_path / "sub" / "part.parquet")))
    assert [prompt.prompt_id for prompt in part] == [first[2].prompt_id, first[1].prompt_id]


def test_a_set_without_rows_or_with_another_ending_is_refused(tmp_path):
    with pytest.raises(DataError, match="no prompt is left"):
        write_prepared(tmp_path / "a.parquet", [], {})
    with pytest.raises(DataError, match=r"\.parquet"):
        write_prepared(tmp_path / "a.jsonl", [Example("k", "p", "s", None)], {})


def test_a_set_of_the_catalog_that_is_not_there_names_the_command_that_makes_it(tmp_path):
    with pytest.raises(DataError, match="quorum data prepare aime24 --out prepared"):
        load(DataSource(path="prepared/aime24.parquet"))
