"""Tallies thousands of hostile answers and checks that nothing hangs, crashes or leaks memory."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import pytest

from quorum.types import Outcome, RolloutGroup
from quorum.utils.coroutines import map_concurrently
from quorum.voting.inputs import group_of_texts
from quorum.voting.phases import Phases
from tests.support.hostile import hostile_texts
from tests.support.votes import section_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]

NUM_TEXTS, K, OPEN_GROUPS = 2500, 32, 4
GROUP_SECONDS, MAX_GROWTH_MIB = 10.0, 150.0


def _resident_mib(pids: list[int]) -> float:
    total = 0.0
    for pid in pids:
        try:
            words = Path(f"/proc/{pid}/statm").read_text().split()
        except OSError:
            continue
        total += int(words[1]) * 4096 / 2**20
    return total


def test_hostile_groups_stay_under_their_wall_deadline_and_leak_no_memory() -> None:
    texts = list(hostile_texts(NUM_TEXTS, seed=1))
    groups = [group_of_texts(i, texts[start : start + K]) for i, start in enumerate(range(0, NUM_TEXTS, K))]
    phases = Phases(
        section_of(
            equivalence="math_verify",
            service={"num_workers": 2, "cpu_seconds": 0.3, "group_seconds": GROUP_SECONDS},
        )
    )
    phases.start()
    outcomes: set[Outcome] = set()

    async def timed(group: RolloutGroup) -> float:
        began = time.monotonic()
        made = await phases.tally(group)
        assert len(made.outcomes) == len(group.completions)
        outcomes.update(made.outcomes)
        return time.monotonic() - began

    async def tally_all() -> list[float]:
        first = await map_concurrently(groups[:20], timed, OPEN_GROUPS)
        before = _resident_mib([os.getpid(), *phases.pool.pids])
        rest = await map_concurrently(groups[20:], timed, OPEN_GROUPS)
        assert _resident_mib([os.getpid(), *phases.pool.pids]) - before < MAX_GROWTH_MIB
        return [*first, *rest]

    try:
        seconds = asyncio.run(tally_all())
        assert len(seconds) == -(-NUM_TEXTS // K)
        assert max(seconds) < 3 * GROUP_SECONDS
        assert Outcome.TIMED_OUT in outcomes, "some answers must reach the timeout"
    finally:
        phases.stop()
