"""Tests for per-source instructions, prefilled answers, tools, later training stages and the notes about them."""

from __future__ import annotations

import json

import pytest

pytest.importorskip("transformers")

from quorum.configs.identity import config_identity, result_fields  # noqa: E402
from quorum.configs.load import load_config  # noqa: E402
from quorum.configs.schema import DataSection, DataSource, ModelSection  # noqa: E402
from quorum.data.exported_format import write_prompt_format  # noqa: E402
from quorum.data.model_card import build_card  # noqa: E402
from quorum.data.model_files import load_tokenizer  # noqa: E402
from quorum.data.prompts.loading import load_prompts  # noqa: E402
from quorum.data.prompts.render import EXPORT_MARKER, ChatTemplate  # noqa: E402
from quorum.errors import DataError  # noqa: E402
from tests.support.renderings import made_up_tokenizer, trl_templates  # noqa: E402
from tests.support.sample_data import data_section, write_csv, write_jsonl, write_parquet  # noqa: E402
from tests.support.templates import CHATML  # noqa: E402

BOX = " Put the answer within \\boxed{}."
QUESTION = {"role": "user", "content": "Q?"}


def chat(question="Q?", system=""):
    start = f"<|im_start|>system\n{system}<|im_end|>\n" if system else ""
    return f"{start}<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n"


def load(folder, rows, *sources, tokenizer=None, write=write_jsonl, limit=9000, stop=(), extractor="auto", **section):
    """Load `rows` once for each mapping of source settings in `sources`."""
    ending = write.__name__.removeprefix("write_")
    given = [
        DataSource(path=str(write(folder / f"{index}.{ending}", rows)), **own)
        for index, own in enumerate(sources or [{}])
    ]
    tokenizer = tokenizer or made_up_tokenizer(CHATML)
    data = data_section(**section)
    return load_prompts(given, data, tokenizer, max_prompt_tokens=limit, stop=stop, extractor=extractor)


def texts(prompts):
    return list(prompts.column("text"))


# ---- Instructions per data source


def test_source_overrides_inherits_or_removes_the_shared_instructions(tmp_path):
    own, none = {"prompt_suffix": " Letter.", "system_prompt": "Own."}, {"prompt_suffix": "", "system_prompt": ""}
    made = load(tmp_path, [{"prompt": "Q?"}], {}, own, none, prompt_suffix=" Number.", system_prompt="All.")
    assert texts(made) == [chat("Q? Number.", "All."), chat("Q? Letter.", "Own."), chat()]


def test_cached_prompts_follow_the_source_suffix_and_extractor(tmp_path, monkeypatch):
    monkeypatch.setattr("quorum.data.prompts.table.MIN_CACHED_BYTES", 0)
    question = 'Q? Answer after "####".'
    path, tokenizer = str(write_jsonl(tmp_path / "a.jsonl", [{"prompt": question}])), made_up_tokenizer(CHATML)
    for suffix, extractor, added in ((" A.", "auto", " A."), (BOX, "auto", ""), (BOX, "boxed", BOX)):
        sources = [DataSource(path=path, prompt_suffix=suffix)]
        made = load_prompts(
            sources, data_section(), tokenizer, max_prompt_tokens=200, folder=tmp_path / "cache", extractor=extractor
        )
        assert texts(made) == [chat(question + added)]


def test_key_without_a_value_is_empty_text(tmp_path):
    (tmp_path / "a.yaml").write_text("extends: srt\ndata:\n  system_prompt:\n  prompt_suffix:\n")
    data = load_config(tmp_path / "a.yaml").data
    assert (data.system_prompt, data.prompt_suffix) == ("", "")


def test_source_settings_count_towards_a_runs_identity_only_when_set():
    new = ("prompt_suffix", "system_prompt", "continue_final_message", "columns.tools")
    plain = load_config("demo")
    assert not [name for name in result_fields(plain) if name.endswith(tuple(f".0.{one}" for one in new))]
    for setting in ("prompt_suffix=", "system_prompt=Hi", "continue_final_message=true", "columns.tools=tools"):
        assert config_identity(load_config("demo", [f"data.train.0.{setting}"])) != config_identity(plain)


