"""From a prompt file to a run with one command."""

import json
from pathlib import Path

import pyarrow as pa
import pytest
import yaml

import quorum
from quorum.cli.main import run
from quorum.configs.sections import changed
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts import table
from quorum.data.sources.rows import read_rows
from quorum.data.sources.source_names import with_distinct_names
from quorum.errors import ConfigError, DataError
from quorum.inputs.arguments import resolve_arguments
from quorum.inputs.options import with_options
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.checks.prompt_notes import check_formats
from quorum.orchestration.setup.choosers.holdout import with_holdout
from quorum.orchestration.setup.inputs import load_run_prompts
from quorum.orchestration.setup.labels import make_label_provider
from tests.support.resolving import config_of_run


@pytest.fixture(autouse=True)
def model(tmp_path, monkeypatch):
    path = Path(quorum.load_config("demo").model.path).absolute()
    monkeypatch.chdir(tmp_path)
    return str(path)


def configure(*overrides, config=None):
    return quorum.load_config(config, with_options(config, overrides, model="./m", data="p.csv", is_resumed=False))


def split(lines, *overrides):
    Path("p.csv").write_text("\n".join(lines))
    config = with_holdout(configure(*overrides))
    return [[int(row.key) for row in read_rows(one, None)] for one in (*config.data.train, *config.evaluation.data)]


def test_copies_of_a_question_stay_on_one_side():
    lines = ["task", *(text.format(i) for text in ("Add {} + 1", "Add  {}+1") for i in range(100))]
    train, held_out = split(lines, "data.train.0.columns.prompt=task")
    assert len(train) == 180 and len(held_out) == len({row % 100 for row in held_out}) == 10
    assert {row % 100 for row in train}.isdisjoint(row % 100 for row in held_out)


@pytest.mark.slow
def test_split_depends_on_the_sources_seed_but_not_on_answers_or_the_runs_seed():
    plain = ["Question", *(f"q{i}" for i in range(2500))]
    answered = ["Question,answer", *(f"q{i},{i % 2 or ''}" for i in range(2500))]
    assert len(split(plain)[1]) == 200
    assert split(plain) == split(answered, "run.seed=1") != split(plain, "data.train.0.seed=1")
    assert split(plain, "evaluation.data.0.seed=1") == split(plain, "data.train.0.seed=1")
    assert split(plain, "evaluation.data.0.size=5")[1] == split(plain)[1][:5]


def test_every_data_option_is_trained_on_and_held_out():
    overrides = ["data.train.1.prompt_template={a} or {b}?", "evaluation.data.1.size=3"]
    words = with_options(None, overrides, model="./m", data=["a.csv", "b.csv"], is_resumed=False)
    config = quorum.load_config(None, words)
    assert [
        (one.path, one.part, one.prompt_template, one.size) for one in (*config.data.train, *config.evaluation.data)
    ] == [
        ("a.csv", "train", None, None),
        ("b.csv", "train", "{a} or {b}?", None),
        ("a.csv", "held_out", None, None),
        ("b.csv", "held_out", "{a} or {b}?", 3),
    ]
    with pytest.raises(ConfigError, match="the parts would overlap"):
        configure("evaluation.data.0.prompt_template={a}")


def test_every_path_and_data_set_in_a_list_is_used():
    def prompts(data):
        request = resolve_arguments(None, ["run.dir=a"], model="./m", train_dataset=data)
        sources = quorum.load_config(request.config, request.overrides).data.train
        return [[row.values["prompt"] for row in read_rows(one, None)] for one in sources]

    Path("my file.csv").write_text("prompt\na")
    assert prompts(["my file.csv", pa.table({"prompt": ["b"]}), [{"prompt": "c"}], ["d"]]) == [[one] for one in "abcd"]
    for rows in (["Describe a.csv", "x" * 5000], ["1/2", "x/y"], [[{"role": "user", "content": "a"}]]):
        assert prompts(rows) == [rows]
    with pytest.raises(DataError, match="no such file"):
        prompts(["a.jsonl", "b.jsonl"])
    with pytest.raises(DataError, match="mixes data sets"):
        prompts(["my file.csv", "What is 1 + 1?"])


def start_run(model, *overrides):
    words = with_options(
        None, ["run.dir=a", "cluster.device=cpu", *overrides], model=model, data="p.jsonl", is_resumed=False
    )
    RunDir.create(config_of_run(None, words, None)[0], "hash").close()


def test_held_out_part_follows_a_moved_file(model):
    Path("p.jsonl").write_text("\n".join(json.dumps({"prompt": f"{n}+0"}) for n in range(100)))
    start_run(model)
    words = with_options(None, [], model=None, data=["new/p.jsonl"], is_resumed=True)
    assert config_of_run(None, words, "a")[0].evaluation.data[0].path == "new/p.jsonl"
    assert config_of_run(None, [*words, "evaluation.data.0.path=p.jsonl"], "a")[0].evaluation.data[0].path == "p.jsonl"


def test_repeated_question_is_held_out_once_and_never_trained_on(model, monkeypatch):
    monkeypatch.setattr(table, "MIN_CACHED_BYTES", 0)
    rows = [{"question": f"{n}+0", "choices": [n + 50, n + 60], "answer": 0} for n in range(100)] * 3
    Path("p.jsonl").write_text("\n".join(map(json.dumps, rows)))
    start_run(model, "voting.labels=ground_truth", "data.chat_template=never")
    config, _ = config_of_run(None, [], "a")
    tokenizer, renamed = load_tokenizer(config.model), with_distinct_names(config.evaluation.data * 2)[:1]
    train, held_out = (load_run_prompts(config, one, tokenizer).prompts for one in (config.data.train, renamed))
    assert {len(one.text.splitlines()) for one in (*train, *held_out)} == {3}
    assert (len(train), len(held_out)) == (270, 10)
    assert make_label_provider(config, train).reveal(train[0].prompt_id).answer == "A"


