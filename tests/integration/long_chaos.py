"""`make chaos`: compare a long run under many faults, including a killed driver and a resume, with a fault-free run.

Usage: `python -m tests.integration.long_chaos [MINUTES [SEED]]`

MINUTES sets the numbers of steps and faults. Each fault waits for another step, so that a fast machine gets all of them
before the run ends. One learner rank and the driver are killed too, while a checkpoint is being saved.

Both runs must have the same ledger and weights. No group may be dropped, and no process or shared memory may leak. The
last line of output is the RESULT line.
"""

from __future__ import annotations

import glob
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from quorum.orchestration.records.jsonl import read_rows
from quorum.types import EndState
from quorum.utils.result_line import result_line
from tests.support.integration.chaos import Chaos, kill_while_starting, ownerless_memory, processes
from tests.support.integration.exact_runs import PROMPTS, arguments, environment
from tests.support.integration.run_helpers import descendants, finish, history, quorum, seconds_until_gone, start

STEPS_PER_MINUTE = 6
SECONDS_PER_BLOW = 40.0
KINDS = ("sampler", "sampler", "engine", "engine", "voter", "hang", "scale")
KILLED_AT_START = ("sampler", "engine", "rank")
SETTINGS = (
    "rollout.num_samplers=2",
    "learner.max_restarts=50",
    "rollout.restart.max_restarts=1000",
    "rollout.restart.max_backoff_seconds=5",
    "deadlines.rollout_seconds=30",
    "deadlines.probe_seconds=5",
    "deadlines.start_seconds=120",
    "deadlines.sync_seconds=30",
    "checkpoint.every_steps=4",
)
MOST_FACTOR = 3.0
"""The run with faults may take this many times the requested duration."""


@dataclass
class Disturbed:
    """A run under repeated faults, which spans two driver processes."""

    run: Path
    minutes: float
    seed: int
    env: dict[str, str]
    step_seconds: float
    """The duration of a fault-free step. A fault comes at a random moment within it."""
    blows: list[str] = field(default_factory=list)
    seen: set[int] = field(default_factory=set)
    """The IDs of all processes that the run has had."""
    began: float = field(default_factory=time.monotonic)

    @property
    def most(self) -> int:
        """The number of faults, not counting kills during starts, the killed rank and the killed driver."""
        return max(4, round(self.minutes * 60 / SECONDS_PER_BLOW))

    def until_the_driver_dies(self, words: list[str]) -> None:
        """Run the first half. Kill one learner rank on the way, and finally the driver with all its descendants."""
        process = start(*words, env=self.env)
        blows = self._chaos(process, self.most // 2)
        while len(blows.done) < self.most // 2:
            assert process.poll() is None, finish(process, self.began).output[-3000:]
            is_rank_due = blows.done and "rank" not in self.blows
            if is_rank_due and (ranks := processes(process.pid, "rank")):
                self._wait_for_checkpoint_write(process)
                ranks[0].kill()
                self.blows.append("rank")
            self._look(process)
        blows.stop()
        self._wait_for_checkpoint_write(process)
        for pid in (process.pid, *descendants(process.pid)):
            if psutil.pid_exists(pid):
                os.kill(pid, signal.SIGKILL)
        process.communicate(timeout=60)
        self.blows += ["driver", *blows.done]

    def _wait_for_checkpoint_write(self, process: subprocess.Popen[str]) -> None:
        """Wait until the ranks have captured the next checkpoint, which DeepSpeed marks with the file `latest`."""

        def captured() -> set[str]:
            return {*glob.glob(f"{self.run}/checkpoints/.step-*.tmp/learner.partial/latest")}

        earlier = captured()
        while not captured() - earlier:
            assert process.poll() is None, finish(process, self.began).output[-3000:]
            time.sleep(0.01)

    def to_the_end(self) -> str:
        """Resume the run, finish the second half and return its output."""
        process = start("train", "--resume", str(self.run), env=self.env)
        blows = self._chaos(process, self.most - self.most // 2)
        while process.poll() is None and time.monotonic() - self.began < MOST_FACTOR * self.minutes * 60:
            self._look(process)
        blows.stop()
        done = finish(process, self.began, 60)
        self.blows += blows.done
        assert done.code == 0, done.output[-4000:]
        assert len(blows.done) == blows.most, f"The run ended after {len(blows.done)} of {blows.most} faults."
        seconds_until_gone([pid for pid in self.seen if psutil.pid_exists(pid)], 30)
        return done.output

    def _chaos(self, process: subprocess.Popen[str], most: int) -> Chaos:
        """Kill a starting sampler, engine and rank. Begin the random faults once the run has taken a step."""
        started = time.time()
        kill_while_starting(process, KILLED_AT_START)
        self.blows += [f"starting_{kind}" for kind in KILLED_AT_START]
        record = self.run / "start.json"
        while not (record.exists() and record.stat().st_mtime > started):
            assert process.poll() is None, finish(process, self.began).output[-3000:]
            time.sleep(0.2)
        self.seed += 1
        pause = (0.0, self.step_seconds)
        return Chaos(process.pid, self.run, KINDS, self.seed, pause, most, apart=PROMPTS).start()

    def _look(self, process: subprocess.Popen[str]) -> None:
        self.seen |= set(descendants(process.pid))
        time.sleep(0.5)


def main(minutes: float, seed: int, root: Path) -> str:
    """Train both runs, compare them and return the RESULT line."""
    settings = (*SETTINGS, f"run.num_steps={max(8, round(minutes * STEPS_PER_MINUTE))}")
    calm = quorum(*arguments(root / "calm", *settings), env=environment(root / "peace"), timeout=minutes * 120)
    assert calm.code == 0, calm.output[-3000:]
    shared = ownerless_memory()
    metrics = read_rows(root / "calm/metrics.jsonl")
    step_seconds = statistics.median(row["time/step_seconds"] for row in metrics if "time/step_seconds" in row)
    disturbed = Disturbed(root / "disturbed", minutes, seed, environment(root / "sabotage"), step_seconds)
    disturbed.until_the_driver_dies(arguments(disturbed.run, *settings))
    disturbed.to_the_end()
    ours, theirs = history(disturbed.run), history(root / "calm")
    assert ours.ledger == theirs.ledger, "the ledgers differ"
    assert ours.groups == theirs.groups, "the groups differ"
    assert ours.weights == theirs.weights, "the weights differ"
    assert EndState.QUARANTINED not in {row.end_state for row in ours.ledger}
    leaked = ownerless_memory() - shared
    assert not leaked, f"The run left shared memory behind, unless another program created it meanwhile: {leaked}"
    counts = Counter(blow.split()[0] for blow in disturbed.blows)
    figures = {f"blows_{kind}": float(count) for kind, count in sorted(counts.items())}
    figures |= {"blows": float(len(disturbed.blows)), "groups": float(len(ours.ledger))}
    figures |= {"seconds_calm": calm.seconds, "seconds_disturbed": time.monotonic() - disturbed.began}
    return result_line("chaos", figures, seed=seed, repeats=1)


if __name__ == "__main__":
    given = sys.argv[1:]
    with tempfile.TemporaryDirectory(prefix="quorum-chaos-") as folder:
        minutes, drawn = float(given[0]) if given else 40.0, int(given[1]) if given[1:] else int(time.time())
        sys.stdout.write(main(minutes, drawn, Path(folder)) + "\n")
