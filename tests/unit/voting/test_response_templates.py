"""Tool calls in the formats that the response parser of transformers reads."""

from __future__ import annotations

import json
from dataclasses import replace
from importlib.metadata import distribution
from types import SimpleNamespace

import numpy as np
import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import Plugin
from quorum.data.sources.columns import Row
from quorum.data.sources.voting_columns import encode_columns
from quorum.orchestration.setup.sampling import for_prompt, train_sampling
from quorum.rollout.engines.vllm_completions import finished_text
from quorum.text.response_templates import CALL_TOKENS
from quorum.types import Declarations
from quorum.voting.api import Voting
from quorum.voting.extract import make_extractor
from quorum.voting.extractors.json_record import canonical_json
from quorum.voting.extractors.tool_call import extract_tool_call
from quorum.voting.inputs import with_columns
from quorum.voting.phases import Phases
from tests.support.rollouts import make_request
from tests.support.votes import section_of
from tests.unit.rollout.test_completion_text import byte_level

transformers = pytest.importorskip("transformers")

PARSER = Plugin(name="tool_call")
ARGUMENTS = {"zip": "10115", "fast": True, "kg": 2.5, "to": ["Ann", "7"], "box": {"w": 2}, "answer": ' a, b:"c"\n{d'}
TYPES = {"zip": "string", "fast": "boolean", "kg": "number", "to": "array", "box": "object", "answer": "string"}
SCHEMA = {"type": "object", "properties": {key: {"type": kind, "description": ""} for key, kind in TYPES.items()}}
TOOLS = [{"type": "function", "function": {"name": "post.mail", "description": "Send.", "parameters": SCHEMA}}]
CALLS = {
    "Qwen3.5": "<tool_call>\n<function=post.mail>\n<parameter=zip>\n10115\n</parameter>\n</function>",
    "GLM-4.5": "<tool_call>post.mail<arg_key>zip</arg_key><arg_value>10115</arg_value></tool_call>",
    "gpt-oss": '<|channel|>commentary to=functions.post.mail<|constrain|>json<|message|>{"zip": "10115"}',
    "Gemma 4": '<|tool_call>call:post.mail{zip:<|"|>10115<|"|>}',
}
ANSWER = '[{"arguments":{"zip":"10115"},"name":"post.mail"}]'


def read(text: str, tools: object = TOOLS) -> tuple[str | None, str | None]:
    return make_extractor(PARSER).for_prompt({"tools": tools}, Declarations()).read(text)


@pytest.mark.parametrize("arguments", [ARGUMENTS, {}], ids=["typed", "empty"])
@pytest.mark.parametrize(
    "family", "qwen2_5 qwen3 llama3_1 qwen3_5_think qwen3_6 nemotron_3_nano glm4moe gptoss gemma4".split()
)
def test_call_that_a_chat_template_wrote_is_read_back(family: str, arguments: dict) -> None:
    pytest.importorskip("trl")
    template = distribution("trl").locate_file(f"trl/chat_templates/{family}.jinja").read_text()
    call = {"name": "post.mail", "arguments": arguments}
    reply = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": call}]}
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=byte_level())
    chat = [{"role": "user", "content": "QUESTION"}, reply]
    text = tokenizer.apply_chat_template(chat, tools=TOOLS, chat_template=template, tokenize=False)
    assert read(text.partition("QUESTION")[2])[0] == canonical_json([call])


@pytest.mark.parametrize("call", CALLS.values())
def test_unfinished_call_casts_no_vote_even_after_a_complete_one(call: str) -> None:
    ending = {"<|c": "<|call|>", "<|t": "<tool_call|>"}.get(call[:3], "")
    assert json.loads(read(call + ending + call)[0]) == json.loads(ANSWER) * 2
    for size in range(call.index("mail"), len(call)):
        assert read(call[:size]) == read(call + ending + call[:size]) == (None, None), call[:size]


