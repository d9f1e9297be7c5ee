"""Copies the policy to host memory, so that training can continue while rank 0 writes a Hugging Face directory."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

from torch import Tensor

from quorum.configs.schema import RunConfig
from quorum.utils.hub import reading_cache
from quorum.utils.storage import fsync_tree

from .checkpoint import weight_write_errors
from .host_memory import HostMemory
from .model.lora import collect_adapter
from .sync.export import collect_state, published_parts, write_model
from .zero import ZeroEngine


class ModelWriter:
    """Exports one rank's policy, one directory at a time. LoRA adapters are merged in, and also saved separately."""

    def __init__(self, model: Any, engine: ZeroEngine, config: RunConfig, *, writes: bool) -> None:
        """Prepare the exports. A rank that `writes` nothing only helps to gather the weights."""
        self._model, self._engine, self._config, self._writes = model, engine, config, writes
        parts = published_parts(model, config.rollout.dtype)
        self.num_bytes = sum(meta.num_bytes for part in parts for meta in part.tensors)
        """The size of the exported weights."""
        self._memory = HostMemory()
        self._state: dict[str, Tensor] = {}
        self._adapter: dict[str, Tensor] = {}
        # transformers edits the configuration of a model that it saves, and training must not see that.
        self._saved_model = copy.copy(model)
        self._saved_model.config = copy.deepcopy(model.config)

    def capture(self) -> None:
        """Copy the current weights for `write`. This is a collective call."""
        dtype = self._config.rollout.dtype
        self._state = collect_state(self._model, self._engine, dtype, keep=self._writes, memory=self._memory)
        self._adapter = collect_adapter(self._model, self._engine, dtype, keep=self._writes)

    def write(self, path: Path) -> None:
        """Write the captured weights to `path`, and flush them to disk. Training may run meanwhile."""
        if not self._writes:
            return
        section = self._config.model
        try:
            with reading_cache(section.path, section.revision):
                write_model(self._saved_model, self._state, section, self._config.rollout.dtype, path, self._adapter)
        finally:
            self._state, self._adapter = {}, {}
            self._memory.release()
        with weight_write_errors(path):
            fsync_tree(path)
