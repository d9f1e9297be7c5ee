"""Tests that an exported model keeps the run's stop tokens and prompt format."""

from __future__ import annotations

import json
import shlex

import pytest

pytest.importorskip("transformers")

from quorum.configs.load import load_config  # noqa: E402
from quorum.data.exported_format import write_prompt_format  # noqa: E402
from quorum.data.model_card import build_card  # noqa: E402
from quorum.data.model_files import load_tokenizer  # noqa: E402
from quorum.data.prompts.render import Renderer  # noqa: E402
from quorum.data.sources.conversation import ParsedPrompt  # noqa: E402
from tests.support.renderings import made_up_tokenizer  # noqa: E402
from tests.support.templates import CHATML  # noqa: E402


def ends(tmp_path, *overrides, template=CHATML, named=None):
    tokenizer = made_up_tokenizer(template)
    tokenizer.save_pretrained(tmp_path)
    if named is not None:
        (tmp_path / "generation_config.json").write_text(json.dumps({"eos_token_id": named, "pad_token_id": 0}))
    config = load_config("srt", ["data.train.0.path=x.jsonl", "data.prompt_suffix=", *overrides])
    write_prompt_format(tmp_path, config)
    (tmp_path / "README.md").write_text(build_card(config, tmp_path.name, "", None, None))
    found = load_tokenizer(config.model.model_copy(update={"path": str(tmp_path)}))
    path = tmp_path / "generation_config.json"
    told = json.loads(path.read_text())["eos_token_id"] if path.is_file() else []
    return found.convert_ids_to_tokens(told), found.chat_template


def test_export_adds_the_end_of_turn_token_to_the_eos_tokens(tmp_path):
    own = made_up_tokenizer().eos_token_id
    assert ends(tmp_path, named=own) == (["<|endoftext|>", "<|im_end|>"], CHATML)
    assert json.loads((tmp_path / "generation_config.json").read_text())["pad_token_id"] == 0
    assert ends(tmp_path, "rollout.stop=['<|eot_id|>', xx]")[0] == ["<|endoftext|>", "<|im_end|>", "<|eot_id|>"]


def test_export_includes_the_custom_chat_template(tmp_path):
    template = "{% for turn in messages %}{{ turn.content }}{% endfor %}\nA:"
    assert ends(tmp_path, f"data.chat_template={json.dumps(template)}") == (["<|endoftext|>"], template)


PLAIN, FOR_FORM = "What is 2 + 2?", 'How many? Output the final answer after "####".'


@pytest.mark.parametrize(
    ("data", "question", "extractor"),
    [
        ({"prompt_suffix": " Put it in \\boxed{}."}, PLAIN, None),
        ({"system_prompt": 'Answer with a "number".'}, PLAIN, None),
        ({"system_prompt": "Briefly.", "prompt_suffix": " Thanks."}, PLAIN, None),
        ({"chat_template": "never", "prompt_suffix": " A:"}, PLAIN, None),
        (
            {
                "chat_template": "{% if think %}T{% endif %}{{ messages[-1].content }}",
                "chat_template_kwargs": {"think": True},
            },
            PLAIN,
            None,
        ),
        *(({"prompt_suffix": " Think. Put it in \\boxed{}."}, FOR_FORM, name) for name in ("auto", "boxed", None)),
    ],
)
@pytest.mark.parametrize("template", [CHATML, {"default": CHATML, "tool_use": "tools"}, None])
def test_exported_template_reproduces_the_training_prompts(tmp_path, data, question, extractor, template):
    tokenizer = made_up_tokenizer(template)
    tokenizer.save_pretrained(tmp_path)
    config = load_config("srt", ["data.train.0.path=x.jsonl", "data.prompt_suffix="])
    config = config.model_copy(update={"data": config.data.model_copy(update=data)})
    asked = Renderer(tokenizer, config.data).render(ParsedPrompt(question), "here", extractor).text
    assert ("boxed" in asked) is ("boxed" in data.get("prompt_suffix", "") and extractor != "auto")
    write_prompt_format(tmp_path, config, extractor=extractor)
    later = load_tokenizer(config.model.model_copy(update={"path": str(tmp_path)}))
    turns = [{"role": "user", "content": question}]
    assert later.apply_chat_template(turns, tokenize=False, add_generation_prompt=True) == asked
    again = Renderer(later, config.data.model_copy(update={"chat_template": "auto", "chat_template_kwargs": {}}))
    assert again.render(ParsedPrompt(question), "here", extractor).text == asked, (
        "with the run's settings nothing is said twice"
    )


@pytest.mark.parametrize(("template", "setting"), [(None, "auto"), (CHATML, "never")])
def test_plain_export_serves_chat_clients_but_stays_plain_for_quorum(tmp_path, template, setting):
    from transformers import AutoTokenizer

    assert ends(tmp_path, f"data.chat_template={setting}", template=template)[1] is None
    turns = [{"role": "user", "content": PLAIN}]
    assert AutoTokenizer.from_pretrained(tmp_path).apply_chat_template(turns, tokenize=False) == PLAIN


@pytest.mark.parametrize(("base", "declared"), [("Qwen/Qwen3-8B", "Qwen/Qwen3-8B"), ("data/demo", None), ("/a", None)])
def test_card_declares_only_a_hub_model_and_requests_the_stop_strings(tmp_path, base, declared):
    from huggingface_hub import ModelCard

    stop = ["\nQuestion:", "That's all", "a", "b", "c"]
    ends(tmp_path, f"model.path={base}", f"rollout.stop={json.dumps(stop)}")
    card = ModelCard.load(tmp_path / "README.md")
    words = shlex.split(card.text.split("```")[1])
    assert (card.data.base_model, words[0], json.loads(words[-1])["stop"]) == (
        declared,
        "VLLM_MAX_STOP_STRINGS=5",
        stop,
    )
