"""Describes the activation memory of a model's layers at any sequence length, from traces at a few lengths.

The planner and the learner's choices of recomputed layers and of kernels use this description. Importing it needs no
PyTorch.
"""

from __future__ import annotations

import functools
import itertools
from bisect import bisect_left
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from quorum.configs.schema import LearnerSection
from quorum.errors import first_line

if TYPE_CHECKING:
    from .attention import AttentionShape
    from .layer_trace import Trace, Tracer

Precision = Literal["float32", "bfloat16", "autocast"]
"""The precision of a pass. "autocast" has float32 weights and bfloat16 matrix products."""

TRACED_LENGTHS = (255, 1023, 4351, 8447)
"""The sequence lengths that can be traced, in tokens.

Each nearly fills a whole number of the chunks in which recurrent layers compute. The lengths are odd, so that no
activation has the shape of a weight. The last two exceed the usual sliding windows.
"""
MAX_ALLOCATIONS = 2800
"""After a trace that allocates more tensors than this, longer ones are skipped, because they would take seconds."""


def precision_of(section: LearnerSection) -> Precision:
    if section.precision != "bfloat16":
        return "float32"
    return "bfloat16" if section.stage >= 2 else "autocast"


class TokenBytes(NamedTuple):
    """The activation bytes per token in sequences of one length."""

    saved: tuple[float, ...]
    """For each layer, the bytes that it keeps for the backward pass unless it is recomputed."""
    peak: float
    """The most bytes that any one layer holds during a pass, including its saved ones."""
    temporary: float
    """The most bytes that any one layer holds beyond its saved ones."""
    outside: float
    """The bytes of the tensors before and after the layers, such as embeddings and attention masks."""


class LayerMemory:
    """The activation memory of one model. Each trace runs when it is first needed."""

    def __init__(self, config: Any, *, trust_remote_code: bool = False) -> None:
        self._config = config
        self._trust_remote_code = trust_remote_code
        self._tracer = functools.cache(self._make_tracer)
        self._trace = functools.cache(self._run_trace)
        self._token_bytes: dict[tuple[Precision, str, int], TokenBytes | None] = {}
        self._failed: set[tuple[Precision, str]] = set()
        self.problem = ""
        """The error of the latest trace that failed."""

    def per_token(self, precision: Precision, device: str, length: int) -> TokenBytes | None:
        """Return the bytes per token in sequences of `length` tokens, or None if the model cannot be traced."""
        key = precision, device, length
        if key not in self._token_bytes and (precision, device) not in self._failed:
            try:
                self._token_bytes[key] = self._estimate(*key)
            except Exception as error:  # noqa: BLE001 - a model's code can fail in any way on tensors without data
                self._failed.add((precision, device))
                self.problem = f"{type(error).__name__}: {first_line(error)}"
        return self._token_bytes.get(key)

    def extra_bytes(self, precision: Precision, device: str, length: int) -> list[float]:
        """Return how many more bytes per token each layer saves at `length` than the last layer in a short sequence.

        The learner adds them to its measurement of the last layer, which includes the savings of kernels that cannot be
        traced. The list is empty if the model cannot be traced.
        """
        short, long = self.per_token(precision, device, 1), self.per_token(precision, device, length)
        if short is None or long is None:
            return []
        return [max(0.0, saved - short.saved[-1]) for saved in long.saved]

    def can_compile(self) -> bool:
        """Return whether the model's layers can be compiled on a GPU. A model that cannot be traced does not count."""
        is_traced = self.per_token("bfloat16", "cuda", TRACED_LENGTHS[0]) is not None
        return is_traced and self._tracer("bfloat16", "cuda").can_compile

    def attention_shapes(self) -> frozenset[AttentionShape] | None:
        """Return the shapes with which layers call the variable-length kernel, or None if they cannot be traced."""
        try:
            return self._trace("bfloat16", "cpu", TRACED_LENGTHS[0]).attention_shapes
        except Exception:  # noqa: BLE001 - a model's code can fail in any way on tensors without data
            return None

    def _make_tracer(self, precision: Precision, device: str) -> Tracer:
        from .layer_trace import Tracer

        return Tracer(self._config, precision, device, trust_remote_code=self._trust_remote_code)

    def _run_trace(self, precision: Precision, device: str, length: int) -> Trace:
        return self._tracer(precision, device).trace(length)

    def _estimate(self, precision: Precision, device: str, length: int) -> TokenBytes:
        short, long = self._nearest_traces(precision, device, length)
        at_length = functools.partial(_bytes_per_token, max(length, short.length), short.length, long.length)
        saved = tuple(map(at_length, short.saved, long.saved))
        peaks = tuple(map(max, saved, map(at_length, short.peak, long.peak)))
        temporary = max(peak - kept for peak, kept in zip(peaks, saved, strict=True))
        return TokenBytes(saved, max(peaks), temporary, at_length(short.outside, long.outside))

    def _nearest_traces(self, precision: Precision, device: str, length: int) -> tuple[Trace, Trace]:
        """Return the two traces whose lengths enclose `length`, or else the nearest two that are fast enough."""
        trace = functools.partial(self._trace, precision, device)
        index = 1
        last_needed = min(bisect_left(TRACED_LENGTHS, length), len(TRACED_LENGTHS) - 1)
        while index < last_needed and trace(TRACED_LENGTHS[index]).num_allocations <= MAX_ALLOCATIONS:
            index += 1
        return trace(TRACED_LENGTHS[index - 1]), trace(TRACED_LENGTHS[index])


def _bytes_per_token(length: int, short: int, long: int, short_bytes: int, long_bytes: int) -> float:
    """Return the bytes per token at `length`, given the total bytes at the lengths `short` and `long`.

    If the bytes per token rise with the length, the total has a quadratic term. Otherwise it has a constant one.
    """
    position = (length - short) / (long - short)
    at_short, at_long = short_bytes / short, long_bytes / long
    if at_long > at_short:
        return at_short + position * (at_long - at_short)
    return (short_bytes + position * max(0, long_bytes - short_bytes)) / length


_KNOWN_MODELS: dict[tuple[str, bool], LayerMemory] = {}


def layer_memory_of(config: Any, *, trust_remote_code: bool = False) -> LayerMemory:
    """Return the description for a transformers configuration. Equal configurations share their traces."""
    key = config.to_json_string(use_diff=False), trust_remote_code
    if key not in _KNOWN_MODELS:
        _KNOWN_MODELS[key] = LayerMemory(config, trust_remote_code=trust_remote_code)
    return _KNOWN_MODELS[key]


def count_kept_layers(layer_bytes: Sequence[float], spare_bytes: float) -> int:
    """Return how many of the last layers can keep their activations. The very last one needs no spare memory."""
    totals = itertools.accumulate(reversed(layer_bytes[:-1]))
    return 1 + sum(total <= spare_bytes for total in totals)
