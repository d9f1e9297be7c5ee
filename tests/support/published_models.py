"""The sizes of the models that the GPU presets name, so that tests can plan them without a download."""

from __future__ import annotations

from functools import cache

from quorum.orchestration.planning.shape import PUBLISHED, ModelShape, Sizes, make_shape, model_sizes
from scripts import model_table

QWEN3 = {"model_type": "qwen3", "head_dim": 128}
QWEN3_5 = {"model_type": "qwen3_5_text", "head_dim": 256, "linear_num_key_heads": 16, "linear_num_value_heads": 32}
MODELS = {
    "Qwen/Qwen2.5-Math-7B": PUBLISHED["qwen2.5-7b"],
    "Qwen/Qwen2.5-Math-1.5B": PUBLISHED["qwen2.5-1.5b"],
    "Qwen/Qwen2.5-14B": PUBLISHED["qwen2.5-14b"],
    "Qwen/Qwen2.5-32B": PUBLISHED["qwen2.5-32b"],
    "Qwen/Qwen3-14B-Base": PUBLISHED["qwen3-14b"],
    "Qwen/Qwen3-0.6B": model_sizes(1024, 3072, 28, 16, 8, 151936, tie_word_embeddings=True, **QWEN3),
    "Qwen/Qwen3-8B": model_sizes(4096, 12288, 36, 32, 8, 151936, **QWEN3),
    "Qwen/Qwen3-4B-Base": model_sizes(2560, 9728, 36, 32, 8, 151936, tie_word_embeddings=True, **QWEN3),
    "Qwen/Qwen3.5-4B": model_sizes(2560, 9216, 32, 16, 4, 248320, tie_word_embeddings=True, **QWEN3_5),
    "meta-llama/Llama-3.1-8B-Instruct": PUBLISHED["llama-3.1-8b"],
    "deepseek-ai/deepseek-math-7b-instruct": model_sizes(4096, 11008, 30, 32, 32, 102400, model_type="llama"),
    **model_table.MODELS,
}


def sizes_of(model: str) -> Sizes:
    """Return the sizes for a hub name, or for a checkpoint of the Reasoning Gym runs, which start from Qwen3-4B."""
    return MODELS["Qwen/Qwen3-4B-Base" if model.startswith("runs/paper/rg-") else model]


@cache
def shape_of(model: str) -> ModelShape:
    return make_shape(model, sizes_of(model))
