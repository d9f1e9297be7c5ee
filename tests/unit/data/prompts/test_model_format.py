"""Tests that prompts have the BOS token, prefill and turns that the model expects, in training and in the export."""

from __future__ import annotations

import json
import re
from types import SimpleNamespace

import pytest

transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")

from quorum.configs.load import load_config  # noqa: E402
from quorum.data.exported_format import write_prompt_format  # noqa: E402
from quorum.data.prompts.loading import load_prompts  # noqa: E402
from quorum.data.prompts.preview import preview_first_prompt  # noqa: E402
from quorum.errors import DataError  # noqa: E402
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
