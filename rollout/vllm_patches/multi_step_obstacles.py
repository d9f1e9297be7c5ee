"""The conditions that rule out multi-step decoding. The scheduler and the planner both use them."""

from __future__ import annotations

from typing import NamedTuple


class Obstacles(NamedTuple):
    """The properties of an engine for which a decode pass needs more from the host than the cache's blocks."""

    lacks_async_scheduling: bool
    has_recurrent_layers: bool
    has_multimodal_positions: bool
    has_drafts: bool
    has_kv_connector: bool
    returns_routes: bool
    has_other_parallelism: bool
    """Whether the engine is split in another way than by tensor parallelism."""
    has_only_piecewise_graphs: bool
    """Extra passes replay only full graphs."""
    has_stop_strings: bool
    """vLLM finds a stop string in the decoded text, and would keep the tokens that arrived with it."""
