"""Tests the worker pool with real processes: lanes, timeouts, crashes, memory limits and cleanup."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.errors import VotingError
from quorum.voting.workers.job_runner import Budget, JobResult, JobStatus, Lane
from quorum.voting.workers.pool import Call, WorkerPool
from tests.support.votes import CATASTROPHE, Pool, pool_of
from tests.support.worker_processes import is_running, left_after

DONE, TIMED_OUT, ERROR, EXPIRED = JobStatus.DONE, JobStatus.TIMED_OUT, JobStatus.ERROR, JobStatus.EXPIRED


@pytest.fixture(scope="module")
def pool() -> Iterator[Pool]:
    with pool_of(num_workers=2, cpu_seconds=0.2, memory_bytes=256 << 20) as made:
        yield made


@pytest.mark.parametrize("lane", list(Lane))
def test_results_come_in_the_order_of_the_jobs(pool: Pool, lane: Lane) -> None:
    results = pool.run("operator:add", [(i, 1) for i in range(100)], lane=lane)
    assert results == [JobResult(DONE, i + 1) for i in range(100)]
    assert pool.run("operator:add", [], lane=lane) == []


def test_a_hanging_job_is_killed_at_its_cpu_deadline_and_the_others_finish(pool: Pool) -> None:
    pool.run("operator:add", [(1, 1)] * 2)
    before = pool.pids
    started = time.monotonic()
    statuses = pool.statuses("re:fullmatch", [("(a+)+$", "b")] * 3 + [CATASTROPHE] + [("(a+)+$", "b")] * 20)
    assert statuses == [DONE] * 3 + [TIMED_OUT] + [DONE] * 20
    assert 0.2 <= time.monotonic() - started
    assert pool.pids[0] == before[0]
    assert len(set(before) - set(pool.pids)) == 1
    assert all(is_running(pid) for pid in pool.pids)
    assert left_after(set(before) - set(pool.pids), 2) == []


def test_a_sleeping_job_is_ended_by_the_wall_limit() -> None:
    with pool_of(cpu_seconds=0.05) as made:
        started = time.monotonic()
        assert made.statuses("time:sleep", [(0,), (60,), (0,)]) == [DONE, TIMED_OUT, DONE]
        assert 0.4 < time.monotonic() - started < 50


def test_sleeping_does_not_count_towards_the_cpu_limit(pool: Pool) -> None:
    assert pool.statuses("time:sleep", [(0.4,)]) == [DONE]


def test_a_job_that_exits_hard_is_tried_twice_then_an_error_and_the_others_finish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "hard_exit.py").write_text(
        "import os\n\n\ndef leave(path):\n    open(path, 'a').write('x')\n    os._exit(7)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with pool_of() as made:
        [result] = made.run("hard_exit:leave", [(str(tmp_path / "tries"),)])
        assert (result.status, "code 7" in result.value) == (ERROR, True)
        assert (tmp_path / "tries").read_text() == "xx"
        assert made.statuses("sys:exit", [(0,)]) == [ERROR]
        assert made.values("operator:add", [(1, 2)]) == [3]


def test_a_result_that_is_not_json_is_an_error(pool: Pool) -> None:
    assert pool.run("re:compile", [("a",)]) == [JobResult(ERROR, "TypeError")]


def test_a_job_over_its_memory_limit_is_an_error_and_its_worker_is_replaced(pool: Pool) -> None:
    before = set(pool.pids)
    jobs = [("x", 1 << 32), ("x", 2), ("x", 3), ("x", 4), ("x", 5)]
    results = pool.run("operator:mul", jobs, lane=Lane.FAST)
    assert results[0].status is ERROR
    assert [result.value for result in results[1:]] == ["xx", "xxx", "xxxx", "xxxxx"]
    assert set(pool.pids) != before


def test_workers_respect_a_lower_inherited_memory_limit() -> None:
    script = (
        "import asyncio, resource\n"
        "from quorum.voting.workers.pool import WorkerPool\n"
        "resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))\n"
        "pool = WorkerPool(num_workers=1, cpu_seconds=1, memory_bytes=2 << 30)\n"
        "print([result.value for result in asyncio.run(pool.run('operator:add', [(1, 2)]))])\n"
        "pool.stop()\n"
    )
    run = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert run.stdout.strip() == "[3]"


@pytest.mark.parametrize("lane", list(Lane))
def test_workers_killed_between_calls_are_replaced_without_errors(pool: Pool, lane: Lane) -> None:
    pool.run("operator:add", [(1, 2)] * 4, lane=lane)
    workers = pool.pids[1:]
    for pid in workers:
        os.kill(pid, signal.SIGKILL)
    assert left_after(workers, 3) == []
    assert pool.values("operator:add", [(1, 2)] * 40, lane=lane) == [3] * 40


def test_exhausted_budget_expires_pending_jobs_and_frees_the_worker() -> None:
    with pool_of(cpu_seconds=20) as made:
        made.run("operator:add", [(1, 1)])
        slow = made.pids[-1]
        started = time.monotonic()
        assert made.statuses("re:fullmatch", [CATASTROPHE] * 3, budget=Budget(0.2)) == [EXPIRED] * 3
        assert made.values("operator:add", [(1, 1)], budget=Budget(5.0)) == [2]
        assert time.monotonic() - started < 15, "the call must not wait for the job's 20 s CPU limit"
        assert left_after([slow], 1) == []


def test_results_finished_before_the_budget_ran_out_are_kept(pool: Pool) -> None:
    jobs = [(0,), (60,)]
    assert pool.statuses("time:sleep", jobs, budget=Budget(0.4)) == [DONE, EXPIRED]


def test_short_jobs_are_charged_to_the_budget(pool: Pool) -> None:
    budget = Budget(10.0)
    for _ in range(4):
        assert pool.statuses("time:sleep", [(0.05,)] * 2, budget=budget) == [DONE] * 2
    assert 5.0 < budget.seconds <= 9.8, "four rounds of two parallel 0.05 s jobs must cost at least 0.2 s"


def test_cancelled_call_releases_its_workers() -> None:
    with pool_of(cpu_seconds=20) as made:

        async def give_up() -> list[JobResult]:
            hanging = asyncio.ensure_future(made.workers.run("re:fullmatch", [CATASTROPHE]))
            await asyncio.sleep(0.1)
            hanging.cancel()
            return await made.workers.run("operator:add", [(1, 2)], budget=Budget(5.0))

        assert made.loop.run_until_complete(give_up()) == [JobResult(DONE, 3)]


def test_pool_can_be_reused_across_event_loops() -> None:
    with pool_of(num_workers=2) as made:
        pids = set()
        for _ in range(3):
            assert asyncio.run(made.workers.run("operator:add", [(1, 1)], lane=Lane.FAST))[0].value == 2
            pids |= set(made.pids)
        assert len(pids) == 3


def test_impossible_limits_are_refused() -> None:
    with pytest.raises(ValueError, match="num_workers"):
        Pool(num_workers=0)
    with pytest.raises(ValueError, match="cpu_seconds"):
        Pool(cpu_seconds=0)


def test_start_is_idempotent_and_stop_leaves_no_process() -> None:
    with pool_of(num_workers=2, cpu_seconds=30) as made:
        assert made.pids == []
        made.workers.start(timeout=60)
        pids = made.pids
        made.workers.start(timeout=60)
        assert made.pids == pids and len(set(pids)) == 3 and all(map(is_running, pids))
        for _ in range(2):
            made.workers.stop(timeout=5)
            assert made.pids == left_after(pids, 1) == []


def test_stop_fails_pending_calls() -> None:
    with pool_of(cpu_seconds=30) as made:

        async def stop_meanwhile() -> None:
            hanging = [asyncio.ensure_future(made.workers.run("re:fullmatch", [CATASTROPHE])) for _ in range(2)]
            await asyncio.sleep(0.05)
            made.workers.stop()
            for call in hanging:
                with pytest.raises(VotingError, match="stopped"):
                    await asyncio.wait_for(call, timeout=5)

        made.loop.run_until_complete(stop_meanwhile())
        assert made.pids == []
        assert made.values("operator:add", [(1, 1)]) == [2]


@pytest.mark.parametrize("how", ["exit", "kill", "hang"])
def test_server_and_workers_end_when_their_owner_dies(how: str) -> None:
    script = (
        "import asyncio, sys, time\n"
        "from quorum.voting.workers.pool import WorkerPool\n"
        "pool = WorkerPool(num_workers=2, cpu_seconds=60)\n"
        "asyncio.run(pool.run('operator:add', [(1, 1)] * 2))\n"
        "print(*pool.pids, flush=True)\n"
        "if sys.argv[1] == 'hang':\n"
        f"    asyncio.run(pool.run('re:fullmatch', [{CATASTROPHE!r}] * 2))\n"
        "if sys.argv[1] == 'kill':\n"
        "    time.sleep(60)\n"
    )
    owner = subprocess.Popen([sys.executable, "-c", script, how], stdout=subprocess.PIPE, text=True)
    try:
        assert owner.stdout is not None
        pids = [int(word) for word in owner.stdout.readline().split()]
        assert len(pids) > 3, "the server and its workers, of which one may be late"
        if how == "exit":
            assert owner.wait(timeout=10) == 0
        else:
            time.sleep(0.2)
            owner.kill()
            owner.wait(timeout=10)
        assert left_after(pids, 5) == []
    finally:
        owner.kill()
        owner.communicate(timeout=10)


def test_workers_import_neither_the_main_script_nor_the_working_directory(tmp_path: Path) -> None:
    script, here = tmp_path / "main.py", tmp_path / "here"
    here.mkdir()
    (here / "types.py").write_text("raise ImportError('a file of the user')")
    script.write_text(
        "import asyncio, pathlib, sys\n"
        "sys.path.append(pathlib.Path('libraries'))\n"
        "from quorum.voting.workers.pool import WorkerPool\n"
        "print('ran', flush=True)\n"
        "pool = WorkerPool(num_workers=1, cpu_seconds=1)\n"
        "print(asyncio.run(pool.run('operator:add', [(1, 1)]))[0].value)\n"
        "pool.stop()\n"
    )
    environment = {**os.environ, "PYTHONPATH": os.getcwd()}
    run = subprocess.run(
        [sys.executable, str(script)], capture_output=True, text=True, timeout=60, check=True, env=environment, cwd=here
    )
    assert run.stdout.split() == ["ran", "2"]


def test_killed_server_is_replaced_and_pending_calls_finish() -> None:
    with pool_of(num_workers=2) as made:

        async def kill_meanwhile() -> list[list[JobResult]]:
            calls = [
                asyncio.ensure_future(made.workers.run("operator:add", [(i, n) for i in range(200)], lane=lane))
                for n, lane in enumerate((Lane.FAST, Lane.SLOW, Lane.FAST))
            ]
            sleeping = asyncio.ensure_future(made.workers.run("time:sleep", [(0.3,)]))
            await asyncio.sleep(0.05)
            os.kill(made.pids[0], signal.SIGKILL)
            assert [result.status for result in await sleeping] == [JobStatus.DONE]
            return list(await asyncio.gather(*calls))

        for n, results in enumerate(made.loop.run_until_complete(kill_meanwhile())):
            assert [result.value for result in results] == [i + n for i in range(200)]


def test_repeated_server_deaths_raise_and_the_pool_stays_usable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "murder.py").write_text(
        "import os, signal, time\n\n\ndef parent():\n    os.kill(os.getppid(), signal.SIGKILL)\n    time.sleep(60)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with pool_of(num_workers=2) as made:
        started = time.monotonic()
        with pytest.raises(VotingError, match=r"worker server \(pid \d+\) died"):
            made.run("murder:parent", [()])
        assert time.monotonic() - started < 100
        assert made.pids == []
        assert made.values("operator:add", [(1, 1)] * 30, lane=Lane.FAST) == [2] * 30


@pytest.mark.parametrize(
    ("preload", "message"), [("no_such_module", "did not start"), ("no_more_processes", "worker server")]
)
def test_server_that_cannot_start_or_fork_raises_and_is_discarded(
    preload: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "no_more_processes.py").write_text(
        "import os\n\n\ndef fork():\n    raise BlockingIOError('no more processes')\n\n\nos.fork = fork\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    made = WorkerPool(num_workers=1, cpu_seconds=1, preload=(preload,))
    for _ in range(2):
        with pytest.raises(VotingError, match=message):
            made.start(timeout=60)
        assert made.pids == []


@given(st.integers(1, 200), st.integers(1, 8), st.sampled_from([0, 1, 9_000, 60_000, 1 << 17, 200_000]))
def test_batches_cover_every_job_once_in_order_and_stay_small(num_jobs: int, num_workers: int, size: int) -> None:
    call = Call("operator:len", [("x" * size, i) for i in range(num_jobs)])
    shares = []
    while call.queue:
        shares.append(call.take(num_workers))
    assert [job for share in shares for job in share] == list(range(num_jobs))
    assert max(map(len, shares)) <= 16
    assert all(len(share) == 1 or len(share) * size <= 1 << 17 for share in shares)
    assert len(shares[0]) <= -(-num_jobs // num_workers)


def test_workers_start_in_a_process_with_many_open_files() -> None:
    """The server inherits its socket's descriptor, and select() rejects descriptors above 1023."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4096)), hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        while stack.enter_context(open(os.devnull, "rb")).fileno() < 1024:
            pass
        with pool_of() as made:
            assert made.run("operator:add", [(1, 2)]) == [JobResult(DONE, 3)]
