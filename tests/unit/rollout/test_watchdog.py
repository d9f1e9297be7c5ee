import os
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from quorum.rollout import watchdog
from tests.support.source_rules import ROOT
from tests.support.worker_processes import is_running, left_after

PARENT = textwrap.dedent(
    """
    import os, subprocess, sys, time
    from quorum.rollout import watchdog
    watcher = watchdog.start(sys.argv[1], *map(int, sys.argv[2:]))
    with watchdog.marking(sys.argv[1]):
        child = subprocess.Popen(["sleep", "300"], start_new_session=True)
    print(watcher, child.pid, flush=True)
    time.sleep(300)
    """
)


@pytest.mark.parametrize("victim", ["actor", "driver"])
def test_detached_children_are_killed_after_the_actor_or_driver_dies(victim: str) -> None:
    mark = watchdog.new_mark("test")
    with subprocess.Popen(["sleep", "300"]) as driver:
        command = [sys.executable, "-c", PARENT, mark, str(driver.pid)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as actor:
            assert actor.stdout is not None
            watcher_pid, child_pid = map(int, actor.stdout.readline().split())
            assert set(watchdog.marked(mark)) == {child_pid}
            os.kill({"actor": actor, "driver": driver}[victim].pid, signal.SIGKILL)
            actor.wait(timeout=30)
        driver.kill()
        driver.wait(timeout=30)
    assert left_after([child_pid, watcher_pid], 30) == []


def test_shared_memory_and_temporary_files_are_removed(tmp_path: Path) -> None:
    child = textwrap.dedent(
        """
        import multiprocessing, tempfile, time
        from multiprocessing.shared_memory import SharedMemory
        lock, memory = multiprocessing.get_context("spawn").Lock(), SharedMemory(create=True, size=100)
        tempfile.NamedTemporaryFile(delete=False)
        print(memory.name, lock._semlock.name[1:], flush=True)
        time.sleep(300)
        """
    )
    parent = textwrap.dedent(
        """
        import subprocess, sys, time
        from quorum.rollout import watchdog
        watcher = watchdog.start(sys.argv[1], folder=sys.argv[2])
        with watchdog.marking(sys.argv[1], sys.argv[2]):
            subprocess.Popen([sys.executable, "-c", sys.argv[3]], start_new_session=True)
        time.sleep(300)
        """
    )
    mark, folder = watchdog.new_mark("test"), tmp_path / "files"
    folder.mkdir()
    command = [sys.executable, "-c", parent, mark, str(folder), child]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as actor:
        assert actor.stdout is not None
        memory, lock = actor.stdout.readline().split()
        left = [Path("/dev/shm", memory), Path("/dev/shm", "sem." + lock), *folder.iterdir()]
        assert len(left) == 3 and all(path.exists() for path in left), left
        time.sleep(4 * watchdog.POLL_SECONDS)
        for pid in watchdog.marked(mark):
            os.kill(pid, signal.SIGKILL)  # Like Ray, also kill the resource tracker.
        actor.kill()
        actor.wait(timeout=30)
    deadline = time.monotonic() + 30
    while (any(path.exists() for path in left) or folder.exists()) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not folder.exists() and [path for path in left if path.exists()] == []


HOLDER = textwrap.dedent(
    """
    import multiprocessing, time
    lock = multiprocessing.get_context("spawn").Lock()
    print(lock._semlock.name, flush=True)
    time.sleep(300)
    """
)


def test_dismissed_watchdog_cleans_up_and_spares_its_owner(
    tmp_path: Path,
) -> None:
    mark, folder = watchdog.new_mark("test"), tmp_path / "folder"
    folder.mkdir()
    watcher = watchdog.start(mark, folder=str(folder))
    with watchdog.marking(mark):
        holder = subprocess.Popen([sys.executable, "-c", HOLDER], stdout=subprocess.PIPE, text=True)
    with holder:
        assert holder.stdout is not None
        name = f"sem.{holder.stdout.readline().strip().lstrip('/')}"
        assert (Path(watchdog.SHARED_MEMORY) / name).exists()
        time.sleep(4 * watchdog.POLL_SECONDS)
        for tracker in set(watchdog.marked(mark)) - {holder.pid}:  # The tracker would remove the semaphore.
            watchdog.stop(tracker)
        watchdog.end_marked(mark)
        assert holder.wait(timeout=30) == -signal.SIGKILL
    assert (Path(watchdog.SHARED_MEMORY) / name).exists()
    watchdog.dismiss(watcher)
    assert not is_running(watcher)
    assert not (Path(watchdog.SHARED_MEMORY) / name).exists() and not folder.exists()
    watchdog.dismiss(watcher)
