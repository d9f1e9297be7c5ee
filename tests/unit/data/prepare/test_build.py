"""Tests for building catalog data sets from local copies, the Hub and task generators."""

from __future__ import annotations

import json

import pytest

from quorum.configs.schema import DataSource
from quorum.data.prepare import build
from quorum.data.prepare.build import prepare, read_hub
from quorum.data.prepare.catalog import CATALOG, EVAL_SEED, TRAIN_SEED, Generated, Origin, Recipe, find_recipe
from quorum.data.prepare.overlap import normalized
from quorum.data.prepare.write import read_prepared
from quorum.data.sources.reasoning_gym_source import generate_rows
from quorum.errors import DataError
from tests.support.sample_data import write_jsonl, write_parquet


def made(tmp_path, name, local, **changes):
    out = tmp_path / changes.get("split", "") / f"{name}.parquet"
    prepare(find_recipe(name), out, local=local, **changes)
    return [(one.prompt, one.answer) for one in read_prepared(out).examples]


@pytest.mark.parametrize(
    ("question", "answer", "columns"),
    [
        ("prompt", "reward_model", {"answer": "reward_model.ground_truth"}),
        ("question", "answer", {"prompt": "question"}),
        ("prompt", "answer", None),
    ],
)
def test_combined_test_set_is_split_regardless_of_column_names(tmp_path, question, answer, columns):
    gold = {"ground_truth": "1"} if answer == "reward_model" else "1"
    rows = [{question: name, answer: gold, "data_source": name} for name in ("math500", "amc23", "aime24")]
    local = write_parquet(tmp_path / "test.parquet", rows)
    assert made(tmp_path, "amc23", local, columns=columns) == [("amc23", "1")]
    with pytest.raises(DataError, match="minerva_math"):
        made(tmp_path, "minerva_math", local, columns=columns)


def hub_of(monkeypatch, repositories):
    """Replace the Hub with one that holds only these rows, by repository and split."""
    datasets = pytest.importorskip("datasets")

    def load(hub, configuration, *, split, revision):
        if (hub, split) not in repositories:
            raise ValueError(f'Unknown split "{split}".')
        return datasets.Dataset.from_list(repositories[hub, split])

    monkeypatch.setattr(datasets, "load_dataset", load)


@pytest.mark.parametrize(
    ("name", "hub", "row"),
    [
        ("minerva_math", "math-ai/minervamath", {"question": "q", "answer": "1"}),
        ("olympiadbench", "math-ai/olympiadbench", {"question": "q", "final_answer": ["1"]}),
    ],
)
def test_falls_back_to_another_repository_without_the_combined_test_set(tmp_path, monkeypatch, name, hub, row):
    hub_of(monkeypatch, {(hub, "test"): [row]})
    manifest = prepare(find_recipe(name), tmp_path / "set.parquet")
    assert [(one.prompt, one.answer) for one in read_prepared(tmp_path / "set.parquet").examples] == [("q", "1")]
    assert manifest["origin"]["hub"] == hub


def test_single_set_copy_is_read_in_full_with_detected_columns(tmp_path):
    local = write_jsonl(tmp_path / "amc.jsonl", [{"question": "q", "answer": 27.0}])
    assert made(tmp_path, "amc23", local) == [("q", "27")]


def test_pass_rates_are_bounded_on_both_sides_and_rows_without_one_are_left_out(tmp_path):
    rates = [0.29, 0.3, 0.7, 0.71, None]
    rows = [{"problem": f"p{i}", "answer": "1", "llama8b_solve_rate": rate} for i, rate in enumerate(rates)]
    local = write_parquet(tmp_path / "big.parquet", rows)
    assert [prompt for prompt, _ in made(tmp_path, "big_math_filtered", local)] == ["p1", "p2"]


def test_columns_can_be_configured_and_wrong_ones_are_reported(tmp_path):
    local = tmp_path / "math.json"
    local.write_text(json.dumps({"data": [{"q": "one?", "gold": "1"}]}))
    assert made(tmp_path, "math12k", local, columns={"prompt": "q", "answer": "gold"}) == [("one?", "1")]
    with pytest.raises(DataError, match=r"columns gold, q.*--columns prompt=COLUMN"):
        made(tmp_path, "math12k", local)
    with pytest.raises(DataError, match="--columns question"):
        made(tmp_path, "math12k", local, columns={"question": "q"})


