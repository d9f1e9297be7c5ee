"""Tests which rows a run evaluates, in which format, and that it does not train on their questions."""

import json
from pathlib import Path

import pytest

from quorum.configs.experiment import ExperimentConfig
from quorum.configs.schema import DataSource
from quorum.data.ground_truth.references import load_references
from quorum.data.model_files import load_tokenizer
from quorum.data.sources.rows import read_rows
from quorum.data.sources.splits import FOR_SCORING, FOR_SELECTION, with_evaluated_split
from quorum.errors import DataError
from quorum.offline.evaluate_model import config_for
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.records.split_record import write_split_record
from quorum.orchestration.setup.evaluation_data import check_splits
from quorum.orchestration.setup.inputs import load_evaluation_prompts, load_training_prompts
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.resolve import resolve
from quorum.orchestration.setup.resume.config import resumed_config
from quorum.orchestration.setup.resume.run_split import with_split_ids
from tests.support.defaults import DEFAULTS
from tests.support.integration.run_helpers import ROOT
from tests.support.kinds import others

MODEL = str(ROOT / "data/demo/base")


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def sums(numbers, form="{} + 1"):
    return [{"prompt": form.format(number), "answer": str(number + 1)} for number in numbers]


def save(name, rows):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return name


def container(kind, names):
    """Write a data set whose i-th split has 10 + i rows, and return its path."""
    splits = {name: sums(range(1000 + 100 * index, 1010 + 101 * index)) for index, name in enumerate(names)}
    if kind == "json":
        return save("set.json", [splits])
    if kind == "folder":
        for name, rows in splits.items():
            save(f"set/{name}.jsonl", rows)
        return "set"
    import datasets

    datasets.DatasetDict({name: datasets.Dataset.from_list(rows) for name, rows in splits.items()}).save_to_disk("set")
    return "set"


def resolved(train, *overrides):
    words = ["run.dir=run", f"model.path={MODEL}", f"data.train={json.dumps([{'path': one} for one in train])}"]
    return resolve(None, [*words, *overrides], Machine("cpu", has_bfloat16=False)).config


def stored(config):
    config = with_split_ids(config)
    RunDir.create(config).close()
    write_split_record(config.run_path, config)
    return config.run_path


def prompts_of(config):
    tokenizer = load_tokenizer(config.model)
    train, _ = load_training_prompts(config, tokenizer)
    return train, load_evaluation_prompts(config, tokenizer, train)


def num_rows(source):
    return len(list(read_rows(source, frozenset())))


@pytest.mark.parametrize("kind", ["json", *others("folder", "datasets")])
@pytest.mark.parametrize(
    ("names", "selects_by", "scores"),
    [
        (["train", "validation", "test"], 11, 12),
        (["train", "test"], 11, 11),
        (["train", "dev"], 11, 11),
        (["test"], 10, 10),
    ],
)
def test_training_prefers_validation_and_eval_prefers_test(kind, names, selects_by, scores):
    path = container(kind, names)
    config = resolved([save("own.jsonl", sums(range(20)))], f"evaluation.data.0.path={path}")
    assert num_rows(config.evaluation.data[0]) == selects_by
    config = config_for(MODEL, path, "out", "eval", [], is_evaluated=True)
    assert num_rows(config.evaluation.data[0]) == num_rows(config.data.train[0]) == scores


def test_label_and_probe_keep_the_training_split():
    config = config_for(MODEL, container("json", ["train", "test"]), "out", "eval", [])
    assert resolve(config, machine=Machine("cpu", has_bfloat16=False)).config.evaluation.data[0].split == "train"


def test_eval_does_not_inherit_the_split_that_its_preset_trains_on():
    path = container("json", ["train", "validation", "test"])
    preset = stored(resolved([path])) / "config.yaml"
    assert config_for(MODEL, path, "out", str(preset), [], is_evaluated=True).evaluation.data[0].split == "test"


