"""Compares the learner's GPU kernels with the plain computation. Every check uses two input lengths."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor, nn

from quorum.errors import LearnerError

from .. import devices
from . import attention
from .attention import AttentionShape, Packing
from .compiled import compile_layers
from .deferred import is_deferred, read_values
from .head import FusedHead
from .logit_transform import IDENTITY, LogitTransform
from .packed import first_layers
from .policy import Policy

FLOAT32_TOLERANCE, BFLOAT16_TOLERANCE = 1e-4, 2e-2
"""The largest accepted relative error of a single kernel's result, for results that are computed in each precision."""
CHECKED_ROWS = (512, 301)
"""The numbers of tokens on which the compiled output layer is checked.

The compiler tunes a kernel for its first input. With fewer rows, it would split each row across several kernels.
"""
CHECKED_LENGTHS, CHECKED_PREFIXES = ((70, 333, 5, 129), (31, 260, 18, 1)), (-1, 0, 0, -1)
"""Two packed rows. Each has a prompt, two completions that share the prompt, and one separate sequence."""


def _relative_error(found: Tensor, expected: Tensor) -> float:
    found, expected = found.detach().float(), expected.detach().float()
    return float((found - expected).norm() / expected.norm().clamp_min(torch.finfo(torch.float32).tiny))


def _compare(name: str, found: Tensor, expected: Tensor, tolerance: float) -> None:
    """Raise LearnerError if the norm of `found - expected` exceeds `tolerance` times the norm of `expected`."""
    if not (error := _relative_error(found, expected)) <= tolerance:
        raise LearnerError(
            f"The relative error of the kernel's {name} is {error:.2g}, but the limit is {tolerance:.2g}."
        )


def _random_tensors(device: str, *shapes: tuple[int, ...]) -> list[Tensor]:
    """Return standard normal tensors of the given shapes, without changing torch's global random state."""
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(shape, generator=generator).to(device) for shape in shapes]


# ---- Kernels inside the model

ROUNDING_FACTOR, MIN_MODEL_TOLERANCE = 3.0, 1e-3
"""A kernel's error against float32 may be ROUNDING_FACTOR times the plain computation's, plus MIN_MODEL_TOLERANCE.

A fixed limit would not work, because the rounding errors of bfloat16 differ widely between models.
"""
WARM_UP_LENGTHS = (1000,) * 8
CHECKED_VOCABULARY = 1024
"""The number of rows that the checked copy keeps of the embedding and the output layer."""
CHECKED_ELEMENTS = 1 << 16
"""The approximate number of elements that are compared of each parameter's gradient."""
CHECKED_EXPERT_ELEMENTS = 1_250_000_000
"""The most weights of experts in the checked copy. With their gradients, they take 10 GB in float32."""
MIN_CHECKED_EXPERTS = 16
"""The fewest experts to which a layer is reduced. A layer also keeps at least as many as one token uses."""


