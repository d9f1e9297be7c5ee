"""Gives groups the routes that a mixture of experts would report."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np

from quorum.types import RolloutGroup, Routes


def with_routes(group: RolloutGroup, routes_of: Callable[[np.ndarray], Routes]) -> RolloutGroup:
    """Return a copy of a group without tool calls. `routes_of` maps the tokens that the model read to their routes."""
    prompt = group.prompt_token_ids
    completions = []
    for one in group.completions:
        routes = routes_of(np.concatenate([prompt, one.token_ids[:-1]]))
        completions.append(replace(one, routes=routes[len(prompt) :]))
    return replace(group, completions=tuple(completions), prompt_routes=routes_of(prompt))


def routes_by_token(tokens: np.ndarray) -> Routes:
    """Return routes for two layers that choose two of four experts. They depend only on each token's ID."""
    first = np.stack([tokens, tokens // 4], axis=1)
    return (np.stack([first, first + 1], axis=2) % 4).astype(np.uint8)
