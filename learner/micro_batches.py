"""Distributes training sequences across ranks and micro-batches, using only their lengths.

If prompts make up a large fraction of the tokens, sequences that start alike stay together. A micro-batch then runs the
model only once on a group's prompt, and only once on a prefix that several prompts share, such as a system prompt.
"""

from __future__ import annotations

import heapq
import itertools
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from quorum.configs.schema import LearnerSection
from quorum.types.prompt_prefixes import PROMPT_BLOCK_TOKENS

from .devices import DEVICES

MIN_REPEATED_SHARE = 0.1
"""The smallest saving, as a fraction of all tokens, that makes prompt sharing worthwhile.

Prompt sharing runs the model on a prompt once for several completions, instead of once per completion. It also has a
cost: the ranks are less evenly loaded, and a GPU copies the prompt's keys and values for each completion.
"""
ATTENTION_TOKENS = 8192
"""Sequence length at which attention is assumed to cost as much as the rest of the model.

To balance work across ranks, a sequence of n tokens is given the cost n * (1 + n / ATTENTION_TOKENS).
"""
REPEATED_WEIGHT = 4
"""A reused prompt counts as 1 / REPEATED_WEIGHT of its length toward a micro-batch's token limit.

The model runs only once on a prompt that several completions in the micro-batch share. The first completion is charged
the full prompt. The others get the discount, because they need only a copy of its keys and values.
"""

_NUM_TOKENS, _PROMPT_TOKENS = attrgetter("num_tokens"), attrgetter("prompt_tokens")

RowKey = tuple[int, int]
"""Identifies a completion as (index of its prompt in the step's batch, index among that prompt's completions)."""


class Segment(NamedTuple):
    """A range of prompt tokens that a micro-batch computes once for all sequences that contain it."""

    group: int
    """The batch index of the first prompt that contains the segment."""
    start: int
    end: int


class Row(NamedTuple):
    """The identity and token counts of one training sequence, which is a prompt followed by one completion."""

    group: int
    """The index of the completion's prompt in the step's batch."""
    completion: int
    num_tokens: int
    """Total number of tokens: those of the prompt, the completion and any tool output."""
    prompt_tokens: int
    is_shared: bool = False
    """Whether the model runs on the prompt only once for all of that prompt's completions in the micro-batch."""
    copies: tuple[int, ...] = ()
    """The indices of the prompt's other completions that have the same tokens and reuse this sequence's outputs."""
    observation_tokens: int = 0
    """The number of tokens of tool output. The model reads them, but is not trained on them."""
    prefix: tuple[Segment, ...] = ()
    """The start of the prompt that other prompts of the step have too, cut wherever one of them diverges."""

    @property
    def shared_segments(self) -> tuple[Segment, ...]:
        """The whole prompt as segments if it is shared, or else an empty tuple."""
        return self.prompt_segments if self.is_shared else ()

    @property
    def prompt_segments(self) -> tuple[Segment, ...]:
        """The whole prompt as segments. They are the same for all rows of a group."""
        start = self.prefix[-1].end if self.prefix else 0
        return *self.prefix, Segment(self.group, start, self.prompt_tokens)

    @property
    def key(self) -> RowKey:
        return self.group, self.completion

    @property
    def completion_tokens(self) -> int:
        """The number of sampled tokens."""
        return self.num_tokens - self.prompt_tokens - self.observation_tokens


MicroBatch = tuple[Row, ...]
"""The sequences that are packed into one forward pass.

A micro-batch may be empty. All ranks must run equally many passes, so a rank with too little work gets empty ones.
"""
DUMMY_TOKENS = 2
"""The length of the row on which the model runs for an empty micro-batch. One token would need its own compilation."""


def with_copies(rows: Iterable[Row]) -> list[Row]:
    """Expand `rows` to one row per completion. Each row is followed by a new row for each index in its `copies`."""
    return [row._replace(completion=index, copies=()) for row in rows for index in (row.completion, *row.copies)]


def common_prefixes(prompt_hashes: Sequence[Sequence[int]]) -> list[tuple[Segment, ...]]:
    """Return `Row.prefix` for each prompt of a step, given each prompt's `ScoreReceipt.prompt_hashes`."""
    counts = Counter(itertools.chain.from_iterable(prompt_hashes))
    first_groups: dict[int, int] = {}
    prefixes = []
    for group, hashes in enumerate(prompt_hashes):
        segments, end = [], 0
        for count, run in itertools.groupby(hashes, key=counts.__getitem__):
            if count == 1:
                break
            blocks = list(run)
            start, end = end, end + len(blocks) * PROMPT_BLOCK_TOKENS
            segments.append(Segment(first_groups.setdefault(blocks[0], group), start, end))
        prefixes.append(tuple(segments))
    return prefixes


