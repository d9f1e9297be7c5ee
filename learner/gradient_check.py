"""Checks at a rank's start that the optimizer gets the sum of all ranks' gradients.

Hooks record each rank's own gradient before DeepSpeed sees it, and a plain all-reduce sums the records. A record is a
few random projections of a parameter's gradient. A norm would miss a gradient that reaches the wrong parameter, and a
copy would not fit in memory.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from quorum.errors import FailureKind, RankFailure

from .devices import DEVICES
from .memory import min_over_ranks
from .model.attention import data_group
from .model.compiled import has_compiled_layers
from .model.packed import Collated, collate
from .model.policy import routed
from .models import LearnerModels
from .zero import shape_of

logger = logging.getLogger(__name__)

NUM_TOKENS = 16
"""The length of each rank's sequence."""
MAX_TOKEN_ID = 1024
"""The sequences use only lower token IDs, because higher ones may stand for images."""
NUM_PROJECTIONS = 16
ROW_ELEMENTS = 4096
"""A gradient is projected as a matrix with rows of this length."""
SUM_TOLERANCE = 0.05
"""The largest relative error of any parameter's gradient against the ranks' own gradients from the same passes."""
PLAIN_TOLERANCE, PLAIN_SHARE = 0.5, 0.75
"""At least `PLAIN_SHARE` of the nonzero gradients must be within this relative error of those from plain layers.

Some gradients consist of rounding errors, such as that of the keys' bias. The kernel's own check is more precise.
"""


