"""Checks that a LoRA checkpoint is loaded onto the base model on which its adapters were trained.

A LoRA checkpoint omits the frozen base weights and records their hash instead. The hash does not depend on the number
of ranks, the ZeRO stage, or the location and file layout of the base model.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from quorum.errors import DataError
from quorum.migration import holds_base_weights
from quorum.sync.wire import checksum, raw_bytes

from ..checkpoint import BASE_HASH
from ..zero import ZeroEngine, read_model_states, shape_of


class BaseModelCheck:
    """Checks that a LoRA checkpoint was trained on the base model that is loaded now, by comparing weight hashes.

    All ranks must call each method together.
    """

    def __init__(self, engine: ZeroEngine, model_path: str) -> None:
        self._engine, self._model_path = engine, model_path
        self._hash: str | None = None

    def hash(self) -> str:
        """Return the hash of the frozen weights that the policy holds. Only the first call reads the weights."""
        if self._hash is None:
            self._hash = self._hash_weights(self._held_weights())
        return self._hash

    def verify(self, directory: Path, manifest: Mapping[str, Any]) -> None:
        """Check that the checkpoint in `directory` belongs to the policy's base model. Call this before loading it.

        Raises:
            DataError: the checkpoint's adapters were trained on other base weights.
        """
        expected = manifest.get(BASE_HASH)
        if holds_base_weights(manifest):
            if self._engine.has_layout(manifest["num_ranks"], manifest["zero_stage"]):
                self._hash = None  # Loading will replace the policy's base weights with the stored ones.
                return
            expected = self._hash_weights(self._stored_weights(directory, manifest))
        if expected != self.hash():
            raise DataError(
                f"The LoRA adapters in checkpoint {directory.parent} were trained on other base weights than those "
                f"now at model.path={self._model_path}. Restore the original model, or set model.path to a copy of "
                "it. For a model from the Hugging Face Hub, download the revision with which the run started."
            )

    def _held_weights(self) -> Iterator[Tensor]:
        for _, parameter in sorted(self._engine.frozen().items()):
            with self._engine.gathered([parameter]):
                yield parameter.detach()

    def _stored_weights(self, directory: Path, manifest: Mapping[str, Any]) -> Iterator[Tensor]:
        """Yield the frozen base weights from a LoRA checkpoint that stores them instead of their hash.

        If the checkpoint lacks a weight, an empty tensor is yielded in its place.
        """
        stage = manifest["zero_stage"]
        ranks, key = (manifest["num_ranks"], "frozen_param_fragments") if stage == 3 else (1, "module")
        shards = [read_model_states(directory, stage, rank)[key] for rank in range(ranks)]
        for name, parameter in sorted(self._engine.frozen().items()):
            pieces = [shard.get(name, torch.empty(0)).reshape(-1) for shard in shards]
            yield torch.cat(pieces)[: math.prod(shape_of(parameter))]  # The last shard may end with padding.

    def _hash_weights(self, weights: Iterable[Tensor]) -> str:
        """Return one hash of all the unsharded `weights`. The ranks divide the work, so all must call this together.

        Tensors are rounded to `learner.precision` first, because the dtype in memory also depends on the ZeRO stage.
        """
        engine, rank = self._engine, dist.get_rank()
        dtype = getattr(torch, engine.section.precision)
        checksums = [
            # Dropping one bit makes the checksum fit a signed 64-bit integer.
            int(checksum(raw_bytes(weight.to(dtype))), 16) >> 1 if index % engine.world_size == rank else 0
            for index, weight in enumerate(weights)
        ]
        combined = torch.tensor(checksums, dtype=torch.int64, device=engine.device)
        dist.all_reduce(combined)
        return hashlib.blake2b(str(combined.tolist()).encode(), digest_size=16).hexdigest()
