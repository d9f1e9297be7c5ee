"""The learner's policy model, which maps packed token IDs to log-probabilities and entropies of completion tokens.

Logits are computed only at completion positions and in chunks, so a large vocabulary never requires the full logit
tensor in memory.
"""

from __future__ import annotations

import contextlib
import math
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from quorum.types import GroupScores, RolloutGroup
from quorum.types.prompt_prefixes import prefix_hashes

from .. import devices
from ..batching import RankBatchPlan
from ..micro_batches import MicroBatch, Row, common_prefixes, computed_tokens, plan_rows
from .attention import PACKED, Slice, enable_sequence_parallel, groups
from .head import FusedHead
from .logit_transform import IDENTITY, LogitTransform, find_logit_transform
from .packed import Collated, TokenArrays, choose_attention, collate, first_layers, run_body, run_model
from .routing import Routing

# ---- Float32 logits from a half-precision output layer, matching what the samplers compute on GPUs.
#
# In bfloat16, a logit of 20 has a rounding error of up to 0.06, and its sign can change with the summation order.

_HALF = (torch.bfloat16, torch.float16)


def keep_logits_precise(model: Any) -> None:
    """Patch a language model's output layer so that it returns float32 logits when it computes in half precision.

    Only an `nn.Linear` output layer is patched, including one wrapped by a LoRA adapter. Other layers are unchanged.
    """
    head = model.get_output_embeddings()
    head = getattr(head, "base_layer", head)
    if isinstance(head, nn.Linear) and "forward" not in vars(head):
        head.forward = types.MethodType(_forward, head)


def _forward(
    self: nn.Linear,
    hidden: Tensor,
    fused: FusedHead | None = None,
    targets: Tensor | None = None,
    transform: LogitTransform = IDENTITY,
) -> Tensor:
    """Return the output layer's logits. With `fused` and `targets`, return the token scores of `FusedHead` instead.

    The fused computation goes through this method because ZeRO-3 gathers the weight only during a call of the layer.
    """
    if fused is not None and targets is not None:
        return fused(hidden, self.weight, targets, transform)
    kind = hidden.device.type
    dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else hidden.dtype
    if dtype not in _HALF or not devices.has_float32_product(hidden.device):
        return nn.Linear.forward(self, hidden)
    rows = hidden.to(dtype).flatten(0, -2)
    logits: Tensor = _Product.apply(rows, self.weight.to(dtype))
    logits = logits.unflatten(0, hidden.shape[:-1])
    return logits if self.bias is None else logits + self.bias.float()


