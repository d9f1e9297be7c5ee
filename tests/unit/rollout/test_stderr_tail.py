import os
import subprocess
import sys
import textwrap

import pytest

from quorum.errors import FailureKind
from quorum.rollout.engines.vllm import cause_of_failure, last_error_line


def test_root_cause_is_preferred_to_wrapper_errors() -> None:
    lines = [
        "INFO loading",
        "(Worker pid=7) ERROR 11-24 04:00:00 [core.py:3] ValueError: No available memory for the cache blocks.",
        "Traceback (most recent call last):",
        "RuntimeError: Engine core initialization failed. See root cause above. Failed core proc(s): {}",
    ]
    assert last_error_line(lines) == "ValueError: No available memory for the cache blocks."


def test_wrapper_error_is_the_fallback_and_other_lines_are_ignored() -> None:
    dead = "EngineDeadError: EngineCore encountered an issue. See stack trace (above) for the root cause."
    assert last_error_line(["RuntimeError: head_dim=24", dead]) == "RuntimeError: head_dim=24"
    assert last_error_line(["RuntimeError: Engine core initialization failed."]) is not None
    assert last_error_line(["all is well", "Error rate: 3"]) is None
    assert last_error_line([]) is None


WRAPPER = "RuntimeError: Engine core initialization failed. See root cause above."


@pytest.mark.parametrize(
    ("lines", "cause", "expected"),
    [
        (["(Worker) ERROR RuntimeError: CUDA error: misaligned address", WRAPPER], "misaligned address", "DEVICE"),
        (['File "/env/vllm/compilation/backends.py", line 5, in run', "KeyError: 'op'", WRAPPER], "KeyError", "DEVICE"),
        (["Fatal Python error: Segmentation fault", WRAPPER], "Segmentation fault", "DEVICE"),
        (['File "/env/vllm/config/model.py", line 5, in check', "ValueError: head_dim", WRAPPER], "head_dim", "OTHER"),
        (["DistBackendError: NCCL error", "Last error:", "connect: No route to host", WRAPPER], "No route", "OTHER"),
        ([WRAPPER], "Engine core initialization failed", "KILLED"),
        ([], "it logged no error", "KILLED"),
    ],
)
def test_cause_of_failure_is_classified(lines, cause, expected):
    found, kind = cause_of_failure(lines, "it logged no error")
    assert cause in found and kind is FailureKind[expected]


def test_child_output_is_captured_and_forwarded_and_stdout_is_restored(tmp_path: object) -> None:
    script = textwrap.dedent(
        """
        import subprocess, sys, time
        from quorum.rollout.engines.vllm import last_error_line, overheard
        lines = []
        with overheard(lines):
            subprocess.run([sys.executable, "-c", "raise ValueError('no room')"], timeout=60)
            deadline = time.monotonic() + 10
            while (line := last_error_line(list(lines))) is None and time.monotonic() < deadline:
                time.sleep(0.01)
        print("found:", line)
        """
    )
    root = os.path.dirname(os.path.dirname(os.path.dirname(os.path.dirname(__file__))))
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, cwd=root)
    assert done.stdout == "found: ValueError: no room\n"
    assert "ValueError: no room" in done.stderr
