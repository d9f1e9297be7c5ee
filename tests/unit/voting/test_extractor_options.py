"""Tests which part of a completion votes: solution tags, selected fields, reasoning blocks and stop strings."""

from __future__ import annotations

import json
import pickle

import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import Plugin
from quorum.errors import ConfigError
from quorum.registry import Entry
from quorum.voting import api
from quorum.voting.extract import EXTRACTORS, extractor_of, make_extractor
from tests.unit.rollout.test_stop_strings import generate


def extractor(name: str, **options):
    return make_extractor(Plugin(name=name, options=options))


@pytest.mark.parametrize("content", ["72", " 1,200 ", "\nB\n", r"\boxed{x+1}", "6 * 12 = 72", "New York", r"2\sqrt{2}"])
@pytest.mark.parametrize("frame", ["<{0}>{1}</{0}>", r"It is \boxed{{3}}. <{0}>1</{0}> <{0}>{1}</{0}> 5", "3 <{0}>{1}"])
def test_auto_reads_solution_tags_like_answer_tags(frame: str, content: str) -> None:
    answers = {extractor("auto")(frame.format(tag, content)) for tag in ("answer", "solution", "SOLUTION", "Solution")}
    assert len(answers) == 1 and None not in answers


@pytest.mark.parametrize(
    "text",
    [
        "<answer>7</answer><solution>Add 3 and 4</solution>",
        "<solution>Add 3 and 4</solution> The answer is 7.",
        "<solution>Ann has 3 and gets 4. The answer is 7</solution>",
        "<solution>Ann has 3 and gets 4.\nSo she has 7 apples.</solution>",
    ],
)
def test_worked_solution_in_the_tags_is_not_the_answer(text: str) -> None:
    assert extractor("auto")(text) == "7"


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (
            {"why": "x", "name": "Ann", "home": {"city": "Rome", "zip": 1}},
            ('{"home":{"city":"Rome"},"name":"Ann"}', None),
        ),
        ([{"why": "x", "name": "Ann"}, {"name": "Bob"}], ('[{"name":"Ann"},{"name":"Bob"}]', None)),
        ({"why": "x", "name": None}, (None, "")),
        ({"why": "x"}, (None, None)),
    ],
)
def test_only_the_selected_fields_vote(record: object, expected: tuple) -> None:
    assert extractor("json", fields=["name", "home.city"]).read(json.dumps(record)) == expected


def test_schema_cannot_require_a_field_that_does_not_vote() -> None:
    schema = {"required": ["why", "a", "b"], "properties": {"why": {"type": "string"}}}
    extract = extractor("json", fields=["a", "b"], json_schema=schema)
    texts = ['{"a":1,"b":2}', '{"a":1,"why":""}', '{"a":1,"b":2,"why":3}']
    assert list(map(extract, texts)) == [texts[0], None, None]


def test_field_that_no_record_has_gets_a_warning() -> None:
    extract = extractor("json", fields=["a", "b"])
    assert "field 'b'" in extract.advice(['{"a": 1}', "none"])
    assert extract.advice(['{"a": 1}', '{"b": null}']) is extract.advice(["none", "[]"]) is None


@pytest.mark.parametrize("block", ["<think>Hm.</think>", "Hm.</think>\n", "[THINK]Hm.[/THINK]"])
def test_text_is_the_reply_after_the_reasoning(block: str) -> None:
    [voted] = api.vote([[block + "Cat", block + "Dog", "Dog", "<think>Dog"]], extractor="text")
    assert voted.answers == ("Cat", "Dog", "Dog", None)


PLUGINS = {
    "to_the_end": lambda text, options: text.rpartition("<a>")[2],
    "needs_the_tag": lambda text, options: text[3:-4] if text.endswith("</a>") else None,
    "raises_without_the_tag": lambda text, options: text[3 : text.index("</a>")],
}


@pytest.mark.parametrize("function", PLUGINS)
@pytest.mark.parametrize("plugin", ["mine", {"name": "chain", "options": {"of": ["boxed", "mine"]}}], ids=str)
@pytest.mark.parametrize("stop", ["</a>", "</a>\nQ"])
def test_plugins_work_whether_or_not_they_expect_the_stop_string(function, plugin, stop, monkeypatch) -> None:
    monkeypatch.setitem(EXTRACTORS, "mine", Entry(PLUGINS[function]))
    config = load_config("demo", [f"rollout.stop={json.dumps([stop])}", f"voting.extractor={json.dumps(plugin)}"])
    assert extractor_of(config.voting)(generate("<a>7</a>\nQ 8", [stop], plugin).text) == "7"


def test_stop_string_is_hidden_in_workers_unless_the_run_keeps_it(tmp_path, monkeypatch) -> None:
    source = "from quorum.voting import EXTRACTORS, Entry\nEXTRACTORS['rest'] = Entry(lambda text, _: text[3:])"
    (tmp_path / "rest_plugin.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(EXTRACTORS, "rest", None)  # Removes the plug-in's entry after the test.
    words = ["rollout.stop=[</a>]", "voting.extractor=rest"]
    config, keeping = load_config("demo", words), load_config("demo", [*words, "voting.keep_stop_string=true"])
    [made] = api.vote([["<a>7</a>"]], pickle.loads(pickle.dumps(config.voting)), plugins=["rest_plugin"])
    assert made.answers == ("7",)
    assert [extractor_of(one.voting)("<a>7</a>") for one in (keeping, config)] == ["7</a>", "7"]


@pytest.mark.parametrize(("name", "option"), [("auto", "strict"), ("text", "skip_reasoning"), ("tool_call", "parser")])
def test_unknown_option_is_an_error_with_the_fix(name: str, option: str) -> None:
    with pytest.raises(ConfigError, match=f"voting.extractor.options.{option}: unknown key.* Remove it"):
        api.vote([["7"]], extractor=Plugin(name=name, options={option: True}))
