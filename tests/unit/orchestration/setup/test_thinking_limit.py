"""Tests of the completion limit that `auto` gives a thinking model on GPUs, and of the plans that follow the pilot."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.configs.schema import LearnerSection
from quorum.configs.sections import changed
from quorum.errors import ConfigError
from quorum.orchestration.planning.estimate import Planner, Rates
from quorum.orchestration.planning.fit_suggestions import Hardware, fits_in_memory
from quorum.orchestration.planning.kv_cache import TokenMixer
from quorum.orchestration.planning.shape import DEVICES, find_device, read_shape
from quorum.orchestration.planning.tradeoffs import smaller_cache
from quorum.orchestration.setup.choosers.draft import Draft
from quorum.orchestration.setup.choosers.token_limits import expected_limits
from quorum.orchestration.setup.choosers.updates import cache_advice
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.planned_run import plan_run
from quorum.orchestration.setup.resolve import resolve
from tests.support.defaults import DEFAULTS
from tests.support.kinds import others
from tests.support.machines import inputs_for

SMALL, SEVEN_B = "Qwen/Qwen2.5-Math-1.5B", "Qwen/Qwen2.5-Math-7B"


def hardware_of(device, gpus):
    sheet = find_device(device)
    return Hardware(gpus=gpus, gpu_bytes=1e9 * sheet.memory_gb, device=sheet)


def thinking_inputs(folder, model, context=2**17):
    words = inputs_for(folder, model)
    path = Path(words[1].partition("=")[2])
    sizes = json.loads((path / "config.json").read_text())
    (path / "config.json").write_text(json.dumps(sizes | {"max_position_embeddings": context}))
    (path / "chat_template.jinja").write_text("{{ messages[-1].content }}<think>")
    return words


def planned(preset, words, mean=None):
    hardware = hardware_of("h100", 1)
    run = resolve(preset, words, Machine.of(hardware), with_pilot=True)
    return plan_run(run, Planner(read_shape(run.config.model), hardware, mean_tokens=mean))


@pytest.mark.parametrize(
    ("model", "device", "gpus", "context", "limit"),
    [
        (SMALL, "h100", 1, 2**17, 32768),
        *others(
            (SMALL, "h100", 1, 32768, 31744),
            (SEVEN_B, "h100", 8, 2**17, 32768),
            ("Qwen/Qwen3-4B-Base", "l4", 1, 2**17, 24576),
        ),
    ],
)
def test_the_pilot_starts_as_high_as_fits_with_the_same_batch_and_method(tmp_path, model, device, gpus, context, limit):
    words, hardware = thinking_inputs(tmp_path, model, context), hardware_of(device, gpus)
    usual, run = (resolve(DEFAULTS, words, Machine.of(hardware), with_pilot=pilot) for pilot in (False, True))
    assert (run.usual_limit, run.config.rollout.max_completion_tokens) == (4096, limit)
    assert fits_in_memory(run.config, read_shape(run.config.model), hardware)

    def method(config):
        rollout, learner = config.rollout, config.learner
        return rollout.prompts_per_step, rollout.completions_per_prompt, learner.lora, learner.offload

    assert method(run.config) == method(usual.config)
    tokens = run.config.learner.max_tokens_per_micro_batch
    assert tokens >= min(run.config.max_training_len, LearnerSection().max_tokens_per_micro_batch)


@pytest.mark.parametrize(("mean", "limit"), [(100, 1024), (400, 3072), (1500, 9216), (50_000, 32768)])
def test_the_expected_limit_triples_the_assumed_ninetieth_percentile(mean, limit):
    """With a sigma of 0.7, that percentile of a log-normal distribution is 1.92 times its mean."""
    assert expected_limits(32768, mean)[0].value == limit


@pytest.mark.slow
def test_a_plan_takes_the_pilots_limit_and_shows_the_time_at_other_lengths(tmp_path):
    plan = planned(DEFAULTS, thinking_inputs(tmp_path, SMALL), mean=1500)
    assert (plan.config.rollout.max_completion_tokens, plan.config.evaluation_completion_tokens) == (9216, 32768)
    means, limits, seconds, _ = zip(*plan.by_length, strict=True)
    assert means == (2048, 4096, 8192, 16384) and limits[0] < limits[-1] == 32768
    assert list(seconds) == sorted(set(seconds))


@pytest.mark.slow
def test_a_plan_reports_a_limit_beyond_the_context_and_lists_an_fp8_cache(tmp_path):
    plan = planned(DEFAULTS, [*thinking_inputs(tmp_path, SMALL, 16384), "rollout.max_completion_tokens=16384"])
    [problem] = plan.problems
    assert "Set rollout.max_completion_tokens to at most 15,360" in problem and not plan.by_length
    [fp8] = [one for one in plan.tradeoffs if one["kind"] == "kv_cache"]
    assert "rollout.engine.options.kv_cache_dtype=fp8" in fp8["overrides"]
    assert "kv_cache_dtype" not in plan.config.rollout.engine.options


@pytest.mark.slow
def test_a_plan_refuses_sequence_parallelism_for_a_hybrid_model(tmp_path):
    words = [*inputs_for(tmp_path, "Qwen/Qwen3.5-4B"), "learner.sequence_parallel_size=2"]
    run = resolve("srt", words, Machine.of(hardware := hardware_of("h100", 8)))
    planner = Planner(read_shape(run.config.model), hardware)
    with pytest.raises(ConfigError, match="recurrent layers.* Set learner.sequence_parallel_size=1"):
        plan_run(run, planner)


@pytest.mark.slow
def test_the_advised_fp8_cache_keeps_four_updates_and_gets_importance_weights(tmp_path):
    words = thinking_inputs(tmp_path, "Qwen/Qwen3-4B-Base")
    machine = Machine.of(hardware_of("h100", 8))
    usual = resolve(DEFAULTS, words, machine, with_pilot=True).config
    advised = cache_advice(Draft(usual, machine)).partition(" Set ")[2].split()
    for overrides in (advised, ["rollout.engine.options.kv_cache_dtype=fp8"]):
        config = resolve(DEFAULTS, [*words, *overrides], machine, with_pilot=True).config
        assert (config.learner.updates_per_step, config.learner.importance.mode) == (4, "truncate")
        assert config.has_policy_pass and cache_advice(Draft(config, machine)) is None


def test_a_long_tail_makes_the_mean_token_read_more_of_the_cache(tmp_path):
    hardware = hardware_of("h100", 1)
    config = resolve(DEFAULTS, thinking_inputs(tmp_path, SMALL), Machine.of(hardware)).config
    planner = Planner(read_shape(config.model), hardware, mean_tokens=8000)
    limits = [changed(config, {"rollout.max_completion_tokens": limit}) for limit in (8000, 100_000)]
    equal, varied = (planner.rates(one).token_seconds for one in limits)
    assert 1.4 < varied / equal < 1.63  # The last factor is exp(sigma ** 2), for the cache reads alone.


@pytest.mark.slow
@pytest.mark.parametrize(("num_ranks", "advice"), [(1, "Raise learner.num_ranks"), (7, "would need more GPUs")])
def test_more_ranks_are_advised_only_if_the_gpus_allow_them(tmp_path, num_ranks, advice):
    hardware = hardware_of("h100", 8)
    layout = ["rollout.max_off_policy_steps=1", "rollout.num_samplers=1", f"learner.num_ranks={num_ranks}"]
    config = resolve(DEFAULTS, [*inputs_for(tmp_path, SMALL), *layout], Machine.of(hardware)).config
    speeds = {"sampler_tokens_per_second": 1e6, "learner_tokens_per_second": 100, "pass_seconds": 1e-4}
    rates = Rates(**speeds, mean_completion_tokens=500)
    assert advice in Planner(read_shape(config.model), hardware, rates).advice(config)


def test_no_fp8_cache_is_advised_without_fp8_or_for_latent_attention(tmp_path):
    words = thinking_inputs(tmp_path, "Qwen/Qwen3-4B-Base")
    config = resolve(DEFAULTS, words, Machine.of(hardware_of("h100", 8))).config
    shape = read_shape(config.model)
    latent = replace(shape, mixers=((TokenMixer(4096, 1, 576, is_latent=True), shape.layers),))
    assert list(smaller_cache(config, shape, DEVICES["h100"]))
    assert not list(smaller_cache(config, shape, DEVICES["a100"]))
    assert not list(smaller_cache(config, latent, DEVICES["h100"]))
