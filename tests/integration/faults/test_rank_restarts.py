"""Complete runs in which a learner rank dies or runs out of memory."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.support.integration.exact_runs import arguments, environment
from tests.support.integration.run_helpers import RUN_SECONDS, Finished, finish, quorum, start

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]


def test_out_of_memory_recomputes_then_halves_the_micro_batch_and_a_resume_keeps_it(tmp_path: Path) -> None:
    run, env = tmp_path / "memory", environment(tmp_path / "small")
    log = run / "run.log"
    process, began = start(*arguments(run), env=env), time.monotonic()
    for number, remedy in enumerate(["gradient_checkpointing=full", "max_tokens_per_micro_batch=1024"]):
        (tmp_path / "small" / f"oom{number}").touch()
        while not log.exists() or f"{remedy}, because" not in log.read_text():
            assert process.poll() is None and time.monotonic() - began < RUN_SECONDS, finish(process, began, 1).output
            time.sleep(0.1)
    (tmp_path / "small" / "oom2").touch()
    done = finish(process, began)
    assert done.code == 5, done.output[-3000:]
    assert "max_tokens_per_micro_batch=1024, because" in done.output and "(restart 2 of at most 3)" in done.output
    assert "The micro-batch budget was already halved, to 1024 tokens. Lower learner.max_tokens" in error_of(done)
    earlier = log.read_text()
    resumed = quorum("train", "--resume", str(run), env=env)
    assert resumed.code == 0, resumed.output[-3000:]
    assert "=1024, because the learner ran out of memory with the value 2048" in log.read_text().removeprefix(earlier)


def test_without_restarts_a_dead_rank_ends_the_run_and_is_named(tmp_path: Path) -> None:
    env = environment(tmp_path / "strict")
    (tmp_path / "strict" / "die").write_text("0")
    done = quorum(*arguments(tmp_path / "none", "learner.max_restarts=0"), env=env)
    assert done.code == 5, done.output[-3000:]
    assert "learner rank " in error_of(done) and "The learner has no restarts left" in error_of(done)


def error_of(done: Finished) -> str:
    [line] = [line for line in done.output.splitlines() if line.startswith("quorum: error:")]
    return line
