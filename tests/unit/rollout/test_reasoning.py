"""Reasoning is the same text for decoding, extractors, tool parsers and reward functions."""

import re
from dataclasses import replace

import numpy as np
import pytest
from trl.chat_template_utils import add_response_schema, parse_response

from quorum.configs.schema import Plugin
from quorum.rollout.engines.vllm_completions import completion_text
from quorum.rollout.tools.formats import make_format
from quorum.text.reasoning import ANALYSIS_CHANNEL, MARKERS, split_reasoning
from quorum.voting.api import vote
from quorum.voting.extract import EXTRACTORS, make_extractor
from quorum.voting.rewards.transcripts import transcript_messages
from tests.support.episodes import make_episode
from tests.support.tool_formats import CALC, TURNS, byte_tokenizer, settings_of

# Each extractor's options, a draft that it would prefer, and the reply.
READINGS = {
    "auto": ({}, "The answer is 12? No, 12 + 3 = 15", "15"),
    "boxed": ({}, "\\boxed{12},", "\\boxed{15}"),
    "answer_tags": ({}, "<answer>12</answer>", "<answer>15</answer>"),
    "final_answer": ({}, "The final answer is 12.", "Answer: 15"),
    "last_number": ({}, "12", "15"),
    "chain": ({}, "\\boxed{12}", "15"),
    "choice": ({}, "The answer is A? No.", "B"),
    "sql": ({}, "```sql\nSELECT b FROM t\n```", "SELECT a FROM t"),
    "label": ({"classes": ["good", "bad"]}, "Label: good.", "bad"),
    "text": ({}, "Lyon", "Paris"),
    "json": ({}, '{"a": 1}', '{"a": "<think>"}'),
    "json_field": ({}, '{"answer": 12}', '{"answer": 15}'),
    "tool_call": ({}, "f(x=1)\n", 'f(x="</think>")'),
}
WHOLE_TEXT = ("boxed_raw", "reasoning_gym", "regex")
GPT_OSS = ANALYSIS_CHANNEL + "%s<|end|><|start|>assistant"
FINAL = MARKERS[ANALYSIS_CHANNEL]


@pytest.fixture(scope="module")
def tokenizer():
    """Return a tokenizer in which every marker consists of special tokens."""
    made = byte_tokenizer()
    names = re.findall(r"<[^<>]+>|\[[^]]+]|◁[^▷]+▷", "".join([*MARKERS, *MARKERS.values(), GPT_OSS]))
    made.add_tokens(sorted({*names, "<pad>"}), special_tokens=True)
    return made


@pytest.mark.parametrize("name", [one for one in EXTRACTORS if one not in WHOLE_TEXT])
def test_only_the_reply_votes(tokenizer, name):
    options, draft, reply = READINGS[name]
    turns = [("Q", GPT_OSS % draft + FINAL + reply)]
    for opening, closing in MARKERS.items():
        turns += [("Q", f"{opening}\n{draft}{closing}<pad>{reply}"), (f"Q{opening}\n", draft + closing + reply)]
    texts = [completion_text(tokenizer, *map(tokenizer.encode, turn)) for turn in turns]
    unanswered = [text.removesuffix(reply) + "I give up, sorry." for text in texts]
    voted, empty = vote([[reply, *texts], [draft, *unanswered]], extractor=Plugin(name=name, options=options))
    assert voted.rewards.tolist() == [1] * (len(texts) + 1)
    assert empty.answers[0] is not None and empty.answers[0] not in empty.answers[1:]


@pytest.mark.parametrize("name", [one for one in READINGS if one != "text"])
def test_answer_before_or_only_inside_a_reasoning_tag_is_read(name):
    options, draft, reply = READINGS[name]
    extract = make_extractor(Plugin(name=name, options=options))
    reply = reply.replace("</think>", "a")
    block = f"<reasoning>{draft}</reasoning>"
    texts = [f"{reply}\n{block}", f"<think>{draft}</think>{reply}\n{block}\n", f"{reply}\n<reasoning>Because"]
    texts += [f"<reasoning>{reply}</reasoning>", f"<reasoning>{reply}</reasoning> I hope that this helps."]
    assert list(map(extract, texts)) == [extract(reply)] * len(texts)
    assert extract(f"<think>{reply}{block}</think>") is None


