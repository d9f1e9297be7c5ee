"""Setup for all tests: run offline, run unit tests first, skip GPU tests without a GPU, and detect leaked processes."""

import atexit
import gc
import importlib.util
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest

from quorum.orchestration.cluster.diagnostics import detect_device
from quorum.rollout import cpu_platform, watchdog
from quorum.telemetry import RAY_START_ENVIRONMENT

# A run starts a dozen processes, so always cache bytecode, even if the environment disables it.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
os.environ.setdefault("HF_HUB_OFFLINE", "1")
os.environ["XDG_CONFIG_HOME"] = tempfile.mkdtemp(prefix="quorum-test-config-")
"""Keeps the trust approvals that tests give out of the developer's own configuration."""
atexit.register(shutil.rmtree, os.environ["XDG_CONFIG_HOME"], ignore_errors=True)
os.environ.update(RAY_START_ENVIRONMENT)
os.environ.setdefault("RAY_ENABLE_AUTO_CONNECT", "0")  # A Ray that starts implicitly would query cloud metadata.
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
# Tests share the cores, where a spinning OpenMP thread takes the CPU from the thread that it waits for.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")
if detect_device() == "cpu":  # vLLM chooses its platform once, possibly before a test starts an engine.
    os.environ[cpu_platform.SWITCH] = "1"
MARK = watchdog.new_mark("tests")
"""An environment marker that every process started by a test inherits."""
os.environ.update([MARK.split("=", 1), (watchdog.KEEP_ENVIRONMENT, "1")])

# Restore signals that may be ignored: SIGINT in a shell's background job, and SIGHUP under nohup.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# A busy machine must not fail a property, and the same source always gets the same examples.
_STEADY = hypothesis.settings(deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow], derandomize=True)
hypothesis.settings.register_profile("quick", _STEADY, max_examples=25)
hypothesis.settings.register_profile("thorough", _STEADY, max_examples=200)
hypothesis.settings.register_profile("random", _STEADY, max_examples=200, derandomize=False)
hypothesis.settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "quick"))

# Python's default of 700 objects makes the collector scan torch's modules and thousands of test cases too often.
gc.set_threshold(20_000, 3, 3)

pytest_plugins = ["tests.support.exclusive"]

_ORDER = ("unit", "contracts", "integration", "gpu")
_LONG_GROUPS = ("main", "engine", "jobs", "ray")
"""The `xdist_group` names that span several files, longest first."""
_GRACE_SECONDS = 15.0
"""The time that child processes get to exit after the last test."""


@pytest.fixture(scope="session")
def warm_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Provide the shared engine of `tests.support.integration.warm_engine`. Call its `renew` before use."""
    from tests.support.integration.warm_engine import WarmEngine

    made = WarmEngine.start(tmp_path_factory.mktemp("engine"))
    yield made
    made.stop()


_MODULE_MARKS = re.compile(r"^pytestmark = (\[.*?\]$|[^\[].*?$)", re.MULTILINE | re.DOTALL)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip importing files whose tests are all deselected. Importing Ray, vLLM and DeepSpeed is slow."""
    expression = config.option.markexpr
    is_conjunction = " or " not in expression and "(" not in expression
    if not is_conjunction or not collection_path.match("test_*.py"):
        return None
    terms = expression.split(" and ")
    text = collection_path.read_text(encoding="utf-8")
    if "stack" in terms and "mark.stack" not in text:
        return True
    module_marks = re.findall(r"mark\.(\w+)", " ".join(_MODULE_MARKS.findall(text)))
    if any(f"not {mark}" in terms for mark in module_marks):
        return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("xdist_group") is None:
            item.add_marker(pytest.mark.xdist_group(_group_of(item)))
    _sort(items)
    if any(item.get_closest_marker("gpu") for item in items) and detect_device() == "cpu":
        skip = pytest.mark.skip(reason="no CUDA device on this machine")
        for item in items:
            if item.get_closest_marker("gpu"):
                item.add_marker(skip)


def _group_of(item: pytest.Item) -> str:
    """Return the name of the tests that one worker runs together under `--dist loadgroup`."""
    if "main_run" in item.fixturenames:
        return "main"
    if item.get_closest_marker("stack"):  # A separate group keeps these tests behind those without the stack.
        return f"{item.path.stem}-stack"
    return item.path.stem


def pytest_collection_finish() -> None:
    """Exempt the imported modules and the test cases from garbage collection, because they last the whole session."""
    gc.freeze()