# ---- Exported templates and later stages


def export(folder, tokenizer, *sources, **section):
    """Export `tokenizer` as a run with these data settings would, and load the result."""
    tokenizer.save_pretrained(folder)
    train = [DataSource(path=f"set{index}.jsonl", **own) for index, own in enumerate(sources or [{}])]
    config = load_config("srt").model_copy(update={"data": DataSection(train=train, **section)})
    write_prompt_format(folder, config, extractor="auto")
    (folder / "README.md").write_text(build_card(config, folder.name, "", None, None))
    return load_tokenizer(ModelSection(path=str(folder)))


def served(tokenizer, content="Q?"):
    turns = [{"role": "user", "content": content}]
    return tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=True)


def test_export_adds_only_the_instructions_that_all_sources_share(tmp_path):
    base = made_up_tokenizer(CHATML)
    same = export(tmp_path / "a", base, {"prompt_suffix": " Own."}, {"prompt_suffix": " Own."}, prompt_suffix=" No.")
    assert served(same) == chat("Q? Own.") and "send only the question" in (tmp_path / "a/README.md").read_text()
    mixed = export(tmp_path / "b", base, {}, {"prompt_suffix": " Letter."}, prompt_suffix=BOX, system_prompt="All.")
    assert served(mixed) == chat("Q?", "All.")
    listed = json.loads((tmp_path / "b/README.md").read_text().split("```json")[1].split("```")[0])
    assert listed == [{"data": "set0.jsonl", "prompt_suffix": BOX}, {"data": "set1.jsonl", "prompt_suffix": " Letter."}]


@pytest.mark.parametrize(
    ("source", "section", "expected"),
    [
        ({}, {}, chat("Q? One.", "First.")),
        ({}, {"prompt_suffix": " Two."}, chat("Q? Two.", "First.")),
        ({}, {"system_prompt": "Second."}, chat("Q? One.", "Second.")),
        ({"prompt_suffix": "", "system_prompt": ""}, {}, chat()),
        ({"prompt_suffix": " Two."}, {"system_prompt": "Second."}, chat("Q? Two.", "Second.")),
        ({}, {"chat_template_kwargs": {"add_prompt_suffix": False}}, chat("Q?", "First.")),
    ],
)
def test_second_stage_replaces_the_instructions_that_it_sets(tmp_path, source, section, expected):
    first = export(tmp_path / "1", made_up_tokenizer(CHATML), prompt_suffix=" One.", system_prompt="First.")
    made = load(tmp_path, [{"prompt": "Q?"}], source, tokenizer=first, **section)
    assert texts(made) == [expected] and not made.facts.remarks and not made.facts.notes
    second = export(tmp_path / "2", first, source, **section)
    assert served(second) == expected
    third = load(tmp_path, [{"prompt": "Q?"}], tokenizer=second, prompt_suffix=" Three.", system_prompt="Third.")
    assert texts(third) == [chat("Q? Three.", "Third.")]


def test_export_without_a_chat_template_gets_no_note_about_a_header(tmp_path):
    first = export(tmp_path / "1", made_up_tokenizer(), prompt_suffix=" One.")
    for suffix in ("", " Two."):
        made = load(tmp_path, [{"prompt": "Q?"}], tokenizer=first, prompt_suffix=suffix)
        assert texts(made) == ["Q?" + (suffix or " One.")] and not made.facts.remarks


RELEASED_EXPORT = (
    EXPORT_MARKER + "{%- set asked = namespace(form=[]) -%}\n"
    '{%- set added = " One." if asked.form else " One." -%}\n'
    "{%- set messages = messages[:-1] + [{'role': 'user', 'content': messages[-1].content + added}] "
    "if messages[-1].role == 'user' else messages -%}\n" + CHATML
)
"""A shortened template of a model that commit d9da07a exported with the suffix " One."."""