def micro_batch_tokens(section: LearnerSection, device: str, longest_prompt: int = 0) -> int:
    """Return the token limit per micro-batch: the configured limit or the device's limit, whichever is lower.

    A long prompt raises the device's limit, to leave room for the completions that share the prompt.
    """
    usual = DEVICES[device].max_tokens
    return min(section.max_tokens_per_micro_batch, max(usual, longest_prompt + min(longest_prompt, usual)))


def reuse_charge(num_tokens: int, device: str) -> int:
    """Return how much a sequence's reuse of a prefix of `num_tokens` counts toward the micro-batch's token limit."""
    return min(-(-num_tokens // REPEATED_WEIGHT), DEVICES[device].max_reuse_charge)


def computed_tokens(micro_batch: Iterable[Row]) -> int:
    """Count the tokens of a micro-batch after packing. A shared segment counts only once."""
    rows = list(micro_batch)
    return sum(map(_NUM_TOKENS, rows)) - _repeated_tokens([row for row in rows if row.is_shared])


def _repeated_tokens(rows: Sequence[Row]) -> int:
    """Count the tokens that `rows` save if they share their prompts."""
    one_per_group = {row.group: row for row in rows}.values()
    segments = {segment for row in one_per_group for segment in row.prompt_segments}
    return sum(map(_PROMPT_TOKENS, rows)) - sum(segment.end - segment.start for segment in segments)


def plan_rows(
    rows: Sequence[Row], num_ranks: int, max_tokens: int, *, may_share: bool = True, device: str = "cpu"
) -> list[tuple[MicroBatch, ...]]:
    """Distribute sequences across ranks and return each rank's micro-batches.

    The sequences are assigned to ranks in one of two ways:

    - Normally, each sequence goes to the rank with the least work so far, starting with the longest sequence.
    - If repeated prompts exceed MIN_REPEATED_SHARE of all tokens, a group's sequences are kept together where possible.
      A micro-batch then runs the model on each of its prompts only once.

    Each rank's sequences are then split into micro-batches of similar size. A sequence longer than `max_tokens` forms a
    micro-batch by itself. All ranks get the same number of micro-batches, so some micro-batches may be empty.

    Args:
        rows: the sequences, in group order.
        num_ranks: the number of data-parallel ranks.
        max_tokens: the token limit per micro-batch. A reused prefix counts with its `reuse_charge`.
        may_share: whether completions may share the computation of their prompt.
        device: "cpu" or "cuda".
    """
    longest_first = sorted(sorted(rows), key=_NUM_TOKENS, reverse=True)
    if may_share and should_share(rows):
        shares = _assign_contiguous(_shared_by_prompt(longest_first), num_ranks)
    else:
        shares = _balance(longest_first, num_ranks)
    charged = [_with_charges(share, device) for share in shares]
    count = max(len(_split_by_limit(share, max_tokens)) for share in charged)
    return [tuple(_split_into(share, count, max_tokens)) for share in charged]


def should_share(rows: Sequence[Row]) -> bool:
    """Return whether sharing the prompts of `rows` saves more than MIN_REPEATED_SHARE of their tokens."""
    return _repeated_tokens(rows) > MIN_REPEATED_SHARE * sum(map(_NUM_TOKENS, rows))


def _shared_by_prompt(rows: Sequence[Row]) -> list[Row]:
    """Mark the rows as shared, and order them so that prompts that start alike are adjacent. The sort is stable."""
    by_group: dict[int, list[Row]] = defaultdict(list)
    for group, completion, num_tokens, prompt_tokens, _, copies, observation_tokens, prefix in rows:
        # `_replace` would take three times as long, and a large step has tens of thousands of rows.
        shared = Row(group, completion, num_tokens, prompt_tokens, True, copies, observation_tokens, prefix)
        by_group[group].append(shared)
    groups = sorted(by_group.values(), key=lambda members: members[0].prompt_segments)
    return list(itertools.chain.from_iterable(groups))


def _balance(rows: Sequence[Row], num_ranks: int) -> list[list[Row]]:
    """Assign each sequence to the rank with the lowest total cost so far. `rows` must be sorted longest first."""
    shares: list[list[Row]] = [[] for _ in range(num_ranks)]
    loads = [(0.0, rank) for rank in range(num_ranks)]
    for row in rows:
        load, rank = heapq.heappop(loads)
        shares[rank].append(row)
        heapq.heappush(loads, (load + row.num_tokens * (1 + row.num_tokens / ATTENTION_TOKENS), rank))
    return shares


def _assign_contiguous(rows: Sequence[Row], num_ranks: int) -> list[list[Row]]:
    """Cut `rows` into one consecutive slice per rank, so that all slices take a similar time to compute.

    Completions of the same prompt are adjacent in `rows`, so they mostly stay on the same rank.
    """
    shares: list[list[Row]] = [[] for _ in range(num_ranks)]
    costs = []
    for row, previous in zip(rows, [None, *rows], strict=False):
        saved = _reused_tokens(row, previous)
        costs.append((row.num_tokens - saved) * (1 + (row.num_tokens + saved) / ATTENTION_TOKENS))
    total = sum(costs)
    for row, cost, end in zip(rows, costs, itertools.accumulate(costs), strict=True):
        shares[min(num_ranks - 1, int(num_ranks * (end - cost / 2) / total))].append(row)
    return shares


def _reused_tokens(row: Row, previous: Row | None) -> int:
    """Count the prompt tokens that `row` shares with the sequence before it."""
    if previous is None or not row.is_shared:
        return 0
    if previous.group == row.group:
        return row.prompt_tokens
    pairs = zip(row.shared_segments, previous.shared_segments, strict=False)
    return max((own.end for own, other in pairs if own == other), default=0)


_Charged = tuple[Row, int, int]
"""A sequence, with the tokens that it counts toward a micro-batch's limit as the first sequence and as a later one."""


def _with_charges(rows: Sequence[Row], device: str) -> list[_Charged]:
    def surcharge(row: Row, reused: int) -> int:
        # The completion and each new segment of the prompt need their own copy of the keys before them.
        copied = reused + sum(segment.start for segment in row.shared_segments if segment.start >= reused)
        return reuse_charge(copied, device) - reused

    if not rows or not rows[0].is_shared:
        return [(row, row.num_tokens, row.num_tokens) for row in rows]
    charged: list[_Charged] = []
    previous = None
    for _, members in itertools.groupby(rows, key=attrgetter("group")):
        first, *others = members
        as_first = surcharge(first, 0)
        after_other_prompt = surcharge(first, _reused_tokens(first, previous))
        after_same_prompt = surcharge(first, first.prompt_tokens)
        charged.append((first, first.num_tokens + as_first, first.num_tokens + after_other_prompt))
        charged += [(row, row.num_tokens + as_first, row.num_tokens + after_same_prompt) for row in others]
        previous = first
    return charged


def _split_by_limit(rows: Sequence[_Charged], max_tokens: int) -> list[MicroBatch]:
    """Split sequences, in order, into micro-batches of at most `max_tokens` tokens.

    A sequence that exceeds the limit gets a micro-batch to itself.
    """
    micro_batches: list[list[Row]] = []
    used = 0
    for row, as_first, after_previous in rows:
        used += after_previous
        if not micro_batches or used > max_tokens:
            micro_batches.append([])
            used = as_first
        micro_batches[-1].append(row)
    return [tuple(micro_batch) for micro_batch in micro_batches]


def _split_into(rows: Sequence[_Charged], count: int, max_tokens: int) -> list[MicroBatch]:
    """Split sequences into exactly `count` micro-batches of similar size.

    A binary search finds the smallest token limit, up to `max_tokens`, that yields at most `count` micro-batches. While
    there are too few micro-batches, the one with the most sequences is split in half. If none can be split, empty
    micro-batches are added.
    """
    if count == 1:
        return [tuple(row for row, _, _ in rows)]
    limit = 1 + bisect_left(range(1, max_tokens), True, key=lambda limit: len(_split_by_limit(rows, limit)) <= count)
    micro_batches = _split_by_limit(rows, limit)
    while 0 < len(micro_batches) < count:
        largest = max(range(len(micro_batches)), key=lambda i: len(micro_batches[i]))
        whole = micro_batches[largest]
        if len(whole) < 2:
            break
        half = (len(whole) + 1) // 2
        micro_batches[largest : largest + 1] = whole[:half], whole[half:]
    return micro_batches + [()] * (count - len(micro_batches))
