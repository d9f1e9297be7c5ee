"""Starts a sampler from random weights, and tests that one weight sync replaces all of them.

In a run, a sampler starts from the learner's own checkpoint. A tensor that the sync misses is then right at first.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorum.orchestration.driver.weight_check import mean_difference
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.sampler import Sampler

from ..components.sync import SECONDS, START_SECONDS, Learner
from ..harness import learner_config, local_ray
from ..models import SHAPES, save_model
from ..results import Figures

CONTEXT_LENGTH = 256
PROMPT = (5, 6, 7)


def sync_to_random_sampler(
    root: Path, device: str, is_tiny: bool, engine_options: Mapping[str, Any] | None = None
) -> Figures:
    """Return the difference between the sampler and the learner before and after the sync, in nats per token."""
    on_gpu = device == "cuda"
    shape = SHAPES["tiny" if is_tiny else "qwen2.5-1.5b"]
    model = save_model(root / "model", shape, dtype="bfloat16", device=device)
    settings = SamplerSettings(
        sampler_id="s0",
        model=str(_randomized_copy(model, root / "random")),
        max_model_len=CONTEXT_LENGTH,
        device="cuda" if on_gpu else "cpu",
        weight_backend="ipc" if on_gpu else "gloo",
        gpu_share=0.3,
        engine_options=engine_options or {},
    )
    # The learner makes no update, and LoRA keeps it from allocating optimizer state for the whole model.
    config = learner_config(model, rollout={"dtype": "bfloat16"}, precision="bfloat16", zero_stage=2, lora={"rank": 8})
    gpu_share = 0.5 if on_gpu else 0.0
    with local_ray() as ray:
        sampler = ray.remote(num_cpus=0, num_gpus=gpu_share, max_concurrency=10)(Sampler).remote(settings)
        pid = ray.get(sampler.start.remote(), timeout=START_SECONDS).pid
        learner = Learner(config, device, gpu_share, settings.weight_backend)
        learner.add(sampler, pid)
        expected = learner.group.score_text(PROMPT, CONTEXT_LENGTH)
        before = ray.get(sampler.score_text.remote(expected, SECONDS), timeout=2 * SECONDS)
        learner.publish(verify=True)
        after = ray.get(sampler.score_text.remote(expected, SECONDS), timeout=2 * SECONDS)
        ray.get(sampler.stop.remote(), timeout=SECONDS)
    return {
        "gap_before_sync": mean_difference(before, expected.logprobs),
        "gap_after_sync": mean_difference(after, expected.logprobs),
    }


def _randomized_copy(model: Path, copy: Path) -> Path:
    """Copy a model, with random weights from -1 to 1. vLLM's own dummy weights are too small to expose a layer."""
    from safetensors.torch import load_file, save_file

    shutil.copytree(model, copy, ignore=shutil.ignore_patterns("*.safetensors"))
    for file in model.glob("*.safetensors"):
        weights = {name: weight.clone().uniform_(-1, 1) for name, weight in load_file(file).items()}
        save_file(weights, copy / file.name, {"format": "pt"})
    return copy
