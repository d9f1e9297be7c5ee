"""Tiny mixtures of experts, and their gradients with and without routing replay."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from quorum.configs.schema import ModelSection
from quorum.learner.micro_batches import Row
from quorum.learner.model.experts import find_routers
from quorum.learner.model.loading import load_policy_model
from quorum.learner.model.packed import Collated, collate, run_body
from quorum.learner.model.policy import Forward, Policy
from quorum.learner.model.routing import Routing
from quorum.types import RolloutGroup, Routes
from tests.support.families import SPECIAL_FAMILIES, save_family, save_qwen3_5

CPU = torch.device("cpu")
TOLERANCE = 1e-5
"""The largest relative change of a float32 gradient when the model's own routes are replayed."""


def save_mixture(family: str, directory: Path, **sizes: Any) -> Path:
    """Save a tiny mixture whose output depends clearly on its routes, and return `directory`."""
    if family == "qwen3_5_moe":
        return save_qwen3_5(directory, has_experts=True, initializer_range=0.1)
    if family == "deepseek_v3":  # With only two groups, nearly all tokens would go to the same one.
        sizes = {"n_routed_experts": 16, "n_group": 4, "topk_group": 2, "first_k_dense_replace": 0} | sizes
    save_family(family, directory, **SPECIAL_FAMILIES.get(family, {}), initializer_range=0.1, **sizes)
    return directory


def load_mixture(directory: Path, dtype: torch.dtype = torch.float32, **options: bool) -> Policy:
    return Policy(load_policy_model(ModelSection(path=str(directory)), dtype, **options), temperature=1.0)


def own_routes(policy: Policy, tokens: np.ndarray) -> Routes:
    """Return the experts that the routers output for one sequence, in descending order."""
    chosen: list[torch.Tensor] = []
    routers = find_routers(policy.model)
    hooks = [one.register_forward_hook(lambda _, __, output: chosen.append(output[2])) for one in routers]
    with torch.no_grad():
        run_body(policy.model, torch.from_numpy(tokens).long()[None], (len(tokens),))
    for hook in hooks:
        hook.remove()
    return torch.stack(chosen, 1).sort(descending=True).values.numpy().astype(np.uint8)


def packed(groups: Sequence[RolloutGroup], *, is_shared: bool) -> Collated:
    """Pack all completions of `groups` into one micro-batch."""
    rows = []
    for position, group in enumerate(groups):
        prompt = len(group.prompt_token_ids)
        for one in group.completions:
            rows.append(Row(position, one.index, prompt + len(one.token_ids), prompt, is_shared))
    return collate(tuple(rows), dict(enumerate(groups)))


def gradients(policy: Policy, batch: Collated) -> dict[str, torch.Tensor]:
    """Return the gradient of a weighted sum of the log-probabilities, by parameter name."""
    routing = Routing.of(policy.model)
    assert routing is not None
    policy.zero_grad()
    logprobs, _ = Forward(policy, policy, CPU, routing)(batch)
    with routing.applied(batch, CPU):
        (logprobs * torch.linspace(-1, 1, len(logprobs))).sum().backward()
    return {name: one.grad.clone() for name, one in policy.named_parameters() if one.grad is not None}


def gradient_errors(policy: Policy, batch: Collated) -> tuple[float, float]:
    """Return how much the batch's routes change the gradient, as they are and when shifted by one token.

    Each result is the larger of two relative errors: that of all parameters, and that of the routers alone.
    """
    assert batch.routes is not None
    expected = gradients(policy, replace(batch, routes=None))
    router_weights = {id(router.weight) for router in find_routers(policy.model)}
    router_names = [name for name, one in policy.named_parameters() if id(one) in router_weights]

    def error(routes: np.ndarray) -> float:
        found = gradients(policy, replace(batch, routes=routes))
        errors = []
        for names in (list(expected), router_names):
            ours, theirs = (torch.cat([one[name].flatten() for name in names]) for one in (found, expected))
            errors.append((ours - theirs).norm() / theirs.norm())
        return float(torch.stack(errors).max())

    return error(batch.routes), error(np.roll(batch.routes, 1, axis=0))
