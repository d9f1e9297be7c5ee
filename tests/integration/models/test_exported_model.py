"""Tests that an export gives the tokens and log-probabilities of training, in transformers and in a real vLLM."""

from __future__ import annotations

import asyncio
import contextlib
import re
import subprocess
import sys
from contextlib import nullcontext
from functools import partial
from importlib.util import find_spec
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from quorum.configs.load import load_config
from quorum.data.exported_format import write_prompt_format
from quorum.data.model_card import build_card
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts.render import Renderer
from quorum.data.sources.conversation import ParsedPrompt
from quorum.learner.model.loading import load_policy_model
from quorum.learner.model.lora import add_adapters, collect_adapter
from quorum.learner.sync.export import collect_state, write_model
from quorum.orchestration.setup.checks.model_checks import check_weights
from quorum.rollout.engines.vllm_completions import completion_text
from tests.support.families import environment_with_torchvision
from tests.support.integration.forked_engines import start_engine
from tests.support.layouts import LAYOUTS, QUESTION

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("engine")]

UNSHARDED = SimpleNamespace(gathered=lambda _: nullcontext(), device=torch.device("cpu"))
CHAT = [{"role": "user", "content": QUESTION}]
WITH_LORA = ("misnamed", "qwen3_5")
assert_close = partial(np.testing.assert_allclose, atol=1e-3)


@torch.no_grad()
def scores_of(model, tokens):
    logits = model(torch.tensor([tokens]), use_cache=False).logits[0, :-1]
    return torch.log_softmax(logits, -1)[range(len(tokens) - 1), tokens[1:]].numpy()


def train_and_export(config, out):
    """Change the trainable weights at random and export them. Return the prompt's tokens and log-probabilities."""
    check_weights(config, "train")
    renderer = Renderer(load_tokenizer(config.model), config.data)
    tokens = renderer.tokenize([renderer.render(ParsedPrompt(QUESTION), "here")])[0].tolist()
    model = load_policy_model(config.model, torch.float32)
    before = scores_of(model, tokens)
    if config.learner.lora.rank:
        add_adapters(model, config.learner.lora)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.add_(torch.randn_like(parameter) * 0.02)
    state, adapter = (collect(model, UNSHARDED, "float32", keep=True) for collect in (collect_state, collect_adapter))
    write_model(model, state, config.model, "float32", out, adapter)
    write_prompt_format(out, config)
    (out / "README.md").write_text(build_card(config, out.name, "", None, None))
    after = scores_of(model, tokens)
    assert np.abs(after - before).max() > 0.1
    return tokens, after


async def serve_export(out):
    """Return the tokens that vLLM's own tokenizer gives the chat, and their log-probabilities."""
    engine = await start_engine(out, dtype="float32")
    try:
        tokens = engine._llm.get_tokenizer().apply_chat_template(CHAT, add_generation_prompt=True, return_dict=False)
        return tokens, await engine.score(tokens)
    finally:
        await engine.stop()


async def serve_adapter(base, adapter, tokens):
    """Return the text that a sampler of the base model decodes, and the log-probabilities with the adapter."""
    engine = await start_engine(base, dtype="float32", engine_options={"enable_lora": True})
    from vllm import SamplingParams
    from vllm.lora.request import LoRARequest

    try:
        SamplingParams(stop=list("abcde"))  # A sampler must accept more stop strings than vLLM's default allows.
        generate = partial(engine._llm.generate, lora_request=LoRARequest("trained", 1, str(adapter)))
        with mock.patch.object(engine._llm, "generate", generate):
            return completion_text(engine._tokenizer, tokens[:1], tokens[1:]), await engine.score(tokens)
    finally:
        await engine.stop()


@pytest.mark.parametrize("layout", LAYOUTS)
def test_export_gives_the_tokens_and_log_probabilities_of_training(layout, tmp_path, request):
    if layout == "qwen3_5" and find_spec("torchvision") is None:  # Only a new process can get the substitute.
        command = [sys.executable, "-m", "pytest", f"--basetemp={tmp_path / 'inner'}", request.node.nodeid]
        environment = environment_with_torchvision(tmp_path)
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=800)
        assert "1 passed" in done.stdout, done.stdout[-5000:]
        return
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    base, out = tmp_path / "base", tmp_path / "out"
    LAYOUTS[layout](base)
    settings = [f"model.path={base}", "rollout.stop=['Question:']", f"learner.lora.rank={8 * (layout in WITH_LORA)}"]
    config = load_config("demo", [*settings, "data.chat_template=auto"])
    tokens, expected = train_and_export(config, out)

    assert (out / "tokenizer.model").exists() == (base / "tokenizer.model").exists()
    assert not re.search(r'(mtp|nextn)\w*": [1-9]', (out / "config.json").read_text())
    tokenizer = AutoTokenizer.from_pretrained(out)
    assert tokenizer.apply_chat_template(CHAT, add_generation_prompt=True, return_dict=False) == tokens
    assert QUESTION in tokenizer.decode(tokens)
    assert tokenizer.backend_tokenizer.to_str() == load_tokenizer(config.model).backend_tokenizer.to_str()
    assert_close(scores_of(AutoModelForCausalLM.from_pretrained(out), tokens), expected)
    with contextlib.chdir(tmp_path):
        exec(re.search(r"```python\n(.*?)```", (out / "README.md").read_text(), re.DOTALL)[1], {})

    served, scores = asyncio.run(serve_export(out))
    assert served == tokens
    assert_close(scores, expected)
    if layout in WITH_LORA:
        untrained = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
        assert_close(scores_of(PeftModel.from_pretrained(untrained, out / "adapter"), tokens), expected)
        text, scores = asyncio.run(serve_adapter(base, out / "adapter", tokens))
        assert QUESTION in text
        assert_close(scores, expected)
