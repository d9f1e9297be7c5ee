"""Finds the routers of a mixture-of-experts model and reads its numbers of experts. Importing this needs no torch."""

from __future__ import annotations

from typing import Any, NamedTuple

_ROUTER_NAMES = ("gate", "router")
"""The names under which transformers keeps a router, beside the module `experts`."""


class ExpertCounts(NamedTuple):
    """The number of experts in one layer, and the number that each token is routed to."""

    total: int
    per_token: int


def expert_counts(config: Any) -> ExpertCounts | None:
    """Read the numbers of experts from a language model's or a layer's configuration. Return None for a dense one."""
    totals = (getattr(config, name, None) for name in ("num_experts", "num_local_experts", "n_routed_experts"))
    total = next(filter(None, totals), None)
    per_token = getattr(config, "num_experts_per_tok", None) or getattr(config, "top_k_experts", None)
    return ExpertCounts(total, per_token) if total and per_token else None


def find_routers(model: Any) -> list[Any]:
    """Return the router of each layer with experts, in the layers' order. The list is empty if a layer has none."""
    routers = []
    for module in model.modules():
        children = dict(module.named_children())
        if "experts" not in children:
            continue
        names = [name for name in _ROUTER_NAMES if name in children]
        if not names:
            return []
        routers.append(children[names[0]])
    return routers
