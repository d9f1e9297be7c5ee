"""One vLLM engine that several test files share."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from quorum.rollout.engines.vllm import VllmEngine
from quorum.types import GroupKey, GroupRequest, Prompt, Role, SamplingSettings, group_seed
from tests.support.integration.engine_weights import EngineSender
from tests.support.integration.forked_engines import start_engine
from tests.support.integration.tiny_models import load_weights, save_models

PROBE = [3 + (i * 5) % 50 for i in range(64)]


@dataclass
class WarmEngine:
    """An engine in this process. Its core, which holds the model, runs in the process `pid`."""

    engine: VllmEngine
    run: Callable[[Coroutine[Any, Any, Any]], Any]
    model: Path
    base: list[tuple[str, Any]]
    """The engine's initial weights."""
    perturbed: list[tuple[str, Any]]
    pid: int
    scores: np.ndarray = field(default_factory=lambda: np.empty(0))
    """The log-probabilities of a fixed text under the initial weights."""
    epochs: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    @classmethod
    def start(cls, root: Path, **settings: Any) -> WarmEngine:
        base, perturbed = save_models(root, is_tied=True)
        loop = asyncio.new_event_loop()
        engine = loop.run_until_complete(start_engine(base, **settings))
        [core] = engine._llm.engine_core.resources.engine_manager.processes
        made = cls(engine, loop.run_until_complete, base, load_weights(base), load_weights(perturbed), core.pid)
        made.scores = made.run(engine.score(PROBE))
        return made

    def sender(self, **options: Any) -> EngineSender:
        """Return a new, connected weight sender with a new epoch."""
        sender = EngineSender(self.engine, next(self.epochs), **options)
        self.run(sender.connect())
        return sender

    def renew(self) -> EngineSender:
        """Reset the engine for the next test file, and fail if it does not then behave like a new one.

        This sends the initial weights again and leaves no running request. A killed engine core is restarted.
        """
        if not psutil.pid_exists(self.pid):
            self.stop()
            self.__dict__.update(vars(WarmEngine.start(self.model.parent)))
        assert self.engine.probe().num_running == 0, "the tests before left completions behind"
        sender = self.sender()
        self.run(sender.push(self.base, 0, keeps_requests=False))
        assert np.array_equal(self.run(self.engine.score(PROBE)), self.scores), "the tests before changed the engine"
        return sender

    def stop(self) -> None:
        if psutil.pid_exists(self.pid):
            os.kill(self.pid, signal.SIGCONT)
        for _ in range(2):  # The second call must do nothing.
            self.run(self.engine.stop())


def request(
    group_id: int, *, prompt_tokens: int = 40, k: int = 16, tokens: int = 250, allows_newer: bool = False
) -> GroupRequest:
    """Return a request for k completions of a unique prompt, for the weight version of a renewed engine."""
    key = GroupKey(0, Role.TRAIN, group_id)
    token_ids = np.array([3 + (group_id * 7 + i * i) % 50 for i in range(prompt_tokens)], dtype=np.int32)
    return GroupRequest(
        key=key,
        prompt=Prompt(prompt_id=str(group_id), data_source="test", token_ids=token_ids, text="?"),
        sampling=SamplingSettings(num_completions=k, temperature=1.0, top_p=1.0, max_completion_tokens=tokens),
        seed=group_seed(7, key),
        required_version=0,
        allows_newer=allows_newer,
    )


def transformers_scores(weights: list[tuple[str, Any]], model: Path) -> np.ndarray:
    """Return the log-probabilities of the fixed text, computed by transformers in float32."""
    import torch
    from transformers import AutoModelForCausalLM

    policy = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    policy.load_state_dict({name: tensor.float() for name, tensor in weights}, strict=False)
    with torch.no_grad():
        logps = torch.log_softmax(policy(torch.tensor([PROBE])).logits[0, :-1], -1)
    return logps[range(len(PROBE) - 1), PROBE[1:]].numpy()
