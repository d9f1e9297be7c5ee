"""The real driver trains on records, free text and class labels, with simulated samplers and learner ranks."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from quorum.api import train
from quorum.configs.load import load_config
from quorum.errors import Interrupted
from quorum.orchestration.guard.guard import rows_of_run
from quorum.orchestration.records.group_table import read_groups
from quorum.rollout.engines.fake import FakeOptions
from quorum.types import Role
from tests.simulation import gpu_node
from tests.simulation.settings import NO_GUARD, SMALL, node_of, overrides_for

pytestmark = [pytest.mark.slow, pytest.mark.stack, pytest.mark.timeout(400), pytest.mark.xdist_group("engine")]

RECORDS = tuple(f'{{"a": {a}, "b": {b}, "c": {c}}}' for a in range(3) for b in range(9) for c in range(9))


def run(folder: Path, monkeypatch, answers: tuple[str, ...], *settings: str, is_interrupted: bool = False) -> Path:
    """Train for four steps on samplers that choose among `answers`, and return the run directory."""
    folder.mkdir(exist_ok=True)
    monkeypatch.setattr(gpu_node, "FakeOptions", lambda **_: FakeOptions(answers=answers, seconds_per_group=0.05))
    node, signals = node_of(SMALL, "h100", 1), [signal.SIGTERM] * is_interrupted

    def interrupt(name, request=None, sampler=None):
        if signals and name == "generate" and request.key.role is Role.TRAIN and request.required_version == 1:
            os.kill(os.getpid(), signals.pop())

    node.on_event = interrupt
    small = ("rollout.prompts_per_step=4", "rollout.completions_per_prompt=5")
    words = [*overrides_for(folder, load_config("srt"), SMALL), *NO_GUARD, *small, *settings]
    if is_interrupted:
        with node.running(), pytest.raises(Interrupted):
            train("srt", words, live=False)
    with node.running():
        train(resume=folder / "run", live=False) if is_interrupted else train("srt", words, live=False)
    return folder / "run"


@pytest.mark.parametrize(("extractor", "rule"), [("json", "fields"), ("text", "consensus")])
def test_groups_without_a_majority_train_and_resume_exactly(tmp_path, monkeypatch, extractor, rule):
    settings = (f"voting.extractor={extractor}", f"voting.rule={rule}")
    plain = run(tmp_path / "plain", monkeypatch, RECORDS, *settings)
    resumed = run(tmp_path / "resumed", monkeypatch, RECORDS, *settings, is_interrupted=True)
    columns = ["step", "sizes", "similarities", "pseudo_label", "agreement", "rewards", "end_state"]
    rows = read_groups(plain).select(columns).to_pylist()
    assert rows == read_groups(resumed).select(columns).to_pylist()
    distinct = [row for row in rows if max(row["sizes"]) == 1]
    assert len(distinct) > 10 and {row["end_state"] for row in distinct} == {"trained"}
    assert all(len(set(row["rewards"])) > 1 and row["agreement"] > 1 / 5 for row in distinct)


def test_evaluations_of_class_labels_log_the_class_overlap(tmp_path, monkeypatch):
    extractor = "voting.extractor={name: label, options: {classes: [spam, ham]}}"
    path = run(tmp_path, monkeypatch, ("Spam.", "Label: spam"), extractor)
    overlaps = {step: row["eval/class_overlap"] for step, row in rows_of_run(path) if "eval/class_overlap" in row}
    assert overlaps == {0: 1.0, 2: 1.0, 4: 1.0}
