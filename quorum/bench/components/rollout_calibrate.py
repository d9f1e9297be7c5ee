"""`quorum bench rollout --calibrate`: fit the cost model to one real rollout, and predict three different ones.

One vLLM engine runs SmolLM2-135M-Instruct. Completions end at the model's end token or at the length limit. Each
rollout runs once. The raw measurements are written to `calibration.json` in the folder of `--keep`.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from quorum.configs.schema import ModelSection
from quorum.data.model_files import load_tokenizer
from quorum.orchestration.cluster.diagnostics import detect_device, usable_cores
from quorum.rollout.cost import SAMPLE_STEPS, DecodeCost, RolloutModel, sample_lengths
from quorum.rollout.engine import Engine, SamplerSettings
from quorum.rollout.engines import ENGINES

from ...types import Completion, GroupRequest
from ..harness import BenchProcess, next_request, report_progress, sampler_dtype
from ..models import make_request
from ..results import Figures

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROBLEM = "A shop has {} apples. It sells {} of them and then buys {} more. How many apples does it have now?"
BRIEF = "Which of the numbers {}, {} and {} is the largest? Answer in one short sentence."
STORY = "Write a story about a village with {} houses, {} boats and {} goats."


class Workload(NamedTuple):
    """One rollout. Its prompts use the templates in turn."""

    templates: tuple[str, ...]
    prompts: int
    k: int
    limit: int


CALIBRATION = "calibration"
WARM_UP = Workload((BRIEF,), 2, 4, 8)
WORKLOADS = {
    CALIBRATION: Workload((PROBLEM, BRIEF), 8, 8, 256),
    "few_long": Workload((STORY,), 1, 8, 320),
    "medium": Workload((PROBLEM,), 4, 8, 160),
    "many_short": Workload((BRIEF,), 16, 8, 48),
}


@dataclass(frozen=True, slots=True)
class Rollout:
    """The measurements of one rollout, with the completions in the order in which they ended."""

    lengths: list[int]
    end_seconds: list[float]
    num_prefilled_tokens: int


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure the rollouts, and return the fitted cost with each predicted and measured time."""
    tokenizer, device, measured = load_tokenizer(ModelSection(path=MODEL)), detect_device(), {}
    settings = SamplerSettings(
        sampler_id=CALIBRATION,
        model=MODEL,
        max_model_len=512,
        dtype="bfloat16" if sampler_dtype(device) == "bfloat16" else "float32",
        device=device,
        num_threads=usable_cores(),
        weight_backend="nccl" if device == "cuda" else "gloo",
    )
    rng, hub = random.Random(seed), {"HF_HUB_OFFLINE": os.environ.get("HF_HUB_OFFLINE", "0")}
    root.mkdir(parents=True, exist_ok=True)
    report_progress("starting the engine")
    with BenchProcess("vLLM", _serve, settings, env=hub, log=root / "engine.log") as engine:
        engine.ask(_requests(WARM_UP, tokenizer, rng))
        for name, workload in WORKLOADS.items():
            report_progress(f"{name}: {workload.prompts * workload.k} completions of up to {workload.limit} tokens")
            measured[name] = engine.ask(_requests(workload, tokenizer, rng))
            raw = {key: WORKLOADS[key]._asdict() | asdict(rollout) for key, rollout in measured.items()}
            (root / "calibration.json").write_text(json.dumps(raw) + "\n", encoding="utf-8")
    return figures(measured)


def _requests(workload: Workload, tokenizer: Any, rng: random.Random) -> list[GroupRequest]:
    requests = []
    for number in range(workload.prompts):
        template = workload.templates[number % len(workload.templates)]
        message = {"role": "user", "content": template.format(*sorted(rng.sample(range(10, 100), 3), reverse=True))}
        text = tokenizer.apply_chat_template([message], tokenize=False, add_generation_prompt=True)
        token_ids = np.array(tokenizer.encode(text, add_special_tokens=False), dtype=np.int32)
        request = make_request(number, workload.k, rng.getrandbits(31), workload.limit)
        requests.append(replace(request, prompt=replace(request.prompt, token_ids=token_ids, text=text)))
    return requests


def _serve(pipe: Connection, settings: SamplerSettings) -> None:
    """Start an engine in a child process, and time each list of requests that arrives."""
    entry = ENGINES[settings.engine]
    with asyncio.Runner() as runner:
        engine = entry.target(settings, entry.options())
        runner.run(engine.start())
        while True:
            pipe.send(runner.run(time_rollout(engine, next_request(pipe))))


async def time_rollout(engine: Engine, requests: list[GroupRequest]) -> Rollout:
    """Start all requests together, and record when each completion ends."""
    began, lengths, ends = time.monotonic(), [], []

    def record(completion: Completion) -> None:
        lengths.append(len(completion.token_ids))
        ends.append(time.monotonic() - began)

    groups = await asyncio.gather(*(engine.generate(request, 0, record) for request in requests))
    return Rollout(lengths, ends, sum(prefilled for _, prefilled in groups))


def calibrate(rollout: Rollout, num_prompts: int) -> DecodeCost:
    """Fit the cost model to the end times of one rollout, by least squares without negative costs.

    When a completion of n tokens ends, the engine has prefilled all prompts and run n passes.
    """
    passes = np.array(rollout.lengths, dtype=float)
    work = np.column_stack([passes, np.minimum.outer(passes, passes).sum(axis=1), np.full(len(passes), num_prompts)])
    while (costs := np.linalg.lstsq(work, np.array(rollout.end_seconds), rcond=None)[0].round(12)).min() < 0:
        work[:, costs.argmin()] = 0.0
    return DecodeCost(*costs.tolist())


def figures(measured: Mapping[str, Rollout]) -> Figures:
    """Predict each rollout from its real lengths, and from only their mean and limit as `quorum plan` does."""
    cost, errors = calibrate(measured[CALIBRATION], WORKLOADS[CALIBRATION].prompts), []
    values: dict[str, object] = {name: value for name, value in asdict(cost).items() if name.endswith("seconds")}
    for name, rollout in measured.items():
        (_, prompts, k, limit), seconds = WORKLOADS[name], max(rollout.end_seconds)
        real = np.array(rollout.lengths, dtype=float).reshape(1, prompts, k)
        assumed = sample_lengths((SAMPLE_STEPS, prompts, k), float(real.mean()), limit)
        predicted, planned = (float(RolloutModel(cost, one).rollout_seconds(1).mean()) for one in (real, assumed))
        values |= {
            f"{name}_mean_tokens": float(real.mean()),
            f"{name}_measured_seconds": seconds,
            f"{name}_predicted_seconds": predicted,
            f"{name}_predicted_from_mean_seconds": planned,
        }
        if name != CALIBRATION:
            errors.append(abs(predicted / seconds - 1))
    return {"largest_error_over_measured": max(errors), **values}
