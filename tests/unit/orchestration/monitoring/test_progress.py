"""Tests of progress lines and of the time left, with an injected clock."""

from __future__ import annotations

import io
import json
import queue
import time
from types import SimpleNamespace

import pytest

from quorum.cli.submit import _print_progress
from quorum.configs.load import load_config
from quorum.configs.run_sections import OPEN_END
from quorum.configs.sections import changed
from quorum.experiments.job_progress import JobsTask
from quorum.learner.rank import Progress, Rank
from quorum.learner.rank_group import LearnerRanks, _micro_batch_costs
from quorum.orchestration.monitoring.display import Display
from quorum.orchestration.monitoring.time_left import TrainingTask
from quorum.orchestration.records.progress_file import RunProgress, read_progress
from quorum.utils.progress import Heartbeat, Task, describe_tasks, track
from tests.support.builders import run_config

CONFIG = run_config(run={"num_steps": 100}, checkpoint={"every_steps": 50})
CONFIG = CONFIG.model_copy(update={"evaluation": CONFIG.evaluation.model_copy(update={"every_steps": 10})})


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr("time.monotonic", lambda: clock.now)
    monkeypatch.setattr("quorum.utils.progress.TICK_SECONDS", 3600)
    return clock


def wait(clock, seconds, *heartbeats):
    for _ in range(seconds):
        clock.now += 1
        for heartbeat in heartbeats:
            heartbeat.tick()


def step(rollout=40.0, learn=60.0, skipped=0.0, **pauses):
    times = {f"time/{name}_seconds": value for name, value in dict(pauses, step=rollout + learn, learn=learn).items()}
    return times | {"learn/num_tokens": 1000.0, "learn/skipped_token_share": skipped}


@pytest.mark.parametrize(
    ("first", "second", "usual_seconds"),
    [
        (step(), step(), 100),
        (step(rollout=200, learn=300), step(), 100),
        (step(learn=120), step(learn=6, skipped=0.9), 73),
        (step(), step(learn=0, skipped=1), 70),
    ],
    ids=["steady", "warm-up", "most groups skipped", "no update"],
)
def test_two_steps_predict_the_run(clock, first, second, usual_seconds):
    task = TrainingTask(CONFIG)
    assert task.seconds_left() is None
    task.finish_step(1, first | {"time/evaluation_seconds": 300})
    task.finish_step(2, second)
    assert task.seconds_left() == pytest.approx(98 * usual_seconds + 10 * 300, rel=0.05)


def test_evaluations_take_longer_once_completions_grow(clock):
    task = TrainingTask(CONFIG)
    task.finish_step(1, step(evaluation=300) | {"rollout/completion_tokens_mean": 30})
    for steps_done in (98, 99, 100):
        task.finish_step(steps_done, step() | {"rollout/completion_tokens_mean": 90})
    assert task.seconds_left() == 900


def test_time_left_counts_down_through_evaluations_and_checkpoints(clock):
    task = TrainingTask(CONFIG)
    task.finish_step(50, step(evaluation=300, save=20))
    assert task.seconds_left() == 5000 + 6 * 300 + 3 * 20
    clock.now += 10_000
    assert task.seconds_left() == 4900 + 5 * 300 + 2 * 20, "a late step does not shorten the later ones"
    task.finish_step(100, step())
    assert task.seconds_left() == 300 + 2 * 20


@pytest.mark.parametrize("slowdown", [1, 3])
def test_resume_ignores_reused_work_and_follows_new_hardware(clock, slowdown):
    task = TrainingTask(CONFIG)
    task.restore([step(evaluation=300), *[step()] * 19])
    task.begin_attempt(20)
    task.finish_step(21, step(rollout=0, learn=200, evaluation=1))
    task.finish_step(22, step(40 * slowdown, 60 * slowdown))
    assert task.seconds_left() == pytest.approx(7800 * slowdown + 8 * 300, rel=0.05)


def test_steps_that_reuse_saved_completions_do_not_shorten_the_estimate(clock):
    task = TrainingTask(CONFIG)
    task.restore([step(evaluation=300), *[step()] * 19])
    task.begin_attempt(20)
    for steps_done in (21, 22, 23):
        task.finish_step(steps_done, step(rollout=0) | {"rollout/num_recovered": 8})
    assert task.seconds_left() == pytest.approx(7700 + 8 * 300, rel=0.01)


def test_reused_baseline_does_not_time_the_later_evaluations(clock):
    sizes = {"rollout.prompts_per_step": 8, "rollout.completions_per_prompt": 8, "evaluation.completions_per_prompt": 4}
    task = TrainingTask(changed(CONFIG, {"run.baseline_dir": "../base", **sizes}))
    task.begin_attempt(0, num_evaluation_prompts=160)
    task.finish_step(1, step(rollout=40, evaluation=2))
    assert task.seconds_left() == 9900 + 10 * 400
    task.finish_step(11, step(evaluation=300))
    assert task.seconds_left() == 8900 + 9 * 300


def test_jobs_count_the_first_evaluation_once_per_run(clock, tmp_path):
    """Each run takes 100 steps of 100 s and 11 evaluations of 1,000 s."""
    jobs = JobsTask([100, 100])
    with Display(CONFIG, tmp_path, stream=io.StringIO()) as display:
        display.begin_attempt(0)
        clock.now = 1100
        display.step(0, step(evaluation=1000))
        display.tick()
        jobs.observe(0, 100, read_progress(tmp_path), 1100)
    jobs.observe(0, 100, read_progress(tmp_path), 1100)  # The file is missing while a driver restarts.
    assert (jobs.done, jobs.seconds_left()) == (1, pytest.approx(2 * 21_000 - 1100))
    clock.now = 21_000
    jobs.finish(0)
    assert (jobs.done, jobs.seconds_left()) == (100, 21_000)


