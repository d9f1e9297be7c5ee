"""Builds vLLM's sampling parameters for a prompt's completions, and decodes finished completions to text."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any

from quorum.text.reasoning import ALL_MARKERS
from quorum.text.template_reasoning import reasoning_format
from quorum.types import GroupRequest

from ..stop_strings import text_until_stop

# ---- Decoding
#
# Each completion is decoded once, when it finishes. vLLM would decode every token as it arrives, and again for its
# log-probability, which takes CPU time away from generation.

CONTEXT_TOKENS = 8
"""The number of tokens from the end of the prompt that are decoded together with a completion.

Some tokenizers would drop the completion's leading space if it were decoded alone.
"""
INCOMPLETE = "\N{REPLACEMENT CHARACTER}"
"""The character that tokenizers output for an incomplete UTF-8 sequence."""
BEGIN_AND_END = frozenset(("<s>", "</s>"))
"""Common BOS and EOS tokens, which are always removed from decoded text.

Decoding keeps special tokens that form a pair of tags, such as `<think>` and `</think>`. `<s>` and `</s>` look like
such a pair, so they must be excluded explicitly.
"""
CHANNELS = frozenset(("<|start|>", "<|channel|>", "<|message|>", "<|end|>"))
"""The special tokens that separate reasoning from the final answer in gpt-oss models."""
MAX_MARKER_TOKENS = max(len(marker.encode()) for marker in ALL_MARKERS)
MAX_BEGUN_TOKENS = 3
"""The maximum number of tokens that an incomplete UTF-8 character can occupy at the end of a completion.

