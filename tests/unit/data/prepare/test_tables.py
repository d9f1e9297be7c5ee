import json
import math

import pytest

from quorum.data.prepare.tables import write_tables


def test_no_pair_of_the_test_is_in_the_training_prompts_in_any_order(tmp_path):
    write_tables(tmp_path)
    pairs = {}
    for name in ("train", "test"):
        rows = [json.loads(line) for line in (tmp_path / f"{name}.jsonl").read_text().splitlines()]
        asked = [(sorted(map(int, row["prompt"].rstrip("?").split()[2::2])), int(row["answer"])) for row in rows]
        assert all(first * second == answer for (first, second), answer in asked)
        pairs[name] = {tuple(pair) for pair, _ in asked}
    assert not pairs["train"] & pairs["test"] and len(pairs["train"] | pairs["test"]) == 66


@pytest.mark.parametrize(
    ("task", "result", "size"),
    [("sums", sum, 160), ("products", math.prod, 160), ("sums-large", sum, 2248), ("sums-in-words", sum, 776)],
)
def test_equations_are_right_and_no_pair_comes_twice(tmp_path, task, result, size):
    write_tables(tmp_path)
    lines = [
        line for name in ("train", "test") for line in (tmp_path / task / f"{name}.jsonl").read_text().splitlines()
    ]
    pairs = set()
    for row in map(json.loads, lines):
        numbers, other = ([int(word) for word in row[column].split()[::2]] for column in ("prompt", "other"))
        assert result(numbers) == int(row["answer"]) and other == numbers[::-1]
        pairs.add(frozenset(numbers))
    assert len(pairs) == len(lines) == size


def test_sequences_are_right_and_none_comes_twice(tmp_path):
    write_tables(tmp_path)
    train, test = ((tmp_path / "sequences" / f"{name}.jsonl").read_text().splitlines() for name in ("train", "test"))
    for row in map(json.loads, train + test):
        first, second, third = map(int, row["prompt"].rstrip(",").split(","))
        assert second - first == third - second == int(row["answer"]) - third in (1, 2)
    assert len(test) == 300 and len(set(train + test)) == len(train) + len(test)
