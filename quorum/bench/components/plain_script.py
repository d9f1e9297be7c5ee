"""The baseline of `quorum bench pipeline`: vLLM and a transformers training loop in one process, without Ray.

The loop sorts sequences by length to minimize padding, needs no attention mask, computes logits only for completion
tokens and uses fused AdamW. It does not vote or sync weights, which favors it.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from quorum.configs.schema import RunConfig
from quorum.orchestration.cluster.diagnostics import usable_cores
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.rollout import cpu_platform

from ..harness import next_request
from .rollout import build_step_requests

ENVIRONMENT = {"VLLM_ENABLE_V1_MULTIPROCESSING": "0", **cpu_platform.ENVIRONMENT}
Episode = tuple[list[int], list[int]]
"""The token IDs of a prompt and of one of its completions."""


class LoopSettings(NamedTuple):
    """The settings that affect the speed of the training loop."""

    rows: int
    """Sequences per micro-batch."""
    attention: str = "sdpa"


def step_prompts(loop: TrainingLoop, step: int) -> list[tuple[list[int], int]]:
    """Return (prompt tokens, sampling seed) for each prompt that `loop` uses in the given step."""
    first = step * loop.config.rollout.prompts_per_step
    requests = build_step_requests(loop.config, loop.scheduler.order, first, loop.config.run.seed)
    return [(one.prompt.token_ids.tolist(), one.seed) for one in requests]


def serve_plain_script(
    pipe: Connection, config: RunConfig, candidates: Sequence[LoopSettings], skipped: Collection[int] = ()
) -> None:
    """Take one training step for each result of `step_prompts` that arrives through `pipe`, and reply with its timings.

    The first step only tries the `candidates` on a part of the batch, and later steps use the fastest.
    Later steps generate the groups at the positions `skipped`, but do not train on them.
    """
    import torch
    from vllm import LLM, SamplingParams

    rollout = config.rollout
    torch.set_num_threads(usable_cores())
    engine = LLM(
        model=config.model.path,
        dtype=rollout.dtype,
        enforce_eager=True,
        max_model_len=config.data.max_prompt_tokens + rollout.max_completion_tokens,
        max_num_batched_tokens=8192,
        max_num_seqs=512,
        kv_cache_memory_bytes=2**30,
        async_scheduling=False,
        enable_prefix_caching=True,
        block_size=32,
        generation_config="vllm",
        logprobs_mode="processed_logprobs",
        disable_log_stats=True,
    )
    trainer = PlainTrainer(config)
    best = None
    sampling = {"n": rollout.completions_per_prompt, "max_tokens": rollout.max_completion_tokens, "logprobs": 0}
    while True:
        prompts = next_request(pipe)
        began = time.monotonic()
        outputs = engine.generate(
            [{"prompt_token_ids": tokens} for tokens, _ in prompts],
            [SamplingParams(temperature=1.0, seed=seed, **sampling) for _, seed in prompts],
            use_tqdm=False,
        )
        generated = time.monotonic()
        trained = [group for position, group in enumerate(outputs) if best is None or position not in skipped]
        episodes = [(list(group.prompt_token_ids), list(one.token_ids)) for group in trained for one in group.outputs]
        episodes.sort(key=lambda episode: sum(map(len, episode)))
        if best is None:
            best = trainer.fastest(episodes, candidates)
        else:
            trainer.update(episodes, best)
        seconds = {"rollout": generated - began, "learn": time.monotonic() - generated}
        facts = {"tokens": sum(len(completion) for _, completion in episodes), "threads": torch.get_num_threads()}
        pipe.send({**seconds, "step": sum(seconds.values()), "settings": best, **facts})


class PlainTrainer:
    """Trains float32 weights with a policy gradient and a learning rate of 0. It computes in `learner.precision`."""

    def __init__(self, config: RunConfig) -> None:
        import torch
        from transformers import AutoModelForCausalLM

        self.policy: Any = AutoModelForCausalLM.from_pretrained(config.model.path, dtype=torch.float32)
        self.optimizer = torch.optim.AdamW(self.policy.parameters(), lr=0.0, betas=(0.9, 0.95), fused=True)
        self.is_half = config.learner.precision == "bfloat16"
        self.logit_divisor = getattr(self.policy.config, "logits_scaling", 1)

    def fastest(self, episodes: Sequence[Episode], candidates: Sequence[LoopSettings]) -> LoopSettings:
        """Return the candidate that is fastest on sequences from the middle of the sorted batch."""
        sample = episodes[len(episodes) // 2 :][: max(one.rows for one in candidates)]
        self.update(sample, max(candidates))  # The first update also allocates memory.
        return min(candidates, key=lambda settings: self.update(sample, settings))

    def update(self, episodes: Sequence[Episode], settings: LoopSettings) -> float:
        """Take one optimizer step, and return its duration in seconds."""
        import torch
        from torch.nn.utils.rnn import pad_sequence

        began, total = time.monotonic(), sum(len(completion) for _, completion in episodes)
        self.policy.set_attn_implementation(settings.attention)
        self.optimizer.zero_grad()
        for start in range(0, len(episodes), settings.rows):
            part = episodes[start : start + settings.rows]
            ids = pad_sequence([torch.tensor(prompt + completion) for prompt, completion in part], batch_first=True)
            ends = torch.tensor([[len(prompt), len(prompt) + len(completion)] for prompt, completion in part])
            places = torch.arange(1, ids.shape[1])
            is_scored = (places >= ends[:, :1]) & (places < ends[:, 1:])
            with torch.autocast("cpu", torch.bfloat16, enabled=self.is_half):
                hidden = self.policy.base_model(input_ids=ids[:, :-1], use_cache=False).last_hidden_state
                logits = self.policy.get_output_embeddings()(hidden[is_scored] / self.logit_divisor)
            losses = torch.nn.functional.cross_entropy(logits.float(), ids[:, 1:][is_scored], reduction="none")
            advantages = torch.linspace(-1, 1, len(part)).repeat_interleave(is_scored.sum(1))
            (advantages @ losses / total).backward()
        torch.nn.utils.clip_grad_norm_(self.policy.parameters(), 1.0)
        self.optimizer.step()
        return time.monotonic() - began
