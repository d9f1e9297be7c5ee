"""From a prompt file to a run with one command."""

from pathlib import Path

import pytest
import yaml

import quorum
from quorum.cli.main import run
from quorum.data.sources.rows import read_rows
from quorum.errors import DataError
from quorum.inputs.options import with_options
from quorum.offline import probe


@pytest.fixture(autouse=True)
def model(tmp_path, monkeypatch):
    path = Path(quorum.load_config("demo").model.path).absolute()
    monkeypatch.chdir(tmp_path)
    return str(path)


def configure(*overrides, config="stable"):
    return quorum.load_config(config, with_options(config, overrides, model="./m", data="p.csv", is_resumed=False))


def split(lines, *overrides):
    Path("p.csv").write_text("\n".join(lines))
    config = configure(*overrides)
    return [[int(row.key) for row in read_rows(one, None)] for one in (*config.data.train, *config.evaluation.data)]


def test_copies_of_a_question_stay_on_one_side():
    lines = ["task", *(text.format(i) for text in ("Add {} + 1", "add  {}+1") for i in range(50))]
    train, held_out = split(lines, "data.train.0.columns.prompt=task")
    assert sorted(train + held_out) == list(range(100)) and len(held_out) == 10
    assert {row % 50 for row in train}.isdisjoint(row % 50 for row in held_out)


def test_split_depends_on_the_sources_seed_but_not_on_answers_or_the_runs_seed():
    plain = ["Question", *(f"q{i}" for i in range(2500))]
    answered = ["Question,answer", *(f"q{i},{i % 2 or ''}" for i in range(2500))]
    assert len(split(plain)[1]) == 200
    assert split(plain) == split(answered, "run.seed=1") != split(plain, "data.train.0.seed=1")
    assert split(plain, "evaluation.data.0.seed=1") == split(plain, "data.train.0.seed=1")
    assert split(plain, "evaluation.data.0.size=5")[1] == split(plain)[1][:5]


def test_single_question_cannot_be_split():
    with pytest.raises(DataError, match=r"evaluation.data=\[\]"):
        split(["prompt", "a", "A"])
    assert split(["prompt", "a", "A"], "evaluation.data=[]") == [[0, 1]]


def test_settings_that_the_users_file_inherits_from_another_file_are_kept():
    Path("base.yaml").write_text("extends: stable\nrun: {dir: mine}\ndata: {train: [{path: x, columns: {prompt: q}}]}")
    Path("my.yaml").write_text("extends: base.yaml")
    config = configure(config="my.yaml")
    assert (config.run.dir, config.data.train[0].columns.prompt) == ("mine", "q")
    Path("base.yaml").write_text("extends: stable")
    assert configure(config="my.yaml").run.dir.startswith("runs/p-2")


def test_users_directory_and_evaluation_data_are_kept():
    assert configure().run.dir.startswith("runs/p-2")
    Path("my.yaml").write_text("run: {dir: mine}\nevaluation: {data: [{path: t.csv}]}")
    for config in (configure(config="my.yaml"), configure("run.dir=mine", "evaluation.data.0.path=t.csv")):
        assert (config.run.dir, config.data.train[0].part, config.evaluation.data[0].path) == ("mine", "all", "t.csv")


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        ("Expected Answer", ["answer column 'Expected Answer'", "3 of 3 held-out prompts have"]),
        ("Comment", ["no answer column", "`quorum review`"]),
    ],
)
def test_dry_run_is_yaml_that_ends_with_the_columns(model, capsys, column, expected):
    Path("p.csv").write_text(f"Question;{column}\n" + "".join(f"{i}+1=;{i + 1}\n" for i in range(30)), "utf-8-sig")
    limits = ["data.max_prompt_tokens=16", "rollout.max_completion_tokens=8"]
    with pytest.raises(SystemExit) as end:
        run(["train", "stable", "--model", model, "--data", "p.csv", *limits, "--dry-run"])
    output = capsys.readouterr().out
    assert not end.value.code and yaml.safe_load(output)["model"]["path"] == model
    for text in ("27 training prompts from p.csv (prompt column 'Question'", *limits, *expected):
        assert text in output.partition("# summary")[2]


@pytest.mark.parametrize(("preset", "count"), [("short/sums-stable", 576), ("tasks/queries", 256)])
def test_preset_writes_its_prompts_and_keeps_existing_files(preset, count):
    config = quorum.load_config(preset)
    edited = Path(config.evaluation.data[0].path)
    edited.parent.mkdir(parents=True)
    edited.write_text("mine")
    assert len(list(read_rows(config.data.train[0], None))) == count and edited.read_text() == "mine"


def test_probe_keeps_its_preset_wherever_that_can_run(monkeypatch):
    monkeypatch.setattr(probe, "detect_device", lambda: "cpu")
    assert probe.default_preset([]) == "stable"
    assert probe.default_preset(["cluster.device=cpu"]) == probe.default_preset(["cluster.address=auto"]) == "srt"
    monkeypatch.setattr(probe, "detect_device", lambda: "cuda")
    assert probe.default_preset([]) == "srt"
