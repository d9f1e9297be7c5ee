"""Speculative decoding for vLLM's CPU worker, with drafts taken from earlier completions (`rollout.speculate`).

A draft token is accepted only if ordinary sampling with the request's seed produces the same token. Tokens and
log-probabilities are therefore identical with and without drafts.

This module replaces vLLM's own draft verification, for two reasons:

- With the same seed, vLLM's verification gives different tokens from ordinary decoding.
- In vLLM 0.32, it samples incorrectly on a CPU, because `_expand_kernel_impl` in cpu_triton_utils.py stores
  temperatures as integers.

This module patches vLLM's model runner and token sampler, so it is enabled only for tested vLLM versions (see
`vllm_options.can_draft`). No other feature depends on it.
"""

from __future__ import annotations

import dataclasses
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from vllm.v1.outputs import LogprobsTensors, SamplerOutput
from vllm.v1.sample import rejection_sampler
from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p

from quorum.types import Int32Array

from .vllm_completions import GROUP, PAST

CONTEXT = 4
"""The length in tokens of the n-gram with which speculative decoding looks up draft tokens.

If the last CONTEXT tokens of a completion match an earlier completion at the same positions, the token that followed
there is a candidate for the draft.
"""
LEAST_CHANCE = 0.6
"""The minimum estimated probability that a whole speculative draft is accepted.

A draft ends before the token that would take it below this probability.
"""
# Smoothing constant in the estimated probability that a draft token is accepted. If n earlier completions match the
# context and c of them continue with the token, the estimate is c / (n + _UNSEEN).
_UNSEEN = 0.3
MOST_TOKENS = 1 << 18
"""The maximum total number of tokens of earlier completions that an engine keeps for speculative decoding."""
# Drafting pauses while the acceptance rate (accepted tokens / drafted tokens) is low. Both counts start at _PRIOR and
# decay toward it by the factor _MEMORY after each decoding step. During a pause, the rate therefore drifts back toward
# 1, and drafting resumes.
_PRIOR, _MEMORY = 64.0, 0.98
# The maximum size of the logits from which tokens are sampled in one call. The limit bounds memory use. With a
# vocabulary of 150,000, the logits of one position take about half a megabyte, and sampling makes several copies of
# them.
_PIECE_BYTES = 16 << 20
_PER_REQUEST = ("temperature", "top_p", "top_k")


class EarlierAnswers:
    """An n-gram index of the earlier completions of one prompt, which predicts the next token at each position."""

    def __init__(self, answers: Sequence[Int32Array]) -> None:
        followers: dict[tuple[int, ...], Counter[int]] = defaultdict(Counter)
        for answer in answers:
            tokens = answer.tolist()
            for place, token in enumerate(tokens):
                followers[place, *tokens[max(0, place - CONTEXT) : place]][token] += 1
        self.num_tokens = sum(map(len, answers))
        self._likeliest: dict[tuple[int, ...], tuple[int, float]] = {}
        for context, found in followers.items():
            [(token, count)] = found.most_common(1)
            self._likeliest[context] = token, count / (found.total() + _UNSEEN)

    def after(self, answer: Int32Array, most: int, ends: Iterable[int] = ()) -> list[int]:
        """Predict up to `most` tokens that follow the partial completion `answer`, as a speculative draft.

        The draft ends before any stop token listed in `ends`, because drafting the final token saves no forward pass.
        """
        place, recent, draft, chance = len(answer), answer[-CONTEXT:].tolist(), list[int](), 1.0
        while len(draft) < most:
            token, likely = self._likeliest.get((place, *recent[-CONTEXT:]), (None, 0.0))
            chance *= likely
            if token is None or chance < LEAST_CHANCE or token in ends:
                break
            draft.append(token)
            recent.append(token)
            place += 1
        return draft


class Drafter:
    """Proposes draft tokens for speculative decoding by looking them up in earlier completions of the same prompt.

    One drafter serves all prompts of an engine, within a fixed memory limit.
    """

    def __init__(self) -> None:
        self._groups: OrderedDict[str, EarlierAnswers] = OrderedDict()
        self._drafted = self._accepted = _PRIOR
        self._num_drafted = self._num_accepted = 0

    def learn(self, group: str, answers: Sequence[Int32Array]) -> None:
        """Store `answers`, the earlier completions of one prompt, as a source of draft tokens under the key `group`.

        The oldest entries are evicted to keep at most MOST_TOKENS tokens in total. If `answers` alone exceeds that
        limit, it is not stored.
        """
        self._groups.pop(group, None)
        if sum(map(len, answers)) <= MOST_TOKENS:
            self._groups[group] = EarlierAnswers(answers)
        while sum(held.num_tokens for held in self._groups.values()) > MOST_TOKENS:
            self._groups.popitem(last=False)

    def after(self, group: str, answer: Int32Array, most: int, ends: Iterable[int] = ()) -> list[int]:
        """Return up to `most` draft tokens that continue the partial completion `answer`.

        `group` is the key under which `learn` stored the prompt's earlier completions. The draft ends before any stop
        token listed in `ends`. It is empty if too few recent draft tokens were accepted.
        """
        answers = self._groups.get(group)
        if answers is None or self._accepted < LEAST_CHANCE * self._drafted:
            return []
        return answers.after(answer, most, ends)

    def note(self, num_drafted: int, num_accepted: int) -> None:
        """Record how many tokens were drafted and accepted in one decoding step."""
        self._num_drafted += num_drafted
        self._num_accepted += num_accepted
        self._drafted += num_drafted
        self._accepted += num_accepted

    def end_step(self) -> None:
        """Decay the running counts of drafted and accepted tokens, so that recent decoding steps weigh more.

        Call this after every decoding step, even one without drafts. Drafting pauses while few drafts are accepted, and
        only this decay lets it resume.
        """
        self._drafted = _PRIOR + (self._drafted - _PRIOR) * _MEMORY
        self._accepted = _PRIOR + (self._accepted - _PRIOR) * _MEMORY

    def take_counts(self) -> tuple[int, int]:
        """Return the numbers of drafted and accepted tokens since the last call, and reset them."""
        counts = self._num_drafted, self._num_accepted
        self._num_drafted = self._num_accepted = 0
        return counts