def test_templates_request_for_json_calls_is_not_an_answer_format(model):
    Path("p.csv").write_text("prompt\n1+1")
    config = changed(configure("evaluation.data=[]"), {"model.path": model})
    config = changed(config, {"data.chat_template": "For a call, return a json object. {{ messages[0].content }}"})
    prompts = load_run_prompts(config, config.data.train, load_tokenizer(config.model))
    for tools, formats in (((), ("JSON",)), (("quorum.tools:calc",), ())):
        [check] = check_formats(changed(config, {"rollout.tools": tools}), prompts, config.data.train, "data.train")
        assert check.formats == formats


def test_single_question_cannot_be_split():
    with pytest.raises(DataError, match=r"evaluation.data=\[\]"):
        split(["prompt", "a b", "a  b"], "evaluation.data.0.size=1")
    assert split(["prompt", "a b", "a  b"]) == [[0, 1]]


def test_replication_holds_out_a_part_of_the_data_option():
    config = configure(config="srt")
    assert [one.part for one in (*config.data.train, *config.evaluation.data)] == ["train", "held_out"]
    assert configure("evaluation.data=[]", config="srt").data.train[0].part == "all"


def test_settings_that_the_users_file_inherits_from_another_file_are_kept():
    Path("base.yaml").write_text("run: {dir: mine}\ndata: {train: [{path: x, columns: {prompt: q}}]}")
    Path("my.yaml").write_text("extends: base.yaml")
    config = configure(config="my.yaml")
    assert (config.run.dir, config.data.train[0].columns.prompt) == ("mine", "q")
    Path("base.yaml").write_text("extends: replication")
    assert configure(config="my.yaml").run.dir.startswith("runs/p-2")


def test_users_directory_and_evaluation_data_are_kept():
    assert configure().run.dir.startswith("runs/p-2")
    Path("my.yaml").write_text("run: {dir: mine}\nevaluation: {data: [{path: t.csv}]}")
    for config in (configure(config="my.yaml"), configure("run.dir=mine", "evaluation.data.0.path=t.csv")):
        assert (config.run.dir, config.data.train[0].part, config.evaluation.data[0].path) == ("mine", "all", "t.csv")


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        ("Expected Answer", ["answer column 'Expected Answer'", "10 of 10 held-out prompts have"]),
        ("Comment", ["no answer column", "`quorum review`"]),
    ],
)
def test_dry_run_is_yaml_that_ends_with_the_columns(model, capsys, column, expected):
    Path("p.csv").write_text(f"Question;{column}\n" + "".join(f"{i}+1=;{i + 1}\n" for i in range(100)), "utf-8-sig")
    limits = ["data.max_prompt_tokens=16", "rollout.max_completion_tokens=8"]
    with pytest.raises(SystemExit) as end:
        run(["train", "--model", model, "--data", "p.csv", *limits, "--dry-run"])
    output = capsys.readouterr().out
    assert not end.value.code and yaml.safe_load(output)["model"]["path"] == model
    for text in ("90 training prompts from p.csv (prompt column 'Question'", *limits, *expected):
        assert text in output.partition("# summary")[2]


@pytest.mark.parametrize(("preset", "count"), [("short/sums-stable", 576), ("tasks/queries", 256)])
def test_preset_writes_its_prompts_and_keeps_existing_files(preset, count):
    config = quorum.load_config(preset)
    edited = Path(config.evaluation.data[0].path)
    edited.parent.mkdir(parents=True)
    edited.write_text("mine")
    assert len(list(read_rows(config.data.train[0], None))) == count and edited.read_text() == "mine"


def test_dry_run_in_a_terminal_is_short_and_ends_with_warnings(model, capsys, monkeypatch):
    Path("p.csv").write_text("question,my_answer\n" + "".join(f"{i}+1=,{i + 1}\n" for i in range(100)))
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    limits = ["data.max_prompt_tokens=16", "rollout.max_completion_tokens=8"]
    with pytest.raises(SystemExit):
        run(["train", "--model", model, "--data", "p.csv", *limits, "--dry-run"])
    output = capsys.readouterr().out
    assert yaml.safe_load(output) is None
    assert "my_answer" in output.partition("# summary")[2].partition("# notes and warnings")[2]


def test_runs_that_start_in_the_same_second_get_different_directories(monkeypatch):
    monkeypatch.setattr("time.strftime", lambda _: "20270104-153000")
    assert configure().run.dir != configure().run.dir


def test_redirected_dry_run_warns_on_the_terminal_about_a_withheld_input(model, capsys):
    Path("p.csv").write_text("instruction,input\n" + "".join(f"{i}+,1=\n" for i in range(30)))
    settings = ["data.max_prompt_tokens=16", "rollout.max_completion_tokens=8", "voting.columns=[input]"]
    with pytest.raises(SystemExit):
        run(["train", "--model", model, "--data", "p.csv", *settings, "--dry-run"])
    output = capsys.readouterr()
    assert "warning          p.csv: the model does not see 'input'" in output.out
    assert "warning: p.csv: the model does not see 'input'" in output.err