def test_failed_job_does_not_count_as_progress(clock):
    jobs = JobsTask([8, 8, 8])
    jobs.cancel(0)
    assert jobs.describe() == "0/16 steps of all runs"
    clock.now = 200
    jobs.observe(1, 8, RunProgress(steps_done=2, seconds_left=600), 200)
    jobs.cancel(1)
    assert (jobs.done, jobs.total, jobs.seconds_left()) == (2, 10, pytest.approx(800))


def test_slow_phase_of_a_resumed_run_is_shown_everywhere(clock, tmp_path, capsys):
    (tmp_path / "metrics.jsonl").write_text(json.dumps({"step": 0, "branch": 0, "incarnation": 0, **step()}) + "\n")
    stream, said = io.StringIO(), []
    line = "learn step 1 (30 s); 1/4 micro-batches, about 60 s left; 1/100 steps, about 2 h 44 min left"
    with Heartbeat(said.append) as outer, Display(CONFIG, tmp_path, stream=stream) as display:
        display.begin_attempt(1)
        display.phase("learn", "step 1")
        with Task(4, "micro-batches") as task:
            wait(clock, 20, outer, display)
            task.update(1)
            wait(clock, 10, outer, display)
        for run, log in ((tmp_path, ""), (tmp_path / "elsewhere", stream.getvalue() + "[00:31] alarm\n")):
            job = SimpleNamespace(name="a", id=log, run=run, is_live=True, node="n")
            _print_progress(SimpleNamespace(log=str), [job])
            assert capsys.readouterr().out == f"Run a: {line}\n"
    assert stream.getvalue().splitlines()[2:] == [f"[00:30] {line}"] and not said
    assert line in (tmp_path / "run.log").read_text() and not read_progress(tmp_path).text


@pytest.mark.parametrize("live", [False, True])
def test_fast_steps_show_the_time_left_without_extra_lines(clock, tmp_path, live):
    from rich.console import Console

    stream = io.StringIO()
    with Display(CONFIG, tmp_path, stream=stream, live=live) as display:
        display.begin_attempt(0)
        for number in range(20):
            wait(clock, 2, display)
            display.step(number, step(1, 1))
        assert stream.getvalue().count("\n") == (0 if live else 20)
        if live:
            Console(file=stream, width=80).print(display._render())
    assert "about 160 s left" in stream.getvalue()


def test_heartbeat_prints_while_the_caller_blocks(clock, monkeypatch):
    monkeypatch.setattr("quorum.utils.progress.TICK_SECONDS", 0.001)
    lines = queue.Queue()
    with Heartbeat(lines.put):
        clock.now = 10
        assert lines.get(timeout=30) == "running for 00:10"


def test_first_item_predicts_the_others_and_an_error_closes_the_task(clock):
    with pytest.raises(KeyError):
        for _ in track([1, 3], "runs", float):
            with Task(2, "steps") as inner:
                clock.now += 10
                inner.update(1)
                assert describe_tasks() == ["1/2 steps, about 10 s left", "0/2 runs, about 70 s left"]
                raise KeyError
    assert not describe_tasks()


def test_update_counts_this_steps_micro_batches_by_their_cost(clock, monkeypatch):
    rank, learner = Rank.__new__(Rank), LearnerRanks(CONFIG, [], "cpu")
    rank._progress, rank._is_starting = Progress(50, "step", 9), False
    monkeypatch.setattr(learner, "progress", lambda: [rank.progress(), None])
    plan = SimpleNamespace(updates=[SimpleNamespace(row_tokens=(8, 8), num_without_gradient=1)], num_epochs=1)
    task = Task(2, "micro-batches")
    rank._report("fetching")
    rank._report("update")
    clock.now += 10
    learner._count_micro_batches(task, _micro_batch_costs(plan, CONFIG))
    assert task.describe() == "1/2 micro-batches, about 30 s left"


def test_a_run_never_has_less_time_left_than_its_current_phase(clock):
    with TrainingTask(CONFIG) as run, Task(10, "completions") as phase:
        run.finish_step(100, step(evaluation=150))
        clock.now += 100
        assert run.seconds_left() == 50
        phase.update(1)
        assert run.seconds_left() == pytest.approx(900)
        phase.is_upper_bound = True
        assert describe_tasks() == ["1/10 completions", "100/100 steps, about 50 s left"]
        phase.update(1, share=0.5)
        assert describe_tasks() == ["1/10 completions, up to 100 s left", "100/100 steps, about 100 s left"]


def test_the_pilots_estimate_holds_until_a_step_is_timed(clock):
    task = TrainingTask(CONFIG)
    task.expect(step_seconds=10, evaluation_seconds=50)
    assert task.seconds_left() == 1000 + 11 * 50
    task.finish_step(1, step(evaluation=300))
    assert task.seconds_left() == 9900 + 10 * 300


def test_run_that_only_hours_end_shows_no_total_and_its_share_of_the_time():
    task = TrainingTask(load_config("demo", ["run.max_hours=2", f"run.num_steps={OPEN_END}"]))
    task.ends_by = time.monotonic() + 1800
    task.begin_attempt(72)
    assert task.describe() == "72 steps"
    assert task.share_of_limits() == pytest.approx(0.75, abs=0.01)
