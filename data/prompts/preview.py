"""Previews the first prompt and the stop conditions, so that the user can check them before an expensive run."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from quorum.configs.schema import DataSource, ModelSection

from .loading import PromptSet
from .shared_format import SharedFormat

TOKENS_SHOWN = 8
OUTLINE_PROMPTS = 200
"""The number of the first data set's prompts that are compared to find its format."""
COMMON_FRACTION = 0.9
MIN_SHARING_PROMPTS = 3
_WORD = re.compile(r"\w+")


@dataclass(frozen=True, slots=True, kw_only=True)
class PromptSample:
    """A preview of the first prompt exactly as the model receives it, with the conditions that end a completion."""

    text: str
    """The decoded tokens of the first prompt, including special tokens."""
    num_tokens: int
    last_tokens: tuple[tuple[int, str], ...]
    """The prompt's last tokens, as (ID, text) pairs."""
    end_tokens: tuple[tuple[int, str], ...]
    """The tokens that end a completion, as (ID, text) pairs."""
    stop: tuple[str, ...]
    """Stop strings that also end a completion."""
    sources: tuple[tuple[str, int], ...]
    """One (path, number of prompts) pair per data source."""
    asks_for: tuple[str, ...] = ()
    """Names of the answer formats that the prompt requests."""
    is_read: bool | None = None
    """Whether the run's answer extractor can read the answer format that the prompt asks for. None means unknown.

    If the prompt asks for no format, this says whether the extractor can find an answer in plain prose.
    """
    extractor_setting: str = "voting.extractor"
    """Name of the setting that selects the prompt's answer extractor."""
    shared_format: SharedFormat | None = None
    """The system turn and prefill that all prompts share, or None if they are unknown."""
    outline: str = ""
    """The first prompt with only the words that most prompts have. Unlike `text`, it is fit to be published."""


def preview_first_prompt(
    prompts: PromptSet, sources: Sequence[DataSource], model: ModelSection, tokenizer: Any, stop: Sequence[str]
) -> PromptSample:
    """Build a preview of the first prompt and its stop conditions. `prompts` must have been loaded from `sources`."""
    first = prompts.prompts[0]
    ids = first.token_ids.tolist()
    ends = dict.fromkeys([*model_eos_ids(model, tokenizer), *first.end_token_ids])
    parts = prompts.facts.parts if prompts.facts is not None else ()
    counts = [part.stop - part.start for part in parts] or [len(prompts.prompts)]
    return PromptSample(
        text=tokenizer.decode(ids),
        num_tokens=len(ids),
        last_tokens=tuple((token, tokenizer.decode([token])) for token in ids[-TOKENS_SHOWN:]),
        end_tokens=tuple((token, tokenizer.decode([token])) for token in ends),
        stop=tuple(text for text in stop if text not in map(tokenizer.decode, ends)),
        sources=tuple((source.path, count) for source, count in zip(sources, counts, strict=False)),
        shared_format=prompts.facts.shared_format if prompts.facts is not None else None,
        outline=outline_of([prompts.prompts[index].text for index in range(min(counts[0] or 1, OUTLINE_PROMPTS))]),
    )


def outline_of(texts: Sequence[str]) -> str:
    """Return the first text with "..." in place of the words that most of the others lack.

    Example:
        >>> outline_of(["Is Ann Lee ill? A. yes", "Is Bo old? A. no", "Is Cy in? A. maybe"])
        'Is ...? A. ...'
    """
    distinct = set(texts)
    counts = Counter(word for text in distinct for word in set(_WORD.findall(text)))
    least = max(MIN_SHARING_PROMPTS, COMMON_FRACTION * len(distinct))
    masked = _WORD.sub(lambda word: word[0] if counts[word[0]] >= least else "\0", texts[0])
    return re.sub(r"\0(?: \0)*", "...", masked)


def model_eos_ids(model: ModelSection, tokenizer: Any) -> list[int]:
    """Return the EOS token IDs from the model's tokenizer and configuration files, as vLLM determines them."""
    from transformers import AutoConfig, GenerationConfig

    eos_ids: Any = None  # if the files name no EOS token, only the tokenizer's is used
    try:
        eos_ids = GenerationConfig.from_pretrained(model.path, revision=model.revision).eos_token_id
    except (OSError, ValueError):
        with suppress(OSError, ValueError, AttributeError):
            eos_ids = AutoConfig.from_pretrained(
                model.path, revision=model.revision, trust_remote_code=model.trust_remote_code
            ).eos_token_id
    named = [eos_ids] if isinstance(eos_ids, int) else list(eos_ids or ())
    return [token for token in dict.fromkeys([tokenizer.eos_token_id, *named]) if token is not None]


def format_tokens(tokens: Sequence[tuple[int, str]]) -> str:
    """Format tokens with their IDs on one line."""
    return ", ".join(f"{text!r} ({token})" for token, text in tokens)


def format_stop_conditions(sample: PromptSample) -> str:
    """Format the stop tokens and stop strings on one line."""
    return " or ".join([*(format_tokens([one]) for one in sample.end_tokens), *map(repr, sample.stop)])


def describe_requested_format(sample: PromptSample) -> str:
    """Describe the answer format that the prompt requests, and whether the answer extractor supports it."""
    asked = " and ".join(sample.asks_for) or "no particular answer format"
    if sample.is_read is None:
        return asked
    setting = sample.extractor_setting
    if sample.is_read:
        return f"{asked}, and {setting} {'reads it' if sample.asks_for else 'needs none'}"
    return f"{asked}, but {setting} {'does not read it' if sample.asks_for else 'reads only certain formats'}"
