"""Tests the choices that keep the host from delaying a GPU."""

import pytest

from quorum.orchestration.setup.resolve import resolve
from tests.support.defaults import DEFAULTS
from tests.support.machines import gpus_of, inputs_for, use_cluster, use_machine

MODEL = "Qwen/Qwen2.5-Math-1.5B"
H100 = ("NVIDIA H100", 81559)


def resolved(folder, *overrides):
    run = resolve(DEFAULTS, [*inputs_for(folder, MODEL), "rollout.max_completion_tokens=512", *overrides])
    run.require_complete()
    return run.config


@pytest.mark.slow
def test_a_large_job_gets_voting_workers_and_a_limited_kl_sample(tmp_path, monkeypatch):
    use_machine(monkeypatch)
    use_cluster(monkeypatch, gpus_of(*H100, 64))
    config = resolved(tmp_path, "cluster.address=auto", "cluster.num_gpus=64")
    assert config.rollout.prompts_per_step == 512 and config.voting.service.num_replicas == 16
    assert config.learner.max_kl_sample_tokens == 262_144


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cores", "override", "expected"),
    [
        (96, "run.seed=0", 4),
        (2, "run.seed=0", 1),
        (96, "voting.service.max_replicas=2", 1),
        (96, "voting.rule={name: consensus, options: {similarity: 'operator:eq'}}", 1),
    ],
)
def test_voting_workers_need_free_cores_and_respect_the_user(tmp_path, monkeypatch, cores, override, expected):
    use_machine(monkeypatch, gpus_of(*H100, 2), cores=cores, host_bytes=2e12)
    config = resolved(tmp_path, "rollout.prompts_per_step=64", override)
    assert config.voting.service.num_replicas == expected and config.learner.max_kl_sample_tokens is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "gpu", "override", "expected"),
    [
        ("Qwen/Qwen3-0.6B", ("NVIDIA H200", 143771), "run.seed=0", 32768),
        ("Qwen/Qwen3-0.6B", ("NVIDIA H200", 143771), "learner.max_tokens_per_micro_batch=4096", 4096),
        ("Qwen/Qwen3-0.6B", H100, "run.seed=0", 16384),  # The engine would have to sleep.
        ("Qwen/Qwen3-0.6B", ("NVIDIA H200", 143771), "learner.gradient_checkpointing=true", 16384),
        ("Qwen/Qwen3-0.6B", ("NVIDIA H200", 143771), "run.safe_mode=always", 16384),
        (MODEL, ("NVIDIA H200", 143771), "run.seed=0", 16384),
    ],
)
def test_a_small_model_gets_larger_micro_batches_if_they_fit(tmp_path, monkeypatch, model, gpu, override, expected):
    use_machine(monkeypatch, gpus_of(*gpu, 1), host_bytes=2e12)
    short = ["rollout.max_completion_tokens=256", "data.max_prompt_tokens=128", "rollout.prompts_per_step=16"]
    run = resolve(DEFAULTS, [*inputs_for(tmp_path, model), *short, override])
    assert run.config.learner.max_tokens_per_micro_batch == expected