@pytest.mark.parametrize(("named", "split"), [({"split": "train"}, "train"), ({}, "validation")])
def test_experiment_evaluates_the_split_that_its_file_names(named, split):
    data = [{"path": container("json", ["train", "validation"]), **named}]
    experiment = ExperimentConfig(title="Splits", base=DEFAULTS, arms={"vote": []}, evaluation={"data": data})
    words = experiment.overrides_of("vote", 0, Path("run"))
    assert resolved([save("own.jsonl", sums(range(20)))], *words).evaluation.data[0].split == split


def test_unclear_or_missing_split_is_refused():
    config = resolved(
        [save("own.jsonl", sums(range(20)))], f"evaluation.data.0.path={container('json', ['train', 'hard'])}"
    )
    with pytest.raises(DataError, match="cannot tell which split"):
        check_splits(config, with_training=True)
    with pytest.raises(DataError, match="no split 'test'; it has train"):
        num_rows(DataSource(path=container("json", ["train"]), split="test"))


def test_folders_test_file_is_neither_advised_nor_trained_on():
    folder = container("folder", ["train-0", "train-1", "test"])
    with pytest.raises(DataError, match=r"such as set/train-\*\.jsonl$"):
        num_rows(DataSource(path=folder))
    with pytest.raises(DataError, match=r"leaves out set/test\.jsonl"):
        check_splits(resolved(["set/*.jsonl"]), with_training=True)


def test_stored_run_keeps_its_split_when_a_file_names_none():
    own, path = save("own.jsonl", sums(range(20))), container("json", ["train", "test"])
    run = stored(resolved([own], f"evaluation.data=[{{path: {path}, split: train}}]"))
    save("my.yaml", [{"evaluation": {"data": [{"path": path}]}}])
    assert resumed_config("my.yaml", [], run)[0].evaluation.data[0].split == "train"


def test_file_given_on_resume_is_evaluated_whole():
    run = stored(resolved([save("own.jsonl", sums(range(120)))]))
    for path, count in (
        (save("test.csv.jsonl", sums(range(200, 400))), 200),
        (container("json", ["train", "test"]), 11),
    ):
        assert num_rows(resumed_config(None, [f"evaluation.data.0.path={path}"], run)[0].evaluation.data[0]) == count
    assert num_rows(resumed_config(None, [], run)[0].evaluation.data[0]) == 12


def test_files_with_common_rows_do_not_train_on_each_others_held_out_questions():
    config = resolved([save("a.jsonl", sums(range(300))), save("b.jsonl", sums(range(100, 600), "{}+1"))])
    train, held_out = prompts_of(config)
    assert any(source.held_out.excluded_ids for source in config.data.train) and train.count_shared(held_out) == 0
    assert prompts_of(stored_config(stored(config)))[0].content_hash() == train.content_hash()


@pytest.mark.parametrize(("first", "num_trained", "metric"), [(48, 48, "auto"), (10, 50, "eval/health")])
def test_shared_test_questions_leave_training_unless_most_are_shared(first, num_trained, metric):
    own, test = save("own.jsonl", sums(range(50), "{} + 1 Go.")), save("test.jsonl", sums(range(first, first + 50)))
    config = resolved([own], f"evaluation.data.0.path={test}", "data.prompt_suffix=' Go.'")
    assert (len(prompts_of(config)[0].prompts), config.checkpoint.best_metric) == (num_trained, metric)


def test_groups_for_offline_training_have_no_held_out_question():
    own, test = save("own.jsonl", sums(range(50))), save("test.jsonl", sums(range(48, 98)))
    train, held_out = prompts_of(resolved([own], f"evaluation.data.0.path={test}", "run.mode=rollout_only"))
    assert (len(train.prompts), train.count_shared(held_out)) == (48, 0)


def test_evaluation_gets_the_training_format_unless_it_has_its_own():
    def chat(number, system):
        turns = [("system", system), ("user", f"{number} + 1"), ("assistant", "<think>")]
        return {"prompt": [{"role": role, "content": text} for role, text in turns]}

    own = save("own.jsonl", [chat(number, "Add.") for number in range(20)])
    test = save("test.jsonl", [{"prompt": "50 + 1"}, chat(51, "Sum.")])
    words = [f"evaluation.data.0.path={test}", "data.train.0.prompt_suffix=' Go.'", "checkpoint.export=last"]
    train, held_out = prompts_of(resolved([own], *words))
    trained = train.prompts[0].text
    assert trained.startswith("Add.") and trained.endswith(" Go.<think>")
    assert list(held_out.column("text")) == [
        trained.replace("0", "50"),
        trained.replace("0", "51").replace("Add", "Sum"),
    ]


