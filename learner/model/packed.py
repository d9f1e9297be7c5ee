"""Sequence packing: collates a micro-batch into one unpadded row of tokens and runs a Hugging Face model on it."""

from __future__ import annotations

import contextlib
import itertools
import logging
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from transformers import AttentionInterface, AttentionMaskInterface
from transformers.masking_utils import eager_mask

from quorum.types import Completion, RolloutGroup, Routes

from ..devices import to_device
from ..micro_batches import DUMMY_TOKENS, MicroBatch, Row, RowKey, Segment, with_copies
from .attention import (
    KINDS,
    PACKED,
    ULYSSES,
    Packing,
    contexts_of,
    local_slice,
    packed_attention,
    sequence_parallel_attention,
    sliced_tokens,
)
from .linear_attention import PACKED_FAMILIES, replace_delta_rule

# ---- Running a Hugging Face model on a packed row, for any attention implementation.
#
# Each model is tested once on a few short probe sequences. The expected output comes from the model's eager attention
# in float32, run on one sequence at a time. If packed attention gives a different output, the model receives padded
# batches instead. This happens with state space layers, chunked attention and model code that bypasses the attention
# interface of transformers.

logger = logging.getLogger(__name__)

EXACT = "quorum_exact"
"""The name under which transformers knows Quorum's float32 version of eager attention.

Its output is the ground truth against which faster attention functions are tested at startup. Eager attention in
bfloat16 is too inaccurate for that test on some models, such as Qwen2.
"""


def _exact_attention(module: Any, query: Tensor, key: Tensor, value: Tensor, mask: Any, **options: Any) -> Any:
    own = sys.modules[type(module).__module__].eager_attention_forward
    output, weights = own(module, query.float(), key.float(), value.float(), mask, **options)
    return output.to(query.dtype), weights


AttentionInterface.register(EXACT, _exact_attention)
AttentionMaskInterface.register(EXACT, eager_mask)
AttentionInterface.register(PACKED, packed_attention)
AttentionInterface.register(ULYSSES, sequence_parallel_attention)

PROBE_LENGTHS, PROBE_CONTINUES = (7, 3, 3, 2, 2, 1), (-1, -1, -1, 0, 0, 1)
"""The small test input with which `choose_attention` checks that packing does not change a model's output.

PROBE_LENGTHS gives the length of each of six sequences. PROBE_CONTINUES gives, for each sequence, the index of the
sequence that is its prefix, or -1 if it has no prefix. The input covers different lengths, equal lengths and shared
prefixes.
"""
TOLERANCES = {torch.float32: 1e-4, torch.float64: 1e-4}
"""Largest accepted relative error between a model's hidden states with and without sequence packing, by data type."""
HALF_TOLERANCE = 5e-2
"""Largest accepted relative error between a model's hidden states with and without packing, in half precision.

The bound is loose enough for rounding errors. If tokens wrongly attend to other sequences, the error exceeds the bound,
unless the model barely depends on attention.
"""
_UNSUPPORTED_ERRORS = (TypeError, ValueError, KeyError, AttributeError, RuntimeError)
"""Exception types that a model may raise when it does not support an attention function."""


def run_body(model: Any, input_ids: Tensor, lengths: Sequence[int], continues: Sequence[int] = ()) -> Tensor:
    """Run the model without its output layer on a packed row and return the last hidden states [T, H].

    Args:
        model: a Hugging Face model, with or without a head, already prepared by `choose_attention`.
        input_ids: [1, T] the concatenated sequences. Placing sequences of equal length next to each other is fastest.
            Under sequence parallelism, pass only this rank's slice.
        lengths: the length of each sequence. The lengths sum to the length of the full row.
        continues: for each sequence, the index of its shared prefix, or -1 if it has none. A prefix may have a
            prefix itself. Leave this empty if no prefixes are shared, as sequence parallelism requires.
    """
    return _run(model.base_model, input_ids, lengths, continues, "last_hidden_state")


def run_model(model: Any, input_ids: Tensor, lengths: Sequence[int], continues: Sequence[int] = ()) -> Tensor:
    """Run the full model on a packed row and return the logits [T, V]. See `run_body` for the arguments."""
    return _run(model, input_ids, lengths, continues, "logits")


