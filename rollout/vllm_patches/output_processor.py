"""Patches vLLM's output processor, which runs in the process that hosts the engine."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def share_tokenizer(llm: Any, tokenizer: Any) -> Any:
    """Make vLLM find stop strings with `tokenizer` if it is a fast one. Return the tokenizer that vLLM then uses."""
    if hasattr(tokenizer, "backend_tokenizer"):
        llm.output_processor.tokenizer = tokenizer
    return llm.output_processor.tokenizer


def skip_logprob_decoding(processor: Any) -> None:
    """Keep vLLM's `OutputProcessor` from decoding each token a second time, for its log-probability.

    A request with stop strings needs the first decoding, and vLLM has only one switch for both.
    """
    add_request = processor.add_request

    def add(request: Any, *args: Any, **kwargs: Any) -> None:
        add_request(request, *args, **kwargs)
        processor.request_states[request.request_id].logprobs_processor.tokenizer = None

    processor.add_request = add


def redirect_statistics(processor: Any, count: Callable[[Any], None]) -> None:
    """Pass the scheduler's statistics to `count`. vLLM's own method only serves its LoRA adapters, which are unused."""
    processor.update_scheduler_stats = count
