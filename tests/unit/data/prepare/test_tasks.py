"""The small generated tasks: held-out prompts, and answers that the presets' extractors read."""

import json

import pytest

from quorum import vote
from quorum.data.prepare.tasks import is_grounded, write_tasks
from quorum.orchestration.config_loader import load_run_config

TASKS = ["records", "sentiment", "queries", "calculator"]


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    directory = tmp_path_factory.mktemp("project")
    write_tasks(directory / "runs" / "tasks")
    return directory


def rows_of(project, task, split):
    return [json.loads(line) for line in (project / "runs/tasks" / task / f"{split}.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("task", TASKS)
def test_training_prompts_have_no_answers_and_test_prompts_are_held_out(project, task):
    train, test = rows_of(project, task, "train"), rows_of(project, task, "test")
    assert {key for row in train for key in row} == {"prompt"}
    assert (len(train), len(test)) == (256, 200)
    assert len({row["prompt"] for row in train + test}) == 456


@pytest.mark.slow
@pytest.mark.parametrize("task", TASKS)
def test_every_reference_casts_a_vote_under_the_settings_of_its_preset(project, task, monkeypatch):
    monkeypatch.chdir(project)
    voting = load_run_config(f"tasks/{task}").voting
    groups = [[row["answer"]] * 2 for row in rows_of(project, task, "test")]
    results = vote(groups, extractor=voting.extractor, equivalence=voting.equivalence)
    assert [result.agreement for result in results] == [1.0] * 200


def test_no_held_out_product_occurs_in_training_in_either_order(project):
    train, test = (
        {frozenset(row["prompt"].split()[-2].split("*")) for row in rows_of(project, "calculator", split)}
        for split in ("train", "test")
    )
    assert len(test) == 200 and not train & test


def test_verifier_rejects_invented_values_but_not_the_wrong_person():
    prompt = "Ben's friend Nora is a cook from Osaka who recently turned 31."
    records = [{"name": name, "age": age, "city": "Osaka"} for name, age in [("Nora", 31), ("Ben", 31), ("Nora", 3)]]
    texts = [json.dumps(record) for record in records]
    [result] = vote([[texts[0], texts[2], texts[2]]], extractor="json", verifier=is_grounded, prompts=[prompt])
    assert result.rewards.tolist() == [1, 0, 0]
    assert is_grounded([prompt] * 3, texts, texts) == [1, 1, 0]
