"""Repeats the first steps of a Quorum run with TRL's GRPOTrainer, and times them."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from quorum.orchestration.records.run_config import stored_config

from ..components.rollout import load_prompt_order
from ..components.trl_engine import TrlEngine
from ..components.trl_side import make_trainer, work_of_run
from ..harness import next_request
from .run_figures import GIB


class TrlRequest(NamedTuple):
    """The steps that TRL is to time."""

    run_dir: Path
    """The Quorum run whose model, prompts and batch TRL uses."""
    device: str
    settings: Mapping[str, Any]
    updates: int
    """The number of updates per rollout."""
    num_steps: int


def serve_trl_steps(pipe: Connection) -> None:
    """Import TRL, wait for a `TrlRequest`, and send each step's measurements through `pipe`."""
    from trl import GRPOTrainer  # noqa: F401

    time_trl_steps(next_request(pipe), pipe.send)


def time_trl_steps(request: TrlRequest, report: Callable[[dict[str, float]], None]) -> None:
    """Train as `request` says, and report each step. A step is one rollout with all its updates."""
    run_dir, device, settings, updates, num_steps = request
    config = stored_config(run_dir)
    order = load_prompt_order(config)
    num_prompts = num_steps * config.rollout.prompts_per_step
    prompts = [order.prompt_at(index).token_ids.tolist() for index in range(num_prompts)]
    engine = TrlEngine(config, device)
    engine.install()
    work = replace(work_of_run(config, prompts, engine, device), updates=updates)
    trainer = make_trainer(work, settings, max_steps=num_steps * work.updates)
    trainer.add_callback(_step_timer(trainer, engine, work.updates, report))
    trainer.train()


def _step_timer(trainer: Any, engine: TrlEngine, updates: int, report: Callable[[dict[str, float]], None]) -> Any:
    """Return a callback that reports after every `updates` updates.

    `rollout_seconds` is the time in vLLM. `learn_seconds` leaves out that time, the weight sync and the conversion of
    vLLM's results. It includes the forward pass for the old log-probabilities, which several updates need.
    """
    import torch
    from transformers import TrainerCallback
    from transformers.utils.import_utils import is_env_variable_true

    generate, on_gpu = trainer._generate, trainer.args.device.type == "cuda"

    def now() -> float:
        if on_gpu:
            torch.cuda.synchronize()
        return time.perf_counter()

    class StepTimer(TrainerCallback):
        def generate(self, prompts: Any) -> Any:
            began = now()
            generated = generate(prompts)
            self.generating_seconds = now() - began
            self.lengths = [len(tokens) for tokens in generated[1]]
            return generated

        def on_train_begin(self, *_: Any, **__: Any) -> None:
            self.began = now()

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step % updates:
                return
            seconds = now() - self.began
            measured = {
                "step_seconds": seconds,
                "rollout_seconds": engine.rollout_seconds,
                "learn_seconds": seconds - self.generating_seconds,
                "tokens": sum(self.lengths),
                "completion_tokens_mean": sum(self.lengths) / len(self.lengths),
                "allows_hub_kernels": is_env_variable_true("USE_HUB_KERNELS", default="YES"),
            }
            report(measured | ({"peak_gib": torch.cuda.max_memory_allocated() / GIB} if on_gpu else {}))
            self.began = now()

    timer = StepTimer()
    trainer._generate = timer.generate
    return timer
