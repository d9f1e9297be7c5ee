"""Learner ranks with extra methods, for tests that look inside one."""

from __future__ import annotations

import gc
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from numpy.typing import NDArray

from quorum.learner import devices
from quorum.learner.rank import Rank, RankSettings
from quorum.types import GroupScores, RolloutGroup


class AveragingRank(Rank):
    """Keeps a moving average of the policy."""

    def __init__(self, settings: RankSettings) -> None:
        super().__init__(replace(settings, keeps_average=True))

    @property
    def average(self) -> Any:
        return self._models.average

    def average_weights(self) -> NDArray[np.float64]:
        """Return the moving average's weights as one flat array in name order. This is a collective call."""
        return self._flat(self.average.module.model)

    def masters(self) -> NDArray[np.float64]:
        """Return the policy's float32 master weights, flat in name order. This is a collective call below stage 3."""
        import torch

        named = dict(self._model.named_parameters())
        parts = [self._engine.master(named[name]).float().reshape(-1).clone() for name in sorted(named)]
        return torch.cat(parts).double().numpy()

    def average_logprobs(self) -> list[float]:
        """Return the log-probabilities of three tokens under the moving average. This is a collective call."""
        import torch

        tokens, positions = torch.tensor([[5, 9, 13, 22]]), torch.tensor([0, 1, 2])
        logprobs, _ = self.average.forward(tokens, (4,), positions, torch.tensor([9, 13, 22]), 1)
        return logprobs.tolist()

    def save_average(self, directory: str) -> None:
        from quorum.learner.checkpoint_writer import CheckpointWriter

        self.average.save(CheckpointWriter(budget_bytes=0), Path(directory))

    def load_average(self, directory: str) -> None:
        self.average.load(Path(directory))

    def _flat(self, model: Any) -> NDArray[np.float64]:
        import torch

        from quorum.learner.sync.export import collect_state

        state = collect_state(model, self._engine, "float32", keep=True)
        return torch.cat([state[name].reshape(-1) for name in sorted(state)]).double().numpy()


class RecordingRank(Rank):
    """A rank that keeps the full gradient of its latest update."""

    def start(self, *address):
        import torch
        from deepspeed.utils import safe_get_full_grad

        started, step = super().start(*address), self._engine.step

        def record_and_step(rate):
            parts = [safe_get_full_grad(parameter) for parameter in self._engine.trained().values()]
            self._gradient = torch.cat([part.reshape(-1) for part in parts]).numpy()
            return step(rate)

        self._engine.step = record_and_step
        return started

    def gradient(self):
        return self._gradient


class FrozenBaseRank(Rank):
    """Measures the KL against a frozen copy of the base model, even if it could disable the adapters instead."""

    def _build(self, report: Any) -> None:
        from quorum.learner.model.loading import load_policy_model
        from quorum.learner.model.policy import Forward, Policy
        from quorum.learner.zero import FrozenModule, weights_dtype

        super()._build(report)
        config = self.settings.config
        base = Policy(load_policy_model(config.model, weights_dtype(config.learner)), temperature=1.0)
        frozen = FrozenModule(base, config.learner, self.settings.device)
        self._updater.models = replace(self._models, reference=Forward(frozen, base, self._engine.device))


class MeasuringRank(Rank):
    """Measures the memory that reading the weights allocates."""

    def read_bytes(self, dtype: str, max_bytes: int) -> dict[str, int]:
        """Return the peak bytes allocated while reading the weights, and the largest weight. This is a collective
        call.
        """
        from quorum.learner.sync.transfer import PolicyWeights

        weights = PolicyWeights(self._model, self._engine, dtype, max_bytes)
        weights.read_checksums()  # The first read gathers the parameters that stay gathered.
        with storage_counter() as counter:
            for _ in weights:
                pass
        largest = max(getattr(p, "ds_numel", p.numel()) * p.element_size() for p in self._model.parameters())
        return {"peak": counter.peak, "largest": largest}


