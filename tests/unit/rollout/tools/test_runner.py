"""Tool calls run in processes that can be killed, and every failure becomes a result."""

import asyncio
import json
import os
import re
import signal
import sys
from contextlib import asynccontextmanager

import pytest

from quorum.errors import ResourceError, RolloutError
from quorum.rollout.tools.execution import execute
from quorum.rollout.tools.interface import ToolCall
from quorum.rollout.tools.runner import ToolRunner
from tests.support.tool_formats import settings_of
from tests.support.worker_processes import left_after, servers

pytestmark = pytest.mark.timeout(120)
SOURCE = '''
import asyncio, os, pathlib, sys, time

def act(how: str):
    """Act.

    Args:
        how: The action.
    """
    pathlib.Path(__file__).with_name(f"{how}-{os.getpid()}").touch()
    return {
        "hang": lambda: time.sleep(1000), "crash": lambda: os._exit(3), "exit": lambda: sys.exit(2),
        "long": lambda: "x" * 10**6, "record": lambda: {"a": [True, "\\ud800"]},
    }[how]()

async def pid(seconds: float = 0):
    """Wait.

    Args:
        seconds: The duration.
    """
    await asyncio.sleep(seconds)
    return os.getpid()
'''


@pytest.fixture
def running(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    (file := tmp_path / "own.py").write_text(SOURCE)

    @asynccontextmanager
    async def start(**limits):
        runner, before = ToolRunner(settings_of(f"{file}:act", f"{file}:pid", **limits)), servers()

        async def call(name, **arguments):
            result = await runner.run(ToolCall(name, json.dumps(arguments)))
            return result.status, result.output

        try:
            await runner.start()
            yield call
        finally:
            runner.stop()
        assert servers() <= before

    return start


def pids(folder, how):
    return [int(path.name.partition("-")[2]) for path in folder.glob(f"{how}-*")]


def test_failures_become_results_and_no_call_is_repeated(running, tmp_path, caplog):
    async def scenario():
        async with running(max_output_characters=60) as call:
            assert await call("act", how="other") == ("error", "Error: KeyError: 'other'")
            assert await call("act", how="again") == ("error", "Error: KeyError: 'again'")
            assert await call("act", how="exit") == ("error", "Error: SystemExit: 2")
            assert await call("act", how="crash") == ("error", "Error: the tool's process ended without a result.")
            assert await call("act", how="long") == ("ok", "x" * 48 + "[output cut]")
            assert await call("act", how="record") == ("ok", '{"a": [true, "?"]}')
            wrong = await asyncio.gather(call("os"), call("act"), call("pid", other=1), call("pid", seconds="soon"))
            assert [status for status, _ in wrong] == ["malformed"] * 4
        with pytest.raises(RolloutError, match="has stopped"):
            await call("pid")

    asyncio.run(scenario())
    assert len(pids(tmp_path, "crash")) == 1
    kinds = [text.partition(".")[0].removeprefix("The tool act ") for text in caplog.messages]
    assert kinds == ["raised KeyError", "raised SystemExit", "crashed"]
    assert re.search(r'(?s)"how": "other".*Traceback.*own.py", line \d+, in act.*KeyError', caplog.messages[0])


def test_null_is_accepted_only_where_the_default_is_none(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    (file := tmp_path / "nullable.py").write_text("def find(limit: int = None, page: int = 1): return limit")
    given = ('{"limit": null}', '{"limit": "many"}', '{"page": null}')
    assert [execute(f"{file}:find", one, 99).status for one in given] == ["ok", "malformed", "malformed"]


@pytest.mark.slow
def test_blocked_calls_delay_no_other_and_die_when_cancelled(running, tmp_path):
    async def scenario():
        async with running(max_concurrent=17, timeout_seconds=1000) as call:
            blocked = [asyncio.ensure_future(call("act", how="hang")) for _ in range(16)]
            while len(pids(tmp_path, "hang")) < 16:
                await asyncio.sleep(0.01)
            [(status, _)] = set(await asyncio.gather(*(call("pid") for _ in range(20))))  # One process is left.
            assert status == "ok" and all(task.cancel() for task in blocked)
            assert {status for status, _ in await asyncio.gather(*(call("pid") for _ in range(20)))} == {"ok"}
            assert left_after(pids(tmp_path, "hang"), 30) == []

    asyncio.run(scenario())


def test_timeout_kills_the_call_and_excludes_the_wait_in_the_queue(running, tmp_path, caplog):
    async def scenario():
        async with running(max_concurrent=1, timeout_seconds=1.5) as call:
            late, queued = await asyncio.gather(call("act", how="hang"), call("pid"))
            assert (late[0], queued[0]) == ("timed_out", "ok") and left_after(pids(tmp_path, "hang")) == []
            assert "The tool act timed out" in caplog.text

    asyncio.run(scenario())


def test_dead_server_is_replaced_and_a_failed_start_names_the_tool(running, tmp_path):
    async def scenario():
        before = servers()
        async with running(max_concurrent=1) as call:
            [server], (_, worker) = servers() - before, await call("pid")
            os.kill(server, signal.SIGKILL)
            assert left_after([int(worker)], 30) == [] and (await call("pid"))[0] == "ok"
        (tmp_path / "own.py").unlink()
        with pytest.raises(ResourceError, match=r"can import .*own\.py:act"):
            await running().__aenter__()

    asyncio.run(scenario())
