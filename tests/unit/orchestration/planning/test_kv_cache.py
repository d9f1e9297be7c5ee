"""Tests of the KV cache's size for each kind of layer."""

import json

import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import ModelSection
from quorum.errors import DataError
from quorum.orchestration.planning.gpu_budget import sampler_memory
from quorum.orchestration.planning.kv_cache import BLOCK_TOKENS, KvCache, read_mixers
from quorum.orchestration.planning.shape import make_shape, model_sizes, read_shape
from quorum.orchestration.setup.checks.notes import setting_notes

GEMMA = {
    "model_type": "gemma4_text",
    "num_hidden_layers": 6,
    "num_key_value_heads": 16,
    "num_attention_heads": 32,
    "num_global_key_value_heads": 4,
    "attention_k_eq_v": True,
    "sliding_window": 1024,
}


def cache_of(sizes, *overrides):
    config = pytest.importorskip("transformers").AutoConfig.for_model(**sizes)
    return KvCache.of(load_config("srt", overrides), read_mixers(config))


def test_sliding_layers_stop_growing_at_their_window_and_global_layers_have_other_heads():
    sliding, full = 5 * 16 * 2 * 256 * 2, 4 * 2 * 512 * 2
    cache = cache_of(GEMMA)
    assert cache.sequence_bytes(1000) == 1000 * (sliding + full)
    assert cache.sequence_bytes(32768) == (1024 + BLOCK_TOKENS) * sliding + 32768 * full
    assert cache.sequence_bytes(32768, in_flight=100) - cache.sequence_bytes(32768) == 100 * sliding


def test_layers_that_share_another_layers_cache_take_none():
    own = cache_of(GEMMA | {"num_hidden_layers": 12, "num_kv_shared_layers": 6})
    assert own.sequence_bytes(5000) == cache_of(GEMMA).sequence_bytes(5000)


@pytest.mark.parametrize("workers", [1, 8])
def test_latent_attention_caches_one_vector_on_every_worker(workers):
    cache = cache_of({"model_type": "deepseek_v3"}, f"rollout.tensor_parallel_size={workers}")
    assert cache.bytes_per_token == 61 * (512 + 64) * 2 and not cache.is_predictable


def test_recurrent_layers_take_the_same_memory_at_any_length():
    cache = cache_of({"model_type": "qwen3_5_text"})
    assert cache.sequence_bytes(2000) - cache.sequence_bytes(1000) == 1000 * 8 * 4 * 2 * 256 * 2
    assert cache.state_bytes == 32 * 32 * 128 * 128 * 4


@pytest.mark.slow
@pytest.mark.parametrize(("option", "dtype"), [("auto", "bfloat16"), ("fp8", "uint8")])
def test_a_block_has_the_size_of_vllms_pages(option, dtype):
    torch = pytest.importorskip("torch")
    specs = pytest.importorskip("vllm.v1.kv_cache_interface")

    def page(heads, size):
        spec = specs.AttentionSpec(block_size=16, num_kv_heads=heads, head_size=size, dtype=getattr(torch, dtype))
        return spec.page_size_bytes

    cache = cache_of(GEMMA, f"rollout.engine.options.kv_cache_dtype={option}", "rollout.tensor_parallel_size=8")
    assert cache.sequence_bytes(16) == 5 * page(2, 256) + page(1, 512)


def test_a_sampler_must_hold_the_tokens_in_flight_beside_a_window():
    shape = make_shape("windows", model_sizes(64, 64, 2, 2, 2, 64, model_type="mistral", sliding_window=128))
    per_token = 2 * 2 * 2 * 32 * 2

    def sampler(cached_tokens):
        cache = f"rollout.engine.options.kv_cache_memory_bytes={cached_tokens * per_token}"
        config = load_config("srt", ["run.mode=rollout_only", "rollout.max_completion_tokens=32768", cache])
        return sampler_memory(config, shape, device_bytes=80e9)

    assert not sampler(16_000).fits
    assert sampler(17_000).fits and sampler(17_000).concurrent_full > 50


def test_an_incomplete_configuration_is_refused_with_its_cause(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "nemotron"}))
    with pytest.raises(DataError, match="config.json is complete. transformers reported TypeError"):
        read_shape(ModelSection(path=str(tmp_path)))


@pytest.mark.parametrize(("dtype", "is_told"), [("fp8", True), ("auto", False)])
def test_a_run_with_an_fp8_cache_is_told_about_the_mismatch(dtype, is_told):
    config = load_config("srt", [f"rollout.engine.options.kv_cache_dtype={dtype}"])
    assert any("differ from the learner's" in note for note in setting_notes(config, 1000)) == is_told


def test_a_draft_model_takes_memory_for_its_weights_and_its_cache(tmp_path):
    target = make_shape("target", model_sizes(1024, 4096, 20, 16, 4, 1000))
    sizes = model_sizes(512, 1024, 10, 8, 4, 1000)
    (tmp_path / "config.json").write_text(json.dumps(sizes))

    def sampler(speculation):
        config = load_config("srt", [f"rollout.engine.options.speculative_config={speculation}"])
        return sampler_memory(config, target, device_bytes=80e9)

    plain = sampler("{method: ngram}")
    drafted = sampler(f"{{model: {tmp_path}}}")
    head = sampler("{method: mtp}")
    assert plain.memory.bytes_of_part("draft model") == 0
    assert drafted.memory.bytes_of_part("draft model") == 2 * make_shape("draft", sizes).num_parameters
    assert drafted.kv_bytes_per_token == pytest.approx(plain.kv_bytes_per_token * 30 / 20)
    assert head.memory.bytes_of_part("draft model") > plain.memory.bytes_of_part("weights") / 20
    assert head.kv_bytes_per_token == pytest.approx(plain.kv_bytes_per_token * 21 / 20)