def _run(module: Any, input_ids: Tensor, lengths: Sequence[int], continues: Sequence[int], output: str) -> Tensor:
    if module.config._attn_implementation in (PACKED, ULYSSES):
        packing = Packing(tuple(lengths), input_ids.device, tuple(continues))
        positions = local_slice(packing.positions, input_ids.shape[1])
        made = module(input_ids=input_ids, position_ids=positions, packing=packing, use_cache=False)
        return getattr(made, output).squeeze(0)
    whole = _with_prefixes(input_ids.squeeze(0), lengths, continues)
    # Causal attention never reaches the padding on the right, so no mask is needed.
    padded = pad_sequence(whole, batch_first=True)
    made = getattr(module(input_ids=padded, use_cache=False), output)
    return torch.cat([row[len(ids) - n : len(ids)] for row, ids, n in zip(made, whole, lengths, strict=True)])


def _with_prefixes(tokens: Tensor, lengths: Sequence[int], continues: Sequence[int]) -> list[Tensor]:
    """Split the concatenated `tokens` into sequences of the given `lengths`, and put each one's prefix in front of it.

    `continues[i]` is the index of the sequence that is the prefix of sequence i, or -1 if there is none.
    """
    return [tokens[torch.from_numpy(context).to(tokens.device)] for context in contexts_of(lengths, continues)]


@contextlib.contextmanager
def first_layers(model: Any) -> Iterator[None]:
    """Remove all but a model's first few layers for the duration of the `with` block, to make a test pass fast.

    At least two layers remain, and every layer type is still present. That is enough to test whether the model handles
    packed sequences correctly.
    """
    config = model.config.get_text_config()
    kinds, count = getattr(config, "layer_types", None) or (), getattr(config, "num_hidden_layers", 0)
    stacks = (
        (owner, name, stack)
        for owner in model.modules()
        for name, stack in owner.named_children()
        if isinstance(stack, nn.ModuleList) and len(stack) == count
    )
    found = next(stacks, None)
    if found is None:
        yield
        return
    owner, name, stack = found
    setattr(owner, name, stack[: 1 + max(1, *map(kinds.index, kinds), 0)])
    try:
        yield
    finally:
        setattr(owner, name, stack)


def choose_attention(model: Any) -> None:
    """Select the fastest attention function under which packing leaves each sequence's output unchanged.

    Call this before wrapping the model in ZeRO. If the model does not support packed attention, it falls back to SDPA
    or eager attention on padded batches.
    """
    replace_delta_rule(model)
    if model.config._attn_implementation == PACKED or not model._can_set_attn_implementation():
        return
    device = next(model.parameters()).device
    tokens = torch.arange(sum(PROBE_LENGTHS), device=device).remainder(model.config.get_text_config().vocab_size)
    with torch.no_grad():
        expected = _expected_states(model, tokens)
        for name in (PACKED, "sdpa"):
            if _matches_expected(model, name, tokens[None], expected):
                break
        else:
            model.set_attn_implementation("eager")
    chosen = model.config._attn_implementation
    if chosen != PACKED:
        logger.warning(
            "%s does not support packed attention. Sequences will be padded to the longest one in their micro-batch "
            "and use %r attention, which is slower and needs more memory. Lower learner.max_tokens_per_micro_batch "
            "to reduce the padding.",
            type(model).__name__,
            chosen,
        )


def _expected_states(model: Any, tokens: Tensor) -> Tensor:
    """Run the model on each test sequence separately, and return the concatenated last hidden states.

    `choose_attention` compares this result with the output for the same `tokens` packed into one row.
    """

    def under(name: str) -> Tensor:
        model.set_attn_implementation(name)
        whole = _with_prefixes(tokens, PROBE_LENGTHS, PROBE_CONTINUES)
        states = [run_body(model, ids[None], (len(ids),)) for ids in whole]
        return torch.cat([one[-length:] for one, length in zip(states, PROBE_LENGTHS, strict=True)])

    try:
        return under(EXACT)
    except _UNSUPPORTED_ERRORS as error:  # The model bypasses the attention interface of transformers.
        logger.debug(
            "%s cannot run its attention in float32, so the check for packed attention support uses the model's own "
            "precision. The error was: %r",
            type(model).__name__,
            error,
        )
        return under("eager")