A UTF-8 character has at most four bytes, so an unfinished one has at most three, and each may be a separate token.
"""


def finished_text(tokenizer: Any, request: GroupRequest, output: Any) -> str:
    """Decode a finished completion to the text from which its answer will be extracted.

    `output` is vLLM's `CompletionOutput`. The text has no end-of-text token. A stop string is removed, except for any
    part that belongs to the answer, such as "</answer>" (see `rollout.stop_strings`).
    """
    prompt_ids, token_ids, stop = request.prompt.token_ids.tolist(), list(output.token_ids), output.stop_reason
    kept = request.sampling.kept_tokens
    if output.finish_reason != "stop":
        return completion_text(tokenizer, prompt_ids, token_ids, kept)
    if not isinstance(stop, str):  # A stop token ended the completion. That token may also be one of the stop strings.
        stop = tokenizer.convert_ids_to_tokens(token_ids[-1])
        if stop not in request.sampling.stop:
            return completion_text(tokenizer, prompt_ids, token_ids[:-1], kept)
    text = completion_text(tokenizer, prompt_ids, token_ids, kept)
    start = text.find(stop)
    if start < 0:  # The stop string contains special tokens that decoding has removed.
        for name in _removed_names(tokenizer, kept):
            stop = stop.replace(name, "")
        start = text.rfind(stop)
    return text if start < 0 else text_until_stop(text, start, start + len(stop), request.sampling)


def completion_text(
    tokenizer: Any, prompt_ids: Sequence[int], token_ids: Sequence[int], kept: tuple[str, ...] = ()
) -> str:
    """Decode a completion as a continuation of its prompt. Special tokens are removed, except tags such as `<think>`.

    Args:
        tokenizer: a Hugging Face tokenizer.
        prompt_ids: the prompt's tokens.
        token_ids: the completion's tokens, without the stop token.
        kept: further special tokens to keep, such as those of a tool call.

    Returns:
        The completion's text, without any incomplete character at its end.
    """
    before = list(prompt_ids[-CONTEXT_TOKENS:])
    form = reasoning_format(tokenizer)  # A model's own markers are rewritten before special tokens are removed.
    decode = partial(_decode_all, tokenizer) if form else partial(_decode, tokenizer, kept=kept)
    prefix = decode(before)
    text = ""
    # Some tokenizers also corrupt the characters before an incomplete one, so retry without the last tokens.
    for num_begun in range(min(MAX_BEGUN_TOKENS, len(token_ids)) + 1):
        whole_ids = list(token_ids[: len(token_ids) - num_begun])
        whole = decode([*before, *whole_ids])
        text = whole[len(prefix) :] if whole.startswith(prefix) else decode(whole_ids)
        if not text.endswith(INCOMPLETE):
            break
    if form:
        text = form.with_tags(text)
        for name in _removed_names(tokenizer, kept):
            text = text.replace(name, "")
    return text.rstrip(INCOMPLETE)


def _decode(tokenizer: Any, token_ids: list[int], kept: tuple[str, ...]) -> str:
    left_out = _left_out(tokenizer, kept)
    token_ids = [
        token
        for index, token in enumerate(token_ids)
        if token not in left_out or _starts_marker(tokenizer, token_ids[index : index + MAX_MARKER_TOKENS])
    ]
    return _decode_all(tokenizer, token_ids)


def _starts_marker(tokenizer: Any, token_ids: list[int]) -> bool:
    """Return whether the tokens begin with a marker that opens or closes reasoning."""
    return _decode_all(tokenizer, token_ids).startswith(ALL_MARKERS)


def _decode_all(tokenizer: Any, token_ids: list[int]) -> str:
    from transformers import PreTrainedTokenizerFast

    # Call the Rust backend directly, because the transformers wrapper takes longer than the decoding itself.
    if getattr(type(tokenizer), "_decode", None) is PreTrainedTokenizerFast._decode:
        return str(tokenizer._tokenizer.decode(token_ids, skip_special_tokens=False))
    # A tokenizer that does not list its special tokens must remove them itself.
    skips = not getattr(tokenizer, "added_tokens_decoder", None)
    return str(tokenizer.decode(token_ids, skip_special_tokens=skips, clean_up_tokenization_spaces=False))


@lru_cache(maxsize=8)
def _left_out(tokenizer: Any, kept: tuple[str, ...]) -> frozenset[int]:
    """Return the IDs of the special tokens to remove from decoded text, unless they start a reasoning marker.

    Paired tags such as `<think>` and `</think>`, the channel markers of gpt-oss and the tokens in `kept` stay.
    """
    added = getattr(tokenizer, "added_tokens_decoder", {})
    special = {str(token): number for number, token in added.items() if token.special}
    named = {name for name in tokenizer.special_tokens_map.values() if isinstance(name, str)} if special else set()
    opening = {name for name in special if len(name) > 1 and f"{name[0]}/{name[1:]}" in special}
    tags = (opening | {f"{name[0]}/{name[1:]}" for name in opening}) - named - BEGIN_AND_END
    tags |= special.keys() & {*kept, *ALL_MARKERS}
    if "<|channel|>" in special:
        tags |= CHANNELS & special.keys() - named
    return frozenset(number for name, number in special.items() if name not in tags)


@lru_cache(maxsize=8)
def _removed_names(tokenizer: Any, kept: tuple[str, ...]) -> tuple[str, ...]:
    """Return the names of the special tokens that decoding removes, such as `<|im_start|>`."""
    left_out, added = _left_out(tokenizer, kept), getattr(tokenizer, "added_tokens_decoder", {})
    return tuple(str(one) for number, one in added.items() if number in left_out)


# ---- Requests

ROLE = "quorum_role"
"""The key under which a vLLM request's `extra_args` pass the group's role to admission control."""
SCORE_ROLE = "score"
"""The role of a request that only scores its prompt."""


def sampling_params(request: GroupRequest) -> Any:
    """Convert the request's sampling settings to vLLM's `SamplingParams`. The caller adds each completion's seed."""
    from vllm import SamplingParams
    from vllm.sampling_params import RequestOutputKind

    sampling = request.sampling
    return SamplingParams(
        temperature=sampling.temperature,
        top_p=sampling.top_p,
        top_k=sampling.top_k,
        min_p=sampling.min_p,
        max_tokens=sampling.max_completion_tokens,
        stop=list(sampling.stop),
        stop_token_ids=list(request.prompt.end_token_ids),
        seed=request.seed,
        extra_args={ROLE: str(request.key.role)},
        logprobs=0,
        flat_logprobs=True,  # Building a dictionary per token would dominate the front end's CPU time.
        output_kind=RequestOutputKind.FINAL_ONLY,
        detokenize=bool(sampling.stop),  # vLLM must decode incrementally to detect stop strings.
        skip_special_tokens=False,  # A stop string may contain special tokens.
        skip_clone=True,  # This object is not shared, so vLLM need not copy it.
    )
