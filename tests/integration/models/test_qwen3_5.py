"""Trains tiny Qwen3.5 models, which mix recurrent and attention layers and are stored with a vision tower."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from safetensors.torch import load_file  # noqa: E402

from quorum.bench.models import write_prompts  # noqa: E402
from quorum.configs.schema import ModelSection  # noqa: E402
from quorum.learner.model.loading import load_policy_model  # noqa: E402
from quorum.orchestration.monitoring.metrics import read_metrics  # noqa: E402
from quorum.sync.wire import checksum, raw_bytes  # noqa: E402
from tests.support.families import environment_with_torchvision, save_qwen3_5  # noqa: E402
from tests.support.integration.learner_batches import batches, distance  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_config  # noqa: E402
from tests.support.integration.run_helpers import quorum  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1200)]

SHARDED = {"zero_optimization": {"stage3_param_persistence_threshold": 3000}}
"""Makes ZeRO-3 shard the tiny model's matrices. The convolution stays gathered, as it does at full size."""


def loaded_weights(directory):
    model = load_policy_model(ModelSection(path=str(directory)), torch.float32)
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize("has_experts", [False, True])
def test_sharded_micro_batches_train_like_single_sequences_and_keep_the_checkpoint_names(tmp_path, has_experts):
    base = save_qwen3_5(tmp_path / "base", has_experts=has_experts)
    stored = {name: one.shape for name, one in load_file(base / "model.safetensors").items() if ".visual." not in name}
    layouts = {
        "single": {"num_ranks": 1, "max_tokens_per_micro_batch": 1},
        "sharded": {"zero_stage": 3, "gradient_checkpointing": True, "deepspeed": SHARDED},
    }
    for layout, settings in layouts.items():
        with Ranks(make_config(base, **settings)) as ranks:
            for batch in batches(2):
                ranks.step(batch)
            ranks.all("describe_version", 1, 0)
            sent = ranks.all("checksums", 1)[0]
            ranks.all("export", str(tmp_path / layout))
        exported = load_file(tmp_path / layout / "model.safetensors")
        assert {name: one.shape for name, one in exported.items()} == stored
        assert sent == {name: checksum(raw_bytes(one)) for name, one in exported.items()}
    assert distance(*(loaded_weights(tmp_path / name) for name in ("sharded", "single", "base"))) < 1e-3


def train(model, run, *overrides):
    """Train three large steps with real vLLM, and return each step's gap between vLLM's and the learner's scores."""
    write_prompts(run.parent / "prompts.jsonl", 12, seed=0)
    done = quorum(
        *("train", "bench", f"model.path={model}", f"data.train.0.path={run.parent / 'prompts.jsonl'}"),
        *(f"run.dir={run}", "run.num_steps=3", "rollout.num_samplers=1", "rollout.dtype=bfloat16"),
        *("rollout.prompts_per_step=4", "rollout.completions_per_prompt=8", "rollout.max_completion_tokens=24"),
        *("learner.num_ranks=1", "learner.learning_rate=1e-2", "sync.verify_every=1", *overrides),
        env=environment_with_torchvision(run.parent),
    )
    assert done.code == 0, done.output[-3000:]
    steps = [row for row in read_metrics(run).to_pylist() if row.get("learn/num_updates")]
    assert len(steps) == 3
    return [row["sync/logprob_gap_mean"] for row in steps]


def test_vllm_follows_the_learner_and_loads_the_export(tmp_path):
    """The second run starts from the first run's export, and sends only LoRA adapters."""
    base = save_qwen3_5(tmp_path / "base")
    assert max(train(base, tmp_path / "first", "learner.zero_stage=3", "learner.precision=bfloat16")) < 0.02
    assert max(train(tmp_path / "first/model", tmp_path / "second", "learner.lora.rank=4", "sync.lora=adapters")) < 0.02


def test_vllm_follows_a_learner_with_experts(tmp_path):
    assert max(train(save_qwen3_5(tmp_path / "base", has_experts=True), tmp_path / "run")) < 0.02
