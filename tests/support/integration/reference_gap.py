"""Bounds a run's mismatch between sampler and learner by the rounding error of its precision.

The error of bfloat16 depends on the model and the tokens, so no constant fits all runs. It is measured here on the
run's own tokens, as the difference between plain transformers in bfloat16 and in float32.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from quorum.orchestration.monitoring.alarms import GAP
from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.run_config import stored_config

FLOAT32_BOUND = 1e-3
"""The allowed mismatch in nats per token if both sides compute in float32."""
ROUNDING_FACTOR = 3.0
"""The sampler and the learner each contribute one rounding error. The third allows for their different kernels."""


def assert_gap_is_only_rounding(run: Path, base: str | Path) -> None:
    """Assert that the samplers match the learner at every step, and match the model `base` in float32 at step 0.

    The function also asserts that the bound is tight enough to detect one wrong weight matrix.
    """
    import torch
    from transformers import AutoModelForCausalLM

    config, groups = stored_config(run), read_groups(run).to_pylist()
    assert config.rollout.temperature == 1
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    exact, bound = _logprobs(model, groups), FLOAT32_BOUND
    if "bfloat16" in (config.rollout.dtype, config.learner.precision):
        rounded = _logprobs(AutoModelForCausalLM.from_pretrained(base, dtype=torch.bfloat16), groups)
        bound += ROUNDING_FACTOR * np.abs(rounded - exact).mean()

    gaps = [row[GAP] for row in read_metrics(run).to_pylist() if row["learn/num_updates"]]
    assert max(gaps) < bound, "the samplers differ from the learner"

    first = [group for group in groups if group["step"] == 0]
    assert sampler_gap(model, first) < bound, "the samplers differ from the reference"

    layers = model.model.layers
    layers[-1].mlp.down_proj.weight = layers[0].mlp.down_proj.weight
    assert sampler_gap(model, first) > bound, "the bound would accept wrong weights"


def sampler_gap(model: Any, groups: list[dict[str, Any]]) -> float:
    """Return the mean absolute difference between the model's log-probabilities and those stored in `groups`."""
    sampled = np.concatenate([one["rollout_logprobs"] for group in groups for one in group["completions"]])
    return float(np.abs(sampled - _logprobs(model, groups)).mean())


def _logprobs(model: Any, groups: list[dict[str, Any]]) -> np.ndarray:
    """Return the model's log-probabilities of all completion tokens, concatenated in the order of the groups."""
    import torch

    found = []
    for group in groups:
        prompt, completions = group["prompt_token_ids"], [one["token_ids"] for one in group["completions"]]
        rows = torch.nn.utils.rnn.pad_sequence([torch.tensor(prompt + one) for one in completions], batch_first=True)
        with torch.no_grad():
            logits = model(rows).logits[:, len(prompt) - 1 : -1].float()
        chosen = logits.log_softmax(-1).gather(-1, rows[:, len(prompt) :, None])[..., 0]
        found += [row[: len(one)].numpy() for row, one in zip(chosen, completions, strict=True)]
    return np.concatenate(found)
