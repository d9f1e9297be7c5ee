"""Compare this checkout's rollout speed on CPUs with that of another release.

    python scripts/benchmarks/compare_releases.py OTHER/.venv/bin/python MODEL PROBLEMS.jsonl

Each release starts one engine on all cores. The engines alternately generate 8 x 8 completions for the same prompts.
PROBLEMS.jsonl needs the field `question`, as GSM8K has.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing.connection
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm import create_engine
from quorum.rollout.engines.vllm_options import VllmOptions
from quorum.types import GroupKey, GroupRequest, Prompt, Role, SamplingSettings, group_seed

PROMPTS_PER_ROLLOUT = 8
SAMPLING = SamplingSettings(num_completions=8, temperature=1.0, top_p=1.0, max_completion_tokens=320)
TIMEOUT_SECONDS = 1800


def build_request(index: int, token_ids: list[int]) -> GroupRequest:
    """Build the request for the prompt with the given index."""
    key = GroupKey(0, Role.TRAIN, index)
    prompt = Prompt(prompt_id=str(index), data_source="benchmark", token_ids=np.array(token_ids, np.int32), text="")
    return GroupRequest(key=key, prompt=prompt, sampling=SAMPLING, seed=group_seed(0, key), required_version=0)


async def serve(arguments: argparse.Namespace) -> None:
    """Start an engine, and report its tokens per second for each set of prompts that the parent process sends."""
    parent = multiprocessing.connection.Connection(arguments.connection)
    settings = SamplerSettings(
        sampler_id="benchmark",
        model=arguments.model,
        dtype=arguments.dtype,
        max_model_len=1024,
        kv_cache_gib=2,
        num_threads=len(os.sched_getaffinity(0)),
    )
    engine = create_engine(settings, VllmOptions())
    try:
        await engine.start()
        parent.send(0.0)
        for _ in range(arguments.pairs):
            requests = [build_request(index, token_ids) for index, token_ids in parent.recv()]
            start = time.perf_counter()
            results = await asyncio.gather(*(engine.generate(request, 0) for request in requests))
            tokens = sum(len(completion.token_ids) for group, _ in results for completion in group.completions)
            parent.send(tokens / (time.perf_counter() - start))
        parent.poll(TIMEOUT_SECONDS)  # A shutdown must not disturb the other engine's last rollout.
    finally:
        await engine.stop()


def receive(engine: multiprocessing.connection.Connection) -> float:
    """Return an engine's next reply."""
    if not engine.poll(TIMEOUT_SECONDS):
        raise TimeoutError(f"An engine did not reply within {TIMEOUT_SECONDS} s. Use a smaller model.")
    return float(engine.recv())


def compare(arguments: argparse.Namespace) -> None:
    """Print both releases' tokens per second for each pair of rollouts."""
    from transformers import AutoTokenizer

    lines = arguments.problems.read_text(encoding="utf-8").splitlines()[: arguments.pairs * PROMPTS_PER_ROLLOUT]
    chats = [[{"role": "user", "content": json.loads(line)["question"]}] for line in lines]
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    prompts = list(enumerate(tokenizer.apply_chat_template(chats, add_generation_prompt=True, return_dict=False)))
    with ExitStack() as stack:
        engines = {}
        for name, python in (("this", sys.executable), ("other", arguments.other_python)):
            ours, theirs = multiprocessing.Pipe()
            command = [python, *sys.argv, f"--connection={theirs.fileno()}"]
            stack.enter_context(subprocess.Popen(command, pass_fds=[theirs.fileno()]))
            theirs.close()
            engines[name] = stack.enter_context(ours)
        for engine in engines.values():
            receive(engine)
        for pair in range(arguments.pairs):
            rates = {}
            for name in sorted(engines, reverse=pair % 2 == 1):
                engines[name].send(prompts[pair * PROMPTS_PER_ROLLOUT : (pair + 1) * PROMPTS_PER_ROLLOUT])
                rates[name] = receive(engines[name])
            print(
                f"Tokens per second: {rates['this']:.1f} in this checkout, {rates['other']:.1f} in the other release. "
                f"Ratio: {rates['this'] / rates['other']:.2f}",
                flush=True,
            )


def main() -> None:
    """Run the comparison, or one of its two engines."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other_python", help="the Python interpreter of the other release's environment")
    parser.add_argument("model")
    parser.add_argument("problems", type=Path)
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--pairs", type=int, default=2, help="the number of rollouts of each release")
    parser.add_argument("--connection", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.connection is None:
        compare(arguments)
    else:
        asyncio.run(serve(arguments))


if __name__ == "__main__":
    main()
