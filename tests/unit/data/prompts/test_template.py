"""Tests for chat templates: compatibility with the first release, turn delimiters and stop tokens."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

pytest.importorskip("transformers")

from quorum.configs.schema import ModelSection  # noqa: E402
from quorum.data.prompts.loading import load_prompts  # noqa: E402
from quorum.data.prompts.preview import preview_first_prompt  # noqa: E402
from quorum.data.prompts.render import ChatTemplate  # noqa: E402
from quorum.errors import DataError  # noqa: E402
from tests.support.renderings import made_up_tokenizer, renderings  # noqa: E402
from tests.support.sample_data import data_section, write_jsonl  # noqa: E402
from tests.support.templates import CHATML  # noqa: E402
from tests.unit.data.prompts.test_loading import source  # noqa: E402

GOLDEN = Path(__file__).parents[3] / "data/first_renderings.json"
"""Stored renderings by commit 5283677 of the templates that TRL 1.16 ships."""
ASKED = "<|im_start|>user\n1 + 1?<|im_end|>\n<|im_start|>assistant\n"


@pytest.fixture(scope="module")
def chatml():
    return made_up_tokenizer(CHATML)


@pytest.mark.slow
def test_prompts_have_the_tokens_of_the_first_release(tmp_path):
    pytest.importorskip("trl")
    known = json.loads(GOLDEN.read_text(encoding="utf-8"))
    made = {
        name: one
        for name, one in renderings(tmp_path).items()
        if known.get(name, {}).get("template") == one["template"]
    }
    assert len(made) > 40  # a later TRL changes some templates
    # These templates read only lists of parts, so the first release gave them prompts without the question.
    omitting = [name for name in made if name.startswith(("idefics", "smolvlm", "llava_next"))]
    assert all(set(made.pop(name)["prompts"]) == {"refused"} for name in omitting)
    assert made == {name: known[name] for name in made}


def load(tmp_path, tokenizer, *prompts, stop=(), **section):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": prompt} for prompt in prompts])
    return load_prompts([source(path)], data_section(**section), tokenizer, max_prompt_tokens=900, stop=stop)


def text_of(tmp_path, tokenizer, prompt, **section):
    return load(tmp_path, tokenizer, prompt, **section).prompts[0].text


WRONG_BEFORE = {
    "chat turns as JSON text": (json.dumps([{"role": "user", "content": "1 + 1?"}]), ASKED),
    "as Python prints them": ("[{'role': 'user', 'content': '1 + 1?'}]", ASKED),
    "one turn as JSON text": ('{"role": "user", "content": "1 + 1?"}', ASKED),
    "templated already": (ASKED, ASKED),
    "templated, as a single turn": ([{"role": "user", "content": ASKED}], ASKED),
    "accents in pieces": ("Gro\u0308\u00dfe?", ASKED.replace("1 + 1?", "Größe?")),
    "ShareGPT": ([{"from": "human", "value": "1 + 1?"}, {"from": "gpt", "value": "2"}], ASKED),
    "text in parts": ([{"role": "user", "content": [{"type": "text", "text": "1 + 1?"}]}], ASKED),
    "encoded twice": (json.dumps(json.dumps([{"role": "user", "content": "1 + 1?"}])), ASKED),
    "as NumPy prints them": ("[{'content': '1 + 1?', 'role': 'user'}\n {'content': '2', 'role': 'gpt'}]", None),
    "other names of roles": (
        [{"role": "developer", "content": "Be brief."}, {"role": "Human", "content": "1 + 1?"}],
        "<|im_start|>system\nBe brief.<|im_end|>\n" + ASKED,
    ),
    "a field of each turn": ({"role": ["user"], "content": ["1 + 1?"]}, ASKED),
    "an answer that is begun": (
        [{"role": "user", "content": "1 + 1?"}, {"role": "assistant", "content": "<think>\n"}],
        ASKED + "<think>\n",
    ),
}


@pytest.mark.parametrize("name", WRONG_BEFORE)
def test_equivalent_prompt_formats_render_as_intended(tmp_path, chatml, name):
    given, expected = WRONG_BEFORE[name]
    if expected is None:
        with pytest.raises(DataError, match="ends with an assistant turn"):
            text_of(tmp_path, chatml, given)
        return
    assert text_of(tmp_path, chatml, given) == expected


def test_json_that_is_the_question_stays_text(tmp_path, chatml):
    for text in ('{"role": "admin"} is how many keys?', '[{"role": "admin", "name": "x"}]', "[1, 2] sorted?"):
        assert text_of(tmp_path, chatml, text) == ASKED.replace("1 + 1?", text)


def test_trailing_answer_is_removed_from_a_full_conversation(tmp_path, chatml):
    answered = ASKED + "It is 2.<|im_end|>\n"
    assert text_of(tmp_path, chatml, answered) == ASKED
    turns = [{"role": "user", "content": "1 + 1?"}, {"role": "gpt", "content": "2"}]
    rows = [
        {"messages": turns, "system": "Be brief."},
        {
            "conversations": [{"from": "human", "value": "1 + 1?"}, {"from": "model", "value": "2"}],
            "system": "Be brief.",
        },
        {"question": "1 + 1?", "system_prompt": "Be brief."},
    ]
    for row in rows:
        made = load_prompts(
            [source(write_jsonl(tmp_path / "b.jsonl", [row]))], data_section(), chatml, max_prompt_tokens=99
        )
        assert made.prompts[0].text == "<|im_start|>system\nBe brief.<|im_end|>\n" + ASKED


def test_instruction_prompt_includes_its_input_column(tmp_path, chatml):
    rows = [{"instruction": "Name a prime.", "input": ""}, {"instruction": "Add.", "input": "2, 3"}]
    path = write_jsonl(tmp_path / "a.jsonl", rows)
    made = load_prompts([source(path)], data_section(chat_template="never"), chatml, max_prompt_tokens=99)
    assert [prompt.text for prompt in made.prompts] == ["Name a prime.", "Add.\n\n2, 3"]


def test_the_suffix_goes_into_the_last_user_turn_of_a_templated_prompt(tmp_path, chatml):
    two = "<|im_start|>user\nA?<|im_end|>\n<|im_start|>assistant\nB<|im_end|>\n" + ASKED
    assert text_of(tmp_path, chatml, two, prompt_suffix=" Box it.") == two.replace("1 + 1?", "1 + 1? Box it.")
    again = text_of(tmp_path, chatml, two.replace("1 + 1?", "1 + 1? Box it."), prompt_suffix=" Box it.")
    assert again.count("Box it.") == 1


def test_chat_template_settings_are_applied_and_validated(tmp_path, chatml):
    assert text_of(tmp_path, chatml, "1 + 1?", chat_template_kwargs={"enable_thinking": False}).endswith("</think>\n\n")
    system = "<|im_start|>system\nBe brief.<|im_end|>\n"
    assert text_of(tmp_path, chatml, "1 + 1?", system_prompt="Be brief.") == system + ASKED
    own = [{"role": "system", "content": "Sing."}, {"role": "user", "content": "1 + 1?"}]
    assert "Be brief." not in text_of(tmp_path, chatml, own, system_prompt="Be brief.")
    template = "Q: {{ messages[-1].content }}\nA:"
    (tmp_path / "mine.jinja").write_text(template)
    for given in (template, str(tmp_path / "mine.jinja")):
        assert text_of(tmp_path, chatml, "1 + 1?", chat_template=given) == "Q: 1 + 1?\nA:"
    with pytest.raises(DataError, match="must be auto, never"):
        text_of(tmp_path, chatml, "1 + 1?", chat_template="nevr")


def test_a_stop_string_that_the_tokenizer_does_not_know_is_shown(tmp_path, chatml):
    """GPT-2's tokenizer maps unknown tokens to its EOS ID, which must not hide the stop string."""
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "gpt2", "eos_token_id": chatml.eos_token_id}))
    chatml.save_pretrained(tmp_path)
    tokenizer = type(chatml).from_pretrained(tmp_path, unk_token=chatml.eos_token)
    prompts = load(tmp_path, tokenizer, "1 + 1?")
    sample = preview_first_prompt(prompts, [], ModelSection(path=str(tmp_path)), tokenizer, ["\nQuestion:"])
    assert sample.stop == ("\nQuestion:",)


