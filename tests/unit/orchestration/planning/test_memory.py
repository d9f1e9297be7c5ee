"""Tests of memory estimates: ZeRO sharding, the KV cache, and the settings suggested when a run does not fit."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest
import yaml

from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import DataError
from quorum.learner.micro_batches import Row, computed_tokens, plan_rows
from quorum.orchestration.planning.estimate import Planner, fp8_note
from quorum.orchestration.planning.fit_suggestions import Hardware, explain_memory_shortfall
from quorum.orchestration.planning.gpu_budget import bytes_beside_engine, host_bytes_per_node, sampler_memory
from quorum.orchestration.planning.kv_cache import BLOCK_TOKENS
from quorum.orchestration.planning.layout import num_gpus
from quorum.orchestration.planning.memory import MicroBatchSize, activations, largest_micro_batch, learner_memory
from quorum.orchestration.planning.shape import PUBLISHED, ModelShape, find_device, make_shape, model_sizes, read_shape
from tests.support.builders import run_config
from tests.support.published_models import shape_of
from tests.support.resolving import with_gpu_layout

SIZES = model_sizes(256, 768, 4, 8, 4, 512)
LOAD = MicroBatchSize(1000, 800, 250)


@pytest.fixture(scope="module")
def shape() -> ModelShape:
    return make_shape("tiny", SIZES | {"tie_word_embeddings": True})


@pytest.fixture(scope="module")
def large() -> ModelShape:
    return make_shape("large", PUBLISHED["qwen2.5-7b"])


def make_config(rollout: dict[str, Any] | None = None, **learner: Any) -> RunConfig:
    rollout = {"max_completion_tokens": 3072, **(rollout or {})}
    return run_config(data={"max_prompt_tokens": 1024}, rollout=rollout, learner=learner)


def test_parameters_are_counted_from_the_configuration_and_tied_ones_only_once(tmp_path: Path) -> None:
    counts = []
    for tied in (True, False):
        (tmp_path / "config.json").write_text(json.dumps(SIZES | {"tie_word_embeddings": tied}))
        counts.append(read_shape(make_config().model.model_copy(update={"path": str(tmp_path)})).num_parameters)
    layer = 256 * (256 + 128 + 128) + 512 + 256 * 256 + 3 * 256 * 768 + 2 * 256
    assert counts == [4 * layer + 512 * 256 + 256, 4 * layer + 2 * 512 * 256 + 256]


def test_a_model_without_configuration_is_an_error_that_says_what_is_needed(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"config\.json"):
        read_shape(make_config().model.model_copy(update={"path": str(tmp_path)}))


@pytest.mark.parametrize(("stage", "per_parameter"), [(0, 16), (1, 8 + 8 / 4), (2, 2 + 4 / 4 + 12 / 4), (3, 18 / 4)])
def test_zero_divides_optimizer_gradients_and_weights(large: ModelShape, stage: int, per_parameter: float) -> None:
    """Stages 0 and 1 keep only float32 weights. Stages 2 and 3 keep bfloat16 weights and float32 master weights."""
    memory = learner_memory(make_config(num_ranks=4, zero_stage=stage), large, on_gpu=True, load=LOAD)
    names = ("weights", "gradients", "master weights", "Adam's moments")
    assert sum(map(memory.bytes_of_part, names)) == pytest.approx(per_parameter * large.num_parameters)


@pytest.mark.parametrize(("stage", "per_parameter"), [(0, 12), (1, 4 + 8 / 4), (2, 2 + 12 / 4), (3, 18 / 4)])
def test_only_zero_3_keeps_gradients_between_updates(large: ModelShape, stage: int, per_parameter: float) -> None:
    memory = learner_memory(make_config(num_ranks=4, zero_stage=stage), large, on_gpu=True, load=LOAD)
    bucket = memory.bytes_of_part("reduction buckets") if stage == 3 else 0
    assert memory.during("always") == pytest.approx(per_parameter * large.num_parameters + bucket)


def test_checkpointing_keeps_one_hidden_state_per_layer_and_token(shape: ModelShape) -> None:
    def kept(model: ModelShape, recomputes: bool) -> float:
        section = make_config(gradient_checkpointing=recomputes, zero_stage=2).learner
        return next(activations(section, model, LOAD, on_gpu=True)).num_bytes

    deeper = make_shape("deeper", SIZES | {"tie_word_embeddings": True, "num_hidden_layers": 7})
    assert kept(deeper, True) - kept(shape, True) == pytest.approx(3 * 2 * 256 * 1000)
    assert kept(shape, False) > 5 * kept(shape, True)


def test_no_packed_micro_batch_exceeds_the_planned_one() -> None:
    rng = random.Random(0)
    for _ in range(30):
        config = make_config({"max_completion_tokens": 256}, max_tokens_per_micro_batch=rng.choice([512, 16384]))
        longest, planned = rng.choice([8, 60, 1024]), largest_micro_batch(config, "cuda")
        prompts = enumerate(rng.randint(1, longest) for _ in range(16))
        rows = [Row(group, n, size + rng.randint(1, 256), size) for group, size in prompts for n in range(16)]
        for packed in plan_rows(rows, 1, config.learner.max_tokens_per_micro_batch, device="cuda")[0]:
            assert computed_tokens(packed) <= planned.num_tokens
            assert sum(row.completion_tokens for row in packed) <= planned.num_completion_tokens


def with_remedy(config: RunConfig, words: str) -> RunConfig:
    """Return the configuration with the settings that an error message suggests."""
    named = words.rpartition(" set ")[2].split()
    pairs = (one.split("=") for one in named)
    prefix = "rollout.engine.options."
    values = {name: yaml.safe_load(value) for name, value in pairs}
    options = {name.removeprefix(prefix): values.pop(name) for name in list(values) if name.startswith(prefix)}
    return changed(config, values | ({prefix.rstrip("."): options} if options else {}))


def test_sampler_that_does_not_fit_gets_a_larger_tensor_parallel_size_suggested(large: ModelShape) -> None:
    config, room = changed(make_config(), {"run.mode": "rollout_only"}), Hardware(gpus=8, gpu_bytes=19e9)
    words = explain_memory_shortfall(config, large, room)
    assert words is not None and "per GPU for its KV cache" in words and "rollout.tensor_parallel_size=2" in words
    assert explain_memory_shortfall(with_remedy(config, words), large, room) is None


@pytest.mark.parametrize(
    ("learner", "cluster", "gpus", "gigabytes", "wanted"),
    [
        ({"num_ranks": 7, "zero_stage": 2}, {}, 8, 80, "learner.max_tokens_per_micro_batch="),
        ({"num_ranks": 2, "zero_stage": 3, "gradient_checkpointing": True}, {}, 16, 75, "learner.num_ranks=4"),
        ({"num_ranks": 1, "zero_stage": 3}, {"colocate": True}, 1, 141, "learner.offload=optimizer"),
        ({"num_ranks": 8, "gradient_checkpointing": True}, {"colocate": True}, 8, 40, "learner.zero_stage=3"),
    ],
)
def test_suggested_settings_make_the_run_fit(
    large: ModelShape, learner: dict[str, Any], cluster: dict[str, Any], gpus: int, gigabytes: int, wanted: str
) -> None:
    config, room = make_config(**learner), Hardware(gpus=gpus, gpu_bytes=1e9 * gigabytes)
    config = changed(config, {f"cluster.{name}": value for name, value in cluster.items()})
    words = explain_memory_shortfall(config, large, room)
    assert words is not None and wanted in words
    after = with_remedy(config, words)
    assert explain_memory_shortfall(after, large, room) is None and num_gpus(after) <= gpus


def test_colocated_suggestion_has_one_rank_per_sampler_worker(large: ModelShape) -> None:
    config, room = make_config(num_ranks=1), Hardware(gpus=16, gpu_bytes=24e9)
    words = explain_memory_shortfall(config, large, room)
    assert words is not None
    after = with_remedy(config, words)
    workers = after.rollout.num_samplers * after.rollout.tensor_parallel_size
    assert not after.cluster.colocate or workers == after.learner.num_ranks


@pytest.mark.slow
def test_error_says_when_no_setting_makes_the_run_fit(large: ModelShape) -> None:
    words = explain_memory_shortfall(make_config(num_ranks=1, zero_stage=3), large, Hardware(gpus=64, gpu_bytes=1e9))
    assert words is not None and "No setting makes it fit" in words


def test_offloaded_optimizer_and_a_loaded_checkpoint_must_fit_in_host_memory(large: ModelShape) -> None:
    config = make_config(num_ranks=1, zero_stage=3, gradient_checkpointing=True)
    config = changed(config, {"cluster.colocate": True})
    words = explain_memory_shortfall(config, large, Hardware(gpus=1, gpu_bytes=141e9, host_bytes=64e9))
    # 20 bytes per parameter stay on the host (8 of them gradients), a checkpoint has 14, and 95% of the host is usable.
    # The processes add 3.8 GB.
    assert words is not None and "at least 277 GB of host memory, and set learner.offload=optimizer" in words
    offloaded = changed(config, {"learner.offload": "optimizer"})
    assert explain_memory_shortfall(offloaded, large, Hardware(gpus=1, gpu_bytes=141e9, host_bytes=277e9)) is None
    too_small = explain_memory_shortfall(offloaded, large, Hardware(gpus=1, gpu_bytes=141e9, host_bytes=276e9))
    assert too_small is not None and "need 276.6 GB of host memory" in too_small


def test_colocated_kv_cache_holds_one_step_and_the_learner_is_not_offloaded(large: ModelShape) -> None:
    made = sampler_memory(with_gpu_layout(load_config("srt"), 8), large, device_bytes=80e9)
    assert made.sleeps and not made.offloads_learner and made.rank_share is None
    assert made.kv_cache_bytes == (16 * 32 // 8 * (4096 + BLOCK_TOKENS) + BLOCK_TOKENS) * 57344


def on_one_gpu(completion_tokens: int, **learner: Any) -> RunConfig:
    batch = {"prompts_per_step": 64, "completions_per_prompt": 16, "max_completion_tokens": completion_tokens}
    return changed(make_config(batch, **learner), {"cluster.colocate": True, "data.max_prompt_tokens": 256})


@pytest.mark.parametrize(("completion_tokens", "has_whole_cache"), [(512, True), (1536, False)])
def test_engine_stays_awake_if_it_fits_beside_the_training_rank(completion_tokens: int, has_whole_cache: bool) -> None:
    config, model = on_one_gpu(completion_tokens), make_shape("small", PUBLISHED["qwen2.5-1.5b"])
    made = sampler_memory(config, model, device_bytes=150e9)
    assert not made.sleeps and not made.offloads_learner and made.kv_cache_bytes is not None
    assert made.concurrent_full >= 512 and (made.concurrent_full == 1024) == has_whole_cache
    assert made.limit_bytes <= made.gpu_share * 150e9 + 1 and made.gpu_share + made.rank_share < 1
    assert made.rank_share * 150e9 > learner_memory(config, model, on_gpu=True).peak("device")


@pytest.mark.parametrize(
    ("completion_tokens", "device_bytes", "is_size_certain"),
    [(8192, 150e9, True), (512, 80e9, True), (512, 150e9, False)],
)
def test_engine_sleeps_without_certain_room(completion_tokens: int, device_bytes: float, is_size_certain: bool) -> None:
    config, model = on_one_gpu(completion_tokens), make_shape("small", PUBLISHED["qwen2.5-1.5b"])
    assert sampler_memory(config, model, device_bytes=device_bytes, is_size_certain=is_size_certain).sleeps


@pytest.mark.parametrize(("share", "sleeps"), [(0.2, False), (0.8, True)])
def test_the_users_share_stays_free_for_a_replacement_even_with_a_small_cache(share: float, sleeps: bool) -> None:
    options = {"gpu_memory_utilization": share, "kv_cache_memory_bytes": 2**30}
    config = changed(on_one_gpu(512), {"rollout.engine.options": options})
    made = sampler_memory(config, make_shape("small", PUBLISHED["qwen2.5-1.5b"]), device_bytes=150e9)
    assert made.sleeps == sleeps and (sleeps or made.rank_share < 1 - share)


def test_engine_sleeps_if_the_rank_could_use_its_memory_to_recompute_less() -> None:
    config, model = on_one_gpu(512, gradient_checkpointing=True), make_shape("small", PUBLISHED["qwen2.5-1.5b"])
    assert sampler_memory(config, model, device_bytes=80e9).sleeps
    assert not sampler_memory(config, model, device_bytes=150e9).sleeps


def test_learner_is_offloaded_when_a_step_needs_more_cache_than_it_leaves(large: ModelShape) -> None:
    config = changed(with_gpu_layout(load_config("srt"), 8), {"rollout.prompts_per_step": 128})
    made = sampler_memory(config, large, device_bytes=80e9)
    assert made.offloads_learner and made.kv_cache_bytes is None
    # Of the 92% that a plan may fill, 8 points are slack for the estimate of the rank's memory.
    assert 0.83 * 80e9 < made.limit_bytes + bytes_beside_engine(config, large, offloads=True) <= 0.84 * 80e9


@pytest.mark.parametrize("colocate", [False, True])
def test_small_model_gets_no_larger_cache_than_its_sequences_can_fill(shape: ModelShape, colocate: bool) -> None:
    config = changed(load_config("demo"), {"cluster.colocate": colocate})
    made = sampler_memory(config, shape, device_bytes=80e9)
    assert made.concurrent_full == 1024 and made.cached_tokens <= 1025 * (config.max_model_len + BLOCK_TOKENS)
    assert made.kv_cache_bytes is not None and made.kv_cache_bytes < 1e9


def test_model_with_recurrent_layers_leaves_the_cache_size_to_vllm() -> None:
    hybrid = shape_of("Qwen/Qwen3.5-4B")
    assert sampler_memory(with_gpu_layout(load_config("srt"), 8), hybrid, device_bytes=80e9).kv_cache_bytes is None


def test_users_memory_limit_is_not_overridden_by_a_cache_size(large: ModelShape) -> None:
    config = with_gpu_layout(load_config("srt", ["rollout.engine.options.gpu_memory_utilization=0.8"]), 8)
    made = sampler_memory(config, large, device_bytes=80e9)
    assert (made.gpu_share, made.kv_cache_bytes, made.offloads_learner) == (0.8, None, True)


@pytest.mark.parametrize(("kl", "learn_ratio"), [(0.001, 1.208389), (0.0, 1.0)])
def test_fp8_plan_counts_and_reports_the_learners_extra_pass(large: ModelShape, kl: float, learn_ratio: float) -> None:
    hardware = Hardware(gpus=8, gpu_bytes=80e9, device=find_device("h100"))
    plain, fp8 = (
        with_gpu_layout(load_config("srt", [f"learner.kl.coefficient={kl}", *words]), 8)
        for words in ([], ["rollout.engine.options.quantization=fp8_per_block"])
    )
    with_fp8, without = (Planner(large, hardware, mean_tokens=3072).step(config) for config in (fp8, plain))
    assert with_fp8.rollout_seconds < without.rollout_seconds
    assert with_fp8.learn_seconds / without.learn_seconds == pytest.approx(learn_ratio)
    assert (fp8_note(fp8, Planner(large, hardware, mean_tokens=3072)) is not None) == (learn_ratio > 1)


def test_resident_learner_memory_counts_against_a_colocated_sampler(large: ModelShape) -> None:
    config = make_config(num_ranks=8, zero_stage=3, gradient_checkpointing=True)

    def told(gigabytes: int, share: float, colocate: bool = True) -> str | None:
        options = {"rollout.engine.options": {"gpu_memory_utilization": share}, "cluster.colocate": colocate}
        return explain_memory_shortfall(changed(config, options), large, Hardware(gpus=9, gpu_bytes=1e9 * gigabytes))

    assert told(141, 0.35) is None and told(141, 0.9, colocate=False) is None
    too_much = told(141, 0.9)
    assert too_much is not None and "the colocated learner rank needs" in too_much
    assert told(141, float(too_much.rpartition("gpu_memory_utilization=")[2])) is None


@pytest.mark.parametrize(("labels", "is_kept"), [("ema_teacher", True), ("anchored", False), ("vote", False)])
def test_moving_average_teacher_counts_as_learner_memory(shape: ModelShape, labels: str, is_kept: bool) -> None:
    config = make_config()
    taught = config.model_copy(update={"voting": config.voting.model_validate({"labels": labels})})
    parts = {part.name for part in learner_memory(taught, shape, load=LOAD, on_gpu=True).parts}
    assert ("moving average" in parts) == is_kept


def test_a_node_counts_the_copies_with_which_zero_2_flattens_a_mixture_on_the_host():
    config = load_config("srt", ["learner.zero_stage=2", "learner.num_ranks=64", "cluster.colocate=false"])
    shape = shape_of("Qwen3-30B-A3B").without_activations
    copies = 8 * 2 * 2 * shape.num_parameters
    assert host_bytes_per_node(config, shape, 80e9, 8) > copies > host_bytes_per_node(config, shape, 180e9, 8)
