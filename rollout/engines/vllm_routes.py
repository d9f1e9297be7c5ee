"""Reads the experts that vLLM chose for each token of a completion, for routing replay."""

from __future__ import annotations

from typing import Any

from quorum.errors import RolloutError
from quorum.types import Routes

ARGUMENTS = {"aux_output_config": {"enable_return_routed_experts": True, "compact_layers": True}}
"""The engine arguments with which vLLM returns routes, and leaves out the layers that have no experts."""


def split_routes(answer: Any, prompt_tokens: int) -> tuple[Routes | None, Routes | None]:
    """Return the routes of the prompt and of the completion from vLLM's `CompletionOutput`.

    An aborted completion is not trained on, and gets None for both.

    Raises:
        RolloutError: vLLM did not return one route for each token that the model has read.
    """
    if answer.finish_reason == "abort":
        return None, None
    routes = answer.routed_experts
    found = 0 if routes is None else len(routes)
    expected = prompt_tokens + len(answer.token_ids) - 1
    if found != expected:
        raise RolloutError(
            f"vLLM returned the experts of {found} tokens for a sequence that needs those of {expected}. "
            "Set learner.replay_routing=false."
        )
    # A view of the completion's part would keep one copy of the prompt's routes in memory per completion.
    return routes[:prompt_tokens].copy(), routes[prompt_tokens:].copy()
