"""Takes a benchmark's run through the work that a long run meets outside its usual steps, and times that work.

The save, the load and the longest update come first, because they can fail for lack of memory or disk space.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from quorum.configs.choices import Choice
from quorum.configs.schema import RunConfig
from quorum.learner.batching import StepFactors
from quorum.orchestration.driver.attempts import Attempts
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.orchestration.planning.whole_run import UnitSeconds, whole_run

from ..errors import FailureKind, LearnerError, LearnerOutOfMemory, StorageError
from ..types import UpdateStats
from .harness import report_progress
from .longest_batch import synthetic_batch

_MEMORY_ADVICE = (
    "To need less memory, lower rollout.max_completion_tokens from {limit:,} or learner.max_tokens_per_micro_batch "
    "from {micro_batch:,}, set learner.gradient_checkpointing=full or learner.zero_stage=3, or add learner ranks."
)
_DISK_ADVICE = (
    "The rehearsal could not store one checkpoint and one model beside run.dir. Free some space, choose a run.dir on "
    "a larger disk, or set learner.lora.rank=32, whose checkpoints are small. Then repeat the benchmark."
)


@dataclass
class Rehearsal:
    """The measurements of one rehearsal."""

    began: float = field(default_factory=time.monotonic)
    seconds: dict[str, float] = field(default_factory=dict)
    peak_memory: dict[str, float] = field(default_factory=dict)
    longest_tokens: int = 0

    @contextmanager
    def open(self, attempts: Attempts, provisional: Sequence[Choice]) -> Iterator[TrainingLoop]:
        """Rehearse, and yield a loop that is ready for its first step. The pilot may lower `provisional` limits."""
        with attempts.open() as loop, _with_advice(loop.config):
            self.seconds["start"] = time.monotonic() - self.began
            self._save(loop)
        attempts.run_dir.begin_incarnation()
        report_progress("rehearsal: loading the checkpoint in new learner ranks")
        began = time.monotonic()
        with _with_advice(attempts.settings.config), attempts.open() as loop:
            self.seconds["restart"] = time.monotonic() - began
            self._update_at_full_length(loop)
            with self._timing("pilot"):
                loop.publish_start()
                run_pilot(loop, provisional)
            with self._timing("evaluation"):
                loop.evaluate_if_due()
            yield loop

    def _save(self, loop: TrainingLoop) -> None:
        report_progress("rehearsal: saving a checkpoint and a model")
        _update(loop, 1, 1)  # The optimizer allocates its state in its first update.
        with self._timing("capture"):
            loop.checkpoints.save(loop.state, loop.history.state(), {})
        with self._timing("write"):
            loop.checkpoints.finish_pending()
        with self._timing("export"):
            loop.models.add(loop.state.step, loop.config)
            loop.models.finish()
        self._note_host_memory(loop)

    def _update_at_full_length(self, loop: TrainingLoop) -> None:
        prompt_length, length = loop.run.checked.train.longest, loop.config.rollout.max_completion_tokens
        self.longest_tokens = prompt_length + length
        report_progress(f"rehearsal: updating on sequences of {self.longest_tokens:,} tokens")
        stats = _update(loop, prompt_length, length)
        self._note_host_memory(loop)
        if "learn/peak_memory_bytes" in stats.extra:
            self.peak_memory["rank_gpu_bytes"] = stats.extra["learn/peak_memory_bytes"]
            self.peak_memory["rank_gpu_share"] = stats.extra["learn/peak_memory_share"]

    def _note_host_memory(self, loop: TrainingLoop) -> None:
        assert loop.actors.learner is not None
        earlier = self.peak_memory.get("rank_host_bytes", 0.0)
        self.peak_memory["rank_host_bytes"] = max(earlier, loop.actors.learner.peak_host_bytes())

    @contextmanager
    def _timing(self, name: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        self.seconds[name] = time.monotonic() - began

    def figures(self, job: RunConfig, step_seconds: float, num_gpus: int) -> dict[str, Any]:
        """Scale the measurements to the whole run with the settings `job`."""
        measured = self.seconds
        units = UnitSeconds(
            start=measured["start"] + measured["pilot"],
            step=step_seconds,
            evaluation=measured["evaluation"] if job.evaluation.data else 0.0,
            capture=measured["capture"],
            write=measured["write"],
            export=measured["export"],
        )
        run = whole_run(job, units)
        return {
            "num_steps": run.num_steps,
            "hours": run.hours,
            "gpu_hours": num_gpus * run.hours,
            "seconds": run.parts._asdict(),
            "restart_seconds": measured["restart"],
            "longest_tokens": self.longest_tokens,
            "peak_memory": self.peak_memory,
        }


def run_pilot(loop: TrainingLoop, provisional: Sequence[Choice]) -> None:
    """Run the pilot if training would. A benchmark's run starts with the `provisional` limits as given settings."""
    if provisional:
        loop.run.settings.choose(*provisional)
    loop.run_pilot_if_due()


def _update(loop: TrainingLoop, prompt_length: int, length: int) -> UpdateStats:
    """Update on random sequences with a learning rate of 0, so that the later steps sample from the base model."""
    learner, tokens = loop.actors.learner, loop.run.checked.train.prompts[0].token_ids
    assert learner is not None
    loop.run.handover.to_learner(loop.weights)
    learner.factors = StepFactors(learning_rate=0.0)
    stats = learner.update(synthetic_batch(loop.config, learner.device, tokens, prompt_length, length))
    learner.factors = StepFactors()
    return stats


@contextmanager
def _with_advice(config: RunConfig) -> Iterator[None]:
    try:
        yield
    except StorageError as error:
        error.add_note(_DISK_ADVICE)
        raise
    except LearnerError as error:
        if isinstance(error, LearnerOutOfMemory) or error.kind is FailureKind.KILLED:
            limit, micro_batch = config.rollout.max_completion_tokens, config.learner.max_tokens_per_micro_batch
            error.add_note(_MEMORY_ADVICE.format(limit=limit, micro_batch=micro_batch))
        raise
