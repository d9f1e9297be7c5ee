"""Builders of group requests and of samplers that use the fake engine."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from quorum.errors import ResourceError
from quorum.rollout.engine import SamplerSettings
from quorum.types import GroupKey, GroupRequest, Prompt, Role, SamplingSettings, group_seed


def make_request(
    group_id: int = 1, *, k: int = 4, tokens: int = 64, prompt: str = "p", version: int = 0, **more: Any
) -> GroupRequest:
    """Return a request for one group of completions."""
    key = GroupKey(0, Role.TRAIN, group_id)
    values = {
        "key": key,
        "prompt": Prompt(prompt_id=prompt, data_source="d", token_ids=np.array([3, 4, 5], dtype=np.int32), text="?"),
        "sampling": SamplingSettings(num_completions=k, temperature=1.0, top_p=1.0, max_completion_tokens=tokens),
        "seed": group_seed(0, key),
        "required_version": version,
    }
    return GroupRequest(**(values | more))


def fake_sampler(name: str = "s0", version: int = 0, **engine_options: Any) -> SamplerSettings:
    """Return the settings of a sampler that uses the fake engine and needs no model."""
    return SamplerSettings(
        sampler_id=name,
        model="none",
        max_model_len=64,
        engine="fake",
        engine_options=engine_options,
        initial_version=version,
    )


class ListedPlacements:
    """A fixed list of sampler placements that implements `Placements`. It cannot grow."""

    needs_preparation = False

    def __init__(self, settings: Sequence[SamplerSettings], options: Sequence[Mapping[str, Any]] = ()) -> None:
        self._settings, self.listed = settings, list(options) or [{"num_cpus": 0.1}] * len(settings)

    def settings(self, slot: int) -> SamplerSettings:
        return self._settings[slot]

    def options(self, slot: int) -> Mapping[str, Any]:
        if slot >= len(self.listed):
            raise ResourceError(f"there are places for {len(self.listed)} samplers")
        return self.listed[slot]

    def release(self, slot: int) -> None:
        """Do nothing, because the placement is not reused elsewhere."""

    def why_unplaced(self, slot: int) -> str:
        return f"it needs {self.listed[slot]}"

    def node_of(self, slot: int) -> str | None:
        return None

    def nodes_in_other_use(self) -> set[str]:
        return set()

    def draining_nodes(self) -> set[str]:
        return set()
