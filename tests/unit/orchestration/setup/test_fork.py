"""Tests what a fork inherits from its parent, and what it may change."""

from __future__ import annotations

import errno
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.configs.sections import changed
from quorum.errors import ConfigError, DataError
from quorum.orchestration.driver.pilot import is_pilot_due
from quorum.orchestration.planning.disk import remaining_need
from quorum.orchestration.records.checkpoint import checkpoint_steps, latest_checkpoint, roll_back_checkpoints
from quorum.orchestration.records.checkpoint_files import has_all_files
from quorum.orchestration.records.fork_record import read_fork
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.orchestration.records.guard_record import GuardRecord, Intervention
from quorum.orchestration.records.jsonl import append_rows, read_rows
from quorum.orchestration.records.remote_copy import RemoteCopy
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from quorum.orchestration.records.store import Store
from quorum.orchestration.records.stretches import read_stretches
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.resume.fork import plan_fork
from quorum.types import Role
from tests.support.builders import make_completion, make_group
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
        assert questions(run.checked.evaluation) > held_out and len(run.checked.evaluation.prompts) == 40
        assert len(run.checked.train.prompts) == 400 - 40 and not questions(run.checked.train) & held_out
        assert run.config.run.num_steps == 4 + 90
    assert checkpoint_steps(NEW) == [4] and is_pilot_due(run.config)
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


@pytest.mark.parametrize("num_digits", [32, 20], ids=["today", "0.10"])
def test_questions_that_an_ancestor_trained_on_are_never_held_out(parent, num_digits):
    trained = [replace(one, question_hash=one.question_hash[:num_digits]) for one in parent.checked.train.prompts]
    groups = [make_group([make_completion(0, [5])], group_id=at, prompt=one) for at, one in enumerate(trained)]
    groups = [replace(group, question_hash=one.question_hash) for group, one in zip(groups, trained, strict=True)]
    GroupLogWriter(str(RUN), 0).close_step(0, 0, Role.TRAIN, [StepRecord(one.key, None) for one in groups], *groups)
    write_prompts(Path("q.jsonl"), range(1000, 1200))
    begin(None, "run.dir=new", "data.train.0.path=q.jsonl", resume=CHECKPOINT)
    checkpoint = "new/checkpoints/step-000004"

    run = check_run(None, ["run.dir=third", "data.train=[{path: p.jsonl, seed: 1}]"], checkpoint)
    assert questions(run.checked.evaluation) == questions(parent.checked.evaluation) and not run.checked.num_shared
    run = check_run(None, ["run.dir=third", "evaluation.data=[{path: p.jsonl}]"], checkpoint)
    assert run.checked.num_shared == 270 and run.config.checkpoint.best_metric == "eval/health"


def test_copy_of_the_parents_file_is_no_other_data():
    write_prompts(Path("copy/p.jsonl"), range(300))
    begin(None, "run.dir=new", "data.train.0.path=copy/p.jsonl", resume=CHECKPOINT)
    assert not read_stretches(NEW) and checkpoint_steps(NEW) == [2, 4]


@pytest.mark.parametrize(
    ("source", "words", "resume"),
    [(None, [], RUN), (None, ["run.dir=new"], CHECKPOINT), ("run/config.yaml", ["run.dir=new", "run.copy_to="], None)],
    ids=["resume", "fork", "new run"],
)
def test_tiny_evaluation_file_joins_the_held_out_part(source, words, resume):
    write_prompts(Path("tiny.jsonl"), range(400, 403))
    run = check_run(source, [*words, "evaluation.data.0.path=tiny.jsonl"], resume)
    assert len(run.checked.evaluation.prompts) == 3 + 30 and not run.checked.num_shared
    assert run.config.selects_model and run.config.guard.on_alarm == ("stop",)


def test_live_parent_keeps_the_checkpoint_until_the_fork_exists():
    run = check_run(None, ["run.dir=new"], CHECKPOINT)
    save(checkpoints(RUN, keep=1), 8)
    run.fork.create(NEW.absolute())
    assert checkpoint_steps(NEW) == [2, 4] and has_all_files(latest_checkpoint(NEW)[0])
    save(checkpoints(RUN, keep=1), 10)
    assert checkpoint_steps(RUN) == [10]


@pytest.mark.parametrize("exists", [False, True])
def test_fork_whose_checkpoint_is_rolled_back_creates_no_run(exists):
    if exists:
        NEW.mkdir()
    files = plan_fork(RUN.absolute(), CHECKPOINT, [])
    roll_back_checkpoints(RUN, 2, branch=1)
    before = set(Path().rglob("*"))
    with pytest.raises(DataError, match="has discarded step-000004"):
        files.create(NEW.absolute())
    assert set(Path().rglob("*")) == before


def test_fork_removes_the_files_of_an_attempt_whose_machine_failed():
    left = Path(".new.forked.tmp.0123abcd/checkpoints")
    left.mkdir(parents=True)
    plan_fork(RUN.absolute(), CHECKPOINT, []).create(NEW.absolute())
    assert not list(Path().glob(".new*"))


@pytest.mark.parametrize("is_copied", [False, True])
def test_disk_check_counts_what_the_fork_shares_and_copies(parent, monkeypatch, is_copied):
    def refuse_link(source, target):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    if is_copied:
        monkeypatch.setattr("os.link", refuse_link)
    files = plan_fork(RUN.absolute(), CHECKPOINT, [])
    values = {"checkpoint.keep": 2, "checkpoint.keep_best": 0, "checkpoint.every_steps": 2, "run.copy_to": ""}

    def need_of(path):
        return remaining_need(changed(parent.config, values | {"run.dir": str(path)}), parent.checked.model)

    with files.trial(NEW.absolute()) as trial:
        before = need_of(trial)
    files.create(NEW.absolute())
    inherited = sum(file.stat().st_size for file in NEW.glob("checkpoints/step-*/**/*") if file.is_file())
    assert before.inherited == inherited * is_copied
    for need in (before, need_of(NEW)):  # A copied starting point stays beside the two latest checkpoints.
        assert (need.num_checkpoints, need.num_stored) == ((4, 2) if is_copied else (3, 0))


def test_moved_directory_is_refused_until_its_store_is_named(parent):
    url = parent.config.run.copy_to
    RemoteCopy(RUN, Store(url)).copy()
    moved = RUN.rename("moved")
    with pytest.raises(ConfigError, match="To take over the store"):
        check_run(None, [], moved)
    assert check_run(None, [f"run.copy_to={url}"], moved).config.run.copy_to == url
    assert check_run(None, [f"run.dir={moved}"], url).config.run.copy_to == url
