"""Runs vLLM's real scheduler without a model. It learns a completion's length only from its end token."""

from __future__ import annotations

import itertools
import random
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from quorum.rollout.engines.vllm_completions import ROLE
from quorum.rollout.engines.vllm_options import SCHEDULER

BLOCK, END = 32, 1
Work = list[tuple[list[int], int]]
_SERIAL = itertools.count(2)


def burst(seed: int, num_prompts: int = 64, *, log_length: float = 4.9, spread: float = 0.3) -> Work:
    """Return the prompt and the length of 8 completions per prompt. The defaults resemble GSM8K."""
    rng, work = random.Random(seed), []
    for _ in range(num_prompts):
        prompt = [rng.randrange(256) for _ in range(rng.randint(60, 120))]
        scale = rng.lognormvariate(log_length, spread)
        work += [(prompt, max(1, round(scale * rng.lognormvariate(0, spread)))) for _ in range(8)]
    return work[::-1]


def engine_config(folder: Path) -> Any:
    from transformers import LlamaConfig
    from vllm import EngineArgs

    LlamaConfig(num_hidden_layers=1, max_position_embeddings=4096).save_pretrained(folder)
    return EngineArgs(
        model=str(folder),
        hf_overrides={"architectures": ["LlamaForCausalLM"]},
        skip_tokenizer_init=True,
        enforce_eager=True,
        block_size=BLOCK,
        enable_chunked_prefill=False,
        max_num_batched_tokens=4096,
        max_num_seqs=256,
    ).create_engine_config()


def make_scheduler(config: Any, num_blocks: int, *, admits: bool, is_async: bool = False, window: int = 0) -> Any:
    """Create Quorum's scheduler or vLLM's. With a `window`, a second layer has sliding-window attention."""
    import torch
    from vllm.v1 import kv_cache_interface as cache
    from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, SlidingWindowManager
    from vllm.v1.structured_output import StructuredOutputManager

    spec = cache.AttentionSpec(block_size=BLOCK, num_kv_heads=1, head_size=64, dtype=torch.float32)
    managers = {"full": cache.ManagerConfig(FullAttentionManager, FullAttentionManager.Params())}
    if window:
        managers["sliding"] = cache.ManagerConfig(SlidingWindowManager, SlidingWindowManager.Params(window))
    groups = [cache.KVCacheGroup({name: spec}, manager, BLOCK) for name, manager in managers.items()]
    config.cache_config.num_gpu_blocks = num_blocks
    config.scheduler_config.async_scheduling = is_async
    config.scheduler_config.scheduler_cls = SCHEDULER if admits else None
    return config.scheduler_config.get_scheduler_cls()(
        vllm_config=config,
        kv_cache_config=cache.KVCacheConfig(num_blocks=num_blocks, kv_cache_tensors=[], kv_cache_groups=groups),
        structured_output_manager=StructuredOutputManager(config),
        block_size=BLOCK,
    )


@dataclass
class Counts:
    tokens: int = 0
    passes: int = 0
    preemptions: int = 0
    stats: list[Any] = field(default_factory=list, repr=False, compare=False)


def run(scheduler: Any, work: Work, limit: int = 320) -> Counts:
    """Schedule all of `work` to its end, with a length limit of `limit` tokens."""
    from vllm import SamplingParams
    from vllm.utils.hashing import sha256
    from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
    from vllm.v1.outputs import ModelRunnerOutput
    from vllm.v1.request import Request

    from quorum.rollout.vllm_patches.multi_step import EXTRA_PASSES

    init_none_hash(sha256)
    params = SamplingParams(max_tokens=limit, stop_token_ids=[END], extra_args={ROLE: "train"})
    hasher, left, counts, in_flight = get_request_block_hasher(BLOCK, sha256), {}, Counts(), deque()
    for prompt, length in work:
        name = str(next(_SERIAL))
        left[name] = length
        scheduler.add_request(Request(name, prompt, params, None, block_hasher=hasher))
    while scheduler.has_unfinished_requests():
        in_flight.append(output := scheduler.schedule())
        extra = getattr(output, EXTRA_PASSES, 0)
        counts.tokens += output.total_num_scheduled_tokens * (1 + extra)
        counts.passes += 1 + extra
        counts.preemptions += len(output.preempted_req_ids)
        if scheduler.scheduler_config.async_scheduling and len(in_flight) < 2:
            continue
        output = in_flight.popleft()
        rows = list(output.num_scheduled_tokens)
        passes = range(1, 2 + getattr(output, EXTRA_PASSES, 0))
        sampled = [[int(name) if left[name] > number else END for number in passes] for name in rows]
        left |= {name: left[name] - len(passes) for name in rows}
        result = ModelRunnerOutput(req_ids=rows, sampled_token_ids=sampled)
        counts.stats += [one.scheduler_stats for one in scheduler.update_from_output(output, result).values()]
    return counts
