"""A run's account of time: its wall time and GPU time, divided by what they were spent on.

The account covers every attempt and resume, including steps that were later repeated.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import FiniteFloat

from quorum.configs.schema import RunConfig

from ..records.jsonl import stream_rows
from ..records.record_file import read_record
from ..records.run_config import stored_config
from ..records.run_dir import ACCOUNT_FILE
from ..records.run_reader import METRICS_FILE
from ..records.settings_log import read_log
from ..records.start_times import EVALUATION as FIRST_EVALUATION
from ..records.start_times import GROUPS, UPDATE, read_start
from .metrics import HANDOVER_PARTS

START, GENERATION, VOTING, LEARNING = "start", "generation", "voting", "learning"
HANDOVER, EVALUATION, SAVING, OTHER = "handover", "evaluation", "saving", "other"
PARTS = (START, GENERATION, VOTING, LEARNING, HANDOVER, EVALUATION, SAVING, OTHER)
_PART_OF_PHASE = {
    "rollout": GENERATION,
    "vote": VOTING,
    "learn": LEARNING,
    **dict.fromkeys(HANDOVER_PARTS, HANDOVER),
    "wait": OTHER,
}


@dataclass(slots=True)
class Account:
    """The contents of `account.json`. Both mappings have every name in `PARTS`."""

    seconds: dict[str, FiniteFloat] = field(default_factory=lambda: dict.fromkeys(PARTS, 0.0))
    gpu_seconds: dict[str, FiniteFloat] = field(default_factory=lambda: dict.fromkeys(PARTS, 0.0))
    """Each part's seconds times the GPUs that the run held, whether they worked or waited. All are 0 on CPUs."""
    is_estimate: bool = False
    """Whether some of the time comes from the metrics of a run without this file, which miss some work."""

    @property
    def total_seconds(self) -> float:
        return sum(self.seconds.values())

    @property
    def gpu_hours(self) -> float:
        return sum(self.gpu_seconds.values()) / 3600

    @property
    def shares(self) -> dict[str, float]:
        """Each part's fraction of the GPU time, or of the wall time on CPUs. It is empty if no time was recorded."""
        amounts = self.gpu_seconds if self.gpu_hours else self.seconds
        total = sum(amounts.values())
        return {part: amount / total for part, amount in amounts.items()} if total else {}

    def add(self, part: str, seconds: float, num_gpus: int) -> None:
        self.seconds[part] += seconds
        self.gpu_seconds[part] += seconds * num_gpus

    def add_step(self, metrics: Mapping[str, float], num_gpus: int, num_async_gpus: int) -> None:
        """Add the phases of a step, given its `time/` metrics.

        `num_async_gpus` of the GPUs belong to samplers that keep generating during the other phases. They count as
        generation, except during the handover.
        """
        for phase, part in _PART_OF_PHASE.items():
            seconds = metrics.get(f"time/{phase}_seconds") or 0.0
            num_generating = 0 if part == HANDOVER else num_async_gpus
            self.add(part, seconds, num_gpus - num_generating)
            self.gpu_seconds[GENERATION] += seconds * num_generating


def read_account(run_dir: str | Path) -> Account:
    """Return the account of a run, which may be running, killed, resumed or from an older release.

    Raises:
        DataError: the run's account or configuration is damaged.
    """
    path = Path(run_dir)
    stored = read_record(path / ACCOUNT_FILE, Account)
    if stored is None:
        return _estimate(path)
    seconds = {part: stored.seconds.get(part, 0.0) for part in PARTS}
    gpu_seconds = {part: stored.gpu_seconds.get(part, 0.0) for part in PARTS}
    return Account(seconds, gpu_seconds, stored.is_estimate)


def _estimate(path: Path) -> Account:
    """Derive an account from the steps' metrics and the latest start. They omit all work after the last step."""
    steps = [row for row in stream_rows(path / METRICS_FILE, "time/step_seconds") if "time/step_seconds" in row]
    if not steps:
        return Account()
    config = stored_config(path)
    gpus = read_log(path).gpus
    is_on_gpus = config.cluster.device == "cuda" or (gpus is not None and gpus.num_gpus > 0)
    account = Account(is_estimate=True)
    counts = [_count_gpus(config, row) if is_on_gpus else (0, 0) for row in steps]
    for row, (num_gpus, num_async_gpus) in zip(steps, counts, strict=True):
        account.add_step(row, num_gpus, num_async_gpus)
        account.add(EVALUATION, row.get("time/evaluation_seconds") or 0.0, num_gpus)
        account.add(SAVING, row.get("time/save_seconds") or 0.0, num_gpus)
    with suppress(OSError, ValueError, KeyError):  # The run has made no update.
        phases = read_start(path)["phases"]
        in_steps = (FIRST_EVALUATION, GROUPS, UPDATE)
        account.add(START, sum(seconds for name, seconds in phases.items() if name not in in_steps), counts[0][0])
    return account


def _count_gpus(config: RunConfig, metrics: Mapping[str, float]) -> tuple[int, int]:
    """Return the GPUs of a step's samplers and ranks, and how many of them generated asynchronously."""
    of_samplers = round(metrics.get("rollout/num_samplers") or 0) * config.rollout.tensor_parallel_size
    of_ranks = 0 if config.run.mode == "rollout_only" else config.learner.num_ranks
    if config.cluster.colocate:
        return max(of_samplers, of_ranks), 0
    return of_samplers + of_ranks, of_samplers if config.rollout.max_off_policy_steps else 0
