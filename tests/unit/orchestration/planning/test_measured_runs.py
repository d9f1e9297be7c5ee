"""Compares the planner with the runs on an H200 in docs/results/speed-and-memory.md."""

import pytest

from quorum.configs.load import load_config
from quorum.orchestration.planning.estimate import Planner
from quorum.orchestration.planning.fit_suggestions import GB, Hardware
from quorum.orchestration.planning.gpu_budget import sampler_memory
from quorum.orchestration.planning.memory import has_compiled_layers, learner_memory
from quorum.orchestration.planning.shape import PUBLISHED, find_device, make_shape, model_sizes

H200 = Hardware(gpus=1, gpu_bytes=143771 * 2**20, device=find_device("h200"))
SHAPES = PUBLISHED | {
    "granite-350m": model_sizes(1024, 2048, 28, 16, 4, 100352, model_type="granite", tie_word_embeddings=True),
    "bloom": {"model_type": "bloom", "hidden_size": 256, "n_layer": 2, "n_head": 4, "vocab_size": 1024},
}


def plan(name, prompt_limit, limit, *overrides):
    """Return the configuration and the shape of a colocated run with 64 x 16 completions and four updates."""
    words = ["run.dir=run", "model.path=model", "data.train.0.path=prompts.jsonl", "cluster.colocate=true"]
    words += ["rollout.prompts_per_step=64", "rollout.completions_per_prompt=16", "learner.updates_per_step=4"]
    words += [f"data.max_prompt_tokens={prompt_limit}", f"rollout.max_completion_tokens={limit}"]
    return load_config(None, [*words, *overrides]), make_shape(name, SHAPES[name])


def test_the_planned_step_and_memory_match_the_random_workload():
    config, shape = plan("qwen2.5-1.5b", 128, 2048)
    assert Planner(shape, H200, mean_tokens=497).step(config).seconds == pytest.approx(22.1, rel=0.25)
    assert learner_memory(config, shape, on_gpu=True).peak("device") == pytest.approx(65.0 * GB, rel=0.1)
    assert not sampler_memory(config, shape, device_bytes=H200.gpu_bytes).sleeps


def test_the_planned_step_matches_the_run_on_gsm8k():
    config, shape = plan("granite-350m", 320, 2048, "learner.max_tokens_per_micro_batch=32768")
    assert Planner(shape, H200, mean_tokens=178).step(config).seconds == pytest.approx(6.2, rel=0.25)


@pytest.mark.parametrize(
    ("name", "overrides", "is_compiled"),
    [
        ("qwen2.5-1.5b", [], True),
        ("qwen2.5-1.5b", ["learner.sequence_parallel_size=2", "learner.num_ranks=2", "rollout.num_samplers=2"], False),
        ("bloom", [], False),
    ],
)
def test_only_layers_that_the_learner_compiles_are_planned_as_compiled(name, overrides, is_compiled):
    config, shape = plan(name, 128, 2048, *overrides)
    assert has_compiled_layers(config.learner, shape) is is_compiled