class _Product(torch.autograd.Function):
    """Multiplies half-precision hidden states [N, H] by a weight [V, H] and returns float32 logits [N, V].

    The backward pass runs in half precision, like that of any other layer.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(x, weight)
        return devices.float32_product(x, weight)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor | None]:
        x, weight = ctx.saved_tensors
        grad = grad.to(x.dtype)
        return grad @ weight, grad.T @ x if ctx.needs_input_grad[1] else None


# ---- Log-probability, entropy and self-certainty, computed in place on the logits.
#
# For a small model, the logits are the largest tensor of an update, so copies of them would dominate peak memory.


def score(
    logits: Tensor,
    targets: Tensor,
    want_entropy_gradient: bool = False,
    want_self_certainty: bool = False,
    *,
    temperature: float = 1.0,
    transform: LogitTransform = IDENTITY,
) -> tuple[Tensor, ...]:
    """Return the log-probabilities of `targets` [N] and the entropies [N] of the distributions that `logits` define.

    With `want_self_certainty`, also return each distribution's self-certainty, KL(uniform || p). Half-precision logits
    are scored in float32. To save memory, the backward pass overwrites `logits` [N, V]. `transform` applies before
    the temperature.
    """
    temperature /= transform.scale
    found = _Scores.apply(logits, targets, temperature, transform.cap, want_entropy_gradient, want_self_certainty)
    return found if want_self_certainty else found[:2]


def _scaled_blocks(logits: Tensor, temperature: float, cap: float | None) -> Iterator[tuple[slice, Tensor]]:
    """Yield a few rows of `logits` at a time, soft-capped, divided by the temperature and in at least float32."""
    num_rows = max(1, devices.DEVICES[logits.device.type].max_scored // logits.shape[-1])
    for start in range(0, len(logits), num_rows):
        rows = slice(start, start + num_rows)
        block = logits[rows].to(torch.promote_types(logits.dtype, torch.float32))
        if cap is not None:
            yield rows, (block / cap).tanh_().mul_(cap / temperature)
        else:
            yield rows, block if temperature == 1.0 else block / temperature


def _finite(log_p: Tensor) -> Tensor:
    """Replace -inf in place, so that 0 * log p is 0 instead of NaN."""
    return log_p.clamp_min_(torch.finfo(log_p.dtype).min)


class _Scores(torch.autograd.Function):
    """Computes token log-probabilities and entropies, and their gradients, without copying the logits.

    The backward pass overwrites the logits with their gradient. For scaled logits z and p = softmax(z), the derivatives
    are d log p_t / dz = onehot(t) - p and dH / dz = -p (log p + H). A soft cap multiplies both by 1 - tanh^2.
    """

    @staticmethod
    def forward(
        ctx: Any,
        logits: Tensor,
        targets: Tensor,
        temperature: float,
        cap: float | None,
        entropy_gradient: bool,
        certainty: bool,
    ) -> tuple[Tensor, ...]:
        dtype = torch.promote_types(logits.dtype, torch.float32)
        logprobs, entropies, certainties = (logits.new_empty(len(logits), dtype=dtype) for _ in range(3))
        for rows, block in _scaled_blocks(logits, temperature, cap):
            log_p = block.log_softmax(-1)
            logprobs[rows] = log_p.gather(-1, targets[rows, None]).squeeze(-1)
            if certainty:
                certainties[rows] = -log_p.mean(-1) - math.log(logits.shape[-1])
            entropies[rows] = -_finite(log_p).mul_(block.softmax(-1)).sum(-1)
        ctx.save_for_backward(logits, targets, entropies)
        ctx.mark_non_differentiable(*((certainties,) if entropy_gradient else (entropies, certainties)))
        ctx.temperature, ctx.cap, ctx.entropy_gradient = temperature, cap, entropy_gradient
        return logprobs, entropies, certainties

    @staticmethod
    def backward(ctx: Any, logprob_grad: Tensor, entropy_grad: Tensor, _: Tensor) -> tuple[Tensor | None, ...]:
        logits, targets, entropies = ctx.saved_tensors
        logprob_grad, entropy_grad = (grad[:, None] / ctx.temperature for grad in (logprob_grad, entropy_grad))
        for rows, block in _scaled_blocks(logits, ctx.temperature, ctx.cap):
            factor = -logprob_grad[rows]
            if ctx.entropy_gradient:
                centered = _finite(block.log_softmax(-1)).add_(entropies[rows, None])
                factor = centered.mul_(-entropy_grad[rows]).add_(factor)
            gradient = block.softmax(-1).mul_(factor).scatter_add_(-1, targets[rows, None], logprob_grad[rows])
            if ctx.cap is not None:
                gradient *= block.mul_(ctx.temperature / ctx.cap).square_().neg_().add_(1)
            logits[rows] = gradient
            del gradient  # Free this block before allocating the next.
        return logits, None, None, None, None, None


# ---- The policy


class Policy(nn.Module):
    """Wraps a causal language model to return the log-probabilities and entropies of tokens in packed sequences."""

    def __init__(
        self,
        model: nn.Module,
        *,
        temperature: float,
        autocast: torch.dtype | None = None,
        use_reentrant: bool = False,
        max_logits: int = devices.DEVICES["cpu"].max_logits,
    ) -> None:
        """Wrap a Hugging Face model and select its attention implementation.

        Args:
            model: a causal language model.
            temperature: the sampling temperature. Logits are divided by it, so that log-probabilities match the
                distribution that was sampled.
            autocast: the autocast data type for float32 weights. With None, the model computes in its weights' type.
            use_reentrant: whether to use reentrant activation checkpointing, which ZeRO-3 requires.
            max_logits: the maximum number of float32 logits held in memory at a time. Twice as many half-precision
                logits are allowed.
        """
        super().__init__()
        self.model = model
        self.temperature = temperature
        self.autocast = autocast
        self.use_reentrant = use_reentrant
        self.max_chunk = max(1, max_logits // model.config.get_text_config().vocab_size)
        self.fused_head: FusedHead | None = None
        """The fused computation that replaces the output layer and `score`, or None if it is not in use."""
        keep_logits_precise(model)
        with first_layers(model):
            choose_attention(model)
            self.logit_transform = find_logit_transform(model)
            """The model's scale and soft cap, or None if only the model itself can compute its logits."""
        enable_sequence_parallel(model)

    @property
    def compute_dtype(self) -> torch.dtype:
        """The data type in which the model multiplies matrices."""
        return self.autocast or next(self.model.parameters()).dtype

    @property
    def can_fuse_head(self) -> bool:
        """Whether the logits come from a plain linear layer without a bias or an adapter, as `FusedHead` requires."""
        head = self.model.get_output_embeddings()
        is_patched = getattr(getattr(head, "forward", None), "__func__", None) is _forward
        return self.logit_transform is not None and is_patched and head.bias is None

    def shares_prompts(self, device: torch.device) -> bool:
        """Return whether the model should compute a prompt only once for several completions on `device`.

        Such sharing does not work with padded batches or sequence parallelism. Sharing is also disabled on GPUs without
        the variable-length attention kernel, because it would need a large attention mask there.
        """
        if self.model.config._attn_implementation != PACKED:
            return False
        return device.type == "cpu" or devices.has_varlen_kernel(device, self.compute_dtype)

    def num_chunks(self, num_tokens: int, device: str = "cpu") -> int:
        """Return the number of chunks needed to compute the logits of `num_tokens` positions within `max_logits`."""
        return max(1, -(-num_tokens // self._chunk_tokens(device)))

    def _chunk_tokens(self, device: str) -> int:
        is_half = self.compute_dtype in _HALF and not devices.has_float32_product(torch.device(device))
        return self.max_chunk * (2 if is_half else 1)

    def forward(
        self,
        input_ids: Tensor,
        lengths: Sequence[int],
        positions: Tensor,
        targets: Tensor,
        num_chunks: int = 1,
        *,
        continues: Sequence[int] = (),
        want_entropy_gradient: bool = False,
        want_self_certainty: bool = False,
    ) -> tuple[Tensor, ...]:
        """Compute the log-probability of each target token and the entropy of the distribution that predicts it.

        Args:
            input_ids: [1, T] packed sequences that do not attend to each other. Under sequence parallelism, pass this
                rank's slice, and only the positions and targets within it.
            lengths: the length of each sequence. The lengths sum to the length of the full row.
            positions: [N] the positions in `input_ids` that predict the targets. The last position of a shared prompt
                may appear several times.
            targets: [N] the token IDs to score.
            num_chunks: the number of calls to the output layer under ZeRO-3. It must be equal on all ranks, because
                each call is a collective operation. The fused output layer ignores this number and needs one call.
            continues: for each sequence, the index of its shared prefix, or -1. See `learner.model.packed.run_body`.
            want_entropy_gradient: whether the entropies must be differentiable.
            want_self_certainty: whether to return self-certainty as a third tensor.

        Returns:
            Float32 tensors of shape [N]: differentiable log-probabilities, entropies in nats, and optionally
                self-certainty. Self-certainty is KL(uniform || p) = -mean(log p) - log(vocabulary size) in nats (arXiv
                2505.19590) and has no gradient.
        """
        options = (want_entropy_gradient, want_self_certainty)
        with torch.autocast(input_ids.device.type, dtype=self.autocast, enabled=self.autocast is not None):
            if self.logit_transform is None:
                return self._score(run_model(self.model, input_ids, lengths, continues)[positions], targets, *options)
            hidden = run_body(self.model, input_ids, lengths, continues)[positions]
            if self.fused_head is not None:
                scores = self.model.get_output_embeddings()(hidden, self.fused_head, targets, self.logit_transform)
                found = scores[:, 0], (scores if want_entropy_gradient else scores.detach())[:, 1]
                return (*found, scores.detach()[:, 2]) if want_self_certainty else found
            if num_chunks == 1:
                return self._score(self.model.get_output_embeddings()(hidden), targets, *options)
            return self._score_in_chunks(hidden, targets, num_chunks, *options)

    def _score_in_chunks(self, hidden: Tensor, targets: Tensor, num_chunks: int, *options: bool) -> tuple[Tensor, ...]:
        """Score `targets` while holding only one chunk of logits at a time.

        The backward pass starts with the last chunk. That chunk is therefore as large as allowed and keeps its logits.
        The other chunks are recomputed. Under ZeRO-3, there are `num_chunks` equal chunks, and all are recomputed.
        """
        size = self._chunk_tokens(hidden.device.type)
        cuts = num_chunks if self.use_reentrant else sorted(range(len(hidden) - size, 0, -size))
        chunks = list(zip(hidden.tensor_split(cuts), targets.tensor_split(cuts), strict=True))
        if self.use_reentrant and hidden.requires_grad:
            hidden.register_hook(lambda _: self._set_head_gradient_ready(True))
        parts = []
        for index, chunk in enumerate(chunks):
            if torch.is_grad_enabled() and (self.use_reentrant or index < len(chunks) - 1):
                parts.append(checkpoint(self._score_chunk, index, *chunk, *options, use_reentrant=self.use_reentrant))
            else:
                parts.append(self._score_chunk(index, *chunk, *options))
        return tuple(torch.cat(pieces) for pieces in zip(*parts, strict=True))

    def _score_chunk(self, index: int, hidden: Tensor, targets: Tensor, *options: bool) -> tuple[Tensor, ...]:
        """Return the log-probabilities of `targets` and the entropies, for chunk number `index` of the hidden states.

        `options` are the flags `want_entropy_gradient` and `want_self_certainty` of `forward`.
        """
        if self.use_reentrant and torch.is_grad_enabled():
            # Each chunk has its own backward pass, and ZeRO-3 must wait for all of them before it reduces the output
            # layer's gradient. The passes run in reverse order, so only chunk 0 may allow the reduction.
            head = self.model.get_output_embeddings().weight
            self._set_head_gradient_ready(index == 0 and head is not self.model.get_input_embeddings().weight)
        return self._score(self.model.get_output_embeddings()(hidden), targets, *options)

    def _set_head_gradient_ready(self, is_complete: bool) -> None:
        """Tell ZeRO-3 whether it may now reduce the output layer's gradient across ranks.

        It must wait until every chunk of logits has added to the gradient. With tied weights, it must also wait for the
        input embedding.
        """
        for weight in self.model.get_output_embeddings().parameters():
            weight.ds_grad_is_ready = is_complete

    def _score(self, logits: Tensor, targets: Tensor, *options: bool) -> tuple[Tensor, ...]:
        return score(
            logits, targets, *options, temperature=self.temperature, transform=self.logit_transform or IDENTITY
        )


# ---- Forward passes over micro-batches


def routed(routing: Routing | None, batch: Collated, device: torch.device) -> contextlib.AbstractContextManager[None]:
    """Return the context for a forward or backward pass on `batch`. See `Routing.applied`."""
    return contextlib.nullcontext() if routing is None else routing.applied(batch, device)


class Forward:
    """Calls a model (policy, reference or critic) on a micro-batch, after moving the inputs to the model's device.

    Under sequence parallelism, it also splits the inputs across ranks and gathers the outputs.
    """

    def __init__(self, module: Any, policy: Policy, device: Any, routing: Routing | None = None) -> None:
        """Wrap `module`. Only with `routing` does a mixture of experts use the routes of a micro-batch."""
        self._module, self.policy, self._device, self._routing = module, policy, device, routing

    def __call__(self, batch: Collated, **options: bool) -> tuple[Tensor, ...]:
        """Return the log-probabilities [N] and entropies [N] of the completion tokens. A critic returns only values.

        `options` are passed to the model's forward method. Under sequence parallelism, every rank receives all N
        values, but gradients flow only through its own slice.
        """
        with routed(self._routing, batch, self._device):
            return self._run(batch, **options)

    def _run(self, batch: Collated, **options: bool) -> tuple[Tensor, ...]:
        row, positions, targets = (
            devices.to_device(array, self._device) for array in (batch.input_ids, batch.positions, batch.targets)
        )
        num_chunks = self.policy.num_chunks(batch.row_tokens, row.device.type)
        if groups() is None:
            inputs = (row, batch.lengths, positions, targets, num_chunks)
            return self._module.forward(*inputs, continues=batch.continues, **options)
        assert not batch.continues, "Sequence parallelism does not support a plan with shared prompts."
        part = Slice(row, batch.lengths, positions, targets)
        return tuple(part.whole(values) for values in self._module.forward(*part.inputs, num_chunks, **options))

    def may_share(self) -> bool:
        """Return whether the model can compute a prompt once for several completions."""
        return self.policy.shares_prompts(self._device)


def run_passes(
    orders: RankBatchPlan,
    groups: Mapping[int, RolloutGroup],
    forwards: Mapping[str, Forward],
    on_progress: Callable[[str], None],
) -> dict[str, TokenArrays]:
    """Compute log-probabilities or critic values for this rank's completions, before the step updates any weights.

    `orders` lists the micro-batches, and `groups` holds their prompts and completions by batch index. `forwards` maps a
    name such as "reference" to the model to run. `on_progress` is called after each micro-batch.

    Under ZeRO-3, all ranks must call this together.

    Returns:
        For each model name, the per-token log-probabilities (for a critic, the values) of each completion.
    """
    passes: dict[str, TokenArrays] = {name: {} for name in forwards}
    for share in orders.updates if forwards else ():
        for micro_batch, row_tokens in zip(share.micro_batches, share.row_tokens, strict=True):
            batch = collate(micro_batch, groups, row_tokens)
            for name, forward in forwards.items():
                with torch.no_grad():
                    values = forward(batch)[0]
                passes[name] |= batch.split(values.float().cpu().numpy())
            on_progress("pass before the update")
    return passes


def score_groups(
    policy: Forward,
    groups: Sequence[RolloutGroup],
    max_tokens: int,
    device: torch.device,
    on_progress: Callable[[str], None],
) -> list[GroupScores]:
    """Compute each completion's mean entropy and mean self-certainty, KL(uniform || p), under the current policy.

    Both values are 0 for an empty completion. Each forward pass holds at most `max_tokens` tokens. All ranks must call
    this together, even a rank without groups, because all ranks must run the same number of forward passes.
    """
    rows, prefixes = [], common_prefixes([prefix_hashes(group.prompt_token_ids) for group in groups])
    for i, (group, prefix) in enumerate(zip(groups, prefixes, strict=True)):
        prompt = len(group.prompt_token_ids)
        for one in group.completions:
            if sampled := len(one.token_ids):
                observed = one.num_observation_tokens
                total = prompt + sampled + observed
                rows.append(Row(i, one.index, total, prompt, observation_tokens=observed, prefix=prefix))
    [own] = plan_rows(rows, 1, max_tokens, may_share=policy.may_share(), device=device.type)
    found = [np.zeros((2, len(group.completions))) for group in groups]
    for micro_batch, row_tokens in _align_across_ranks(own, device):
        batch = collate(micro_batch, dict(enumerate(groups)), row_tokens)
        with torch.no_grad():
            _, *scores = policy(batch, want_self_certainty=True)
        for kind, values in enumerate(scores):
            sums = np.bincount(batch.rows, weights=values.double().cpu().numpy(), minlength=len(micro_batch))
            for row, total in zip(micro_batch, sums, strict=False):
                found[row.group][kind, row.completion] = total / row.completion_tokens
        on_progress("score")
    return [GroupScores(entropies=tuple(pair[0].tolist()), self_certainties=tuple(pair[1].tolist())) for pair in found]


def _align_across_ranks(own: tuple[MicroBatch, ...], device: torch.device) -> list[tuple[MicroBatch, int]]:
    """Pad this rank's micro-batches with empty ones, so that all ranks have equally many. This is a collective call.

    Return pairs of a micro-batch and a token count. The count is the size of the largest micro-batch that any rank
    processes in the same forward pass.
    """
    count = torch.tensor([len(own)], device=device)
    dist.all_reduce(count, op=dist.ReduceOp.MAX)
    micro_batches = [*own, *[()] * (int(count) - len(own))]
    tokens = torch.tensor([computed_tokens(part) for part in micro_batches], device=device)
    dist.all_reduce(tokens, op=dist.ReduceOp.MAX)
    return list(zip(micro_batches, tokens.tolist(), strict=True))
