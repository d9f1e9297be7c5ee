"""Tests what a fork inherits from its parent, and what it may change."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from quorum.errors import ConfigError, DataError
from quorum.orchestration.records.checkpoint import checkpoint_steps, latest_checkpoint
from quorum.orchestration.records.fork_record import read_fork
from quorum.orchestration.records.guard_record import GuardRecord, Intervention
from quorum.orchestration.records.jsonl import append_rows, read_rows
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from quorum.orchestration.records.stretches import read_stretches
from quorum.orchestration.setup.checked_run import check_run
from tests.support.checkpoints import checkpoints, save, state
from tests.support.started_runs import MODEL, begin, write_prompts

pytestmark = pytest.mark.slow

RUN, NEW = Path("run"), Path("new")
CHECKPOINT = "run/checkpoints/step-000004"


@pytest.fixture(autouse=True)
def parent(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_prompts(Path("p.jsonl"), range(300))
    words = [f"model.path={MODEL}", "data.train.0.path=p.jsonl", "run.dir=run", "rollout.prompts_per_step=4"]
    run = begin(None, *words, f"run.copy_to={(tmp_path / 'store').as_uri()}")
    for step in (2, 4, 6):
        save(checkpoints(RUN, keep=9), step)
    return run


def questions(prompts):
    return set(prompts.column("question_hash"))


def test_fork_inherits_the_history_and_the_settings_of_its_checkpoint():
    begin(None, "learner.learning_rate=1e-7", resume=RUN)
    rows = [{"step": step, "branch": 0, "incarnation": 0, "vote/agreement_mean": 0.5} for step in (3, 4)]
    rows += [{"step": step, "branch": 0, "incarnation": 0, "eval/agreement_mean": 0.5} for step in (4, 5)]
    append_rows(RUN / "metrics.jsonl", rows)
    for step in (4, 5):
        GuardRecord(RUN).add(Intervention(branch=0, step=step, kind="alarm", score=1, reason="", actions=("lower_lr",)))
    config = begin(None, "run.dir=new", resume=CHECKPOINT).config
    assert config.learner.learning_rate != 1e-7 and not read_stretches(NEW)
    assert not config.run.copy_to and read_info(NEW).run_id != read_info(RUN).run_id
    assert checkpoint_steps(NEW) == [2, 4] and latest_checkpoint(NEW)[1] == state(4)
    assert read_rows(NEW / "metrics.jsonl") == [rows[0], rows[2]]
    assert GuardRecord(NEW).factors(config.guard, 0, 99).learning_rate == 0.5
    assert begin(None, resume=NEW).config == stored_config(NEW)


def test_fork_takes_the_values_of_a_file_that_its_parent_read_after_the_checkpoint():
    file = Path("my.yaml")
    file.write_text(f"run: {{dir: run}}\nmodel: {{path: {MODEL}}}\nlearner: {{learning_rate: 1.0e-7}}\n")
    begin(file, resume=RUN)
    config = begin(file, "run.dir=new", resume=CHECKPOINT).config
    assert config.learner.learning_rate == 1e-7 and not config.run.copy_to


def test_fork_keeps_the_rollback_number_of_its_checkpoint():
    GuardRecord(RUN).add(Intervention(branch=0, step=7, kind="alarm", score=1, reason="", rollback_to=6))
    made = checkpoints(RUN, keep=9)
    made.save(replace(state(8), branch=1), {}, {})
    made.finish_pending()
    for step, branch in ((6, 0), (8, 1)):
        begin(None, f"run.dir=from-{step}", resume=f"run/checkpoints/step-{step:06d}")
        assert GuardRecord(Path(f"from-{step}")).branch == read_info(Path(f"from-{step}")).branch == branch


@pytest.mark.parametrize("name", ["q.jsonl", "v2/p.jsonl", "p.jsonl"])
def test_other_prompts_leave_out_the_parents_held_out_questions(parent, name):
    held_out = questions(parent.checked.evaluation)
    write_prompts(Path(name), range(400))
    words = ["run.dir=new", f"data.train.0.path={name}", "run.num_epochs=1"]
    for run in (begin(None, *words, resume=CHECKPOINT), begin(None, resume=NEW)):
        assert questions(run.checked.evaluation) == held_out
        assert len(run.checked.train.prompts) == 400 - 30 and not questions(run.checked.train) & held_out
        assert run.config.run.num_steps == 4 + 93
    assert read_fork(NEW).first_group_id == state(4).next_group_id
    write_prompts(Path("r.jsonl"), range(500))
    with pytest.raises(ConfigError, match="A fork keeps the optimizer"):
        begin(None, "data.train.0.path=r.jsonl", resume=NEW)
    words = ["run.dir=third", "data.train.0.path=r.jsonl", "evaluation.data=[]"]
    begin(None, *words, resume="new/checkpoints/step-000004")
    last = begin(None, "run.dir=fourth", "data.train=[{path: p.jsonl}]", resume="third/checkpoints/step-000004")
    assert not questions(last.checked.train) & held_out


@pytest.mark.parametrize(
    ("checkpoint", "words", "message"),
    [
        (CHECKPOINT, [], "needs its own directory"),
        (CHECKPOINT, ["run.dir=run"], "which a fork never changes"),
        (CHECKPOINT, ["run.dir=new", "run.seed=3"], "different values for run.seed"),
        (CHECKPOINT, ["run.dir=new", "run.num_steps=4"], "run has completed 4 steps"),
        ("run/checkpoints/step-000003", ["run.dir=new"], "Available steps: 2, 4, 6"),
        ("run", ["run.dir=new"], "--resume .*run/checkpoints/step-000006"),
    ],
)
def test_refused_fork_leaves_nothing_behind(checkpoint, words, message):
    before = set(Path().rglob("*"))
    with pytest.raises((ConfigError, DataError), match=message) as refusal:
        check_run(None, words, checkpoint)
    assert ".tmp" not in str(refusal.value) and set(Path().rglob("*")) == before