def test_older_export_keeps_its_suffix_and_gets_a_note(tmp_path):
    old = made_up_tokenizer(RELEASED_EXPORT)
    made = load(tmp_path, [{"prompt": "Q?"}], tokenizer=old, prompt_suffix=" Two.")
    [note] = made.facts.notes
    assert texts(made) == [chat("Q? Two. One.")] and "adds ' One.'" in note and "quorum export" in note
    assert load(tmp_path, [{"prompt": "Q?"}], tokenizer=old).facts.notes == ()


def test_exported_template_accepts_content_in_parts(tmp_path):
    template = "{% for part in messages[-1].content %}[{{ part.text | default(part.type) }}]{% endfor %}"
    later = export(tmp_path, made_up_tokenizer(template), prompt_suffix=" One.")
    image, text = {"type": "image"}, {"type": "text", "text": "Q?"}
    assert served(later, [image, text]) == "[image][Q? One.]" and served(later, [text, image]) == "[Q?][image][ One.]"


# ---- Prefilled answers


def begun(text, column="prompt"):
    return [{column: [QUESTION, {"role": "assistant", "content": text}]}]


def test_turn_that_ends_by_opening_its_reasoning_is_continued(tmp_path):
    start = "I will work this out.\n<think>"
    assert texts(load(tmp_path, begun(start), prompt_suffix=" Go.")) == [chat("Q? Go.") + start]
    assert texts(load(tmp_path, begun(start), chat_template="never")) == ["Q?\n\n" + start]
    opens = CHATML + "{% if add_generation_prompt %}{{ '<think>\n' }}{% endif %}"
    assert texts(load(tmp_path, begun(start), chat_template=opens)) == [chat() + start]
    assert texts(
        load(tmp_path, [{"prompt": [{"role": "user", "content": chat()}, *begun(start)[0]["prompt"][1:]]}])
    ) == [chat() + start]


@pytest.mark.parametrize("start", ["Let me see.", "<think>\nOkay,", "It is 42.<end_of_turn>"])
def test_other_final_turns_are_continued_only_on_request(tmp_path, start):
    with pytest.raises(DataError, match="continue_final_message=true"):
        load(tmp_path, begun(start))
    dropped = load(tmp_path, begun(start, "messages"))
    assert texts(dropped) == [chat()] and dropped.facts.remarks == {"answer_left_out": 1}
    for column in ("prompt", "messages"):
        made = load(tmp_path, begun(start, column), {"continue_final_message": True})
        assert texts(made) == [chat() + start] and not made.facts.remarks


# ---- Tools

TOOLS = [
    {
        "type": "function",
        "function": {"name": name, "parameters": {"type": "object", "properties": {field: {"type": "string"}}}},
    }
    for name, field in (("weather", "city"), ("hotel", "stars"))
]
WITH_TOOLS = (
    "{{ tools | tojson if tools }}{% for m in messages %}|{{ m.content }}{{ m.tool_calls | tojson if m.tool_calls }}"
    "{% endfor %}{{ '|' if add_generation_prompt }}"
)
MAPPED = {"columns": {"tools": "tools"}}


@pytest.mark.parametrize(
    ("stored", "write"),
    [
        (TOOLS, write_jsonl),
        (TOOLS, write_parquet),
        (TOOLS, write_csv),
        (json.dumps(TOOLS), write_parquet),
        ([json.dumps(tool) for tool in TOOLS], write_jsonl),
        ([tool["function"] for tool in TOOLS], write_jsonl),
        (
            [tool["function"] | {"parameters": json.dumps(tool["function"]["parameters"])} for tool in TOOLS],
            write_jsonl,
        ),
    ],
)
def test_tools_reach_the_template_however_they_are_stored(tmp_path, stored, write):
    rows = [{"prompt": "Q?", "tools": stored}, {"prompt": "R?", "tools": None}]
    made = load(tmp_path, rows, MAPPED, write=write, chat_template=WITH_TOOLS)
    assert texts(made) == [json.dumps(TOOLS) + "|Q?|", "|R?|"] and not made.facts.remarks and not made.facts.notes