@pytest.mark.parametrize(
    ("rows", "num_questions"),
    [
        (
            [("Be kind.", "Add 2 + 3"), ("Be brief.", "Add 2+3"), ("Be kind.", "Sort 1 23"), ("Be kind.", "Sort 12 3")],
            3,
        ),
        ([("A passage.", "Summarize it."), ("Another passage.", "Summarize it.")], 2),
    ],
)
def test_system_turn_belongs_to_the_question_only_if_it_tells_the_rows_apart(rows, num_questions):
    path = save("own.jsonl", [{"system_prompt": system, "prompt": text} for system, text in rows])
    config = resolved([path])
    train, _ = load_training_prompts(config, load_tokenizer(config.model))
    assert len(set(train.column("question_hash"))) == num_questions


def test_damaged_latex_blocks_ground_truth_only_in_the_cell_that_is_used():
    rows = [row | {"solution": "Not \frac{1}{2}."} for row in sums(range(3))]
    assert len(load_references([DataSource(path=save("unused.jsonl", rows))])) == 3
    with pytest.raises(DataError, match="'solution' has a control character"):
        load_references([DataSource(path=save("used.jsonl", [row | {"answer": None} for row in rows]))])


def test_questions_that_differ_in_case_or_indentation_are_all_used():
    forms = ["for x in {}:\n  y\nz", "for x in {}:\n  y\n  z", "for X in {}:\n  y\nz"]
    train, held_out = prompts_of(resolved([save("own.jsonl", [row for one in forms for row in sums(range(40), one)])]))
    assert (len(train.prompts), len(held_out.prompts), train.count_shared(held_out)) == (108, 12, 0)


def test_split_of_the_last_release_keeps_the_variants_of_its_questions_out_of_training():
    rows = [*sums(range(60), "Add {}"), *sums(range(60), "add {}")]
    run = stored(resolved([save("own.jsonl", rows)]))
    record = json.loads((run / "split.json").read_text())
    del record["held_out"][0]["excludes_variants"]
    del record["held_out"][0]["prompt_ids"][6:]  # That release evaluated only the first spelling.
    (run / "split.json").write_text(json.dumps(record))
    for _ in range(2):
        assert [len(one.prompts) for one in prompts_of(stored_config(run))] == [108, 6]
        write_split_record(run, stored_config(run))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "kinds", "chosen"),
    [
        (["dev-00000-of-00001", "validation-00000-of-00001", "test-00000-of-00001"], FOR_SELECTION, [1]),
        (["data/test-00000-of-00002", "data/test-00001-of-00002", "data/train-00000-of-00001"], FOR_SELECTION, [0, 1]),
        (["val", "test/a/rows", "test/b/rows"], FOR_SCORING, [1, 2]),
        (["test", "test_hard"], FOR_SCORING, [0]),
        (["val", "test/a/rows", "test/b/rows"], FOR_SELECTION, None),
        (["test_easy", "test_hard"], FOR_SCORING, None),
        (["algebra/test", "all/test"], FOR_SCORING, None),
    ],
)
def test_folder_gives_one_split_or_is_refused(names, kinds, chosen):
    for index, name in enumerate(names):
        save(f"set/{name}.jsonl", sums(range(2**index)))
    if chosen is None:
        with pytest.raises(DataError, match="cannot tell which files form"):
            with_evaluated_split(DataSource(path="set"), kinds)
    else:
        assert num_rows(with_evaluated_split(DataSource(path="set"), kinds)) == sum(2**index for index in chosen)


def test_val_is_preferred_to_dev():
    assert with_evaluated_split(DataSource(path=container("json", ["dev", "val"])), FOR_SELECTION).split == "val"
