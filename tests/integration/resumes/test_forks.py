"""Forks and time limits, with the real Ray, vLLM and DeepSpeed."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from quorum.orchestration.monitoring.account import read_account
from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.jsonl import read_ledger
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.setup.checked_run import check_run
from quorum.types import Role
from tests.integration.resumes.test_stretches import SMALL, adam_state, train
from tests.support.integration.run_helpers import history, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1500)]


def contents(*folders: Path) -> dict[Path, tuple[int, str]]:
    files = (file for folder in folders for file in folder.rglob("*") if file.is_file())
    return {file: (file.stat().st_mtime_ns, hashlib.sha256(file.read_bytes()).hexdigest()) for file in files}


def test_forks_continue_their_parent_and_leave_it_unchanged(tmp_path: Path) -> None:
    parent, same, other, store = (tmp_path / name for name in ("parent", "same", "other", "store"))
    train(*SMALL, f"run.dir={parent}", "run.num_steps=6", f"run.copy_to={store.as_uri()}")
    before, checkpoint = contents(parent, store), str(parent / "checkpoints/step-000002")

    own_store = tmp_path / "own-store"
    train("--resume", checkpoint, f"run.dir={same}", f"run.copy_to={own_store.as_uri()}")
    assert history(same) == history(parent)
    assert (own_store / "checkpoints/latest").read_text().strip() == "step-000006"
    accuracy = RunReader(parent).series("eval/average_accuracy")
    assert RunReader(same).series("eval/average_accuracy") == accuracy

    # With the seed of the held-out set, the first 24 generated problems are the parent's held-out questions.
    data = ("data.train.0.seed=1000000", "data.train.0.size=64")
    train("--resume", checkpoint, f"run.dir={other}", *data, "run.num_steps=4")
    trained, evaluated = (
        set(read_groups(other, role=role)["prompt_text"].to_pylist()) for role in (Role.TRAIN, Role.EVAL)
    )
    assert len(trained) == 16 and len(evaluated) == 24 and not trained & evaluated
    order = check_run(None, ["run.num_steps=9"], other).checked.train.order(0, True)
    assert [row.prompt_id for row in read_ledger(other)[16:]] == [order.prompt_at(at).prompt_id for at in range(16)]
    start, end = adam_state(parent, 2), adam_state(other, 4)
    decay = RunReader(other).config.learner.betas[1] ** 2
    assert int(end["step"]) == 4 and start["exp_avg_sq"].sum() > 0
    assert (end["exp_avg_sq"] >= 0.999 * decay * start["exp_avg_sq"]).all()
    own_accuracy = RunReader(other).series("eval/average_accuracy")
    assert [*own_accuracy] == [2, 4] and own_accuracy[2] == accuracy[2]
    for name in ("run.log", "report.html", "model/README.md"):
        text = (other / name).read_text()
        assert f"parent (run {RunReader(parent).info['run_id']}) after 2 steps" in text
        assert "the run trains on other prompts" in text
    assert contents(parent, store) == before


def test_time_limit_ends_a_run_that_can_then_continue(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    run = tmp_path / "run"
    words = ("run.num_steps=100000", "evaluation.every_steps=0", "checkpoint.every_steps=0")
    train(*SMALL, f"run.dir={run}", *words, f"run.max_hours={2 / 60}")
    reader, account = RunReader(run), read_account(run)
    assert [row["step"] for row in reader.evaluations] == [0, reader.steps_done]
    if account.seconds["start"] > 100:
        pytest.skip("This machine is too busy to start the workers well within the limit.")
    slack = max(reader.series("time/step_seconds").values()) + account.seconds["evaluation"] / 2
    assert 120 - slack <= account.total_seconds <= 120 + slack + account.seconds["other"], "`other` has Ray's shutdown"
    assert AutoModelForCausalLM.from_pretrained(run / "model").num_parameters() > 0
    assert "The time limit" in (run / "report.html").read_text()

    refused = quorum("train", "--resume", str(run))
    assert refused.code == 2 and "raise run.max_hours" in refused.output
    train("--resume", str(run), "run.max_hours=1", f"run.num_steps={reader.steps_done + 2}")
    assert RunReader(run).steps_done == reader.steps_done + 2
