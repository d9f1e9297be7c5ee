"""`quorum bench pipeline`: a whole training step, compared with plain vLLM and a plain training loop.

The baseline is a single process with vLLM and a torch loop, without Ray. Quorum and the baseline use the same model,
prompts and seeds, and take their steps in turn. Both compute every update in full, but with a learning rate of 0. Their
weights therefore stay equal, and they keep generating the same tokens.
"""

from __future__ import annotations

import time
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from quorum.orchestration.cluster.diagnostics import usable_cores
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.driver.loop import TrainingLoop

from ..harness import (
    BenchProcess,
    next_request,
    report_progress,
    run_alternating,
    sampler_dtype,
    take_step,
    training_loop,
)
from ..models import prepare, small
from ..results import Figures, Median
from .rollout import build_step_requests

MICRO_BATCH_ROWS = 16
"""Sequences per micro-batch in the baseline's loop. On CPUs, 16 is faster than 32 and as fast as 8."""
BARE_ENGINE = {
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_ATTN_SPLIT_KV": "0",
    "TORCHDYNAMO_DISABLE": "1",
}


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Time training steps of Quorum and of plain vLLM with a plain torch loop, and return the measurements."""
    words = prepare(root, small(256, 4), 32 * (repeats + 2), seed)
    words += [f"run.dir={root / 'run'}", f"rollout.dtype={sampler_dtype()}", "learner.learning_rate=0"]
    config = load_run_config("bench", words)
    with training_loop(config) as loop:
        report_progress("starting plain vLLM and a plain training loop")
        with BenchProcess(
            "the plain baseline", serve_bare, config.model.path, config.rollout.dtype, env=BARE_ENGINE
        ) as bare:
            # The requests are built in advance, so both implementations get the same groups in either call order.
            orders = [_order(loop, config.rollout.prompts_per_step * step) for step in range(repeats + 1)]
            steps = run_alternating(repeats, partial(take_step, loop), lambda: bare.ask(orders.pop(0)))
    parts = {
        part: [(ours[f"time/{part}_seconds"], other[part]) for ours, other in steps]
        for part in ("step", "rollout", "learn")
    }
    return {
        **{f"{part}_over_bare": Median(ours / bare for ours, bare in seconds) for part, seconds in parts.items()},
        "step_seconds": Median(ours for ours, _ in parts["step"]),
        "bare_seconds": Median(bare for _, bare in parts["step"]),
        "tokens_equal": all(ours["learn/num_tokens"] == other["tokens"] for ours, other in steps),
    }


def _order(loop: TrainingLoop, first: int) -> list[tuple[list[int], int]]:
    """Return (prompt tokens, sampling seed) for each prompt of one step, starting at prompt number `first`."""
    requests = build_step_requests(loop.config, loop.scheduler.order, first, loop.config.run.seed)
    return [(one.prompt.token_ids.tolist(), one.seed) for one in requests]


def serve_bare(pipe: Connection, model: str, dtype: str) -> None:
    """Run the baseline, which is plain vLLM with a plain torch training loop, in a child process.

    For each list of prompts that arrives through `pipe`, it generates completions, takes one policy-gradient step and
    replies with its timings.
    """
    import torch
    from transformers import AutoModelForCausalLM
    from vllm import LLM, SamplingParams

    torch.set_num_threads(usable_cores())
    engine = LLM(
        model=model,
        dtype=dtype,
        enforce_eager=True,
        max_model_len=224,
        max_num_batched_tokens=8192,
        max_num_seqs=512,
        enable_chunked_prefill=False,
        enable_prefix_caching=True,
        block_size=32,
        generation_config="vllm",
        logprobs_mode="processed_logprobs",
        disable_log_stats=True,
    )
    policy = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    optimizer = torch.optim.AdamW(policy.parameters(), lr=0.0, betas=(0.9, 0.95), weight_decay=0.01)
    while True:
        order = next_request(pipe)
        began = time.monotonic()
        drawn = engine.generate(
            [{"prompt_token_ids": tokens} for tokens, _ in order],
            [SamplingParams(n=16, temperature=1.0, max_tokens=192, logprobs=0, seed=seed) for _, seed in order],
            use_tqdm=False,
        )
        drawn_at = time.monotonic()
        rows = [
            (tokens, list(made.token_ids))
            for (tokens, _), one in zip(order, drawn, strict=True)
            for made in one.outputs
        ]
        _update(policy, optimizer, rows)
        seconds = {"rollout": drawn_at - began, "learn": time.monotonic() - drawn_at}
        tokens = sum(len(completion) for _, completion in rows)
        pipe.send({**seconds, "step": sum(seconds.values()), "tokens": tokens})


def _update(policy: Any, optimizer: Any, rows: list[tuple[list[int], list[int]]]) -> None:
    import torch
    from torch.nn.utils.rnn import pad_sequence

    rows = sorted(rows, key=lambda row: len(row[0]) + len(row[1]))
    total = sum(len(completion) for _, completion in rows)
    optimizer.zero_grad()
    for start in range(0, len(rows), MICRO_BATCH_ROWS):
        part = rows[start : start + MICRO_BATCH_ROWS]
        ids = pad_sequence([torch.tensor(prompt + completion) for prompt, completion in part], batch_first=True)
        sizes = torch.tensor([[len(prompt), len(prompt) + len(completion)] for prompt, completion in part])
        places = torch.arange(ids.shape[1])
        attend = (places < sizes[:, 1:]).long()
        scored = attend * (places >= sizes[:, :1])
        logits = policy(input_ids=ids, attention_mask=attend).logits[:, :-1].float()
        logprobs = torch.log_softmax(logits, -1).gather(-1, ids[:, 1:, None])[..., 0]
        advantages = torch.linspace(-1, 1, len(part))[:, None]
        (-(advantages * logprobs * scored[:, 1:]).sum() / total).backward()
    torch.nn.utils.clip_grad_norm_(policy.parameters(), 1.0)
    optimizer.step()
