"""Routing replay: makes the routers of a mixture of experts choose the experts that the sampler chose.

A router in transformers selects its experts with one call of `topk`, and then derives their weights in its family's
own way. Only the result of that call is replaced. The family's code still computes the weights from the router's
scores, so the router keeps its gradient.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from quorum.errors import LearnerError

from ..devices import to_device
from .experts import ExpertCounts, expert_counts, find_routers
from .packed import NO_ROUTE, Collated, layer_tokens


class Selection(TorchFunctionMode):
    """Intercepts the selection of experts during one call of a router."""

    def __init__(self, counts: ExpertCounts, replayed: Tensor | None) -> None:
        """Prepare to impose `replayed` [tokens, experts per token]. With None, the selection is only recorded."""
        super().__init__()
        self._counts, self._replayed = counts, replayed
        self._masked: Any = None
        self._unmasked: Any = None
        self.own: Tensor | None = None
        """The experts that the router itself chose, or None if it has not chosen any."""
        self.used: Tensor | None = None
        """The experts that the router continued with."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is Tensor.masked_fill:
            self._masked, self._unmasked = result, args[0]
        if func not in (torch.topk, Tensor.topk) or not self._selects_experts(args[0], result.indices):
            return result
        self.own = self.used = result.indices
        if self._replayed is None:
            return result
        self.used = torch.where(self._replayed == NO_ROUTE, self.own, self._replayed.long())
        # DeepSeek masks all but the best groups of experts. The sampler may have preferred another group.
        scores = self._unmasked if args[0] is self._masked else args[0]
        return torch.return_types.topk((scores.gather(-1, self.used), self.used))

    def _selects_experts(self, scores: Tensor, indices: Tensor) -> bool:
        """Return whether a call of `topk` chooses among all experts, and not among groups or within one."""
        return scores.dim() == 2 and (scores.shape[1], indices.shape[1]) == self._counts


class Routing:
    """Controls the routers of one model, and keeps their selections of the latest pass."""

    def __init__(self, model: Any, routers: Sequence[Any], counts: ExpertCounts) -> None:
        self.model, self.routers, self.counts = model, routers, counts
        self.selections: dict[int, tuple[Tensor, Tensor]] = {}
        """`Selection.own` and `Selection.used`, by the router's index."""

    @classmethod
    def of(cls, model: Any) -> Routing | None:
        """Return the routing of a Hugging Face model, or None if it has no routers."""
        routers = find_routers(model)
        counts = expert_counts(model.config.get_text_config()) if routers else None
        return None if counts is None else cls(model, routers, counts)

    @contextlib.contextmanager
    def applied(self, batch: Collated, device: torch.device) -> Iterator[None]:
        """Replay the routes of `batch`, if it has any, and record the selections inside the `with` block.

        A backward pass needs such a block too, because it recomputes layers. Outside the block, the model is unchanged,
        so a reference model that shares its layers chooses its own experts.

        Raises:
            LearnerError: the routes do not fit the model, or a router did not take them.
        """
        by_router = self._routes_by_router(batch, device)
        replaced = [vars(router).get("forward") for router in self.routers]
        for index, router in enumerate(self.routers):
            router.forward = partial(self._route, index, router.forward, by_router[index])
        try:
            yield
        finally:
            for router, forward in zip(self.routers, replaced, strict=True):
                del router.forward
                if forward is not None:
                    router.forward = forward
        if batch.routes is not None and len(self.selections) < len(self.routers):
            raise LearnerError(
                f"Only {len(self.selections)} of the model's {len(self.routers)} routers took the samplers' routes. A "
                "kernel may bypass them. Set learner.fused_kernels=false or learner.replay_routing=false."
            )

    def _routes_by_router(self, batch: Collated, device: torch.device) -> Sequence[Tensor | None]:
        if batch.routes is None:
            return [None] * len(self.routers)
        found, expected = batch.routes.shape[1:], (len(self.routers), self.counts.per_token)
        if found != expected:
            raise LearnerError(
                f"The samplers reported {found[1]} experts per token in {found[0]} layers, but the learner's model "
                f"has {expected[1]} in {expected[0]} layers. Set learner.replay_routing=false."
            )
        tokens = layer_tokens(self.model, batch)
        routes = batch.routes[tokens]
        routes[tokens < 0] = NO_ROUTE
        return to_device(routes, device).unbind(1)

    def _route(
        self, index: int, forward: Callable[..., Any], replayed: Tensor | None, *args: Any, **kwargs: Any
    ) -> Any:
        selection = Selection(self.counts, replayed)
        with selection:
            output = forward(*args, **kwargs)
        if selection.own is not None and selection.used is not None:
            self.selections[index] = selection.own, selection.used
        return output


def can_replay(model: Any) -> bool:
    """Return whether every router of a model on the meta device passes on the experts that it is given."""
    routing = Routing.of(model)
    if routing is None:
        return False
    hidden = torch.empty(1, model.config.get_text_config().hidden_size, device="meta", dtype=model.dtype)
    replayed = torch.empty(1, routing.counts.per_token, device="meta", dtype=torch.int16)
    for router in routing.routers:
        selection = Selection(routing.counts, replayed)
        try:
            with selection:
                router(hidden)
        except (TypeError, ValueError, IndexError, RuntimeError):  # The router needs other inputs.
            return False
        if selection.used is None:
            return False
    return True