def _matches_expected(model: Any, name: str, tokens: Tensor, expected: Tensor) -> bool:
    config = model.config.get_text_config()
    has_known_layers = KINDS.issuperset(getattr(config, "layer_types", None) or ())
    if name == PACKED and not has_known_layers and config.model_type not in PACKED_FAMILIES:
        return False  # Other layer types restrict attention in long sequences, which the short probe cannot test.
    try:
        model.set_attn_implementation(name)
        got = run_body(model, tokens, PROBE_LENGTHS, PROBE_CONTINUES)
    except _UNSUPPORTED_ERRORS as error:
        logger.debug("Attention implementation %r does not work with %s: %r", name, type(model).__name__, error)
        return False
    distance = (got.float() - expected.float()).norm() / expected.float().norm()
    return bool(distance <= TOLERANCES.get(expected.dtype, HALF_TOLERANCE))


# ---- Collating a micro-batch into the input arrays of a forward pass, and splitting outputs by completion.

TokenArrays = dict[RowKey, NDArray[np.float32]]
"""Per-token values, such as log-probabilities, for each completion. Keys are (prompt index, completion index)."""
NO_ROUTE = -1
"""Marks a token in `Collated.routes` for which the sampler chose no experts, such as the last one of a completion."""


@dataclass(frozen=True, slots=True)
class Collated:
    """The input arrays of one packed micro-batch, with T tokens, S sequences and N completion tokens.

    Identical completions of a prompt share one sequence, so N counts their tokens once. The methods `per_completion`,
    `split` and `joined` cover every copy.
    """

    micro_batch: MicroBatch
    row_tokens: int
    """Upper bound on the number of tokens that any rank processes in this forward pass.

    All ranks have the same value and use it to split the logit computation into equally many chunks.
    """
    input_ids: NDArray[np.int64]
    """[1, T] the packed tokens, each prompt followed by its completion. If prompts are shared, all prompts come first
    and the completions follow."""
    lengths: tuple[int, ...]
    """The length of each sequence in `input_ids`. Each segment of a shared prompt counts as a separate sequence."""
    positions: NDArray[np.int64]
    """For each completion token, the index in `input_ids` at which the model predicts it.

    This is normally the preceding index. If completions share a prompt, the prompt's last token predicts the first
    token of each of them.
    """
    targets: NDArray[np.int64]
    """[N] token IDs of the completions."""
    rows: NDArray[np.int64]
    """[N] for each completion token, the index of its sequence in `micro_batch`."""
    continues: tuple[int, ...] = ()
    """For each sequence in `input_ids`, the index of the sequence that it continues, or -1 if there is none.

    For example, [prompt, completion, completion] gives (-1, 0, 0). The tuple is empty if no prompt is shared.
    """
    routes: NDArray[np.int16] | None = None
    """[T, layers with experts, experts per token] the samplers' experts, or None without routing replay."""

    @property
    def completions(self) -> list[Row]:
        """One row for each completion in the micro-batch, including the copies of identical completions."""
        return with_copies(self.micro_batch)

    def per_completion(self, values: Tensor) -> Tensor:
        """Repeat the model's per-token outputs [N] for each copy of a completion, in the order of `completions`.

        The backward pass sums the gradients of the copies, so each copy can have a different loss.
        """
        if not any(row.copies for row in self.micro_batch):
            return values
        indices = _join(list(self.split(np.arange(len(self.targets))).values()), np.int64)
        return values[to_device(indices, values.device)]

    def split(self, values: NDArray[Any]) -> TokenArrays:
        """Split per-token values [N] into one array per completion. Identical completions get the same values."""
        ends = itertools.accumulate(row.completion_tokens for row in self.micro_batch)
        return {
            (row.group, index): values[end - row.completion_tokens : end]
            for row, end in zip(self.micro_batch, ends, strict=True)
            for index in (row.completion, *row.copies)
        }

    def joined(self, arrays: TokenArrays) -> NDArray[np.float32]:
        """Concatenate the per-token values of this micro-batch's completions, taken from `arrays`, into one array."""
        return _join([arrays[row.key] for row in self.completions], np.float32)


