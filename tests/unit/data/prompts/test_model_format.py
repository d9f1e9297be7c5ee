"""Tests that prompts have the BOS token, prefill and turns that the model expects, in training and in the export."""

from __future__ import annotations

import json
import re
from itertools import takewhile
from types import SimpleNamespace

import pytest

transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")

from quorum.configs.load import load_config  # noqa: E402
from quorum.data.exported_format import write_prompt_format  # noqa: E402
from quorum.data.model_card import build_card  # noqa: E402
from quorum.data.prompts.loading import load_prompts  # noqa: E402
from quorum.data.prompts.preview import preview_first_prompt  # noqa: E402
from quorum.errors import DataError  # noqa: E402
from quorum.orchestration.setup.prompt_survey import expects_thinking  # noqa: E402
from quorum.rollout.engines.vllm_completions import completion_text  # noqa: E402
from quorum.text.reasoning import split_reasoning  # noqa: E402
from tests.support.renderings import made_up_tokenizer, trl_templates  # noqa: E402
from tests.support.sample_data import write_jsonl  # noqa: E402
from tests.support.templates import CHATML  # noqa: E402

GUIDE = "Question: {{ messages[-1].content }}\nAnswer:"
FORMATTED = "<|im_start|>user\n1?<|im_end|>\n<|im_start|>assistant\n"
SYSTEM = {"role": "system", "content": "Be brief."}
USER = {"role": "user", "content": "1?"}
PREFILL = {"role": "assistant", "content": "The sum is"}


def adding_bos(tokenizer):
    bos = [("<s>", tokenizer.bos_token_id)]
    tokenizer.backend_tokenizer.post_processor = tokenizers.processors.TemplateProcessing("<s> $A", special_tokens=bos)
    return tokenizer


def published(name):
    pytest.importorskip("trl")
    tokenizer = made_up_tokenizer(template := trl_templates()[name])
    tokenizer.add_tokens(sorted(set(re.findall(r"<\|\w+\|>", template))), special_tokens=True)
    return tokenizer


def run(folder, tokenizer, rows, **data):
    """Load rows or prompts as a run does, and write the format of its export to `folder`/model."""
    folder.mkdir(exist_ok=True)
    path = write_jsonl(folder / "a.jsonl", [row if isinstance(row, dict) else {"prompt": row} for row in rows])
    data = {"train": [{"path": str(path), "continue_final_message": True}], "prompt_suffix": ""} | data
    config = load_config("srt", [f"data.{name}={json.dumps(value)}" for name, value in data.items()])
    prompts = load_prompts(config.data.train, config.data, tokenizer, max_prompt_tokens=999)
    tokenizer.save_pretrained(model := folder / "model")
    sample = preview_first_prompt(prompts, config.data.train, config.model.with_path(str(model)), tokenizer, ())
    write_prompt_format(model, config, sample=sample)
    (model / "README.md").write_text(build_card(config, model.name, "", sample, None))
    exported = transformers.AutoTokenizer.from_pretrained(model)

    def ask(*turns, **options):
        return exported.apply_chat_template(list(turns), tokenize=False, **{"add_generation_prompt": True} | options)

    card = (model / "README.md").read_text()
    return SimpleNamespace(prompts=prompts, first=prompts.prompts[0], tokenizer=exported, ask=ask, card=card)


@pytest.mark.parametrize(
    ("own", "setting", "prompt", "expected"),
    [
        (None, "auto", "1?", "<s>1?"),
        (None, GUIDE, "1?", "<s>Question: 1?\nAnswer:"),
        (None, "\n" + GUIDE + "\n\n", "1?", "<s>\nQuestion: 1?\nAnswer:\n"),
        (None, "{{ bos_token }}" + GUIDE, "1?", "<s>Question: 1?\nAnswer:"),
        (None, "{{ messages[-1].content }}", "<s>1?", "<s>1?"),
        ("{{ bos_token }}" + CHATML, "auto", FORMATTED, "<s>" + FORMATTED),
        ("{{ bos_token }}" + CHATML, "auto", "<s>" + FORMATTED, "<s>" + FORMATTED),
        (CHATML, "auto", "1?", FORMATTED),
        (CHATML, "auto", FORMATTED, FORMATTED),
    ],
)
def test_prompt_has_one_bos_token_unless_the_own_template_has_none(tmp_path, own, setting, prompt, expected):
    made = run(tmp_path, adding_bos(made_up_tokenizer(own)), [prompt], chat_template=setting)
    assert made.tokenizer.decode(made.first.token_ids) == expected == made.ask(USER)