def test_tools_are_rendered_as_transformers_renders_them(tmp_path):
    pytest.importorskip("trl")
    tokenizer = made_up_tokenizer(trl_templates()["qwen3"])
    made = load(tmp_path, [{"prompt": "Q?", "tools": TOOLS}], MAPPED, tokenizer=tokenizer)
    expected = tokenizer.apply_chat_template([QUESTION], tools=TOOLS, tokenize=False, add_generation_prompt=True)
    assert texts(made) == [expected] and "weather" in expected


def test_export_adds_the_suffix_to_a_separate_template_for_tools(tmp_path):
    base = made_up_tokenizer({"default": CHATML, "tool_use": WITH_TOOLS})
    made = load(tmp_path, [{"prompt": "Q?", "tools": TOOLS}], MAPPED, tokenizer=base, prompt_suffix=" Go.")
    later = export(tmp_path / "model", base, prompt_suffix=" Go.")
    sent = later.apply_chat_template([QUESTION], tools=TOOLS, tokenize=False, add_generation_prompt=True)
    assert texts(made) == [sent] == [json.dumps(TOOLS) + "|Q? Go.|"] and served(later) == chat("Q? Go.")


def test_unused_and_ignored_tools_are_reported(tmp_path):
    rows = [{"prompt": "The weather at the hotel?", "tools": TOOLS}, {"prompt": "Q?", "tools": TOOLS}, {"prompt": "R?"}]
    unused = load(tmp_path, rows, chat_template=WITH_TOOLS)
    assert texts(unused)[1] == "|Q?|" and "set columns.tools=tools" in unused.facts.notes[0]
    assert load(tmp_path, rows, MAPPED).facts.remarks == {"tools_ignored": 2}
    assert load(tmp_path, rows[1:], MAPPED, chat_template="never").facts.remarks == {"tools_ignored": 1}


def test_missing_or_malformed_tools_are_refused(tmp_path):
    with pytest.raises(DataError, match="no column 'tools'"):
        load(tmp_path, [{"prompt": "Q?"}], MAPPED)
    for bad in ("[{", ["weather"], [{"description": "x"}], 3):
        with pytest.raises(DataError, match=r"line 1: .* list of tool definitions"):
            load(tmp_path, [{"prompt": "Q?", "tools": bad}], MAPPED)


def test_earlier_calls_are_rendered_and_a_final_call_is_removed(tmp_path):
    def call(arguments):
        return {"role": "assistant", "tool_calls": [{"function": {"name": "weather", "arguments": arguments}}]}

    turns = [QUESTION, call('{"city": "Rome"}'), {"role": "tool", "content": "Sun"}, call({"city": "Oslo"})]
    for stored in (turns, json.dumps(turns)):
        rows = [{"messages": stored, "tools": TOOLS}]
        made = load(tmp_path, rows, MAPPED, chat_template=WITH_TOOLS)
        assert texts(made) == [f"{json.dumps(TOOLS)}|Q?|{json.dumps(call({'city': 'Rome'})['tool_calls'])}|Sun|"]
        assert "Rome" in texts(load(tmp_path, rows, chat_template=WITH_TOOLS))[0]
        assert "calls_left_out" in load(tmp_path, rows, chat_template="never").facts.remarks


# ---- Notes are given only if they are true

ALPACA = [
    "### Instruction:\n{{ messages[-1].content }}\n\n### Response:\n",
    "{% for m in messages %}### {{ 'Instruction' if m.role == 'user' else 'Response' }}:\n{{ m.content }}\n\n"
    "{% endfor %}### Response:\n",
    "[INST] {{ messages[-1].content }} [/ANSWER]",
]


@pytest.mark.parametrize("template", ALPACA)
def test_answer_header_is_not_taken_for_the_end_of_an_answer(tmp_path, template):
    facts = load(tmp_path, [{"prompt": "Q?"}], chat_template=template).facts
    assert not facts.notes and not facts.remarks


