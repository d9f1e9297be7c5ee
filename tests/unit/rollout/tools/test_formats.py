"""Calls are read, and output is encoded, exactly as each format writes them."""

import json

import numpy as np
import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from quorum.errors import ConfigError
from quorum.rollout.tools.formats import make_format
from quorum.rollout.tools.interface import ToolCall
from quorum.rollout.tools.tokens import EpisodeTokenizer
from quorum.types import CallStatus, ToolResult
from tests.support.tool_formats import CALC, JSON_CALL, TURNS, byte_tokenizer, settings_of

SEVEN = ToolCall("calc", '{"expression": "7"}')


def repeat(count: int, text: str = "a") -> str:
    """Repeat a text.

    Args:
        count: The number of copies.
        text: The text.
    """
    return text * count


class Model:
    def __init__(self, family=None, response_template=None):
        self.tokenizer = byte_tokenizer(family)
        self.tokenizer.response_template = response_template
        self.form = make_format(settings_of(CALC, f"{__file__}:repeat"), self.tokenizer)

    def parse(self, text, context="Q:"):
        return self.form.parse(*(np.array(self.tokenizer.encode(one), np.int32) for one in (context, text)))

    def observe(self, text, *outputs, name="calc"):
        results = [ToolResult(name=name, arguments="{}", output=one, status=CallStatus.OK) for one in outputs]
        ids, shown = self.form.encode(self.parse(text), results)
        assert self.tokenizer.decode(ids) == shown
        return ids.tolist(), shown


@pytest.mark.parametrize("family", TURNS)
def test_observation_has_the_tokens_that_the_template_gives(family):
    model, output = Model(family), 'a "b"\né'
    assert model.parse(TURNS[family]).calls == (SEVEN,)
    call = {"type": "function", "function": {"name": "calc", "arguments": {"expression": "7"}}}
    chat = [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "", "tool_calls": [call]}]
    chat.append({"role": "tool", "name": "calc", "content": output})
    whole = model.tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
    ids, end = model.observe(TURNS[family], output)[0], model.tokenizer.encode(TURNS[family])[-1]
    assert model.form.end_token_ids == (end,) and whole[-len(ids) - 1 :] == [end, *ids]


@pytest.mark.parametrize("family", TURNS)
def test_answer_is_no_call_and_an_unfinished_call_is_malformed(family):
    model = Model(family)
    assert model.parse('I could use calc("7").</s>').calls == model.parse('{"name": "Ann"}</s>').calls == ()
    [call] = model.parse(TURNS[family].partition("7")[0] + "</s>").calls
    assert call.problem


@pytest.mark.parametrize("family", [None, *TURNS])
def test_neither_output_nor_a_made_up_name_becomes_an_added_token(family):
    model, turn = Model(family), TURNS.get(family, "<calc>7</calc>")
    added = model.tokenizer.get_added_vocab()
    plain, marked = (model.observe(turn, text, name=text)[0] for text in ("x", "".join(added)))
    assert [one for one in marked if one in added.values()] == [one for one in plain if one in added.values()]
    assert len(marked) > len(plain)


def test_sentencepiece_vocabulary_adds_neither_a_special_token_nor_a_space():
    backend = Tokenizer(models.Unigram([("<unk>", 0), ("</s>", 0), *((one, -5) for one in "▁</s>a")], unk_id=0))
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.Metaspace(), decoders.Metaspace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>", unk_token="<unk>")
    ids, _ = EpisodeTokenizer(tokenizer).encode(["a<", "</s>"], ["/s> a?"])
    assert tokenizer.convert_ids_to_tokens(ids.tolist()) == [*"a</s>▁a", "</s>"]


def test_call_inside_reasoning_is_not_run():
    model = Model("qwen3")
    assert model.parse(f"<think>{JSON_CALL}</think>7").calls == model.parse(f"So <think>{JSON_CALL}").calls == ()
    assert model.parse(f"{JSON_CALL}</think>{JSON_CALL}", context="<think>\n").calls == (SEVEN,)


def test_each_call_of_a_turn_gets_its_own_output():
    model = Model("qwen2_5")
    assert model.parse(JSON_CALL * 2).calls == (SEVEN, SEVEN)
    assert model.observe(JSON_CALL * 2, "1", "2")[1] == (  # The turn lacks its end token, as after a stop string.
        "<|im_end|>\n<|im_start|>user\n<tool_response>\n1\n</tool_response>\n<tool_response>\n2\n</tool_response>"
        "<|im_end|>\n<|im_start|>assistant\n"
    )


@pytest.mark.parametrize("body", ["[]", "7", "{}", '{"name": 1}', '{"name": "calc", "arguments": [1]}', "[" * 3000])
def test_json_of_another_shape_is_malformed(body):
    assert Model("qwen2_5").parse(f"<tool_call>{body}</tool_call>").calls[0].problem


@pytest.mark.parametrize(
    ("family", "problem"),
    [("llama3", "leaves the tool definitions out"), ("lfm2", "does not show a tool call"), ("lfm2_2_5", "is unknown")],
)
def test_unsuitable_template_is_refused(family, problem):
    with pytest.raises(ConfigError, match=f"{problem}.*format=tags"):
        Model(family)


def test_response_template_of_the_tokenizer_reads_another_format():
    field = {"open_pattern": r"<\|tool_call_start\|>\[(?P<name>\w+)\(", "close": ")]", "content": "xml-inline"}
    field["content_args"] = {"tag_pattern": r"(?P<key>\w+)='(?P<value>.*?)'"}
    field["transform"] = {"function": {"name": "{name}", "arguments": "{content}"}}
    model = Model("lfm2_2_5", {"start_anchor": "assistant", "fields": {"tool_calls": field}})
    assert model.parse("<|tool_call_start|>[calc(expression='7')]<|tool_call_end|>").calls == (SEVEN,)


@pytest.mark.parametrize(
    ("text", "arguments"),
    [
        ("So <calc> 7 </calc>", {"expression": "7"}),
        ('<calc>{"expression": "7"}</calc>', {"expression": "7"}),
        ('<calc>{"a": 1}</calc>', {"expression": '{"a": 1}'}),
        ("<repeat>3</repeat>", {"count": 3}),
        ('<repeat>{"count": 3, "text": "b"}</repeat>', {"count": 3, "text": "b"}),
        ('<repeat>{"count": </repeat>', None),
        ("7</calc>", None),
    ],
)
def test_tags_hold_the_first_argument_or_an_object(text, arguments):
    [call] = Model().parse(text).calls
    assert (None if call.problem else json.loads(call.arguments)) == arguments


@pytest.mark.parametrize(("overhang", "start"), [("", "<result>"), ("<", "result>"), (".", "<result>")])
def test_result_tag_continues_the_last_sampled_token(overhang, start):
    assert Model().observe(f"<calc>7</calc>{overhang}", "7")[1] == f"{start}7</result>"
