"""Tests for the toy tasks, their prompts and their base models."""

from __future__ import annotations

import random
import re

import pytest
from pyarrow import parquet

from quorum.data.prepare.hints import MINIATURE_TASKS
from quorum.data.prepare.miniatures import TASKS, distinct_problems, is_held_out, main, trace_drawer
from quorum.data.prepare.tiny_model import build_tokenizer
from quorum.data.prepare.write import read_prepared
from quorum.errors import DataError


def make(out, *arguments):
    main(["count", str(out), "--steps", "0", "--train-prompts", "300", "--test-prompts", "60", *arguments])
    return {name: read_prepared(out / f"{name}.parquet") for name in ("train", "test")}


def test_answers_are_correct_and_stored_separately_and_prompts_are_unique(tmp_path):
    sets = make(tmp_path)
    assert "answer" not in parquet.read_schema(tmp_path / "train.parquet").names
    for name, size in (("train", 300), ("test", 60)):
        assert len(sets[name].examples) == size
        for one in sets[name].examples:
            wanted, row_of_digits = one.prompt.removeprefix("Count ").removesuffix(".").split(": ")
            assert one.answer == str(row_of_digits.count(wanted))
    assert len({one.prompt for examples in sets.values() for one in examples.examples}) == 360


def test_the_same_seed_gives_the_same_files_and_another_seed_others(tmp_path):
    first = make(tmp_path / "first")
    assert make(tmp_path / "again") == first
    assert make(tmp_path / "other", "--seed", "1") != first


def test_every_level_writes_separate_prompts_per_level(tmp_path):
    main(["reverse", str(tmp_path), "--every-level", "--steps", "0", "--train-prompts", "50", "--test-prompts", "9"])
    for level, length in enumerate(TASKS["reverse"].lengths):
        prompts = [one.prompt for one in read_prepared(tmp_path / f"level-{level}" / "train.parquet").examples]
        assert len(prompts) == 50 and {len(prompt) for prompt in prompts} == {len("Reverse: .") + length}
    draw, rng = trace_drawer(TASKS["reverse"], [0, 1, 2]), random.Random(0)
    assert len({len(draw(rng, 0.1)[0]) for _ in range(60)}) == 3


def test_requesting_too_many_prompts_reports_the_available_number():
    with pytest.raises(DataError, match=r"9000 training prompts requested, but this level has only about [56]\d{3};"):
        distinct_problems(TASKS["walk"], 0, 9000, 0, held_out=False)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--level", "9"], "count has levels 0 to 1"),
        (["--noise", "30"], "--noise 30: expected a probability of at least 0 and below 1"),
    ],
)
def test_invalid_level_or_noise_is_rejected(tmp_path, capsys, words, said):
    with pytest.raises(SystemExit):
        main(["count", str(tmp_path), *words])
    assert said in capsys.readouterr().err


@pytest.mark.stack
def test_the_base_model_is_the_same_for_the_same_seed_and_loads(tmp_path):
    pytest.importorskip("transformers")
    from quorum.configs.schema import ModelSection
    from quorum.data.model_files import check_model_dir, load_tokenizer

    short = ("--steps", "2", "--batch-size", "4", "--eval-prompts", "2", "--threads", "1")
    weights = []
    for name in ("first", "again"):
        main(["walk", str(tmp_path / name), "--train-prompts", "10", "--test-prompts", "5", *short])
        weights.append((tmp_path / name / "base" / "model.safetensors").read_bytes())
    assert weights[0] == weights[1]
    model = ModelSection(path=str(tmp_path / "first" / "base"))
    assert 450_000 < check_model_dir(model).num_parameters < 750_000
    assert load_tokenizer(model)("Walk 3: +-=-++.")["input_ids"]


ROW = re.compile(r"([0-9+=-]+)\.$")


def computed_answer(name, prompt):
    """Compute the answer independently from the prompt's text."""
    row = ROW.search(prompt)[1]
    if name == "count":
        return str(row.count(prompt.removeprefix("Count ")[0]))
    if name == "walk":
        return str((int(prompt.removeprefix("Walk ")[0]) + row.count("+") - row.count("-")) % 10)
    if name == "nines":
        return str(int("9" * len(row)) - int(row)).zfill(len(row))
    if name == "gaps":
        return "".join(str(abs(int(row[i]) - int(row[i + 1]))) for i in range(len(row) - 1))
    if name == "pairs":
        return re.sub("(.)(.)", r"\2\1", row)
    if name == "part":
        return re.sub("[13579]", "", row) + re.sub("[02468]", "", row)
    if name == "sums":
        return "".join(str(sum(map(int, row[: end + 1])) % 10) for end in range(len(row)))
    if name == "twice":
        return "".join(str(int(digit) * 2)[-1] for digit in row)
    return {"maximum": max(row), "reverse": row[::-1], "sort": "".join(sorted(row)), "turn": row[2:] + row[:2]}[name]


@pytest.mark.parametrize("name", TASKS)
def test_an_attempt_without_noise_ends_with_the_right_answer_in_a_box(name):
    task, rng = TASKS[name], random.Random(3)
    for length in task.lengths:
        for _ in range(200):
            digits = task.draw(rng, length)
            answer = computed_answer(name, task.render(digits))
            assert task.answer(digits) == answer
            assert task.trace(digits, rng, 0.0).endswith(f"\\boxed{{{answer}}}")


@pytest.mark.parametrize("name", TASKS)
def test_about_one_prompt_in_eight_is_held_out(name):
    task, rng = TASKS[name], random.Random(9)
    prompts = {task.render(task.draw(rng, task.lengths[-1])) for _ in range(3000)}
    assert 0.09 < sum(map(is_held_out, prompts)) / len(prompts) < 0.16


@pytest.mark.stack
@pytest.mark.parametrize("name", TASKS)
def test_the_tokenizer_covers_every_task_and_prompts_of_a_level_are_equally_long(name):
    pytest.importorskip("transformers")
    tokenizer, task, rng = build_tokenizer(), TASKS[name], random.Random(10)
    lengths = set()
    for _ in range(50):
        digits = task.draw(rng, task.lengths[0])
        for text in (task.render(digits), task.trace(digits, rng, 0.2)):
            ids = tokenizer(text)["input_ids"]
            assert tokenizer.unk_token_id not in ids
            assert tokenizer.decode(ids, skip_special_tokens=True) == text
        lengths.add(len(tokenizer(task.render(digits))["input_ids"]))
    assert len(lengths) == 1 and max(lengths) <= 24


def test_every_task_has_a_hint_for_its_missing_files() -> None:
    assert set(MINIATURE_TASKS) == set(TASKS)
