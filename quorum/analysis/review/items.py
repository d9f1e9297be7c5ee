"""Builds the items of a review. An item is one held-out prompt with the distinct answers that the models gave.

The order of the items and of their answers comes from hashes of their content. The order is therefore random, is the
same in every review of a run, and does not depend on which model gave an answer.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from quorum.configs.schema import RunConfig
from quorum.configs.sections import Plugin
from quorum.data.sources.identity import extractors_by_prompt
from quorum.voting.api import Voting
from quorum.voting.extract import make_extractor

from ...text.questions import question_of
from ..evaluation import voted_groups

BASE = 0
"""The step number that stands for the base model."""
# A spreadsheet cannot mistake a string of these letters for a number, a date or a word to correct.
_ID_LETTERS = str.maketrans("0123456789abcdef", "bcdfghjkmnpqrstv")


class Reply(NamedTuple):
    """The answer that was extracted from one model's greedy completion."""

    canonical: str
    """The form in which the answer is compared and stored. For an SQL query, this is a summary of its result."""
    text: str
    """The answer as a person reads it. It differs from `canonical` only for an SQL query."""
    completion: str = ""
    token_ids: Sequence[int] = ()


class HeldOutPrompt(NamedTuple):
    """A held-out prompt. `text` is the prompt as the model received it."""

    prompt_id: str
    data_source: str
    text: str

    @property
    def key(self) -> str:
        """A hash of the prompt's ID and text. A prompt that was edited gets a new key, and so needs new judgements."""
        return hash_id(self.prompt_id, self.text)


class Replies(NamedTuple):
    """One model's greedy answers."""

    answers: Mapping[HeldOutPrompt, Reply | None]
    """The answer to each prompt, or None if the completion contains no answer."""
    truncated: Set[HeldOutPrompt]
    """The prompts whose completion reached the length limit."""
    question_hashes: Mapping[HeldOutPrompt, str | None] = {}


@dataclass(frozen=True, slots=True)
class Item:
    """A prompt with the distinct answers of all models in a review."""

    prompt: HeldOutPrompt
    key: str
    """The prompt's key, which determines the item's place in the random order."""
    answers: tuple[tuple[Reply, ...], ...]
    """The distinct answers in random order. Each entry lists equivalent spellings, of which the first is shown."""
    chosen: Mapping[int, int | None]
    """Maps a model's training step to the index of its answer in `answers`, or to None if it gave no answer."""
    truncated: Set[int]
    """The training steps of the models whose completion reached the length limit."""
    question_hash: str | None = None

    @property
    def baseline(self) -> int:
        """The step of the model with which the others are compared: the base model, or a fork's starting point."""
        return min(self.chosen)

    def differs(self, step: int) -> bool:
        """Return whether the model at training step `step` answers differently from the baseline."""
        return self.chosen[step] != self.chosen[self.baseline]

    @property
    def is_disputed(self) -> bool:
        """Whether any two models answer differently."""
        return any(map(self.differs, self.chosen))


def baseline_name(step: int) -> str:
    """Name the model with which a review compares the others."""
    return "the base model" if step == BASE else "the fork's starting point"


def hash_id(*parts: object) -> str:
    """Return a hash of JSON-serializable values as 16 lowercase consonants."""
    return hashlib.blake2b(json.dumps(parts).encode(), digest_size=8).hexdigest().translate(_ID_LETTERS)


def read_replies(path: Path) -> Replies:
    """Read the prompts and extracted answers from a Parquet file of greedy completions."""
    answers: dict[HeldOutPrompt, Reply | None] = {}
    truncated = set()
    hashes = {}
    for row in voted_groups(path, ("prompt_text", "question_hash", "completions.text", "completions.token_ids")):
        prompt, cluster = HeldOutPrompt(row["prompt_id"], row["data_source"], row["prompt_text"]), row["cluster"][0]
        answers[prompt], made = None, row["completions"][0]
        hashes[prompt] = row["question_hash"]
        if cluster >= 0:
            answers[prompt] = Reply(row["answers"][0], row["representatives"][cluster], made["text"], made["token_ids"])
        if made["finish_reason"] == "length":
            truncated.add(prompt)
    return Replies(answers, truncated, hashes)