def test_end_of_turn_token_ends_a_completion(tmp_path, chatml):
    end, other = chatml.convert_tokens_to_ids(["<|im_end|>", "<|eot_id|>"])
    assert load(tmp_path, chatml, "1?").prompts[0].end_token_ids == (end,)
    assert load(tmp_path, chatml, "1?", stop=["<|eot_id|>", "\n\n"]).prompts[0].end_token_ids == (end, other)
    assert load(tmp_path, chatml, "1?", chat_template="never").prompts[0].end_token_ids == ()


def test_likely_template_problems_are_reported(tmp_path, chatml):
    def remarks(*prompts, **section):
        return dict(load(tmp_path, chatml, *prompts, **section).prompts.facts.remarks)

    assert remarks("1?", ASKED, "[INST] 1? [/INST]") == {"carries_template": 1, "carries_another": 1}
    assert remarks(ASKED.removesuffix("<|im_start|>assistant\n")) == {"carries_template": 1, "no_header": 1}
    without = CHATML.partition("{% if add")[0]
    assert remarks("1?", chat_template=without) == {"no_header": 1}
    assert remarks("1?<|endoftext|>", chat_template="never") == {"ended": 1}
    notes = ChatTemplate(chatml, data_section(chat_template_kwargs={"enable_thinkin": False})).notes()
    assert notes == ["the chat template does not use the argument 'enable_thinkin' (data.chat_template_kwargs)"]


def test_broken_text_is_rejected_with_its_row(tmp_path, chatml):
    with pytest.raises(DataError, match="line 1: the prompt has"):
        load(tmp_path, chatml, "cut \ud83d off")
