"""A resume changes a run's settings, with the real Ray, vLLM and DeepSpeed."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import time
from collections import Counter
from pathlib import Path

import pytest

from quorum.orchestration.guard.selection import Candidates
from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.jsonl import read_ledger, read_rows
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.setup.checked_run import check_run
from quorum.types import Role
from tests.support.integration.run_helpers import RUN_SECONDS, finish, history, quorum, start, wait_for_ledger

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1500)]

SMALL = (
    "demo",
    "rollout.num_samplers=1",
    "rollout.prompts_per_step=8",
    "rollout.completions_per_prompt=8",
    "learner.num_ranks=1",
    "learner.warmup_steps=0",
    "evaluation.data.0.size=24",
    "evaluation.completions_per_prompt=4",
    "evaluation.every_steps=2",
    "checkpoint.every_steps=2",
    "checkpoint.keep=9",
    "report.tensorboard=false",
    "cluster.device=cpu",
)
ASYNC = ("rollout.max_off_policy_steps=1", "learner.importance.mode=truncate")
CHANGES = ("learner.learning_rate=3e-5", "rollout.prompts_per_step=6", "rollout.max_completion_tokens=20")
SENTENCES = (
    "From step 3 on, learner.learning_rate is 3e-05 instead of 0.0001.",
    "From step 5 on, rollout.prompts_per_step is 6 instead of 8.",
    "From step 7 on, rollout.max_completion_tokens is 20 instead of 24.",
)
READER = """
import re
from quorum.voting import EXTRACTORS, Entry

def mine(text, options=None):
    found = re.findall(r"boxed\\{{({pattern})", text)
    return found[-1] if found else None

