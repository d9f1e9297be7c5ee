"""Builds training batches for learner tests, and compares the resulting weights."""

from __future__ import annotations

import numpy as np
import torch
from safetensors.torch import load_file

from tests.support.builders import make_group, make_scored
from tests.support.integration.learner_processes import make_batch

STEPS = 3


def make_groups(seed=0, num_groups=5, k=4):
    rng = np.random.default_rng(seed)
    groups = []
    for group_id in range(num_groups):
        completions = [rng.integers(3, 60, int(rng.integers(2, 40))).tolist() for _ in range(k)]
        rewards = rng.integers(0, 2, k).astype(float)
        rewards[:2] = (1, 0)
        groups.append(make_scored(make_group(completions, group_id=group_id), rewards.tolist()))
    return groups


def batches(num=STEPS):
    return [make_batch(make_groups(seed), seed) for seed in range(num)]


def read_weights(directory):
    state = load_file(directory / "model.safetensors")
    return torch.cat([state[name].reshape(-1) for name in sorted(state)])


def distance(weights, other, start):
    return float((weights - other).norm() / (weights - start).norm())
