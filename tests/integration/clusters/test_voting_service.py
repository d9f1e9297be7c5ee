"""Tests of the voting service on a real Ray cluster: placement, voting, worker failures and cleanup."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.schema import DeadlineSection, Plugin, VotingSection
from quorum.errors import ResourceError, VotingError
from quorum.voting.resolve import resolve
from quorum.voting.service import VotingService
from tests.support.builders import make_group
from tests.support.captured_log import CapturedLog
from tests.support.integration.local_ray import local_ray
from tests.support.votes import CATASTROPHE
from tests.support.worker_processes import left_after

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.xdist_group("ray")]

ROOT = Path(__file__).resolve().parents[3]
DEADLINES = DeadlineSection(start_seconds=120, vote_seconds=60, stop_seconds=20)


@pytest.fixture(scope="module", autouse=True)
def cluster() -> None:
    local_ray()


TEXTS = [r"\boxed{1/2}", r"\boxed{0.5}", r"\boxed{2}", "none"]


def section(**service: int) -> VotingSection:
    return VotingSection(equivalence=Plugin(name="math_verify"), service={"cpu_seconds": 0.5, **service})


def start(chosen: VotingSection, **options: object) -> VotingService:
    return VotingService(chosen, deadlines=DEADLINES, **options)  # type: ignore[arg-type]


def references(count: int, texts: list[str]) -> list[Any]:
    import ray

    return [ray.put(make_group([[1]] * len(texts), group_id=i, texts=texts)) for i in range(count)]


def test_groups_are_tallied_resolved_and_rewarded_across_replicas() -> None:

    chosen = section(num_replicas=2)
    service = start(chosen)
    pids = service.pids
    try:
        assert service.num_replicas == 2
        assert len(pids) == 2 * 3
        refs = references(6, TEXTS)
        tallies = [service.fetch(ticket) for ticket in [service.tally(group) for group in refs]]
        assert {made.sizes for made in tallies} == {(2, 1)}
        tickets = service.reward(list(zip(refs, tallies, resolve(tallies, chosen), strict=True)))
        receipts = [receipt for ticket in tickets for receipt in service.fetch(ticket)]
        assert [receipt.group_id for receipt in receipts] == list(range(6))
        assert {receipt.reward_sum for receipt in receipts} == {2.0}
        assert receipts[0].rewards == (1, 1, 0, 0)
        assert service.reward([]) == []
    finally:
        started = time.monotonic()
        service.stop(timeout=20)
    assert time.monotonic() - started < 40
    assert left_after(pids, 5) == []
    with pytest.raises(VotingError, match="stopped"):
        service.tally(refs[0])


def test_dead_worker_loses_no_group_and_leaves_no_process() -> None:
    told, service = CapturedLog(), start(section(num_replicas=2))
    try:
        before = service.pids
        tickets = [service.tally(group) for group in references(40, TEXTS)]
        os.kill(before[0], signal.SIGKILL)
        assert {service.fetch(ticket).sizes for ticket in tickets} == {(2, 1)}
        assert len(told) == 1
        assert "voter-0 died" in told[0]
        assert "replaced by voter-2" in told[0]
        assert left_after(before[:3], 10) == []
        again = [service.tally(group) for group in references(4, TEXTS)]
        assert {service.fetch(ticket).sizes for ticket in again} == {(2, 1)}
    finally:
        service.stop(timeout=10)


def test_group_that_repeatedly_kills_workers_fails_and_is_named(tmp_path: Path, monkeypatch: Any) -> None:
    (tmp_path / "deadly_extractor.py").write_text(
        "import os\n"
        "from quorum.registry import Options\n"
        "from quorum.voting.extract import EXTRACTORS, ExtractorEntry\n"
        "def read(text, options):\n"
        "    if text == 'die':\n"
        "        os._exit(1)\n"
        "    return text\n"
        "EXTRACTORS['deadly'] = ExtractorEntry(read, Options, is_linear=True)\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    chosen = VotingSection(extractor=Plugin(name="deadly"))
    environment = {"env_vars": {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)])}}
    service = start(chosen, plugins=["deadly_extractor"], actor_options={"runtime_env": environment})
    try:
        bad, good = references(1, ["die"])[0], references(1, ["7"])[0]
        ticket = service.tally(bad)
        with pytest.raises(VotingError, match="voter-0, voter-1, voter-2"):
            service.fetch(ticket)
        assert service.fetch(service.tally(good)).answers == ("7",)
    finally:
        service.stop(timeout=10)


def test_many_groups_with_hanging_answers_finish_without_a_timeout() -> None:
    """The groups are interleaved, so even the first finishes late. Each finished job counts as progress."""
    chosen = VotingSection(
        extractor=Plugin(name="regex", options={"pattern": CATASTROPHE[0], "group": 0}),
        service={"cpu_seconds": 0.25, "group_seconds": 2.4},
    )
    service = VotingService(chosen, deadlines=DEADLINES.model_copy(update={"vote_seconds": 2.5}))
    try:
        began = time.monotonic()
        texts = [["a" * (40 + 5 * group + i) + "b" for i in range(5)] for group in range(6)]
        tickets = [service.tally(references(1, [*hanging, "aaa"])[0]) for hanging in texts]
        assert {service.fetch(ticket).sizes for ticket in tickets} == {(1,)}
        assert time.monotonic() - began > 2 * 2.5, "longer than any single answer may take"
    finally:
        service.stop(timeout=10)


def test_excess_groups_queue_in_the_driver_and_a_worker_is_added(monkeypatch: Any) -> None:
    monkeypatch.setattr("quorum.voting.service.GROW_SECONDS", 0.5)
    chosen = VotingSection(
        extractor=Plugin(name="regex", options={"pattern": CATASTROPHE[0], "group": 0}),
        service={"cpu_seconds": 0.25, "max_open_groups": 2, "max_replicas": 2},
    )
    told, service = CapturedLog(), start(chosen)
    try:
        tickets = [service.tally(group) for group in references(12, [CATASTROPHE[1], "aaa"])]
        assert sum(ticket.ref is not None for ticket in tickets) == 2
        assert {service.fetch(ticket).sizes for ticket in tickets} == {(1,)}
        assert "Added voting replica voter-1" in told[0]
        while service.num_replicas < 2:  # The new worker's imports may take longer than all the votes.
            service.poll()
            time.sleep(0.1)
    finally:
        service.stop(timeout=10)


def test_unschedulable_workers_are_reported_and_cleaned_up() -> None:
    import ray

    deadlines = DEADLINES.model_copy(update={"start_seconds": 2})
    with pytest.raises(ResourceError, match="voter-0"):
        VotingService(VotingSection(), deadlines=deadlines, actor_options={"num_cpus": 64})
    with pytest.raises(ValueError):
        ray.get_actor("voter-0")