def test_draft_in_a_reasoning_tag_yields_to_any_other_answer():
    auto, boxed = (make_extractor(Plugin(name=name)) for name in ("auto", "boxed"))
    block = "<reasoning>\\boxed{12}</reasoning>"
    assert [auto(f"<answer>15</answer>{block}{end}") for end in ("", "Done.", "\\boxed{9}")] == ["15", "15", "9"]
    assert auto(f"{block}Done.") == "12"
    assert [boxed(f"{block}It is {number}.") for number in (12, 15)] == ["12", None]


def test_special_token_is_kept_only_where_it_starts_a_marker(tokenizer):
    assert completion_text(tokenizer, [], tokenizer.encode("7<|im_start|>user")) == "7user"


@pytest.mark.timeout(60)
@pytest.mark.parametrize("part", ["<tool_call>", "<|tool_call>", "<parameter=", '["\\"', "to=a", "<think></think>"])
def test_repeated_markup_does_not_hang(part):
    assert split_reasoning(part * 50_000 + "\n</think>7").reply == "7"


def calls(family, text, context="Q"):
    tokenizer = byte_tokenizer(family)
    ids = (np.array(tokenizer.encode(one), np.int32) for one in (context, text))
    return make_format(settings_of(CALC), tokenizer).parse(*ids).calls


@pytest.mark.parametrize(
    "reply",
    ['{"a": "x\\\ny </think> z"}', "<tool_call>\nf\n</think>\n</tool_call>", f"to=f{ANALYSIS_CHANNEL}{{}}"],
)
def test_marker_in_data_after_many_lines_of_reasoning_is_text(reply):
    reasoning = 'Say "a" if x < 1.\n' * 50
    assert split_reasoning(f"{reasoning}</think>{reply}") == (reasoning, "", reply)


def test_call_that_is_drafted_in_reasoning_does_not_run():
    assert calls("gptoss", GPT_OSS % "No need for to=functions.calc here." + FINAL + "15<|return|>") == ()
    assert calls("gemma4", TURNS["gemma4"], context="<tool_response|><|channel>thought\n") == ()
    assert len(calls("gptoss", GPT_OSS % "Hm." + " to=functions.calc" + ANALYSIS_CHANNEL + '{"expression": "7"}')) == 1


@pytest.mark.parametrize("family", TURNS)
@pytest.mark.parametrize("argument", ["<think>1</think>2", "</think>", "[THINK]"])
def test_marker_in_an_argument_is_text(family, argument):
    [call] = calls(family, TURNS[family].replace("7", argument))
    assert call.arguments == f'{{"expression": "{argument}"}}'


def test_every_attempted_call_is_answered():
    one = TURNS["llama3_1"].removesuffix("<|eot_id|>")
    assert [call.name for call in calls("llama3_1", f"I will use the tool.\n\n{one}<|eot_id|>")] == ["calc"]
    assert [call.name for call in calls("llama3_1", f"<|python_tag|>{one}; {one}<|eom_id|>")] == ["calc"] * 2
    assert calls("gptoss", "<|channel|>analysis to=python code<|message|>print(1)<|call|>")[0].name == "python"


@pytest.mark.parametrize(
    ("family", "start"),
    [
        ("qwen2_5", "I will add.\n"),
        ("qwen3", ""),
        ("qwen3_5_think", "Hm.\n</think>\n\nI will add.\n\n"),
        ("llama3_1", ""),
        ("glm4moe", "\n<think>Hm.</think>\nI will add.\n"),
        ("gptoss", GPT_OSS % "Hm."),
        ("gemma4", "<|channel>thought\nHm.<channel|>"),
    ],
)
def test_turn_has_the_fields_that_trl_gives(family, start):
    tokenizer, text = add_response_schema(byte_tokenizer(family)), start + TURNS[family]
    prompt = tokenizer.apply_chat_template([{"role": "user", "content": "Q"}], add_generation_prompt=True)["input_ids"]
    # TRL's parser needs the header of gpt-oss in the template's order, and leaves GLM's end token in the content.
    parsed = text.replace("<|channel|>commentary to=functions.calc", " to=functions.calc<|channel|>commentary")
    expected = parse_response(tokenizer, tokenizer.encode(parsed.removesuffix("<|observation|>")), prefix=prompt)
    assert expected.pop("tool_calls")
    episode = make_episode(0, "6")
    episode = replace(episode, observations=(replace(episode.observations[0], turn_text=text),))
    message = transcript_messages(episode)[0]
    assert {field: message.get(field) for field in expected} == expected