EXTRACTORS["mine"] = Entry(mine)
"""


def train(*words: str, **options) -> str:
    done = quorum("train", *words, **options)
    assert done.code == 0, done.output[-4000:]
    return done.output


def train_and_kill(run: Path, num_groups: int, *words: str) -> None:
    """Kill the driver as soon as the ledger has `num_groups` rows."""
    process = start("train", *words)
    try:
        wait_for_ledger(run, num_groups, RUN_SECONDS)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        finish(process, time.monotonic())


def adam_state(run: Path, step: int) -> dict:
    [file] = (run / f"checkpoints/step-{step:06d}").rglob("*model_states.pt")
    return torch.load(file, weights_only=False)["optimizer"]["state"][0]


def check_three_changes(run: Path) -> None:
    reader, ledger = RunReader(run), read_ledger(run)
    assert [row.group_id for row in ledger] == list(range(56))
    checked = check_run(None, ["run.num_steps=99"], run)
    order = checked.checked.train.order(checked.config.run.seed, True)
    assert [row.prompt_id for row in ledger] == [order.prompt_at(index).prompt_id for index in range(56)]
    assert list(Counter(row.step for row in ledger).values()) == [8] * 4 + [6] * 4
    assert list(reader.series("learn/learning_rate").values()) == pytest.approx([1e-4] * 2 + [3e-5] * 6)

    rows = read_groups(run).select(["step", "completions"]).to_pylist()
    lengths = [(row["step"], len(one["token_ids"])) for row in rows for one in row["completions"]]
    assert max(length for step, length in lengths if step >= 6) <= 20
    assert reader.config.evaluation_completion_tokens == 24
    assert [row["step"] for row in reader.evaluations] == [0, 2, 4, 6, 8]

    decay = reader.config.learner.betas[1] ** 2
    for step in (2, 4, 6):
        before, after = adam_state(run, step), adam_state(run, step + 2)
        assert int(after["step"]) == step + 2
        assert before["exp_avg_sq"].sum() > 0
        assert (after["exp_avg_sq"] >= 0.999 * decay * before["exp_avg_sq"]).all()

    for name in ("run.log", "report.html", "model/README.md"):
        text = (run / name).read_text()
        assert [sentence for sentence in SENTENCES if sentence not in text] == [], name
    assert (run / "report.html").read_text().count('class="mark"') >= 3


def test_run_changes_its_rate_batch_and_limit_and_a_kill_changes_nothing(tmp_path: Path) -> None:
    run, killed = tmp_path / "run", tmp_path / "killed"
    train(*SMALL, f"run.dir={run}", "run.num_steps=2")
    train("--resume", str(run), CHANGES[0], "run.num_steps=4")
    shutil.copytree(run, killed)
    train("--resume", str(run), CHANGES[1], "run.num_steps=6")
    train("--resume", str(run), CHANGES[2], "run.num_steps=8")
    check_three_changes(run)

    # The first of these attempts trains a step with the old batch size, which the change must supersede.
    never = "checkpoint.every_steps=0"
    train_and_kill(killed, 48, "--resume", str(killed), "run.num_steps=40", never)
    train("--resume", str(killed), CHANGES[1], "run.num_steps=6")
    train_and_kill(killed, 50, "--resume", str(killed), CHANGES[2], "run.num_steps=40", never)
    train("--resume", str(killed), "run.num_steps=8")
    assert history(killed).weights == history(run).weights
    assert read_ledger(killed, range(8)) == read_ledger(run)

    for steps in ("2..4", "4..6", "6..8"):
        replayed = quorum("replay", str(run), "--steps", steps)
        assert replayed.code == 0 and "EQUAL" in replayed.output, replayed.output[-3000:]


def test_asynchronous_run_changes_after_kills_with_groups_in_flight(tmp_path: Path) -> None:
    run = tmp_path / "run"
    train(*SMALL, *ASYNC, f"run.dir={run}", "run.num_steps=2")
    for change, step, num_groups in zip(CHANGES, (2, 4, 6), (16, 32, 44), strict=True):
        train_and_kill(run, num_groups + 1, "--resume", str(run), "run.num_steps=40", "checkpoint.every_steps=0")
        assert list(run.glob("groups/step-*.running*.arrow"))
        train("--resume", str(run), change, f"run.num_steps={step + 2}")
    check_three_changes(run)


def test_corrected_extractor_gives_one_curve_and_other_sampling_starts_a_second(tmp_path: Path) -> None:
    run, reader_file = tmp_path / "run", tmp_path / "my_reader.py"
    env = {**os.environ, "PYTHONPATH": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1"}
    selecting = ("checkpoint.export=best", "checkpoint.keep_best=1", "checkpoint.best_metric=eval/average_accuracy")
    reader_file.write_text(READER.format(pattern=r"\d"))  # The fault: only the first digit is read.
    own = ("run.plugins=[my_reader]", "voting.extractor=mine", "learner.learning_rate=3e-3")
    train(*SMALL, *selecting, *own, f"run.dir={run}", "run.num_steps=4", env=env)
    wrong, stored = RunReader(run).evaluations, read_rows(run / "audit/eval.jsonl")
    texts = read_groups(run, role=Role.EVAL)["completions"].to_pylist()

    reader_file.write_text(READER.format(pattern=r"\d+"))
    train("--resume", str(run), "run.num_steps=6", env=env)
    reader = RunReader(run)
    assert [row["step"] for row in reader.evaluations] == [0, 2, 4, 6]
    assert reader.evaluations[0]["eval/average_accuracy"] > wrong[0]["eval/average_accuracy"] + 0.2
    assert min(row["incarnation"] for row in reader.evaluations) > 0
    assert read_groups(run, role=Role.EVAL)["completions"].to_pylist()[: len(texts)] == texts
    assert read_rows(run / "audit/eval.jsonl")[: len(stored)] == stored
    assert sorted(Candidates.of_run(run, reader.config).evaluations) == [0, 2, 4, 6]
    assert json.loads((run / "selection.json").read_text())["step"] == 0, "this rate ruins the model"
    assert reader.earlier_evaluations() == []

    train("--resume", str(run), "evaluation.temperature=0.5", "evaluation.every_steps=5", "run.num_steps=7", env=env)
    later = RunReader(run)
    assert [row["step"] for row in later.evaluations] == [0, 6, 7]
    assert later.evaluations[0]["eval/average_accuracy"] > later.evaluations[1]["eval/average_accuracy"]
    assert later.earlier_evaluations() == [reader.evaluations]
    assert list(later.series("eval/average_accuracy")) == list(later.audited_prompts) == [0, 6, 7]
    assert later.selection.candidates == [0, 6, 7]
    assert "as measured up to step 6" in (run / "report.html").read_text()


def test_refusal_of_another_lora_rank_gives_commands_that_work(tmp_path: Path) -> None:
    run = tmp_path / "my run"
    train(*SMALL, "evaluation.data=[]", "learner.lora.rank=4", f"run.dir={run}", "run.num_steps=1")
    refused = quorum("train", "--resume", str(run), "learner.lora.rank=8", "run.num_steps=2")
    assert refused.code == 2
    commands = [shlex.split(line) for line in refused.output.splitlines() if line.startswith("  quorum ")]
    assert [command[1] for command in commands] == ["export", "train"]
    for command in commands:
        done = quorum(*command[1:])
        assert done.code == 0, done.output[-3000:]
    new = tmp_path / "my run-new"
    assert RunReader(new).config.learner.lora.rank == 8
    assert [row.prompt_id for row in read_ledger(new)][:8] != [row.prompt_id for row in read_ledger(run)]