def make_items(replies: Mapping[int, Replies], config: RunConfig) -> list[Item]:
    """Return an item for each prompt that all models were asked, in the review's random order.

    Of several copies of a question, only the first in that order gets an item.

    Args:
        replies: the answers of the model at each training step. The earliest is the baseline.
        config: the run's configuration, whose equivalence decides which answers are the same.
    """
    baseline = replies[min(replies)]
    prompts = [prompt for prompt in baseline.answers if all(prompt in one.answers for one in replies.values())]
    hashes = baseline.question_hashes
    first: dict[str, HeldOutPrompt] = {}
    for prompt in sorted(prompts, key=lambda one: one.key):
        first.setdefault(question_of(hashes.get(prompt), prompt.text, prompt.prompt_id), prompt)
    prompts = list(first.values())
    given = {prompt: {step: one.answers[prompt] for step, one in replies.items()} for prompt in prompts}
    equal = _equivalent_pairs(given, config)
    cut_off = {prompt: {step for step, one in replies.items() if prompt in one.truncated} for prompt in prompts}
    return [replace(_make_item(one, given[one], equal, cut_off[one]), question_hash=hashes.get(one)) for one in prompts]


def _equivalent_pairs(
    given: Mapping[HeldOutPrompt, Mapping[int, Reply | None]], config: RunConfig
) -> set[frozenset[str]]:
    """Return the pairs of answers that are spelled differently, but are equal under `voting.equivalence`.

    `given` holds, for each prompt, the answer of the model at each training step.
    """
    section = config.voting
    if section.runs_queries:  # Queries are stored as their results, which are compared as text.
        return set()
    reading = section.for_comparing(section.equivalence)
    with Voting(reading, plugins=config.run.plugins) as voting:
        own = extractors_by_prompt(config)
        plugins = {name: Plugin(name=name) for name in own.values()} | {section.extractor.name: section.extractor}
        is_canonical = {name: make_extractor(plugin).is_canonical for name, plugin in plugins.items()}
        pairs = [
            pair
            for prompt, replies in given.items()
            if not is_canonical[own.get(prompt.prompt_id, section.extractor.name)]
            for pair in combinations(sorted({reply.canonical for reply in replies.values() if reply}), 2)
        ]
        return {frozenset(pair) for pair, is_same in zip(pairs, voting.same(pairs), strict=True) if is_same}


def _make_item(
    prompt: HeldOutPrompt, given: Mapping[int, Reply | None], equal: set[frozenset[str]], truncated: Set[int]
) -> Item:
    key, replies = prompt.key, [reply for reply in given.values() if reply]
    replies.sort(key=lambda reply: (hash_id(key, reply.canonical), hash_id(key, reply.text)))
    answers: list[list[Reply]] = []
    index_of: dict[str, int] = {}
    for reply in replies:
        if reply.canonical in index_of:
            continue
        # An answer must equal every spelling in a set, because "12" can equal both "12 m" and "12 cm".
        fits = [all(frozenset((reply.canonical, one.canonical)) in equal for one in same) for same in answers]
        index_of[reply.canonical] = index = [*fits, True].index(True)
        if index == len(answers):
            answers.append([])
        answers[index].append(reply)
    chosen = {step: None if reply is None else index_of[reply.canonical] for step, reply in given.items()}
    return Item(prompt, key, tuple(map(tuple, answers)), chosen, truncated)


def shared_ends(texts: Sequence[str]) -> tuple[int, int]:
    r"""Return the lengths of the opening lines and of the closing lines that all prompts have in common.

    Such lines usually hold the chat template and the instructions. Both lengths are in characters.

    Example:
        >>> shared_ends(["Add.\n1+2\nAnswer:", "Add.\n1+3\nAnswer:"])
        (5, 8)
    """
    if len(set(texts)) < 2:
        return 0, 0
    start = os.path.commonprefix(list(texts)).rfind("\n") + 1
    return start, os.path.commonprefix([text[start:][::-1] for text in texts]).rfind("\n") + 1