@pytest.mark.parametrize(
    "text",
    [
        "<tool_call>f<arg_key>a</arg_key></tool_call>",
        "<tool_call>f" + "<arg_key>a</arg_key><arg_value>1</arg_value>" * 2 + "</tool_call>",
        "<function=f><parameter=a>1<parameter=b>2</parameter></function>",
        "<function=f><parameter=a>1</parameter>b=2</function>",
        "to=functions.f<|message|>[1]",
        "<|channel>thought\n" + CALLS["Gemma 4"],
    ],
)
def test_malformed_call_casts_no_vote(text: str) -> None:
    assert read(text) == (None, None)


@pytest.mark.parametrize(
    "block", ["<think>%s</think>", "<|channel>thought\n%s<channel|>", "<|channel|>analysis<|message|>%s<|end|>"]
)
def test_draft_in_the_reasoning_is_ignored(block: str) -> None:
    for call in CALLS.values():
        assert read(block % call.replace("10115", "7") + call) == (ANSWER, None)
        assert read(block % call + "No tool can do that.") == (None, "")


@pytest.mark.slow
def test_vote_takes_types_from_each_prompts_tools() -> None:
    stored = json.loads(encode_columns(Row("row 1", "0", {"tools": TOOLS}, ("tools",)), ["tools"]))["tools"]
    tools = [stored, json.dumps(TOOLS), [{"name": "post.mail", "parameters": {"zip": {"type": "str"}}}], None]
    groups = with_columns([[*CALLS.values(), "post.mail(zip='10115')"]] * 4, {"tools": tools})
    with Voting(section_of(extractor=PARSER, service={"num_workers": 1})) as voting:
        *typed, guessed = voting.tally(groups)
    assert [(one.answers, one.advice) for one in typed] == [((ANSWER,) * 5, "")] * 3
    assert guessed.cluster == (0, 0, 1, 1, 1) and "columns.tools" in guessed.advice


@pytest.mark.parametrize("name", CALLS)
def test_a_loop_of_more_calls_than_fit_in_an_answer_abstains_without_being_parsed(name, monkeypatch) -> None:
    monkeypatch.setattr("quorum.voting.extractors.tool_call.parse_calls", lambda *_: pytest.fail("It was parsed."))
    assert read(CALLS[name] * 4000) == (None, None)


def test_the_size_of_the_answer_alone_limits_the_number_of_calls() -> None:
    call = "<tool_call>f</tool_call>"  # Its canonical form has 27 characters, and an answer may have 100,000.
    assert json.loads(extract_tool_call(call * 3703)) == [{"name": "f", "arguments": {}}] * 3703
    assert extract_tool_call(call * 3704) is None


def test_light_install_reads_the_other_formats_and_names_the_package(monkeypatch) -> None:
    monkeypatch.setattr("quorum.voting.extractors.tool_call.has_parser", lambda: False)
    extract = make_extractor(PARSER)
    assert extract.preload == ()
    assert extract("post.mail(zip='10115')") == ANSWER
    assert extract(CALLS["Qwen3.5"]) == ANSWER.replace('"10115"', "10115")
    assert extract.advice(["f(x=1)"]) is None
    assert "pip install 'transformers" in extract.advice([CALLS["GLM-4.5"]])


def test_decoding_keeps_the_tokens_that_the_parser_needs() -> None:
    backend, request = byte_level(), make_request()
    backend.add_special_tokens([*CALL_TOKENS, "<turn|>"])
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>")
    config = load_config("demo", ["voting.extractor=tool_call"])
    prompt = replace(request.prompt, token_ids=np.array(tokenizer.encode("the cat")))
    request = replace(request, prompt=prompt, sampling=for_prompt(train_sampling(config), prompt, config))
    tokens = tokenizer.encode(CALLS["Gemma 4"] + "<turn|></s>")
    output = SimpleNamespace(token_ids=tokens, finish_reason="stop", stop_reason=None)
    assert finished_text(tokenizer, request, output) == CALLS["Gemma 4"]


def test_dotted_name_in_the_format_of_mistral_stays_whole() -> None:
    assert read('Sure[TOOL_CALLS]post.mail[ARGS]{"zip": "10115"}') == (ANSWER, None)


def test_workers_load_the_parser_for_the_extractor_of_a_data_source() -> None:
    config = load_config("demo", ["data.train=[{path: calls.jsonl, extractor: tool_call}]"])
    assert set(make_extractor(PARSER).preload) < set(Phases(config.voting).pool._preload)
