"""Runs the gated delta rule, which is the linear attention of Qwen3.5, on packed rows and at linear cost.

The layers of transformers call two functions of their module: a short causal convolution and the rule itself. This
module replaces both. A GPU computes the rule with flash-linear-attention (FLA) once that has passed its startup check.
The fallback runs transformers' own code on short segments, because its backward pass is quadratic in the length.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from .. import devices
from .attention import Packing

PACKED_FAMILIES = frozenset({"qwen3_5_text", "qwen3_5_moe_text", "qwen3_next"})
"""The model types whose layers pass `packing` on to both functions. Other hybrid models are padded."""
SEGMENT_TOKENS = 512
"""The most tokens for which the fallback holds its intermediate tensors."""
_RULE, _CONVOLUTION = "torch_chunk_gated_delta_rule", "causal_conv1d_forward"
_UNCHECKED_RULE = "chunk_kimi_delta_attention"
"""Another function that transformers would replace with FLA's kernel, for which there is no startup check."""
_Rule = Callable[..., tuple[Tensor, Tensor | None]]


def has_delta_rule(model: nn.Module) -> bool:
    """Return whether the model's code contains the gated delta rule."""
    return any(hasattr(source, _RULE) for source in _sources(model))


def replace_delta_rule(model: nn.Module) -> None:
    """Replace the two functions in the modules that define `model`. This affects all models of its family."""
    for source in _sources(model):
        if hasattr(source, _UNCHECKED_RULE):
            setattr(source, _UNCHECKED_RULE, inspect.unwrap(getattr(source, _UNCHECKED_RULE)))
        rule = getattr(source, _RULE, None)
        if rule is None or isinstance(rule, functools.partial):
            continue
        # Unwrapping removes transformers' own switch to FLA, which knows neither the check nor safe mode.
        setattr(source, _RULE, functools.partial(_delta_rule, inspect.unwrap(rule)))
        if convolution := getattr(source, _CONVOLUTION, None):
            setattr(source, _CONVOLUTION, functools.partial(_convolution, convolution))


def _sources(model: nn.Module) -> set[ModuleType]:
    names = {type(layer).__module__ for layer in model.modules()}
    return {sys.modules[name] for name in names if name.startswith("transformers.models.")}


def _convolution(
    plain: Callable[..., Tensor],
    layer: nn.Conv1d,
    states: Tensor,
    *args: Any,
    packing: Packing | None = None,
    **options: Any,
) -> Tensor:
    """Apply a causal convolution to `states` [1, channels, T], so that each token reads only its own context."""
    if packing is None:
        return plain(layer, states, *args, **options)
    reach = (layer.kernel_size[0] - 1) * layer.dilation[0]
    sources, own = packing.with_margins(reach)
    with_zeros = F.pad(states.mT, (0, 0, 0, 1))
    separated = with_zeros.index_select(1, sources).mT
    convolved = plain(layer, separated, *args, **options)
    return convolved.mT.index_select(1, own).mT


def _delta_rule(
    plain: _Rule, query: Tensor, key: Tensor, value: Tensor, g: Tensor, beta: Tensor, **options: Any
) -> tuple[Tensor, Tensor | None]:
    """Compute the gated delta rule on tensors [sequences, T, heads, ...], with transformers' arguments."""
    inputs = (query, key, value, g, beta)
    packing: Packing | None = options.pop("packing", None)
    if options.get("initial_state") is not None or options.get("output_final_state"):  # The model is generating.
        return plain(*inputs, **options)
    normalizes = options.get("use_qk_l2norm_in_kernel", False)
    if devices.has_delta_kernel(query.device, value.dtype):
        return _fla_rule(inputs, packing, normalizes), None
    rule = functools.partial(plain, output_final_state=True, use_qk_l2norm_in_kernel=normalizes)
    if packing is None:
        return _segmented_rule(rule, inputs, None)[0], None
    outputs: list[Tensor] = []
    final_states: list[Tensor | None] = []
    sequences = zip(*(one.split(packing.lengths, 1) for one in inputs), strict=True)
    for sequence, parent in zip(sequences, packing.parents, strict=True):
        output, state = _segmented_rule(rule, sequence, final_states[parent] if parent >= 0 else None)
        outputs.append(output)
        final_states.append(state if len(final_states) in packing.parents else None)
    return torch.cat(outputs, 1), None


def _segmented_rule(rule: _Rule, inputs: tuple[Tensor, ...], state: Tensor | None) -> tuple[Tensor, Tensor | None]:
    """Run `rule` on one segment after another, starting from `state`. Return the output and the final state."""
    outputs = []
    for segment in zip(*(one.split(SEGMENT_TOKENS, 1) for one in inputs), strict=True):
        output, state = checkpoint(rule, *segment, initial_state=state, use_reentrant=False, preserve_rng_state=False)
        outputs.append(output)
    return torch.cat(outputs, 1), state


def _fla_rule(inputs: tuple[Tensor, ...], packing: Packing | None, normalizes: bool) -> Tensor:
    """Compute the rule with one call of FLA's kernel. Each sequence gets its own copy of a shared prefix."""
    from fla.ops.gated_delta_rule import chunk_gated_delta_rule

    keys = None if packing is None else packing.keys
    if keys is not None:
        inputs = tuple(keys.of_row(one) for one in inputs)
    query, key, value, g, beta = inputs
    bounds = None if packing is None else packing.key_bounds.long()
    output: Tensor
    output, _ = chunk_gated_delta_rule(
        query, key, value, g=g, beta=beta, use_qk_l2norm_in_kernel=normalizes, cu_seqlens=bounds
    )
    if packing is None or keys is None:
        return output
    sizes = np.stack([packing.pasts, packing.lengths], axis=1).flatten().tolist()
    prefixes_and_own = output.split(sizes, 1)
    return torch.cat(prefixes_and_own[1::2], 1)
