"""Tests for loading prompts: formats, columns, rendering, IDs, order and errors for bad data."""

from __future__ import annotations

import json

import pytest

from quorum.configs.schema import ColumnNames, DataSource
from quorum.data.ground_truth.references import load_references
from quorum.data.prompts.loading import PromptSet, load_prompts
from quorum.data.prompts.render import Renderer
from quorum.data.sources.conversation import ParsedPrompt
from quorum.errors import DataError
from quorum.types import Message, Prompt
from tests.support.sample_data import (
    ROWS,
    VERL_ROWS,
    ChatTokenizer,
    LetterTokenizer,
    data_section,
    write_jsonl,
    write_parquet,
)


def load(*sources, tokenizer=None, limit=200, **section):
    return load_prompts(sources, data_section(**section), tokenizer or LetterTokenizer(), max_prompt_tokens=limit)


def source(path, size=None, extractor=None, **columns):
    return DataSource(path=str(path), size=size, extractor=extractor, columns=ColumnNames(**columns))


def refusal(*sources, **kwargs):
    with pytest.raises(DataError) as caught:
        load(*sources, **kwargs)
    message = str(caught.value)
    assert "\n" not in message
    return message


def test_jsonl_rows_become_prompts_in_file_order(tmp_path):
    prompts = load(source(write_jsonl(tmp_path / "sums.jsonl", ROWS), extractor="last_number")).prompts
    assert [p.text for p in prompts] == [row["prompt"] for row in ROWS]
    assert {p.data_source for p in prompts} == {"sums"}
    assert {p.extractor for p in prompts} == {"last_number"}
    assert prompts[0].token_ids.tolist() == [1, *map(ord, "What is 0 + 0?")]
    assert prompts[0].messages == ()


def test_the_first_token_beyond_a_model_s_embeddings_is_found(tmp_path):
    rows = [{"prompt": "What is 1 + 1?"}, {"prompt": "What is 1 + \u20ac1?"}]
    found = load(source(write_jsonl(tmp_path / "sums.jsonl", rows)))
    assert found.first_token_from(0x20AC) == PromptSet(tuple(found.prompts)).first_token_from(0x20AC) == (1, 0x20AC)
    assert found.first_token_from(0x20AD) is None


def test_verl_layout_is_read_as_it_is(tmp_path):
    prompts = load(source(write_parquet(tmp_path / "train.parquet", VERL_ROWS)), tokenizer=ChatTokenizer()).prompts
    assert {p.data_source for p in prompts} == {"openai/gsm8k"}
    assert prompts[2].messages == (
        Message(role="system", content="Be brief."),
        Message(role="user", content="What is 2 + 2?"),
    )
    assert prompts[2].text == "<system>Be brief.<user>What is 2 + 2?<assistant>"


def test_a_glob_reads_its_files_in_sorted_order_and_tells_their_rows_apart(tmp_path):
    for name in ("b", "a"):
        write_jsonl(tmp_path / f"{name}.jsonl", [{"prompt": f"{name}{n}"} for n in range(2)])
    prompts = load(source(tmp_path / "*.jsonl")).prompts
    assert [p.text for p in prompts] == ["a0", "a1", "b0", "b1"]
    assert len({p.prompt_id for p in prompts}) == 4
    moved = (tmp_path / "b.jsonl").rename(tmp_path / "moved") and tmp_path.rename(tmp_path.with_name("elsewhere"))
    assert load(source(moved / "*.jsonl")).prompts[0].prompt_id == prompts[0].prompt_id


def test_size_takes_rows_from_the_front_and_sources_are_concatenated(tmp_path):
    first = source(write_jsonl(tmp_path / "a.jsonl", ROWS), size=2)
    second = source(write_jsonl(tmp_path / "b.jsonl", ROWS), size=1)
    assert [p.text for p in load(first, second).prompts] == [ROWS[n]["prompt"] for n in (0, 1, 0)]


def test_columns_may_be_named_with_dots_into_nested_records(tmp_path):
    rows = [{"problem": {"text": f"q{n}"}, "meta": {"uid": f"u{n}", "set": "algebra"}} for n in range(2)]
    names = {"prompt": "problem.text", "id": "meta.uid", "data_source": "meta.set"}
    for path in (write_jsonl(tmp_path / "a.jsonl", rows), write_parquet(tmp_path / "a.parquet", rows)):
        prompts = load(source(path, **names)).prompts
        assert [(p.text, p.data_source) for p in prompts] == [("q0", "algebra"), ("q1", "algebra")]