def test_a_directory_of_files_is_read_in_order_of_their_names(tmp_path):
    folder = tmp_path / "parts"
    folder.mkdir()
    write_jsonl(folder / "b.jsonl", [{"prompt": "second", "answer": "2"}])
    write_jsonl(folder / "a.jsonl", [{"prompt": "first", "answer": "1"}])
    assert [prompt for prompt, _ in made(tmp_path, "dapo", folder)] == ["first", "second"]
    (folder / "c.csv").write_text("prompt,answer\nx,1\n")
    with pytest.raises(DataError, match="several formats"):
        made(tmp_path, "dapo", folder)


def write_splits(folder, *names):
    """Write one file per name in the Hub's layout, each with one problem named after the file."""
    for name in names:
        file = folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        write_parquet(file, [{"problem": name, "answer": "1"}])
    return folder


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("data/train-00000-of-00001.parquet", "data/test-00000-of-00001.parquet"),
        ("train/algebra.parquet", "test/algebra.parquet"),
        ("train_and_test/math_train.parquet", "train_and_test/math_test.parquet"),
    ],
)
def test_only_the_requested_split_of_a_directory_is_read(tmp_path, train, test):
    folder = write_splits(tmp_path / "repository", train, test)
    (folder / "dataset_infos.json").write_text("{}")
    assert made(tmp_path, "math12k", folder) == [(train, "1")]
    assert made(tmp_path, "math12k", folder, split="test") == [(test, "1")]
    assert made(tmp_path, "math500", folder) == [(test, "1")]
    with pytest.raises(DataError, match="no split 'dev'; it has test, train"):
        made(tmp_path, "math12k", folder, split="dev")


def test_directory_where_only_some_files_name_a_split_is_rejected(tmp_path):
    folder = write_splits(tmp_path / "parts", "part-1.parquet", "part-2.parquet", "train-extra.parquet")
    with pytest.raises(DataError, match=r"part-1\.parquet, part-2\.parquet from the file names\. Pass a single file"):
        made(tmp_path, "math12k", folder)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"prompt": "a"}\nnonsense', "line 2: not JSON"),
        ('{"prompt": "a", "answer": null}', "must hold an answer"),
        ('{"prompt": " ", "answer": "1"}', "the prompt is empty"),
    ],
)
def test_a_damaged_copy_is_an_error_that_names_the_place(tmp_path, text, message):
    (tmp_path / "a.jsonl").write_text(text)
    with pytest.raises(DataError, match=message):
        made(tmp_path, "dapo", tmp_path / "a.jsonl")


def test_choice_order_is_seeded_by_the_question(tmp_path):
    wrong = {f"Incorrect Answer {i}": f"wrong {i}" for i in (1, 2, 3)}
    rows = [{"Question": f"Which {i}?", "Correct Answer": "right", **wrong} for i in range(20)]
    local = write_jsonl(tmp_path / "gpqa.jsonl", rows)
    examples = made(tmp_path, "gpqa", local)
    assert examples == made(tmp_path, "gpqa", local)
    for prompt, letter in examples:
        assert f"\n{letter}) right" in prompt and prompt.count("wrong") == 3
    assert {letter for _, letter in examples} == set("ABCD")


def test_a_saved_data_set_and_a_repository_are_read_by_datasets(tmp_path):
    datasets = pytest.importorskip("datasets")
    rows = datasets.Dataset.from_list([{"prompt": "q", "answer": "1"}])
    datasets.DatasetDict({"train": rows}).save_to_disk(str(tmp_path / "saved"))
    assert made(tmp_path, "dapo", tmp_path / "saved") == [("q", "1")]
    with pytest.raises(DataError, match="no split 'test'"):
        made(tmp_path, "dapo", tmp_path / "saved", split="test")
    # load_dataset reads a local folder in the same way as a repository.
    folder = tmp_path / "repository"
    folder.mkdir()
    write_jsonl(folder / "train.jsonl", [{"prompt": "hub", "answer": "2"}])
    origin, read, provenance = read_hub(Recipe("dapo", "train", "", (Origin(str(folder)),)))
    assert (origin.hub, read) == (str(folder), [{"prompt": "hub", "answer": "2"}])
    assert provenance["kind"] == "hub" and provenance["split"] == "train"