class EarlierAnswersProposer:
    """A speculative decoding proposer for vLLM that takes draft tokens from earlier completions of the same prompt.

    vLLM creates it in the worker process, as configured by `vllm_options.SPECULATION`.
    """

    def __init__(self, vllm_config: Any) -> None:
        self._longest = vllm_config.speculative_config.num_speculative_tokens
        self._max_model_len = vllm_config.model_config.max_model_len
        self.drafter = Drafter()
        self._runner: Any = None

    def begin(self, runner: Any) -> None:
        """Enable drafting for a vLLM model runner, and replace its token sampling and draft verification."""
        seeds = Seeds()

        def verify(metadata: Any, draft_probs: Any, logits: torch.Tensor, sampling: Any) -> SamplerOutput:
            output, num_accepted = accept(runner.sampler, seeds, metadata, logits, sampling)
            self.drafter.note(sum(metadata.num_draft_tokens), num_accepted)
            return output

        runner.sampler.topk_topp_sampler.forward = seeds.forward
        runner.rejection_sampler.forward = verify
        # Otherwise vLLM drafts zeros for all requests once any completion nears the context limit.
        runner._input_fits_in_drafter = lambda metadata: metadata is not None
        self._runner = runner

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing. vLLM calls this method, but the proposer has no draft model."""

    def propose(
        self, sampled_token_ids: list[list[int]], num_tokens: Any, token_ids: Any, slot_mappings: Any = None
    ) -> list[list[int]]:
        """Return the draft tokens for each of the n running requests.

        Args:
            sampled_token_ids: the tokens that the last decoding step added to each request.
            num_tokens: [n], the length of each prompt plus its completion so far.
            token_ids: [n, max_model_len], the prompt and completion tokens.
            slot_mappings: vLLM's KV cache slots, which are not used.
        """
        if self._runner is None:
            return [[] for _ in sampled_token_ids]
        self.drafter.end_step()
        batch = self._runner.input_batch
        starts, drafts = batch.num_prompt_tokens, []
        for row, new in enumerate(sampled_token_ids):
            params = self._runner.requests[batch.req_ids[row]].sampling_params
            answer = token_ids[row, starts[row] : num_tokens[row]]
            drafts.append(self._after(params, int(starts[row]), answer) if new else [])
        return drafts

    def _after(self, params: Any, num_prompt_tokens: int, answer: Int32Array) -> list[int]:
        group = params.extra_args.get(GROUP) if params.extra_args else None
        if group is None:
            return []
        if (past := params.extra_args.pop(PAST, None)) is not None:  # Only a group's first request carries this.
            self.drafter.learn(group, [np.frombuffer(one, "<i4") for one in past])
        longest_answer = min(params.max_tokens, self._max_model_len - num_prompt_tokens)
        room = min(self._longest, longest_answer - len(answer) - 1)
        return self.drafter.after(group, answer, room, params.all_stop_token_ids)


class Seeds:
    """Samples tokens like vLLM's `TopKTopPSampler.forward_cpu`, but can rewind a request's random number stream.

    Verifying a draft uses one random number per position, including the positions after a rejected token. Rewinding
    lets the request use those numbers again, so it samples the same tokens as it would without drafts.
    """

    def __init__(self) -> None:
        # For each generator, the random numbers that `take_back` marked for reuse. They are used before new ones.
        self._returned: WeakKeyDictionary[torch.Generator, list[int]] = WeakKeyDictionary()
        self._used: list[int] = []

    def forward(
        self, logits: torch.Tensor, generators: Mapping[int, torch.Generator], k: Any, p: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Sample one token per row. Return the tokens and the log-probabilities of the distributions sampled from.

        Args:
            logits: [rows, vocabulary]. It may be modified in place.
            generators: the random generator of each row. A request's rows must be in token order. Rows without a
                generator use torch's global one.
            k: [rows], the top-k limits, or None.
            p: [rows], the top-p limits, or None.
        """
        logits = apply_top_k_top_p(logits, k, p)
        self._used = [self._next(generators.get(row)) for row in range(len(logits))]
        tokens = torch.ops._C.fused_gumbel_argmax(logits.to(torch.float32), torch.tensor(self._used))
        return tokens, logits.log_softmax(dim=-1, dtype=torch.float32)

    def take_back(self, generator: torch.Generator, rows: Sequence[int]) -> None:
        """Rewind `generator`, so that the random numbers spent on discarded draft positions are used again.

        `rows` lists those positions in ascending order, as row indices into the logits of the last `forward` call.
        """
        self._returned.setdefault(generator, []).extend(self._used[row] for row in reversed(rows))

    def _next(self, generator: torch.Generator | None) -> int:
        if generator is not None and (returned := self._returned.get(generator)):
            return returned.pop()
        return int(torch.randint(0, 2**31, (1,), generator=generator))


