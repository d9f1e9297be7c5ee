"""Finds the scale and the soft cap that a model, such as Granite or Gemma 2, applies to its output layer's logits.

With these two numbers, the learner can call the output layer itself, in chunks and only for completion tokens.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from .packed import run_body, run_model

logger = logging.getLogger(__name__)

SCALE_FIELDS = ("logits_scaling", "logit_scale", "lm_head_multiplier", "output_multiplier")
"""The configuration fields that can hold a scale. Some families multiply by a field, and others divide by it."""
CAP_FIELDS = ("final_logit_softcapping", "logits_soft_cap", "output_logit_soft_cap")
"""The configuration fields that can hold a soft cap."""
PROBE_LOGIT = 1000.0
"""The size to which the probe magnifies its largest logit. A soft cap would be invisible on small logits."""
TOLERANCE, HALF_TOLERANCE = 1e-4, 2e-2
"""The largest accepted error as a fraction of the largest logit, for weights in full and in half precision."""


def soft_cap(logits: Tensor, cap: float | None) -> Tensor:
    """Return cap * tanh(logits / cap), or `logits` itself if `cap` is None."""
    return logits if cap is None else cap * torch.tanh(logits / cap)


@dataclass(frozen=True, slots=True)
class LogitTransform:
    """Maps the output layer's result z to the model's logits, scale * soft_cap(z, cap).

    The scale comes last, so that dividing the temperature by it has the same effect.
    """

    scale: float = 1.0
    cap: float | None = None

    def __call__(self, logits: Tensor) -> Tensor:
        return self.scale * soft_cap(logits, self.cap)


IDENTITY = LogitTransform()


def find_logit_transform(model: Any) -> LogitTransform | None:
    """Return the transform that reproduces the model's own logits on a short probe, or None if there is none."""
    if model.get_output_embeddings() is None or model.base_model is model:
        return None
    plain, full = _probe(model)
    if plain.shape == full.shape:
        errors = {one: float((one(plain) - full).abs().max()) for one in _candidates(model.config.get_text_config())}
        best = min(errors, key=errors.__getitem__)
        tolerance = HALF_TOLERANCE if model.dtype.itemsize == 2 else TOLERANCE
        if errors[best] <= tolerance * float(full.nan_to_num(posinf=0.0, neginf=0.0).abs().max()):
            return best
    logger.warning(
        "%s transforms its logits in a way that Quorum does not know. Logits will be computed at every position, which "
        "needs more memory than `quorum plan` estimates. If memory runs out, lower learner.max_tokens_per_micro_batch.",
        type(model).__name__,
    )
    return None


def _candidates(config: Any) -> list[LogitTransform]:
    """Return each transform that the fields of `config` could describe. A model scales before it caps."""

    def values(fields: tuple[str, ...]) -> list[float]:
        found = (getattr(config, name, None) for name in fields)
        return [float(value) for value in found if isinstance(value, int | float) and value > 0]

    scales = [scale for value in values(SCALE_FIELDS) for scale in (1 / value, value)]
    return [
        LogitTransform(scale, None if cap is None else cap / scale)
        for scale in (*scales, 1.0)
        for cap in (*values(CAP_FIELDS), None)
    ]


@torch.no_grad()
def _probe(model: Any) -> tuple[Tensor, Tensor]:
    """Return the results of the output layer and of the whole model, while the output layer's result is magnified."""
    head = model.get_output_embeddings()
    tokens, lengths = torch.arange(4, device=next(model.parameters()).device).unsqueeze(0), (4,)
    plain = head(run_body(model, tokens, lengths)).float()
    gain = PROBE_LOGIT / (float(plain.abs().max()) or 1.0)
    with head.register_forward_hook(lambda _layer, _inputs, logits: gain * logits.float()):
        return gain * plain, run_model(model, tokens, lengths).float()