def test_template_gives_the_tokens_of_plain_text_under_sentencepiece(tmp_path):
    backend = tokenizers.Tokenizer(
        tokenizers.models.BPE({name: index for index, name in enumerate(["<s>", "▁", *"Q:1?"])}, [])
    )
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace(prepend_scheme="first")
    tokenizer = adding_bos(transformers.PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>"))
    made = run(tmp_path, tokenizer, ["1?"], chat_template="Q: {{ messages[-1].content }}")
    assert made.first.token_ids.tolist() == tokenizer.encode("Q: 1?")
    assert made.tokenizer.encode(made.ask(USER), add_special_tokens=False) == tokenizer.encode("Q: 1?")


@pytest.mark.parametrize("name", ["qwen3_5_think", "mistral_7b_v0_3", "gemma4", "inkling", "deepseek_r1_distill"])
def test_prefill_is_placed_as_in_transformers_and_exported(tmp_path, name):
    tokenizer = published(name)
    made = run(tmp_path, tokenizer, [[USER, PREFILL]])
    expected = tokenizer.apply_chat_template([USER, PREFILL], tokenize=False, continue_final_message=True)
    assert made.first.text == expected == made.ask(USER)


def test_prefill_keeps_the_system_turn_and_continues_open_reasoning(tmp_path):
    mistral = run(tmp_path / "a", published("mistral_7b_v0_3"), [[SYSTEM, USER, PREFILL]])
    assert mistral.first.text == "<s>[INST] Be brief.\n\n1?[/INST] The sum is" == mistral.ask(USER)
    qwen = run(tmp_path / "b", published("qwen3_5_think"), [[USER, PREFILL | {"content": "<think>\nFirst,"}]])
    assert qwen.first.text == FORMATTED + "<think>\nFirst," == qwen.ask(USER)


def test_omitted_turn_is_refused(tmp_path):
    with pytest.raises(DataError, match=r"line 2: .* leaves out a turn with the role 'system\.'"):
        run(tmp_path, published("qwen2_5"), [[SYSTEM, USER], [SYSTEM | {"role": "system."}, USER]])
    with pytest.raises(DataError, match="role 'user'"):
        run(tmp_path, made_up_tokenizer(), [[USER, PREFILL, USER]], chat_template=GUIDE)


def test_system_prompt_precedes_the_question_if_the_users_template_has_no_place_for_it(tmp_path):
    made = run(tmp_path, made_up_tokenizer(), ["1?"], chat_template=GUIDE, system_prompt="Be brief.")
    assert made.first.text == "Question: Be brief.\n\n1?\nAnswer:" == made.ask(USER)


def test_reasoning_in_its_own_message_neither_ends_the_completion_nor_joins_the_answer(tmp_path):
    tokenizer = published("inkling")
    first = run(tmp_path, tokenizer, ["1?"]).first
    assert tokenizer.convert_ids_to_tokens(list(first.end_token_ids)) == ["<|content_model_end_sampling|>"]
    written = tokenizer.encode("<|content_thinking|>3<|end_message|><|message_model|><|content_text|>8<|end_message|>")
    assert split_reasoning(completion_text(tokenizer, first.token_ids.tolist(), written)) == ("3", "", "8")


def thinker(reasoning, answer, field="reasoning_content", header="", schema=None):
    """Build a tokenizer whose template writes the reasoning in place of R, and the answer in place of A."""
    thought = reasoning.replace("R", "{{ m.%s }}" % field)  # noqa: UP031
    turn = "{% if m." + field + " %}" + thought + "{% endif %}" + answer.replace("A", "{{ m.content }}")
    tokenizer = made_up_tokenizer(
        "{% for m in messages %}{% if m.role == 'user' %}<|user|>{{ m.content }}{% else %}<|bot|>"
        + turn
        + "{% endif %}"
        "{% endfor %}{% if add_generation_prompt %}<|bot|>" + header + "{% endif %}"
    )
    tokenizer.add_tokens(
        sorted(set(re.findall(r"<\|\w+\|>", tokenizer.chat_template + reasoning))), special_tokens=True
    )
    tokenizer.response_template = schema
    return tokenizer


def read_back(tokenizer, prompt, written):
    """Return the reasoning and the reply of the completion `written`, if generation ends at the prompt's end tokens."""
    tokens = list(takewhile(lambda token: token not in prompt.end_token_ids, tokenizer.encode(written)))
    parts = split_reasoning(completion_text(tokenizer, prompt.token_ids.tolist(), tokens))
    return parts.reasoning, parts.preamble.strip() + parts.reply


NAMED = "<|open|>think<|sep|>R<|close|>", "<|open|>reply<|sep|>A<|close|><|stop|>"
CLOSED = "<|open|>think<|sep|>R<|close|>think<|sep|>", "<|open|>reply<|sep|>A<|close|>reply<|sep|><|close|>turn<|stop|>"
ROUTED = " to=self<|message|>R<|eom|><|bot|>", " to=user<|message|>A<|stop|>"
MESSAGES = "<|think|>R<|end|><|bot|>", "<|content|>A<|end|>"


@pytest.mark.parametrize(
    ("form", "field", "header"),
    [
        (NAMED, "reasoning_content", ""),
        (CLOSED, "reasoning_content", "<|open|>think<|sep|>"),
        (ROUTED, "thinking", ""),
        (MESSAGES, "reasoning", ""),
        (("<|text|>R<|end|>", "<|text|>A<|end|><|stop|>"), "reasoning", ""),
        (("[plan]R[/plan]", "[say]A[/say]<|stop|>"), "reasoning", ""),
    ],
)
def test_template_decides_where_the_reasoning_ends(tmp_path, form, field, header):
    tokenizer = thinker(*form, field, header)
    first = run(tmp_path, tokenizer, ["1?"]).first
    written = "".join(form).replace("R", "5?").replace("A", "7").removeprefix(header)
    assert read_back(tokenizer, first, written) == ("5?", "7")
    assert expects_thinking(
        load_config("srt", ["data.chat_template=auto"]), SimpleNamespace(prompts=[first]), tokenizer
    )


@pytest.mark.parametrize("form", [NAMED, ROUTED, MESSAGES])
def test_answer_without_reasoning_is_the_reply_and_unfinished_reasoning_is_not(tmp_path, form):
    tokenizer = thinker(*form)
    first = run(tmp_path, tokenizer, ["1?"]).first
    assert read_back(tokenizer, first, form[1].replace("A", "7")) == ("", "7")
    assert read_back(tokenizer, first, form[0].partition("R")[0] + "5?") == ("5?", "")


def test_prompt_that_opens_the_answer_turns_reasoning_off(tmp_path):
    tokenizer = thinker(*CLOSED, header="<|open|>reply<|sep|>")
    first = run(tmp_path, tokenizer, ["1?"]).first
    assert read_back(tokenizer, first, "7" + CLOSED[1].partition("A")[2]) == ("", "7")


def test_response_schema_marks_reasoning_that_the_template_never_shows(tmp_path):
    fields = {"thinking": {"open": "<|think|>", "close": "<|end|>"}, "content": {"open": "<|content|>"}}
    tokenizer = thinker("<|think|>", MESSAGES[1], "unused", schema={"start_anchor": "<|bot|>", "fields": fields})
    first = run(tmp_path, tokenizer, ["1?"]).first
    assert read_back(tokenizer, first, "<|think|>5?<|end|><|bot|><|content|>7<|end|>") == ("5?", "7")


@pytest.mark.parametrize(
    ("form", "problem"),
    [(("R\n\n", "A<|stop|>"), "no marker between"), (("R<|endoftext|>", "A"), r"<\|endoftext\|> ends generation")],
)
def test_reasoning_that_would_vote_is_refused(tmp_path, form, problem):
    with pytest.raises(DataError, match=problem):
        run(tmp_path, thinker(*form), ["1?"])


def test_own_template_with_markers_that_decoding_lacks_is_refused(tmp_path):
    with pytest.raises(DataError, match="marks the reasoning differently"):
        run(tmp_path, made_up_tokenizer(CHATML), ["1?"], chat_template=thinker(*ROUTED).chat_template)


def test_every_field_of_a_turn_reaches_the_template(tmp_path):
    tokenizer = made_up_tokenizer("{% for m in messages %}{{ m.name }}:{{ m.reasoning }}|{{ m.content }};{% endfor %}")
    chat = [USER, {"role": "assistant", "content": "Ready.", "reasoning": "I chose 4."}, USER | {"name": "Ann"}]
    first = run(tmp_path, tokenizer, [chat], prompt_suffix=" Go.").first
    assert first.text == ":|1?;:I chose 4.|Ready.;Ann:|1? Go.;"


def test_media_tag_is_text_unless_the_row_has_a_column_for_it(tmp_path):
    row = {"prompt": "What mutes a <video> element?", "image_id": 3}
    assert "<video>" in run(tmp_path, made_up_tokenizer(), [row]).first.text
    with pytest.raises(DataError, match="placeholder <video> for the column 'video_path'"):
        run(tmp_path, made_up_tokenizer(), [row | {"video_path": "a.mp4"}])


@pytest.mark.parametrize("template", [CHATML, None])
@pytest.mark.parametrize("row", [[SYSTEM, USER, PREFILL], {"prompt": [USER, PREFILL], "system_prompt": "Be brief."}])
def test_export_adds_the_shared_turns_only_to_a_chat_without_them(tmp_path, template, row):
    made = run(tmp_path, made_up_tokenizer(template), [row, row], prompt_suffix=" Go.")
    assert made.ask(USER) == made.first.text and "send only the question" in made.card
    own = [SYSTEM | {"content": "Sing."}, USER, PREFILL | {"content": "La"}]
    expected = made.first.text.replace("Be brief.", "Sing.").replace("The sum is", "La")
    assert made.ask(*own, add_generation_prompt=False, continue_final_message=True) == expected


@pytest.mark.parametrize(
    "rows",
    [
        [[SYSTEM, USER], [USER]],
        [[USER, PREFILL], [USER, PREFILL | {"content": "So"}]],
        [[USER, PREFILL, USER]],
        [{"prompt": "1?", "choices": ["ash", "elm"]}],
        [FORMATTED],
    ],
)
def test_card_shows_an_example_if_a_question_is_not_enough(tmp_path, rows):
    made = run(tmp_path, made_up_tokenizer(CHATML), rows)
    assert made.ask(USER) == FORMATTED and "send only the question" not in made.card
    outline = made.card.partition("## A training prompt")[2]
    assert outline.count("<|") == made.first.text.count("<|") > 0 and "..." in outline.partition("own words.")[2]


def test_new_run_replaces_the_prefill_and_thinking_mode_of_an_export(tmp_path):
    first = run(tmp_path / "a", made_up_tokenizer(CHATML), [[USER, PREFILL]])
    assert run(tmp_path / "b", first.tokenizer, ["1?"]).first.text == FORMATTED + "The sum is"
    second = run(tmp_path / "c", first.tokenizer, [[USER, PREFILL | {"content": "So"}]])
    assert second.first.text == FORMATTED + "So" == second.ask(USER)
    quiet = run(tmp_path / "d", made_up_tokenizer(CHATML), ["1?"], chat_template_kwargs={"enable_thinking": False})
    assert quiet.ask(USER, enable_thinking=True) == quiet.first.text != FORMATTED  # llama.cpp always passes this.
    assert quiet.ask(USER, enable_thinking=True, keep_thinking_mode=False) == FORMATTED
    thinking = run(tmp_path / "e", quiet.tokenizer, ["1?"], chat_template_kwargs={"enable_thinking": True})
    assert thinking.first.text == FORMATTED == thinking.ask(USER)


def test_huge_prompt_is_named_and_not_tokenized(tmp_path):
    rows = ["1?", "1 + 2 " * 20_000, {"prompt": "2?", "text": "unused " * 20_000}]
    prompts = run(tmp_path, made_up_tokenizer(), rows).prompts
    assert len(prompts.prompts) == 2 and prompts.num_dropped_too_long == 1
    assert any("a.jsonl line 2: the prompt has 120,000 characters" in note for note in prompts.facts.notes)
    with pytest.raises(DataError, match="line 2: the prompt has 120,000 characters.*data.max_prompt_tokens"):
        run(tmp_path, made_up_tokenizer(), rows, on_long_prompt="error")
    with pytest.raises(DataError, match="line 1: the prompt has 120,000 characters.*no prompt is left"):
        run(tmp_path, made_up_tokenizer(), rows[1:2])