def accept(sampler: Any, seeds: Seeds, metadata: Any, logits: torch.Tensor, sampling: Any) -> tuple[SamplerOutput, int]:
    """Verify drafts by sampling each position exactly as ordinary decoding would. Replaces `RejectionSampler.forward`.

    Args:
        sampler: vLLM's ordinary token sampler.
        seeds: the source of the sampler's random numbers.
        metadata: vLLM's description of the drafts.
        logits: [drafted tokens + requests, vocabulary], with each request's rows adjacent.
        sampling: the sampling parameters of each request.

    Returns:
        The sampler output that vLLM expects, and the number of accepted draft tokens.
    """
    drafted = metadata.num_draft_tokens
    if not any(drafted):
        return sampler(logits=logits, sampling_metadata=sampling), 0
    drafts, width = metadata.draft_token_ids.tolist(), max(drafted) + 1
    output, parts, draft, row, total = list[list[int]](), list[LogprobsTensors](), 0, 0, 0
    for piece in _pieces(drafted, _PIECE_BYTES // logits[0].nbytes):
        num_rows = len(piece) + sum(drafted[piece.start : piece.stop])
        drawn = _drawn(sampler, logits[row : row + num_rows], sampling, piece, drafted)
        tokens, first = drawn.sampled_token_ids.flatten().tolist(), 0
        for request in piece:
            count, accepted = drafted[request], 0
            while accepted < count and tokens[first + accepted] == drafts[draft + accepted]:
                accepted += 1
            if accepted < count and request in sampling.generators:
                seeds.take_back(sampling.generators[request], range(first + accepted + 1, first + count + 1))
            unused = width - accepted - 1
            output.append(tokens[first : first + accepted + 1] + [rejection_sampler.PLACEHOLDER_TOKEN_ID] * unused)
            first, draft, total = first + count + 1, draft + count, total + accepted
        if drawn.logprobs_tensors is not None:
            parts.append(drawn.logprobs_tensors)
        row += num_rows
    logprobs = None
    if parts:
        repeats = torch.tensor(drafted) + 1
        starts = repeats.cumsum(0) - repeats
        where = (starts[:, None] + torch.arange(width)).flatten().clamp_(max=len(logits) - 1)
        logprobs = LogprobsTensors(
            *(None if part[0] is None else torch.cat(part)[where] for part in zip(*parts, strict=True))
        )
    return SamplerOutput(torch.tensor(output, dtype=torch.int32), logprobs), total


def _pieces(drafted: Sequence[int], most_rows: int) -> Iterator[range]:
    """Split a batch of requests into index ranges that need at most `most_rows` rows of logits each.

    `drafted[i]` is the number of draft tokens of request i, which needs `drafted[i] + 1` rows. A request that exceeds
    the limit by itself forms its own range.
    """
    first = num_rows = 0
    for request, count in enumerate(drafted):
        if num_rows and num_rows + count + 1 > most_rows:
            yield range(first, request)
            first, num_rows = request, 0
        num_rows += count + 1
    yield range(first, len(drafted))


def _drawn(sampler: Any, logits: torch.Tensor, sampling: Any, piece: range, drafted: Sequence[int]) -> SamplerOutput:
    """Sample one token from each row of `logits` with vLLM's token `sampler`, for a slice of the batch.

    `piece` is the range of request indices in the slice. Request i has `drafted[i] + 1` rows, one for each draft token
    and one more. `sampling` holds the sampling parameters of the whole batch.
    """
    repeats = torch.tensor(drafted[piece.start : piece.stop]) + 1
    owners = torch.tensor(piece).repeat_interleave(repeats).tolist()
    generators = {row: sampling.generators[owner] for row, owner in enumerate(owners) if owner in sampling.generators}
    each = {
        name: value[piece.start : piece.stop].repeat_interleave(repeats)
        for name in _PER_REQUEST
        if (value := getattr(sampling, name)) is not None
    }
    return sampler(logits=logits, sampling_metadata=dataclasses.replace(sampling, generators=generators, **each))
