"""Tests of the extractors for JSON records, tool calls and class labels."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum import vote
from quorum.configs.schema import Plugin
from quorum.errors import ConfigError
from quorum.orchestration.config_loader import load_run_config
from quorum.types import Outcome
from quorum.voting.extract import make_extractor
from quorum.voting.extractors.json_record import extract_json
from quorum.voting.extractors.label import LabelOptions, extract_label
from quorum.voting.extractors.tool_call import ToolCallOptions, extract_tool_call, tool_call_preload
from quorum.voting.inputs import group_of_texts
from quorum.voting.similarity import field_overlap
from quorum.voting.tally import tally
from quorum.voting.workers.job_runner import JobStatus, finish
from tests.support.votes import EXACT, default_extractor, pool_of

TEXT = st.text(max_size=6) | st.text("{}[]()\"'\\ .$`:,\n", max_size=6)
PLAIN = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT
VALUES = st.recursive(
    PLAIN, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3), max_leaves=6
)
RECORDS = st.dictionaries(st.sampled_from(["name", "age", "city"]), VALUES, min_size=1).map(lambda r: r | {"id": 1})
WRAPPERS = ["%s", "```json\n%s\n```", "Here it is: %s Done [1].", '<think>{"id": 2}</think>%s', "For {x}, it's\n%s"]


def reformat(value: Any, generator: random.Random) -> str:
    """Write a value as JSON with a random key order, spacing and escaping."""

    def shuffled(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: shuffled(value[key]) for key in generator.sample(list(value), len(value))}
        return [shuffled(item) for item in value] if isinstance(value, list) else value

    return json.dumps(shuffled(value), indent=generator.choice([None, 0, 2]), ensure_ascii=generator.random() < 0.5)


def clusters(texts: list[str]) -> tuple[int, ...]:
    return finish(tally(group_of_texts(0, texts), default_extractor("json"), EXACT)).cluster


@given(record=RECORDS, generator=st.randoms())
def test_reformatting_a_record_never_changes_its_vote(record: Any, generator: random.Random) -> None:
    assert clusters([wrapper % reformat(record, generator) for wrapper in WRAPPERS]) == (0,) * len(WRAPPERS)


@given(record=RECORDS, value=VALUES, data=st.data())
def test_changing_one_field_always_changes_the_vote(record: Any, value: Any, data: st.DataObject) -> None:
    key = data.draw(st.sampled_from(sorted(record.keys() - {"id"})))
    before = record[key]
    changed = [value] if value != before else []
    changed += [before + " ", before + ".", f"${before}$"] if isinstance(before, str) else [json.dumps(before)]
    for after in changed:
        texts = [json.dumps(record), json.dumps(record | {key: after})]
        assert clusters(texts) == (0, 1)
        assert 0 < field_overlap(*(str(extract_json(text)) for text in texts)) < 1
        calls = [extract_tool_call(f'{{"name": "f", "arguments": {text}}}') for text in texts]
        assert None not in calls and calls[0] != calls[1]


@given(record=RECORDS, data=st.data())
def test_a_truncated_record_or_call_never_votes(record: Any, data: st.DataObject) -> None:
    text = json.dumps({"name": "f", "arguments": record})
    cut = text[: data.draw(st.integers(1, len(text) - 1))]
    assert [extract(begin + cut) for extract in (extract_json, extract_tool_call) for begin in ("", text)] == [None] * 4


@pytest.mark.parametrize(
    "text",
    [
        *("{}", "[]", '{"a": null, "b": " ", "c": [{}]}', '{"a": NaN}', '{"a": 1e999}', '{"a": 1, "a": 2}', "31"),
        *('{"a": {"b": 1},}', '{a: {"b": 1}}', "{'a': {\"b\": 1}}", '{"a": 1}, "b": {"c": 2}}', '{"a": "\\ud800"}'),
        *('{\n // age\n "a": {"b": 1}}', "{\u201ca\u201d: [1, 2]}", '{first name: "A", tags: ["x"]}', '[A, {"a": 1}]'),
        *('{"a": 1}\n{"a": 2}', '{"a": 1}, {"a": 2}, {"a": 2}', "I cannot tell, see [1].", '["a"]\nSource: [1]'),
        *('[1, {"a": 1}', '<think>{"a": 1}', '{"a": 1]'),
    ],
)
def test_an_empty_or_malformed_record_abstains(text: str) -> None:
    assert extract_json(text) is None


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ('{"a": 1} No, wait: {"a": 2.0}', '{"a":2}'),
        ('{"a": 1}\n{"a": 1}', '{"a":1}'),
        ('[1]\n{"a": 1}', '{"a":1}'),
        ("Answer: [3]", "[3]"),
        ('{"a": 1e23}', f'{{"a":{10**23}}}'),
        ('{"a": 0}', '{"a":0}'),
        ('{"a": false}', '{"a":false}'),
        ('The names are ["b", "a"].', '["b","a"]'),
        ("We think it over. " * 9000 + '[{"a": 1}]', '[{"a":1}]'),
    ],
    ids=lambda text: text[:20],
)
def test_the_last_record_is_the_answer(text: str, answer: str) -> None:
    assert extract_json(text) == answer


def test_a_finished_record_with_many_equal_items_is_not_a_loop() -> None:
    assert clusters([json.dumps({"tags": ["B-PER"] + ["O"] * 60})]) == (0,)


@pytest.mark.slow
def test_oversized_and_deeply_nested_text_abstains_within_cpu_and_memory_limits() -> None:
    call = '{"name": "f", "arguments": {"a": %s}}'
    texts = [call % ("[" * 50 + "1" + "]" * 50), call % ("[" + "1," * 10**6 + "1]"), call % ("9" * 50_000)]
    texts += [piece * 200_000 for piece in ("[", '{"a":', '{"', "f(", "{ ", "a", " ", "<function=f><parameter=a>")]
    texts += ["f(a=" + "-" * 90_000 + "1)", "f(a=" + "1+" * 40_000 + "1)"]
    jobs = [(name, {}, text) for name in ("json", "tool_call") for text in texts]
    preload = ["quorum.voting.extract", *tool_call_preload(ToolCallOptions())]
    with pool_of(cpu_seconds=2.0, memory_bytes=64 << 20, preload=preload) as pool:
        results = pool.run("quorum.voting.extract:extract_with", jobs)
    assert [(result.status, result.value) for result in results] == [(JobStatus.DONE, [None, None])] * len(jobs)


def test_a_record_that_violates_the_schema_cannot_win() -> None:
    schema = {
        "properties": {"age": {"$ref": "#/$defs/age"}},
        "required": ["age"],
        "$defs": {"age": {"type": "integer"}},
    }
    group = ['{"age": "31"}', '{"age": "31"}', '{"name": "Ann"}', '{"age": 31}']
    [result] = vote([group], extractor=Plugin(name="json", options={"json_schema": schema}))
    assert result.outcomes == (*[Outcome.UNPARSED] * 3, Outcome.ANSWERED)
    assert (result.pseudo_label, result.tally.is_doubtful) == ('{"age":31}', False)


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("json", {"json_schema": {"type": "record"}}, r"invalid at \$.type"),
        ("json", {"json_schema": {"items": {"$ref": "other.json"}}}, "another document, 'other.json'"),
        ("json", {"json_schema": {"$ref": "#/$defs/age"}}, "does not define it"),
        ("json", {"json_schema": {"age": "integer"}}, "would accept every record"),
        ("label", {}, "classes"),
        ("label", {"classes": ["Not spam", "not_spam"]}, "cannot be told apart"),
        ("label", {"classes": ["a", ""]}, "is empty"),
        ("chain", {"of": ["json", "boxed"]}, "cannot be part of a chain"),
    ],
)
def test_invalid_options_are_refused(name: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_extractor(Plugin(name=name, options=options))


def test_a_data_source_cannot_select_the_label_extractor_without_classes() -> None:
    with pytest.raises(ConfigError, match="data.train.0.extractor: label needs options"):
        load_run_config("demo", ["data.train.0.extractor=label"])


@given(first=RECORDS, second=RECORDS, generator=st.randoms())
def test_the_format_of_tool_calls_never_changes_their_vote(first: Any, second: Any, generator: random.Random) -> None:
    calls = generator.sample([("get_time", first), ("find-city2", second)], 2)
    objects = [reformat({"name": name, "arguments": arguments}, generator) for name, arguments in calls]
    pairs = [(name, reformat(arguments, generator)) for name, arguments in calls]
    texts = [
        "Let me check.\n" + "\n".join(f"<tool_call>\n{one}\n</tool_call>" for one in objects),
        "<think>f(a=1)</think>" + "; ".join(json.dumps({"name": name, "parameters": one}) for name, one in calls),
        f"```json\n[{', '.join(objects)}]\n```",
        "".join(f"[TOOL_CALLS]{name}[ARGS]{arguments}" for name, arguments in pairs),
        "".join(name + arguments for name, arguments in pairs),
        "".join(f"<function={name}>{arguments}</function>" for name, arguments in pairs),
        json.dumps({"tool_calls": [{"function": {"name": name, "arguments": one}} for name, one in pairs]}),
    ]
    [answer] = {extract_tool_call(text) for text in texts}
    assert sorted(call["name"] for call in json.loads(str(answer))) == ["find-city2", "get_time"]


@given(arguments=RECORDS, wrapper=st.sampled_from(["[%s]", "%s", "```python\n%s\n```", "<|python_tag|>%s", "So: %s"]))
def test_a_python_call_equals_its_json_form(arguments: Any, wrapper: str) -> None:
    call = f"maps.find({', '.join(f'{key}={value!r}' for key, value in arguments.items())})"
    expected = extract_tool_call(json.dumps({"name": "maps.find", "arguments": arguments}))
    assert expected is not None and extract_tool_call(wrapper % call) == expected


def test_parameter_tags_and_json_constants_are_read() -> None:
    tags = "<function=f>\n<parameter=a>\nNew York\n</parameter>\n<parameter=b>\n[true]\n</parameter>\n</function>"
    expected = '[{"arguments":{"a":"New York","b":[true]},"name":"f"},{"arguments":{},"name":"g"}]'
    assert extract_tool_call(f"{tags}<function=g></function>") == expected
    assert extract_tool_call("g()\nf(a='New York', b=[true])") == expected


@pytest.mark.parametrize(
    "text",
    [
        'I will call `f()`, with the argument(s) {"x": 1}.\n<tool_call>%s</tool_call>',
        '<tool_call>%s</tool_call><tool_response>{"t": 3}</tool_response>',
        "I will use `f()` here.\n%s",
        "%s</tool_call>",
    ],
)
@pytest.mark.parametrize("arguments", ["{}", "null", '""'])
def test_text_around_a_call_is_not_a_call(text: str, arguments: str) -> None:
    call = f'{{"name": "f", "arguments": {arguments}}}'
    assert extract_tool_call(text % call) == extract_tool_call("`f()`") == '[{"arguments":{},"name":"f"}]'


def test_the_order_of_calls_matters_only_on_request() -> None:
    texts = ("[f(), g()]", "[g(), f()]")
    answers = [{extract_tool_call(text, ToolCallOptions(ordered=flag)) for text in texts} for flag in (False, True)]
    assert list(map(len, answers)) == [1, 2]


@pytest.mark.parametrize(
    "text",
    [
        *("I cannot help.", "[]", '{"name": "Ann", "age": 31}', "weather(Rome, days=3)", "[f(a=1), g(2)]", "f(a=1+x)"),
        *("f(a=1) and g(b=2)", "x = f(a=1)\ng(b=2)", "[get-f(a=1), g(b=2)]", "Sorry: `f()` needs a city."),
        '{"name": "f", "parameters": {"type": "object", "properties": {}}}',
        '{"name": "f", "description": "Finds a city.", "parameters": {"city": "string"}}',
        "<tool_call>oops</tool_call><tool_call>f(a=1)</tool_call>",
        *("f(a=1, a=2)", "f(**{'a': 1})", "f(a={1})", "f(a=1e999)", "f(a=g(b=1))", "[f(a=1), g(b="),
        *('{"name": "f", "arguments": {}}\n<tool_call>', "<function=f><parameter=a>1</parameter>"),
    ],
)
def test_a_missing_or_malformed_call_abstains(text: str) -> None:
    assert extract_tool_call(text) is None


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        *((text, "spam") for text in ("SPAM", " **Spam.**", '{"label": "spam"}', "<answer>\nspam\n</answer>")),
        *((text, "spam") for text in ("I classify it as spam because of the link.", "\\boxed{\\text{spam}}")),
        *((text, "spam") for text in ("It is not easy to say.\nspam", "Sentiment: 'spam'", "Spam - see the link")),
        *((text, "not_spam") for text in ("Not spam", "It is not-spam.", "It is spam. No!\n**Label:** not spam")),
        ("c++", "C++"),
        ("C", "C"),
        *((text, None) for text in ("spam or not spam", "Options: spam, not spam", "spam\nnot spam", "spammy", "C#")),
        *(
            (text, None)
            for text in ("I don't think it is spam.", "The spam filter is on.", "Is it spam?", "Label: ham")
        ),
    ],
)
def test_only_a_stated_class_is_an_answer(text: str, answer: str | None) -> None:
    assert extract_label(text, LabelOptions(classes=("spam", "not_spam", "C", "C++"))) == answer


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("Label: good\nWait. Label: bad (sarcasm)", "bad"),
        ("Good (not bad)", "good"),
        ("I am not sure but the label is good.", "good"),
        ("Label: good because the praise outweighs the bad.\nThe label is based on the tone.", "good"),
        ('{"label": "good", "category": "food"}', "good"),
        ("Good\n\nOnly the parking was bad.", "good"),
        ("\u6807\u7b7e\uff1agood\u3002", "good"),
        ("Label: good\nWait. Label: not good", None),
        ("Label: good\nActually, final answer: mixed", None),
        ("Label: good (or bad)", None),
        ("The food is good. Overall it was mostly bad.", None),
        ("Bad, no wait, good.", None),
        ("Nothing here is bad.", None),
        ("Incorrect label: bad", None),
    ],
)
def test_a_class_that_is_corrected_or_hedged_is_not_the_answer(text: str, answer: str | None) -> None:
    assert extract_label(text, LabelOptions(classes=("good", "bad"))) == answer


def test_a_number_that_begins_with_a_class_is_not_that_class() -> None:
    options = LabelOptions(classes=("1", "2"))
    assert [extract_label(text, options) for text in ("1.", "1.5", "2,000", "12")] == ["1", None, None, None]
