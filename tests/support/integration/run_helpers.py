"""Starting, killing and comparing whole runs in tests."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa

from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.jsonl import LedgerRow, read_ledger

ROOT = Path(__file__).resolve().parents[3]
RUN_SECONDS = 500.0
SIMULATED = (
    "run.mode=rollout_only",
    "rollout.engine={name: fake, options: {seconds_per_group: 0.3}}",
    "evaluation.data=[]",
)
"""Overrides for a run with fake engines. It starts generating and voting quickly, and learns nothing."""


@dataclass(frozen=True)
class Finished:
    """The result of a finished `quorum` process."""

    code: int
    output: str
    seconds: float

    @property
    def result(self) -> dict[str, object]:
        line = [line for line in self.output.splitlines() if line.startswith("RESULT ")][-1]
        return json.loads(line.removeprefix("RESULT "))


def start(
    *arguments: str, env: Mapping[str, str] | None = None, cwd: Path = ROOT, python: str = sys.executable
) -> subprocess.Popen[str]:
    """Start `quorum ARGUMENTS` in a new session, so that signals cannot reach other processes."""
    command = [python, "-m", "quorum", *arguments]
    return subprocess.Popen(
        command, cwd=cwd, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    )


def finish(process: subprocess.Popen[str], began: float, timeout: float = RUN_SECONDS) -> Finished:
    """Wait for the process. If it times out, kill it and fail the test."""
    try:
        output, _ = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        output, _ = process.communicate(timeout=30)
        raise AssertionError(f"no end within {timeout:.0f} s:\n{output[-3000:]}") from None
    return Finished(process.returncode, output, time.monotonic() - began)


def quorum(
    *arguments: str, timeout: float = RUN_SECONDS, env: Mapping[str, str] | None = None, cwd: Path = ROOT
) -> Finished:
    """Run `quorum ARGUMENTS` and wait for it to exit."""
    began = time.monotonic()
    return finish(start(*arguments, env=env, cwd=cwd), began, timeout)


def descendants(pid: int) -> list[int]:
    """Return the process IDs of the descendants of `pid`."""
    children: dict[int, list[int]] = {}
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            stat = (entry / "stat").read_text(errors="replace")
        except OSError:
            continue
        children.setdefault(int(stat.rpartition(")")[2].split()[1]), []).append(int(entry.name))
    found, todo = [], [pid]
    while todo:
        below = children.get(todo.pop(), [])
        found += below
        todo += below
    return found


def alive(pids: list[int]) -> list[int]:
    """Return the IDs of the processes that are still running. Zombies count as dead."""
    running = []
    for pid in pids:
        try:
            state = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[0]
        except OSError:
            continue
        if state != "Z":
            running.append(pid)
    return running


def seconds_until_gone(pids: list[int], limit: float) -> float:
    """Return the seconds until all processes have exited. After `limit` seconds, fail and name the remaining ones."""
    began = time.monotonic()
    while time.monotonic() - began < limit:
        if not alive(pids):
            return time.monotonic() - began
        time.sleep(0.1)
    commands = {}
    for pid in alive(pids):
        commands[pid] = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")[:120]
    raise AssertionError(f"still there after {limit:.0f} s: {commands}")


def wait_for_ledger(run: Path, num_rows: int, limit: float) -> None:
    """Wait until the run has finished `num_rows` groups."""
    began = time.monotonic()
    while time.monotonic() - began < limit:
        if (run / "run.json").exists() and len(read_ledger(run)) >= num_rows:
            return
        time.sleep(0.1)
    raise AssertionError(f"{run} did not end {num_rows} groups within {limit:.0f} s")


@dataclass(frozen=True)
class History:
    """The results that must be equal between two runs that should be bitwise identical."""

    ledger: list[LedgerRow]
    groups: list[tuple[object, ...]]
    weights: str


def history(run: Path) -> History:
    """Return a run's canonical ledger, the tokens and rewards of its training groups, and a hash of its final
    weights.
    """
    table: pa.Table = read_groups(run)
    columns = ["step", "group_id", "prompt_id", "completions", "answers", "pseudo_label", "rewards", "end_state"]
    rows = table.select(columns).sort_by("group_id").to_pylist()
    groups = [tuple(json.dumps(row[name], default=str) for name in columns) for row in rows]
    digest = hashlib.blake2b()
    for file in sorted((run / "model").glob("*.safetensors")):
        digest.update(file.read_bytes())
    return History(read_ledger(run), groups, digest.hexdigest())