def test_another_repository_is_read_by_its_own_columns(tmp_path):
    pytest.importorskip("datasets")
    folder = tmp_path / "repository"
    folder.mkdir()
    write_jsonl(folder / "train.jsonl", [{"Problem": "q", "Answer": 2, "Solution": "1 + 1"}])
    for columns in (None, {"prompt": "Problem", "answer": "Answer"}):
        prepare(find_recipe("aime24"), tmp_path / "a.parquet", hub=str(folder), split="train", columns=columns)
        assert [(one.prompt, one.answer) for one in read_prepared(tmp_path / "a.parquet").examples] == [("q", "2")]


def test_download_failure_lists_the_attempts_and_suggests_a_local_copy(tmp_path, monkeypatch):
    datasets = pytest.importorskip("datasets")
    huggingface_hub = pytest.importorskip("huggingface_hub")
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", str(tmp_path))
    with pytest.raises(DataError) as caught:
        prepare(find_recipe("aime24"), tmp_path / "aime24.parquet")
    message = str(caught.value)
    assert "ftajwar/srt_test_dataset[train]" in message and "Maxwell-Jia/AIME_2024[train]" in message
    assert "quorum data prepare aime24 --from" in message
    assert list(tmp_path.glob("*.parquet")) == []


SUMS = {"min_terms": 2, "max_terms": 2, "min_digits": 1, "max_digits": 1, "operators": ["+"]}
"""Define a task with so few questions that different seeds repeat them."""


def sums(seed, size, avoid=None):
    generated = Generated(task="basic_arithmetic", options=SUMS, size=size, seed=seed, avoid=avoid)
    return Recipe(name="sums", role="train", what="", generated=generated)


def questions(path):
    return [normalized(one.prompt) for one in read_prepared(path).examples]


def test_questions_that_occur_twice_or_in_the_evaluation_are_left_out_of_training(tmp_path):
    pytest.importorskip("cellpylib", reason="reasoning-gym is part of the full stack")
    evaluation = sums(EVAL_SEED, 40)
    manifest = prepare(sums(TRAIN_SEED, 200, avoid=evaluation.generated), tmp_path / "train.parquet")
    prepare(evaluation, tmp_path / "eval.parquet")
    train, evaluated = questions(tmp_path / "train.parquet"), questions(tmp_path / "eval.parquet")
    assert len(set(train)) == len(train) and len(set(evaluated)) == len(evaluated)
    assert not set(train) & set(evaluated)
    assert manifest["num_in_evaluation"] > 0 and manifest["num_repeated"] > 0
    assert len(train) == 200 - manifest["num_repeated"] - manifest["num_in_evaluation"]
    with pytest.raises(DataError, match="share seeds"):
        prepare(sums(EVAL_SEED - 5, 10, avoid=evaluation.generated), tmp_path / "a.parquet")


def test_every_generated_training_set_avoids_the_evaluation_set_of_its_level(tmp_path):
    levels = [one for one in CATALOG.values() if one.generated and one.role == "train"]
    assert len(levels) == 11
    for recipe in levels:
        assert recipe.generated is not None
        other = find_recipe(f"{recipe.name}_eval").generated
        assert other is not None and recipe.generated.avoid == other
        assert (other.task, other.options) == (recipe.generated.task, recipe.generated.options)
        assert recipe.generated.seed + recipe.generated.size <= other.seed


def test_chunked_generation_reports_progress_and_matches_unchunked_output(tmp_path, monkeypatch):
    pytest.importorskip("cellpylib", reason="reasoning-gym is part of the full stack")
    monkeypatch.setattr(build, "PROGRESS_SECONDS", 0.0)
    generated = Generated(task="bitwise_arithmetic", options={"difficulty": 2}, size=120, seed=7)
    said: list[str] = []
    prepare(Recipe(name="bits", role="test", what="", generated=generated), tmp_path / "a.parquet", say=said.append)
    assert said == [f"bits: {count} of 120 entries from seed 7" for count in (50, 100, 120)]
    source = DataSource(path="reasoning_gym:bitwise_arithmetic", task_options={"difficulty": 2}, size=120, seed=7)
    whole = [entry["question"].strip() for entry in generate_rows(source)]
    assert [one.prompt for one in read_prepared(tmp_path / "a.parquet").examples] == whole


def test_unknown_set_suggests_the_closest_name():
    with pytest.raises(DataError, match="did you mean math500"):
        find_recipe("math-500")