def storage_counter() -> Any:
    """Return a context manager that tracks the bytes of all live storages created inside it."""
    from torch import Tensor
    from torch.multiprocessing.reductions import StorageWeakRef
    from torch.utils._python_dispatch import TorchDispatchMode
    from torch.utils._pytree import tree_leaves

    class Counter(TorchDispatchMode):
        def __init__(self) -> None:
            super().__init__()
            self.peak = 0
            self.alive: dict[int, tuple[StorageWeakRef, int]] = {}

        def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            known = {x.untyped_storage()._cdata for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor)}
            made = func(*args, **(kwargs or {}))
            for tensor in tree_leaves(made):
                if isinstance(tensor, Tensor) and (key := tensor.untyped_storage()._cdata) not in known:
                    self.alive[key] = StorageWeakRef(tensor.untyped_storage()), tensor.untyped_storage().nbytes()
            self.alive = {key: held for key, held in self.alive.items() if not held[0].expired()}
            self.peak = max(self.peak, sum(size for _, size in self.alive.values()))
            return made

    return Counter()


class ScoringRank(Rank):
    """Scores groups that are passed directly, without Ray."""

    def score_directly(self, groups: list[RolloutGroup]) -> list[GroupScores]:
        from quorum.learner.model.policy import score_groups

        return score_groups(self._models.policy, groups, 60, self._engine.device, self._report)


class BadGradientRank(Rank):
    """Can make the policy's gradient NaN while the loss stays finite."""

    def spoil(self, is_spoilt: bool) -> None:
        """Turn the NaN gradient of the final norm's weight on or off."""
        if not is_spoilt:
            self._hook.remove()
            return
        weight = dict(self._model.named_parameters())["model.norm.weight"]
        self._hook = weight.register_hook(lambda gradient: gradient * float("nan"))


class ChunkingRank(Rank):
    """Computes logits in small chunks, as happens with a large vocabulary."""

    def start(self, *address: Any) -> Any:
        devices.DEVICES["cpu"] = devices.DEVICES["cpu"]._replace(max_logits=4 * 64)
        return super().start(*address)


class ResidentRank(Rank):
    """Measures the tensor memory that stays allocated between calls, as it would on a GPU.

    A CPU rank can keep tensors that point into a file, and the offload cannot free those. A GPU rank copies them to
    its device. This rank makes the same copies, of a loaded model and of Adam's loaded state.
    """

    def start(self, *address: Any) -> Any:
        from quorum.learner import models

        def load_copy(*arguments: Any, load: Any = models.load_policy_model, **options: Any) -> Any:
            model = load(*arguments, **options)
            for parameter in model.parameters():
                parameter.data = parameter.data.clone()
            return model

        gc.freeze()  # `gc.get_objects` omits frozen objects. The imports are frozen for speed, but the models are not.
        with mock.patch("gc.freeze"), mock.patch.object(models, "load_policy_model", load_copy):
            return super().start(*address)

    def load(self, path: str) -> dict[str, Any]:
        from torch.optim import Optimizer

        name = "_process_value_according_to_param_policy"
        to_device = getattr(Optimizer, name)
        with mock.patch.object(Optimizer, name, lambda *arguments: to_device(*arguments).clone()):
            return super().load(path)

    def resident_bytes(self) -> int:
        """Return the bytes of all live tensor storages, without the host buffers that hold offloaded state."""
        import torch

        from quorum.learner.memory import storage_of

        gc.collect()
        tensors = [one for one in gc.get_objects() if issubclass(type(one), torch.Tensor) and not one.is_meta]
        tensors += [one.grad for one in tensors if one.is_leaf and one.grad is not None]
        sizes = {storage_of(one): one.untyped_storage().nbytes() for one in tensors}
        return sum(sizes.values()) - self.offloaded_bytes()

    def offloaded_bytes(self) -> int:
        """Return the size of the host buffers for offloaded state."""
        return sum(buffer.numel() for buffer in self._offloader._buffers.values()) if self._offloader else 0


class SendingRank(Rank):
    """Reports its traffic."""

    def written_bytes(self) -> int:
        """Return the bytes that this process has written, as Linux counts them. They include Gloo's sockets."""
        return int(Path("/proc/self/io").read_text().partition("wchar:")[2].split()[0])