def test_the_suffix_goes_on_the_last_user_turn(tmp_path):
    turns = [
        {"role": "user", "content": "first"},
        {"role": "assistant", "content": "reply"},
        {"role": "user", "content": "second"},
    ]
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": turns}, {"prompt": "plain"}])
    with_template = load(source(path), tokenizer=ChatTokenizer(), prompt_suffix=" Think.").prompts
    assert with_template[0].text == "<user>first<assistant>reply<user>second Think.<assistant>"
    assert with_template[1].text == "<user>plain Think.<assistant>"
    without = load(source(path), tokenizer=ChatTokenizer(), prompt_suffix=" Think.", chat_template="never").prompts
    assert [p.text for p in without] == ["first\n\nreply\n\nsecond Think.", "plain Think."]


def test_a_suffix_that_the_data_has_is_not_appended_again(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "2 + 2? Think.\n"}, {"prompt": "Think. 2 + 3?"}])
    texts = [prompt.text for prompt in load(source(path), prompt_suffix=" Think.").prompts]
    assert texts == ["2 + 2? Think.\n", "Think. 2 + 3? Think."]


def test_rows_of_the_same_id_and_a_file_listed_twice_are_refused(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "q", "uid": 7}, {"prompt": "r", "uid": 7}])
    message = refusal(source(path, id="uid"))
    assert "'7' occurs twice" in message and "line 1" in message and "line 2" in message
    assert "listed twice" in refusal(source(path), source(path))


def test_long_prompts_are_dropped_and_counted_or_refused(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "x" * n} for n in (5, 50, 8, 60)])
    prompts = load(source(path), limit=9)
    assert [len(p.text) for p in prompts.prompts] == [5, 8]
    assert prompts.num_dropped_too_long == 2
    message = refusal(source(path), limit=9, on_long_prompt="error")
    assert "line 2" in message and "51 tokens" in message and "data.max_prompt_tokens" in message
    message = refusal(source(path), limit=5)
    assert "no prompt is left: all 4" in message and "the shortest has 6" in message


def test_missing_file_error_suggests_the_closest_name(tmp_path):
    write_jsonl(tmp_path / "train.jsonl", ROWS)
    assert "did you mean" in (message := refusal(source(tmp_path / "trian.jsonl"))) and "train.jsonl" in message
    assert "does not exist either" in refusal(source(tmp_path / "no" / "train.jsonl"))
    assert "no file matches" in refusal(source(tmp_path / "*.parquet"))
    assert refusal(source(tmp_path)).endswith(f"such as {tmp_path}/train.jsonl")


@pytest.mark.parametrize("write", [write_jsonl, write_parquet])
def test_missing_column_error_lists_columns_and_suggests_the_closest(tmp_path, write):
    message = refusal(source(write(tmp_path / f"a.{write.__name__.removeprefix('write_')}", ROWS), prompt="promt"))
    assert "no column 'promt'" in message
    assert "the available columns are prompt, answer" in message and "did you mean 'prompt'?" in message


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("  ", "the prompt is empty"),
        ([], "the prompt is empty"),
        (None, "is empty"),
        (7, "must be a string or a list"),
        ([{"role": "user"}], "needs role and content"),
        ([{"role": "user", "content": [{"type": "image"}]}], "a part of type 'image'"),
        ([{"role": "user", "content": "2 + 2?"}, {"role": "assistant", "content": "4"}], "ends with an assistant turn"),
    ],
)
def test_a_prompt_of_the_wrong_shape_names_its_row(tmp_path, value, reason):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "fine"}, {"prompt": value}])
    message = refusal(source(path))
    assert "line 2" in message and reason in message


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("{{ strftime_now('%d %b %Y') }}", "26 Jul 2024"),
        ("{% if strftime_now is defined %}{{ 'On ' + strftime_now('%A, %-m/%d') }}{% endif %}", "On Friday, 7/26"),
        ("  {% macro today() %}{{ strftime_now('%Y-%m-%d %H:%M') }}{% endmacro %}{{ today() }}", "2024-07-26 00:00"),
        ("\n{{ strftime_now('%B') }}", "\nJuly"),
    ],
)
def test_a_chat_template_that_prints_the_date_gives_the_same_prompt_every_day(start, expected):
    transformers, tokenizers = pytest.importorskip("transformers"), pytest.importorskip("tokenizers")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0}, unk_token="?"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, unk_token="?")
    tokenizer.chat_template = start + ": {{ messages[0].content }}"
    assert Renderer(tokenizer, data_section()).render(ParsedPrompt("x"), "row").text == f"{expected}: x"