class _FailurePrinter:
    """Prints each failure immediately, because pytest's own summary may be an hour away."""

    def __init__(self, terminal: pytest.TerminalReporter) -> None:
        self._terminal = terminal

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._terminal.write(f"\nFailure in {report.nodeid}:\n{report.longreprtext}\n", flush=True)


def pytest_sessionstart(session: pytest.Session) -> None:
    plugins = session.config.pluginmanager
    if plugins.has_plugin("dsession"):  # This process directs parallel workers.
        plugins.register(_FailurePrinter(plugins.get_plugin("terminalreporter")))


_ENVIRONMENT = pytest.StashKey[dict[str, str]]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, object, object]:
    """Restore the environment after each file, so that runs do not inherit the variables of an earlier engine.

    Ray's variables are kept, because the shared cluster outlives a file.
    """
    if _ENVIRONMENT not in item.session.stash:
        item.session.stash[_ENVIRONMENT] = dict(os.environ)
    result = yield
    if nextitem is not None and nextitem.path != item.path:
        original = item.session.stash[_ENVIRONMENT]
        for name in os.environ.keys() - original.keys():
            if not name.startswith("RAY_"):
                del os.environ[name]
        os.environ.update(original)
    return result


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Limit torch to one thread, and stop the shared Ray cluster before a test that may start its own.

    The test models are too small for more threads, and idle threads would spin and slow down other workers.
    """
    # An engine in this process sets the variable. Runs that inherited it would start their samplers without a host.
    os.environ.pop("VLLM_WORKER_MULTIPROC_METHOD", None)
    if (torch := sys.modules.get("torch")) is not None:
        torch.set_num_threads(1)
    if not hasattr(item.getparent(pytest.Module).obj, "local_ray"):
        _end_ray()


def _end_ray() -> None:
    if (kept := sys.modules.get("tests.support.integration.local_ray")) is not None:
        kept.end()


def _sort(items: list[pytest.Item]) -> None:
    """Sort tests so that parallel workers finish together.

    Tests without the stack come first, while their process is still clean. The long groups follow, then the other
    files. Files are ordered by kind, and within a kind by their longest time limit.
    """
    seconds: dict[Path, float] = {}
    for item in items:
        limit = item.get_closest_marker("timeout")
        seconds[item.path] = max(seconds.get(item.path, 0.0), 0.0 if limit is None else limit.args[0])
    kinds = {path: next((i for i, kind in enumerate(_ORDER) if f"tests/{kind}/" in str(path)), 0) for path in seconds}

    def position(item: pytest.Item) -> tuple[bool, int, int, float]:
        group = item.get_closest_marker("xdist_group").args[0]
        rank = _LONG_GROUPS.index(group) if group in _LONG_GROUPS else len(_LONG_GROUPS)
        return item.get_closest_marker("stack") is not None, rank, kinds[item.path], -seconds[item.path]

    items.sort(key=position)


@pytest.fixture(scope="session", autouse=True)
def no_process_is_left() -> Iterator[None]:
    """Fail the session if a test leaked a child process, and kill each leaked process by its ID."""
    yield
    if (warm := sys.modules.get("quorum.voting.workers.pool")) is not None:
        warm.end_all()  # `vote` keeps its workers running for the next call.
    if (trl := sys.modules.get("trl.rewards.accuracy_rewards")) is not None and trl._grader._process is not None:
        trl._grader._process.kill()  # TRL keeps its grading process until Python exits.
    _end_ray()
    if importlib.util.find_spec("psutil") is None:
        return
    deadline = time.monotonic() + _GRACE_SECONDS
    while (left := _children()) and time.monotonic() < deadline:
        time.sleep(0.5)
    for pid in left:
        os.kill(pid, signal.SIGKILL)
    assert left == {}, f"processes left behind by tests: {left}"


def _children() -> dict[int, str]:
    """Return the command line of every live process that a test started, by process ID, including orphans."""
    import psutil

    found = {}
    for pid in watchdog.marked(MARK):
        try:
            child = psutil.Process(pid)
            command = " ".join(child.cmdline())
            # The fork server's children have the same command line.
            is_server = "forkserver" in command and child.ppid() == os.getpid()
            if child.status() != psutil.STATUS_ZOMBIE and not is_server and "resource_tracker" not in command:
                found[pid] = command[:120]
        except psutil.NoSuchProcess:
            continue
    return found