class Projector:
    """Computes the same seeded random projections on every rank. Each direction is an outer product of random signs."""

    def __init__(self, max_elements: int, device: torch.device) -> None:
        generator = torch.Generator().manual_seed(0)
        max_rows = -(-max_elements // ROW_ELEMENTS)
        bits = torch.randint(2, (ROW_ELEMENTS + max_rows, NUM_PROJECTIONS), generator=generator)
        signs = (2.0 * bits - 1).to(device)
        self._chunk_rows = DEVICES[device.type].max_scored // ROW_ELEMENTS
        self._of_columns, self._of_rows = signs.split([ROW_ELEMENTS, max_rows])

    def __call__(self, gradient: Tensor) -> Tensor:
        """Return the `NUM_PROJECTIONS` float32 projections of `gradient`."""
        projections = self._of_columns.new_zeros(NUM_PROJECTIONS)
        chunks = gradient.detach().reshape(-1).split(self._chunk_rows * ROW_ELEMENTS)
        for chunk, row_signs in zip(chunks, self._of_rows.split(self._chunk_rows), strict=False):
            values = chunk.to(projections)
            if padding := -len(values) % ROW_ELEMENTS:
                values = nn.functional.pad(values, (0, padding))
            by_row = values.view(-1, ROW_ELEMENTS) @ self._of_columns
            projections += (by_row * row_signs[: len(by_row)]).sum(0)
        return projections


def check_gradient(models: LearnerModels) -> None:
    """Check the policy's gradient on a small batch, and then discard it. This is a collective call.

    Raises:
        RankFailure: the gradient is wrong. All ranks raise this together, as a failure that safe mode may avoid.
    """
    began, engine = time.monotonic(), models.engine
    trained = engine.trained()
    largest = max(math.prod(shape_of(one)) for one in trained.values())
    project = Projector(largest, engine.device)
    summed = plain = _accumulate(models, project)
    delivered = torch.stack([project(gradient) for gradient in engine.gradients()])
    results = [_require_sum(delivered, summed, list(trained))] if summed.isfinite().all() else []
    engine.discard()
    if is_compiled := has_compiled_layers(models.model):
        with torch.compiler.set_stance("force_eager"):
            plain = _accumulate(models, project)
        engine.discard()
    engine.release()
    if not plain.isfinite().all():
        logger.warning("The gradient check was skipped, because the model's gradient is not finite.")
        return
    if is_compiled and plain.any():
        results.append(_require_plain(delivered, plain))
    if dist.get_rank() == 0:
        logger.info("The gradient check passed in %.2f s. %s.", time.monotonic() - began, ". ".join(results))


def _accumulate(models: LearnerModels, project: Projector) -> Tensor:
    """Run the passes of an update without its optimizer step.

    Returns:
        [trained parameters, `NUM_PROJECTIONS`] the projections of the ranks' own gradients, summed over the ranks.
    """
    first, last = _micro_batches(models)
    with models.engine.accumulation():
        summed = _backward(models, first, project, is_last=False)
        summed += _backward(models, last, project, is_last=True)
    dist.all_reduce(summed)
    return summed


def _micro_batches(models: LearnerModels) -> list[Collated]:
    """Return two micro-batches. Neighboring ranks have their only sequence in different ones."""
    rank = dist.get_rank(data_group())
    vocabulary = min(MAX_TOKEN_ID, models.model.config.get_text_config().vocab_size)
    tokens = np.random.default_rng(rank).integers(vocabulary, size=NUM_TOKENS)
    positions = np.arange(NUM_TOKENS - 1)
    own = Collated((), NUM_TOKENS, tokens[None], (NUM_TOKENS,), positions, tokens[1:], np.zeros_like(positions))
    empty = collate((), {}, NUM_TOKENS)
    return [empty, own] if rank % 2 else [own, empty]


def _backward(models: LearnerModels, batch: Collated, project: Projector, *, is_last: bool) -> Tensor:
    """Accumulate the gradient of a micro-batch's log-probabilities, and return the projections of this rank's part."""
    engine = models.engine
    parameters = engine.trained().values()
    own = torch.zeros(len(parameters), NUM_PROJECTIONS, device=engine.device)
    loss = models.policy(batch)[0].sum()
    loss_factors: list[Tensor] = []  # The engine scales the loss, and that factor is part of what is checked.
    loss.register_hook(loss_factors.append)

    def record(row: Tensor, gradient: Tensor | None) -> None:
        if gradient is not None:
            row.add_(project(gradient))

    with ExitStack() as hooks, routed(models.routing, batch, engine.device):
        for row, parameter in zip(own, parameters, strict=True):
            hooks.enter_context(parameter.register_hook(partial(record, row)))
        engine.backward(loss, is_last=is_last)
    return own / loss_factors[0]


def _require_sum(delivered: Tensor, summed: Tensor, names: Sequence[str]) -> str:
    errors = _relative_errors(delivered, summed)
    name = names[int(errors.argmax())].removeprefix("model.")
    return _require(f"Against the sum over the ranks, the error of {name}", errors.max(), SUM_TOLERANCE)


def _require_plain(delivered: Tensor, plain: Tensor) -> str:
    errors = _relative_errors(delivered, plain)[plain.any(dim=1)]
    typical = errors.quantile(PLAIN_SHARE, interpolation="lower") if errors.isfinite().all() else errors.max()
    return _require("Against plain layers, the typical error", typical, PLAIN_TOLERANCE)


def _relative_errors(found: Tensor, expected: Tensor) -> Tensor:
    """Return each parameter's relative error. It is infinite if `found` is not finite, and 0 if both are zero."""
    sizes = expected.double().norm(dim=1).clamp_min(torch.finfo(torch.float32).tiny)
    errors: Tensor = (found - expected).double().norm(dim=1) / sizes
    return errors.nan_to_num(nan=torch.inf, posinf=torch.inf)


def _require(subject: str, error: Tensor, limit: float) -> str:
    """Return a sentence that gives `error`. Raise on all ranks if it exceeds `limit` on any of them."""
    result = f"{subject} is {float(error):.1%}"
    if min_over_ranks(int(error <= limit), error.device.type):
        return result
    raise RankFailure(
        f"The learner would train on a wrong gradient. {result} on rank {dist.get_rank()}, and the limit is "
        f"{limit:.0%}. If this recurs in safe mode, remove the options in learner.deepspeed, and reinstall the pinned "
        "packages with `quorum install`."
    ).of_kind(FailureKind.DEVICE)
