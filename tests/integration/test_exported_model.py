"""Tests that vLLM gives the same results for an exported model and for its source."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("vllm")

from quorum.configs.schema import ModelSection  # noqa: E402
from quorum.learner.sync.export import write_model  # noqa: E402
from tests.support.integration.forked_engines import start_engine
from tests.support.integration.tiny_models import VOCABULARY, make_tokenizer  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.all, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]

TEXT = [3 + (i * i) % 50 for i in range(300)]
"""The text is long enough to reveal a wrong RoPE base."""


async def scores_of(directory: Path) -> np.ndarray:
    engine = await start_engine(directory, dtype="float32")
    try:
        return np.asarray(await engine.score(TEXT))
    finally:
        await engine.stop()


def test_an_exported_model_scores_a_text_like_its_source(tmp_path: Path) -> None:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 2, "max_position_embeddings": 320}
    rope = {"rope_type": "default", "rope_theta": 5e5}
    config = LlamaConfig(
        vocab_size=VOCABULARY, num_attention_heads=2, initializer_range=0.2, rope_parameters=rope, **sizes
    )
    model = LlamaForCausalLM(config).eval()
    source, out = tmp_path / "source", tmp_path / "out"
    model.save_pretrained(source)
    make_tokenizer().save_pretrained(source)
    write_model(model, model.state_dict(), ModelSection(path=str(source)), "float32", out)
    with torch.no_grad():
        logprobs = torch.log_softmax(model(torch.tensor([TEXT])).logits[0, :-1], -1)
    expected = logprobs[range(len(TEXT) - 1), TEXT[1:]].numpy()
    scores = [asyncio.run(scores_of(directory)) for directory in (source, out)]
    np.testing.assert_array_equal(*scores)
    np.testing.assert_allclose(scores[1], expected, atol=1e-3)