class ModelCheck:
    """Checks kernels in a forward and a backward pass through a copy of a model's first layers, with their weights.

    The copy needs no other rank and little memory. A failed check therefore leaves the real model unchanged.
    """

    def __init__(self, policy: Policy, device: str) -> None:
        """Compute the float32 results and the plain computation's errors. Call this before ZeRO shards `policy`."""
        self._policy, self._device = policy, device
        self.has_liger = False
        """Whether the check of Liger found it installed, and able to replace some of the model's layers."""
        exact = self._copy().float()
        exact.autocast = None
        self._expected = self._results(exact, kernels=())
        del exact
        plain = self._results(self._copy(), kernels=())
        self.rounding_errors = {name: _relative_error(plain[name], one) for name, one in self._expected.items()}

    def errors(self, kernel: str) -> dict[str, float]:
        """Return the relative error of each result against float32, with the kernel named `kernel` in use."""
        sample, kernels = self._copy(), [kernel]
        if kernel == devices.LIGER:
            self.has_liger = devices.apply_liger(sample.model)
        if kernel == devices.COMPILED_LAYERS:
            compile_layers(sample.model)
            self._warm_up(sample)
            kernels += devices.ON_BY_DEFAULT  # With fewer kernels than in training, the layers would compile twice.
        found = self._results(sample, kernels)
        return {name: _relative_error(found[name], expected) for name, expected in self._expected.items()}

    def __call__(self, kernel: str) -> None:
        """Raise LearnerError if the kernel named `kernel` changes the results by more than rounding errors."""
        for name, error in self.errors(kernel).items():
            if not error <= (limit := ROUNDING_FACTOR * self.rounding_errors[name] + MIN_MODEL_TOLERANCE):
                raise LearnerError(f"The relative error of the {name} is {error:.2g}, but the limit is {limit:.2g}.")

    def _warm_up(self, sample: Policy) -> None:
        """Run `sample` on a long row with and without gradients, because the compiler tunes for its first input."""
        tokens = torch.zeros(1, sum(WARM_UP_LENGTHS), dtype=torch.long, device=self._device)
        scored = tokens[0, :2]
        logprobs, _ = sample(tokens, WARM_UP_LENGTHS, scored, scored)
        logprobs.sum().backward()
        sample.zero_grad()
        with torch.no_grad():
            sample(tokens, WARM_UP_LENGTHS, scored, scored)

    def _copy(self) -> Policy:
        """Return a copy of the policy on the device, with only its first layers and the start of its vocabulary.

        The copy of a large mixture also has fewer experts.
        """
        model = self._policy.model
        ends = [one for one in (model.get_input_embeddings(), model.get_output_embeddings()) if one is not None]
        vocabulary = model.config.get_text_config().vocab_size
        shortened = {
            id(one): nn.Parameter(one.detach()[:CHECKED_VOCABULARY].clone(), one.requires_grad)
            for layer in ends
            for one in layer.parameters()
            if len(one) == vocabulary
        }
        with first_layers(model):
            experts = _copy_experts(model, self._device)
            sample: Policy = copy.deepcopy(self._policy, shortened | experts)
        for layer in _expert_layers(sample):
            if (num_kept := len(layer.down_proj)) < layer.num_experts:
                layer.num_experts = num_kept
                layer.register_forward_pre_hook(_route_in_turn)
        for layer in sample.modules():
            if isinstance(layer, nn.Embedding):
                layer.padding_idx = None  # The index may lie beyond the shortened vocabulary.
        if model.config._attn_implementation == attention.ULYSSES:
            sample.model.set_attn_implementation(attention.PACKED)
        return sample.to(self._device)

    def _results(self, sample: Policy, kernels: Collection[str]) -> dict[str, Tensor]:
        """Return the log-probabilities and gradients of `sample` on each checked row, with only `kernels` in use."""
        vocabulary = min(CHECKED_VOCABULARY, sample.model.config.get_text_config().vocab_size)
        generator, results = torch.Generator().manual_seed(0), {}
        for lengths in CHECKED_LENGTHS:
            count = sum(lengths)
            tokens, targets = torch.randint(vocabulary, (2, count), generator=generator).to(self._device)
            positions = torch.arange(count, device=self._device)
            with devices.only_kernels(kernels):
                logprobs, _ = sample(tokens[None], lengths, positions, targets, continues=CHECKED_PREFIXES)
                logprobs.backward(torch.randn(count, generator=generator).to(self._device))
            results[f"log-probabilities of {count} tokens"] = logprobs.detach().cpu()
            gradients = [one.grad for one in sample.parameters() if one.grad is not None]
            # The matrices have far more elements, and would hide a wrong gradient of the norms.
            for kind, is_matrix in (("matrices", True), ("norms and biases", False)):
                if parts := [_some_elements(one) for one in gradients if (one.dim() > 1) == is_matrix]:
                    results[f"gradient of the {kind} for {count} tokens"] = torch.cat(parts)
            sample.zero_grad()
        return results


def _expert_layers(model: nn.Module) -> list[Any]:
    """Return the modules that hold a layer's experts and have the common interface of transformers."""
    return [one for one in model.modules() if hasattr(one, "_apply_gate") and hasattr(one, "num_experts")]