def collate(micro_batch: MicroBatch, groups: Mapping[int, RolloutGroup], row_tokens: int = 0) -> Collated:
    """Pack the prompts and completions of one micro-batch into the arrays for a forward pass.

    Args:
        micro_batch: the completions to pack. An empty micro-batch yields dummy tokens and no targets.
        groups: the rollout groups that contain these completions, keyed by position in the batch.
        row_tokens: upper bound on any rank's token count in this micro-batch.
    """
    sequences: list[NDArray[Any]] = []
    continues, last_segments = [], []
    places: dict[Segment, int] = {}
    routes: list[list[Routes | None]] = []
    for row in micro_batch:
        parent, prompt_routes = -1, groups[row.group].prompt_routes
        for segment in row.shared_segments:
            if segment not in places:
                places[segment] = len(sequences)
                sequences.append(groups[row.group].prompt_token_ids[segment.start : segment.end])
                routes.append([None if prompt_routes is None else prompt_routes[segment.start : segment.end]])
                continues.append(parent)
            parent = places[segment]
        last_segments.append(parent)
    ends = list(itertools.accumulate(map(len, sequences)))
    end, completions, positions = sum(map(len, sequences)), [], []
    for row, parent in zip(micro_batch, last_segments, strict=True):
        completion = groups[row.group].completions[row.completion]
        tokens, sampled = _with_observations(completion)
        sequences.append(tokens if row.is_shared else np.concatenate([groups[row.group].prompt_token_ids, tokens]))
        routes.append([completion.routes] if row.is_shared else [groups[row.group].prompt_routes, completion.routes])
        end += len(sequences[-1])
        completions.append(completion.token_ids)
        positions.append(end - len(tokens) + sampled - 1)
        if row.is_shared:
            positions[-1][0] = ends[parent] - 1
    return Collated(
        micro_batch=micro_batch,
        row_tokens=row_tokens,
        input_ids=_join(sequences or [np.zeros(DUMMY_TOKENS)], np.int64).reshape(1, -1),
        lengths=tuple(map(len, sequences)) or (DUMMY_TOKENS,),
        positions=_join(positions, np.int64),
        targets=_join(completions, np.int64),
        rows=_join([np.full(len(tokens), i) for i, tokens in enumerate(completions)], np.int64),
        continues=tuple(continues + last_segments) if places else (),
        routes=_packed_routes(routes, [len(sequence) for sequence in sequences]),
    )


def _packed_routes(routes: Sequence[Sequence[Routes | None]], lengths: Sequence[int]) -> NDArray[np.int16] | None:
    """Build `Collated.routes`. `routes` holds the consecutive parts of each sequence, which may end before it does."""
    example = next((part for parts in routes for part in parts if part is not None), None)
    if example is None:
        return None
    packed = np.full((sum(lengths), *example.shape[1:]), NO_ROUTE, np.int16)
    for parts, start in zip(routes, itertools.accumulate(lengths, initial=0), strict=False):
        for part in parts:
            if part is None:
                break
            packed[start : start + len(part)] = part
            start += len(part)
    return packed


def layer_tokens(model: Any, batch: Collated) -> NDArray[np.int64]:
    """Return the index in `batch.input_ids` of each token that this rank's layers receive, or -1 for padding."""
    implementation, num_tokens = model.config._attn_implementation, batch.input_ids.shape[1]
    if implementation == PACKED:
        return np.arange(num_tokens)
    if implementation == ULYSSES:
        return sliced_tokens(num_tokens)
    contexts = [torch.from_numpy(context) for context in contexts_of(batch.lengths, batch.continues)]
    return pad_sequence(contexts, batch_first=True, padding_value=-1).flatten().numpy()


def _with_observations(completion: Completion) -> tuple[NDArray[Any], NDArray[np.int64]]:
    """Return a completion's tokens with its tool output inserted, and the index of each sampled token among them."""
    tokens, sampled = completion.token_ids, np.arange(len(completion.token_ids))
    for observation in reversed(completion.observations):
        tokens = np.insert(tokens, observation.position, observation.token_ids)
        sampled[observation.position :] += len(observation.token_ids)
    return tokens, sampled


def _join(parts: Sequence[NDArray[Any]], dtype: type) -> NDArray[Any]:
    return np.concatenate([np.zeros(0, dtype), *parts]).astype(dtype)
