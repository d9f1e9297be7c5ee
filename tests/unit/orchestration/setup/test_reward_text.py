"""Summaries and model cards name the source of a run's labels."""

import shutil
from types import SimpleNamespace

import pytest

from quorum.configs.load import dump_config, load_config
from quorum.orchestration.driver.export_model import write_model
from quorum.orchestration.setup.reward_text import describe_run


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ([], "without labels, by majority vote over its own answers"),
        (["voting.labels=ground_truth"], "on ground-truth answers (voting.labels=ground_truth)"),
        (["voting.labels={name: ground_truth, options: {share: 0.1, noise: 0.2}}"], "some prompts, of which 20% were"),
        (["voting.labels={name: table, options: {path: l.parquet}}"], "on the labels in l.parquet"),
        (["voting.labels={name: teacher, options: {model: big}}"], "on votes by big"),
        (["voting.labels=anchored"], "on votes by itself and a copy of itself"),
        (["voting.labels=mine"], "on the labels of voting.labels=mine"),
        (["voting.rule=random"], "as a control, with random rewards"),
        (["voting.rewards=[self_certainty]"], "with rewards from self_certainty"),
    ],
)
def test_description_follows_the_labels_and_rewards(tmp_path, words, expected):
    text = describe_run(tmp_path, load_config("demo", words))
    assert expected in text and ("without labels" in text) == (not words)


def test_model_card_of_a_run_on_ground_truth_says_so(tmp_path):
    config = load_config("demo", ["voting.labels=ground_truth", f"run.dir={tmp_path}"])
    (tmp_path / "config.yaml").write_text(dump_config(config))
    learner = SimpleNamespace(export=lambda folder: shutil.copytree(config.model.path, folder))
    write_model(learner, tmp_path, config, 1)
    card = (tmp_path / "model/README.md").read_text()
    assert "on ground-truth answers" in card and "without labels" not in card
