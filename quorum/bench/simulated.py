"""A training run for benchmarks in which the inference engines and the learner are simulated, and the rest is real."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from quorum.learner.rank import WeightsOf
from quorum.learner.sync.transfer import SamplerClient, TransferRequest, TransferResult
from quorum.orchestration.cluster.actors import ActorsRequest, RunActors
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.rollout.engine import NO_VERSION

from ..sync.messages import TensorMeta, WeightManifest
from ..types import TrainingBatch, UpdateStats
from ..utils.signals import StopSignals
from .harness import training_loop

WAIT_SECONDS = 0.02
"""The polling interval during a simulated update. It matches how often the real learner polls its ranks."""


class SimulatedLearner:
    """A stand-in for the learner that waits for a fixed time instead of training.

    In a weight sync, it sends only the names, dtypes and shapes of the tensors (`metas`), and no weights.
    """

    def __init__(
        self, update_seconds: float, metas: Sequence[TensorMeta] = (TensorMeta("w", "bfloat16", (1,)),)
    ) -> None:
        self.update_seconds = update_seconds
        self._metas = tuple(metas)
        self._threads = futures.ThreadPoolExecutor(1)

    def update(
        self, batch: TrainingBatch, while_waiting: Callable[[float], None] | None = None, *_: object
    ) -> UpdateStats:
        """Simulate an update by waiting for `update_seconds`.

        `while_waiting` is called repeatedly during the wait, so that the driver can keep collecting completions.
        """
        began = time.monotonic()
        while (left := began + self.update_seconds - time.monotonic()) > 0:
            if while_waiting is None:
                time.sleep(left)
            else:
                while_waiting(min(left, WAIT_SECONDS))
        return UpdateStats(
            step=batch.step,
            version=batch.step + 1,
            num_updates=1,
            num_tokens=batch.num_tokens,
            seconds=time.monotonic() - began,
        )

    def describe_version(self, version: int, incarnation: int, of: WeightsOf = "policy") -> WeightManifest:
        return WeightManifest(version=version, incarnation=incarnation, buckets=(self._metas,))

    def send(self, sending: TransferRequest) -> Callable[[float], TransferResult | None]:
        """Start a simulated weight sync, which sends no weights, and return a function that waits for it to finish.

        That function takes a timeout in seconds. It returns the result, or None if the sync is still running.
        """
        calls = self._threads.submit(deliver, sending)

        def wait(seconds: float) -> TransferResult | None:
            done, _ = futures.wait([calls], timeout=seconds)
            return calls.result(timeout=0) if done else None

        return wait

    def stop(self, timeout: float | None = None) -> None:
        """Do nothing, because a simulated learner has no processes."""


def deliver(sending: TransferRequest) -> TransferResult:
    """Simulate a weight transfer. The samplers receive the same calls as in a real transfer, but no weights."""
    client = SamplerClient(sending, 1)
    client.init_weight_transfer_engine({})
    client.start_weight_update()
    client.update_weights({})
    client.finish_weight_update()
    return TransferResult(client.receipts, client.failed, client.lost, {})


@contextmanager
def simulated_run(learner: SimulatedLearner, *words: str) -> Iterator[TrainingLoop]:
    """Start a run with simulated samplers and learner, and yield its training loop, ready for the first step.

    `words` are overrides of the `bench` preset, in the form `section.field=value`. They must set the run directory, the
    training prompts and the model path. The model's weights are never loaded.
    """
    simulated = ("rollout.engine.name=fake", "voting.extractor=boxed", "sync.verify_every=0")
    with training_loop(load_run_config("bench", [*simulated, *words]), partial(_open_stack, learner)) as loop:
        yield loop


@contextmanager
def _open_stack(learner: Any, request: ActorsRequest, signals: StopSignals) -> Iterator[RunActors]:
    actors = RunActors.start(replace(request, plan=replace(request.plan, num_ranks=0), initial_version=NO_VERSION))
    try:
        actors.learner = learner
        yield actors
    finally:
        actors.stop()
