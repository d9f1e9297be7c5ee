"""Checks whether an inference engine returns the same tokens and log-probabilities regardless of batching.

This implements `quorum doctor --determinism MODEL`. If the check passes, a run is bitwise reproducible across restarts
and sampler counts. If it fails, a resumed run still reuses its logged completions, but newly generated completions can
differ.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from quorum.configs.schema import ModelSection
from quorum.data.model_files import check_model_dir
from quorum.rollout.engine import SamplerSettings, group_of
from quorum.rollout.sampler import Sampler
from quorum.types import GroupKey, GroupRequest, Prompt, Role, RolloutGroup, SamplingSettings, group_seed

from .diagnostics import detect_device, refuse_unsupported_versions, usable_cores

NUM_PROMPTS = 12
COMPLETIONS_PER_PROMPT = 4
SMALL_BATCH = 4
MAX_PROMPT_TOKENS = 200
MAX_COMPLETION_TOKENS = 192
START_SECONDS = 900.0
PASS_SECONDS = 1800.0
"""Timeout for generating all test requests once."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of the determinism check, with one line of detail per comparison."""

    is_reproducible: bool
    details: tuple[str, ...]

    @property
    def text(self) -> str:
        return (
            "tokens and logprobs reproducible" if self.is_reproducible else "only logged completions are reproducible"
        )


def check(model: str, *, dtype: str = "bfloat16", say: Callable[[str], None] | None = None) -> Verdict:
    """Generate the same requests one at a time, in small batches and in one large batch, and compare the outputs.

    This starts one sampler on the local machine.

    Args:
        model: directory or Hub name of a Hugging Face causal language model.
        dtype: the sampler's precision, as in `rollout.dtype`.
        say: receives progress messages.

    Raises:
        DataError: the model cannot be read.
        ResourceError: the installed vLLM is not supported, or the engine failed to start.
        RolloutError: the engine failed during generation.
    """
    refuse_unsupported_versions(without={"deepspeed"})
    return asyncio.run(_check(model, dtype, say or (lambda line: None)))


def make_requests(vocabulary_size: int, longest_prompt: int, max_completion_tokens: int) -> list[GroupRequest]:
    """Build generation requests with random prompts of 8 to `longest_prompt` tokens, using a fixed seed."""
    import numpy as np

    generator = np.random.default_rng(0)
    sampling = SamplingSettings(
        num_completions=COMPLETIONS_PER_PROMPT, temperature=1.0, top_p=1.0, max_completion_tokens=max_completion_tokens
    )
    requests = []
    for index in range(NUM_PROMPTS):
        length = int(generator.integers(8, longest_prompt + 1))
        token_ids = generator.integers(0, vocabulary_size, size=length, dtype=np.int32)
        prompt = Prompt(prompt_id=f"{index:032x}", data_source="determinism", token_ids=token_ids, text="")
        key = GroupKey(0, Role.PROBE, index)
        seed = group_seed(0, key)
        requests.append(GroupRequest(key=key, prompt=prompt, sampling=sampling, seed=seed, required_version=0))
    return requests


def compare(alone: Sequence[RolloutGroup], passes: dict[str, Sequence[RolloutGroup]]) -> Verdict:
    """Check that batched generation gave bitwise the same tokens and log-probabilities as unbatched generation.

    Args:
        alone: each prompt's completions, generated one at a time.
        passes: maps the name of each way of batching to its completions, in the same order as `alone`.
    """
    num_completions = sum(len(group.completions) for group in alone)
    num_tokens = sum(len(completion.token_ids) for group in alone for completion in group.completions)
    details = [f"compared {num_completions} completions ({num_tokens:,} tokens) with unbatched generation"]
    is_reproducible = True
    for name, groups in passes.items():
        pairs = [
            pair
            for first, second in zip(alone, groups, strict=True)
            for pair in zip(first.completions, second.completions, strict=True)
        ]
        alike = [(one, other) for one, other in pairs if one.token_ids.tobytes() == other.token_ids.tobytes()]
        tokens = len(pairs) - len(alike)
        bits = sum(one.rollout_logprobs.tobytes() != other.rollout_logprobs.tobytes() for one, other in alike)
        details.append(f"{name}: {tokens} completions with different tokens, {bits} with different logprobs")
        is_reproducible &= not tokens and not bits
    return Verdict(is_reproducible, tuple(details))


async def _check(model: str, dtype: str, say: Callable[[str], None]) -> Verdict:
    settings, requests = _plan(model, dtype)
    sampler = Sampler(settings)
    try:
        say(f"Starting one sampler for {model}")
        await asyncio.wait_for(sampler.start(), START_SECONDS)
        say("Generating the same completions one at a time, in small batches and in one large batch")
        alone = await asyncio.wait_for(_one_completion_at_a_time(sampler, requests), PASS_SECONDS)
        small = await asyncio.wait_for(_in_batches(sampler, requests, SMALL_BATCH), PASS_SECONDS)
        large = await asyncio.wait_for(_in_batches(sampler, requests[::-1], NUM_PROMPTS), PASS_SECONDS)
    finally:
        await asyncio.wait_for(sampler.stop(), settings.stop_seconds * 2)
    return compare(alone, {f"in batches of {SMALL_BATCH}": small, "in one batch": large[::-1]})


async def _one_completion_at_a_time(sampler: Sampler, requests: Sequence[GroupRequest]) -> list[RolloutGroup]:
    """Generate every completion alone, because some processors use a different matrix kernel for a batch of one."""
    groups = []
    for request in requests:
        parts = await _in_batches(sampler, [replace(request, indices=(index,)) for index in request.drawn], 1)
        groups.append(group_of(request, [part.completions[0] for part in parts]))
    return groups


async def _in_batches(sampler: Sampler, requests: Sequence[GroupRequest], size: int) -> list[RolloutGroup]:
    groups: list[RolloutGroup] = []
    for start in range(0, len(requests), size):
        calls = (sampler.generate(request) for request in requests[start : start + size])
        groups.extend(group for _, group in await asyncio.gather(*calls))
    return groups


def _plan(model: str, dtype: str) -> tuple[SamplerSettings, list[GroupRequest]]:
    """Return sampler settings for this machine, and test requests that fit the model's context and vocabulary."""
    facts = check_model_dir(ModelSection(path=model))
    longest = MAX_PROMPT_TOKENS + MAX_COMPLETION_TOKENS
    context = min(facts.max_positions or longest, longest)
    longest_prompt = min(MAX_PROMPT_TOKENS, context // 2)
    device = detect_device()
    settings = SamplerSettings(
        sampler_id="determinism",
        model=model,
        dtype=dtype,  # type: ignore[arg-type]
        max_model_len=context,
        device=device,
        num_threads=usable_cores(),
        weight_backend="nccl" if device == "cuda" else "gloo",
    )
    requests = make_requests(facts.vocab_size, longest_prompt, context - longest_prompt)
    return settings, requests