def test_a_chat_template_that_refuses_a_prompt_names_its_row(tmp_path):
    class Strict(ChatTokenizer):
        def apply_chat_template(self, turns, tokenize, add_generation_prompt):
            raise RuntimeError("roles must alternate")

    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "x"}])
    assert "line 1: the tokenizer's chat template rejected the prompt (roles must alternate)" in refusal(
        source(path), tokenizer=Strict()
    )


def test_the_answer_column_cannot_be_used_as_prompt_or_id(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", ROWS)
    for role in ("id", "data_source", "prompt"):
        assert "answers must stay out" in refusal(source(path, **{role: "answer"}))


@pytest.mark.parametrize("write", [write_jsonl, write_parquet])
@pytest.mark.parametrize("rows", [ROWS, VERL_ROWS])
def test_corrupt_references_change_no_bit_of_any_prompt(tmp_path, write, rows):
    path = tmp_path / "a.data"
    kind = "jsonl" if write is write_jsonl else "parquet"
    data = DataSource(path=str(path), format=kind)
    write(path, rows)
    before = load(data).prompts
    text = json.dumps(rows)
    for n in range(5):
        text = text.replace(f'"answer": "{2 * n}"', f'"answer": "wrong-{n}"')
        text = text.replace(f'"ground_truth": "{2 * n}"', f'"ground_truth": "wrong-{n}"')
    assert text.count("wrong-") == 5
    write(path, json.loads(text))
    after = load(data).prompts
    assert [fingerprint(p) for p in before] == [fingerprint(p) for p in after]
    assert not any("wrong-" in repr(fingerprint(p)) for p in after)


def fingerprint(prompt):
    values = {name: getattr(prompt, name) for name in Prompt.__dataclass_fields__}
    return (*sorted((name, repr(value)) for name, value in values.items()), prompt.token_ids.tobytes())


def test_ids_stay_when_the_files_are_moved_together(tmp_path):
    paths = {}
    for folder in ("here", "there"):
        (tmp_path / folder).mkdir()
        paths[folder] = [write_jsonl(tmp_path / folder / name, ROWS) for name in ("a.jsonl", "b.jsonl")]
    here, there = (load(*map(source, files)) for files in paths.values())
    assert [p.prompt_id for p in here.prompts] == [p.prompt_id for p in there.prompts]
    assert here.content_hash() == there.content_hash()
    both = load(source(paths["here"][0]), source(paths["there"][0])).prompts
    assert len({p.prompt_id for p in both}) == 2 * len(ROWS), "files of one name in two directories are two sources"


def test_paraphrase_column_gives_adjacent_linked_prompts(tmp_path):
    rows = [{"prompt": f"{n} + {n}?", "other": f"Twice {n}?", "answer": str(2 * n)} for n in range(6)]
    given = source(write_jsonl(tmp_path / "a.jsonl", rows), paraphrase="other")
    made = load(given)
    assert [prompt.text for prompt in made.prompts[:4]] == ["0 + 0?", "Twice 0?", "1 + 1?", "Twice 1?"]
    assert made.is_paired
    order = made.order(seed=5, shuffle=True, in_pairs=True)
    for number in range(0, 24, 2):
        first, second = order.prompt_at(number), order.prompt_at(number + 1)
        assert (first.other_view, second.other_view) == (second.prompt_id, first.prompt_id)
    references = load_references([given])
    answers = [references.get(prompt.prompt_id) for prompt in made.prompts]
    assert answers == [str(2 * (number // 2)) for number in range(12)]


def test_missing_paraphrases_are_rejected(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "a", "other": "b"}, {"prompt": "c"}])
    with pytest.raises(DataError, match="name the column that holds it"):
        load(source(path)).order(seed=0, shuffle=False, in_pairs=True)
    assert "columns.paraphrase" in refusal(source(path, paraphrase="other"))
