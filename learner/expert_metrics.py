"""Measures how a mixture of experts routes an update's tokens, and how far that is from the sampler's routing."""

from __future__ import annotations

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from .model.packed import Collated, TokenArrays, layer_tokens
from .model.routing import Routing
from .objective import kl_per_token


class ExpertMetrics:
    """Sums one rank's statistics over the micro-batches of an update. Only positions that predict a target count."""

    def __init__(self, routing: Routing, device: torch.device, *, is_replayed: bool) -> None:
        self._routing, self._device, self._is_replayed = routing, device, is_replayed
        self._loads = torch.zeros(len(routing.routers), routing.counts.total, dtype=torch.int64, device=device)
        self._num_differing = torch.zeros((), dtype=torch.int64, device=device)
        self._kl = torch.zeros((), dtype=torch.float64, device=device)
        self._num_targets = 0

    @torch.no_grad()
    def add(self, batch: Collated, logprobs: Tensor, rollout: TokenArrays) -> None:
        """Count the policy's latest pass, which ran on `batch` and gave `logprobs`. `rollout` holds the samplers'."""
        if not batch.micro_batch:
            return
        is_counted = np.isin(layer_tokens(self._routing.model, batch), batch.positions)
        counted = torch.from_numpy(np.flatnonzero(is_counted)).to(self._device)
        for index, selection in self._routing.selections.items():
            own, used = (experts[counted].sort().values for experts in selection)
            self._num_differing += (own != used).any(-1).sum()
            self._loads[index].scatter_add_(0, used.flatten(), torch.ones_like(used).flatten())
        sampled = np.concatenate([rollout[row.key] for row in batch.micro_batch])
        self._kl += kl_per_token(logprobs, torch.from_numpy(sampled).to(self._device), "k3").double().sum()
        self._num_targets += len(sampled)

    def reduced(self) -> dict[str, float]:
        """Return the metrics of all ranks by name. This is a collective call."""
        scalars = torch.stack([self._num_differing.double(), self._kl, self._kl.new_tensor(self._num_targets)])
        sums = torch.cat([scalars, self._loads.double().flatten()])
        dist.all_reduce(sums)
        values = sums.cpu().numpy()
        num_differing, kl, num_targets = values[: len(scalars)].tolist()
        loads = values[len(scalars) :].reshape(self._loads.shape)
        loads = loads[loads.any(axis=1)]
        if not len(loads):
            return {}
        imbalance = loads.max(axis=1) / loads.mean(axis=1)
        metrics = {"learn/expert_imbalance": float(imbalance.mean()), "sync/sampler_kl": kl / num_targets}
        if self._is_replayed:
            num_routes = float(loads.sum()) / self._routing.counts.per_token
            metrics["sync/route_mismatch_share"] = num_differing / num_routes
        return metrics