def _copy_experts(model: Any, device: str) -> dict[int, nn.Parameter]:
    """Copy the experts to the device, and return the copies by the `id` of their parameters.

    The number of experts per layer is halved until they fit `CHECKED_EXPERT_ELEMENTS`. Each expert keeps its size,
    because kernels are compiled and tuned for that size.
    """
    layers = _expert_layers(model)
    num_elements = sum(one.numel() for layer in layers for one in layer.parameters())
    used = getattr(model.config.get_text_config(), "num_experts_per_tok", 0) if layers else 0
    least = max(MIN_CHECKED_EXPERTS, used or 0)
    divisor = 1
    while num_elements > divisor * CHECKED_EXPERT_ELEMENTS:
        divisor *= 2
    kept = {
        id(one): slice(max(least, layer.num_experts // divisor))
        for layer in layers
        for one in layer.parameters(recurse=False)
        if len(one) == layer.num_experts
    }
    copies = {}
    for parameter in model.parameters():
        if id(parameter) in kept or is_deferred(parameter):
            rows = kept.get(id(parameter), slice(None))
            values = read_values(parameter)[rows].to(device, copy=True)
            copies[id(parameter)] = nn.Parameter(values, parameter.requires_grad)
    return copies


def _route_in_turn(layer: Any, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    """Send each token to consecutive experts of a reduced layer, since the router also chooses the missing ones."""
    hidden, chosen, *others = inputs
    turns = torch.arange(chosen.numel(), device=chosen.device, dtype=chosen.dtype).view(chosen.shape)
    return hidden, turns % layer.num_experts, *others


def _some_elements(tensor: Tensor) -> Tensor:
    stride = tensor.numel() // CHECKED_ELEMENTS | 1  # An odd stride reaches all columns of a typical matrix.
    return tensor.flatten()[::stride].float().cpu()


# ---- Single kernels


def check_head(
    head: FusedHead, vocabulary: int, dtype: torch.dtype, device: str, transform: LogitTransform = IDENTITY
) -> None:
    """Compare the scores and gradients of `head` with those of a float32 softmax over `vocabulary` tokens.

    Raises:
        LearnerError: the results differ by more than rounding errors.
    """
    for rows in CHECKED_ROWS:
        hidden, weight, upstream = _random_tensors(device, (rows, 16), (vocabulary, 16), (rows, 2))
        inputs = [one.to(dtype).requires_grad_() for one in (hidden, weight)]
        targets = torch.linspace(0, vocabulary - 1, rows, device=device).long()
        log_p = torch.log_softmax(transform(inputs[0].float() @ inputs[1].float().T) / head.temperature, dim=-1)
        expected = torch.stack([log_p.gather(-1, targets[:, None]).squeeze(-1), -(log_p.exp() * log_p).sum(-1)], -1)
        found = head(inputs[0], inputs[1], targets, transform)[:, :2]
        for column, name in enumerate(("log-probabilities", "entropies")):
            _compare(name, found[:, column], expected[:, column], FLOAT32_TOLERANCE)
        if head.keeps_gradient:
            upstream[:, 1] = 0
        _compare_gradients(found, expected, inputs, upstream)


def check_attention(kernel: Callable[..., Tensor], shape: AttentionShape, device: str) -> None:
    """Compare the output and gradients of an attention kernel with those of torch's variable-length kernel.

    Raises:
        LearnerError: the results differ by more than rounding errors.
    """
    window = 7 if shape.has_window else 0  # With a short window, a mask that is off by one token gives a large error.
    for lengths in CHECKED_LENGTHS:
        packing = Packing(lengths, torch.device(device), CHECKED_PREFIXES)
        queries = (1, sum(lengths), shape.heads, shape.head_dim)
        keys = (1, sum(lengths) + sum(packing.pasts), shape.key_heads, shape.head_dim)
        upstream, query, key, value = (one.bfloat16() for one in _random_tensors(device, queries, queries, keys, keys))
        inputs = [one.requires_grad_() for one in (query, key, value)]
        found = kernel(packing, query, key, value, 0.1, window)
        expected = attention.variable_length_attention(packing, query, key, value, 0.1, window)
        _compare("output", found, expected, BFLOAT16_TOLERANCE)
        _compare_gradients(found, expected, inputs, upstream)


def _compare_gradients(found: Tensor, expected: Tensor, inputs: list[Tensor], upstream: Tensor) -> None:
    for own, plain in zip(*(torch.autograd.grad(one, inputs, upstream) for one in (found, expected)), strict=True):
        _compare("gradient", own, plain, BFLOAT16_TOLERANCE)
