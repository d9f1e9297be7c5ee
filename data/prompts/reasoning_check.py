"""Refuses a model whose completions would end with their reasoning, or whose reasoning would vote."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from quorum.errors import DataError
from quorum.text.template_reasoning import InseparableReasoningError, reasoning_format, tokens_before_answer
from quorum.text.tokenizer import find_model_file


def check_reasoning(tokenizer: Any, template: str | None, stop: Sequence[str]) -> None:
    """Raise DataError unless a completion's reasoning can be told from its answer, and generation reaches the answer.

    Args:
        tokenizer: The model's tokenizer, by whose template the samplers decode completions.
        template: The text of `data.chat_template`, or None if the run uses the tokenizer's template.
        stop: The stop strings.
    """
    try:
        decoded, asked = reasoning_format(tokenizer), reasoning_format(tokenizer, template)
    except InseparableReasoningError as error:
        raise DataError(
            f"The chat template {error}, so the vote would read drafts. Save the model with a chat template that "
            "puts the reasoning first, between <think> and </think>."
        ) from error
    if asked is None:
        return
    if decoded is None or asked.closing.pattern != decoded.closing.pattern:
        raise DataError(
            "data.chat_template marks the reasoning differently than the model's own template, by which completions "
            "are read. Save it as chat_template.jinja in the model's directory, or use <think> and </think> in it."
        )
    inner = tokens_before_answer(tokenizer, template)
    if ends := inner & _end_of_text_tokens(tokenizer):
        raise DataError(
            f"The token {tokenizer.convert_ids_to_tokens(min(ends))} ends generation, but the chat template writes it "
            "between the reasoning and the answer. Remove it from eos_token in the model's tokenizer_config.json and "
            "from eos_token_id in its generation_config.json."
        )
    if stopping := {text.strip() for text in stop}.intersection(tokenizer.convert_ids_to_tokens(sorted(inner))):
        raise DataError(
            f"rollout.stop contains {min(stopping)!r}, which the chat template writes between the reasoning and the "
            "answer. Remove this stop string."
        )


def _end_of_text_tokens(tokenizer: Any) -> set[int]:
    """Return the tokens at which vLLM always stops."""
    file = find_model_file(tokenizer.name_or_path, None, "generation_config.json")
    listed = json.loads(file.read_bytes()).get("eos_token_id") if file else None
    return {tokenizer.eos_token_id, *(listed if isinstance(listed, list) else [listed])}