def test_unknown_end_marker_is_reported_until_it_is_a_stop_string(tmp_path):
    template = CHATML.replace("<|im_end|>", "<|done|>")
    [note] = load(tmp_path, [{"prompt": "Q?"}], chat_template=template).facts.notes
    assert "ends an answer with '<|done|>'" in note
    assert not load(tmp_path, [{"prompt": "Q?"}], chat_template=template, stop=["<|done|>"]).facts.notes


@pytest.mark.slow
def test_no_released_template_is_said_to_lack_a_header():
    pytest.importorskip("trl")
    tokenizer = made_up_tokenizer()
    templates = trl_templates().items()
    assert [n for n, t in templates if ChatTemplate(tokenizer, data_section(chat_template=t)).signs.lacks_header] == []


def test_formatted_prompts_get_no_false_remarks(tmp_path):
    alpaca = [{"prompt": "### Instruction:\nQ?\n\n### Response:\n"}]
    assert not load(tmp_path, alpaca, chat_template="never").facts.remarks
    assert load(tmp_path, alpaca).facts.remarks == {"carries_another": 1}
    opens = CHATML + "{% if add_generation_prompt %}{{ '<think>\n' }}{% endif %}"
    assert load(tmp_path, [{"prompt": chat()}], chat_template=opens).facts.remarks == {"carries_template": 1}


def test_remarks_do_not_count_skipped_prompts(tmp_path):
    rows = [{"prompt": chat()}, {"prompt": chat("Q" * 200)}]
    assert load(tmp_path, rows, limit=100).facts.remarks == {"carries_template": 1}


def test_column_is_reported_only_where_the_prompt_lacks_its_content(tmp_path):
    choices = {"label": ["A", "B"], "text": ["wood", "tin"]}
    rows = [{"prompt": "Metal? 1) wood 2) tin", "choices": choices, "context": None}, {"prompt": "Q?", "context": ""}]
    assert not load(tmp_path, rows).facts.notes
    assert not load(tmp_path, [{"context": "Q?"}], {"columns": {"prompt": "context"}}).facts.notes
    rows.append({"prompt": "Metal?", "choices": choices})
    [note] = load(tmp_path, rows, {"prompt_template": "{prompt}"}).facts.notes
    assert "in 1 prompts" in note and "column 'choices'" in note


@pytest.mark.parametrize(
    ("prompt", "extractor", "remarks"),
    [
        ('Q? Answer after "####".', "auto", {"asked_already": 1}),
        ('Q? Answer after "####".', "boxed", {"two_formats": 1}),
        ("Q? The last line must start #### and hold the number.", "auto", {"two_formats": 1}),
        ("#### Problem\nQ?\n  #### Hint\nNone.", "auto", {}),
        ("Q? Answer with the letter of the correct option.", "boxed", {}),
        ("Q?" + BOX, "boxed", {}),
    ],
)
def test_prompts_that_ask_for_two_formats_are_reported(tmp_path, prompt, extractor, remarks):
    assert load(tmp_path, [{"prompt": prompt}], prompt_suffix=BOX, extractor=extractor).facts.remarks == remarks


def test_shared_questions_are_counted_under_other_instructions(tmp_path):
    trained = [
        {"prompt": "A?"},
        {"prompt": "B?"},
        {"prompt": "C?", "system_prompt": "Context 1"},
        {"prompt": "D?" + BOX},
    ]
    train = load(tmp_path, trained, {"prompt_suffix": " Be brief.", "system_prompt": "Be kind."}, {})
    for row, count in [
        ({"prompt": "A?"}, 1),
        ({"prompt": [{"role": "user", "content": "B?"}]}, 1),
        ({"prompt": "C?", "system_prompt": "Context 2"}, 1),
        ({"prompt": "D?"}, 1),  # Only the rendered texts are equal.
        ({"prompt": "E?"}, 0),
    ]:
        assert train.count_shared(load(tmp_path, [row], {"prompt_suffix": BOX})) == count, row
