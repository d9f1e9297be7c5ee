"""Readers keep a file's text as it is, and refuse or count what they cannot read."""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from quorum.cli.main import run
from quorum.configs.schema import DataSource
from quorum.configs.yaml_text import YamlError, read_yaml
from quorum.data.sources.conversation import validate_text
from quorum.data.sources.rows import read_rows
from quorum.errors import DataError


def write_lines(path: Path, *rows: object) -> str:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def main(words: list[str]) -> None:
    with pytest.raises(SystemExit, match="^0$"):
        run(words)


def test_prepare_keeps_spaces_and_tabs(tmp_path: Path) -> None:
    prompts = ["    total += 1\n    return ", "def f(x):\n\tfrac = x % 1\n"]
    (tmp_path / "code.csv").write_text("prompt\n" + "".join(f'"{one}"\n' for one in prompts))
    main(["data", "prepare", "code", "--from", str(tmp_path / "code.csv"), "--out", str(tmp_path / "out")])
    stored = pq.read_table(tmp_path / "out" / "code.parquet")["prompt"].to_pylist()
    assert sorted(validate_text(one, "row") for one in stored) == prompts


@pytest.mark.parametrize("rows", [[["1+1?", "2"], ["2+2?", "4"]], [["1+1?", 2], ["2+2?", 4]], [[["1+1?", "2"]]]])
def test_pairs_are_refused_with_the_cause(rows: list[object], tmp_path: Path) -> None:
    source = DataSource(path=write_lines(tmp_path / "pairs.jsonl", *rows))
    with pytest.raises(DataError, match="line 1: the row is a list of 2 values without names"):
        list(read_rows(source, None))


def test_a_file_that_is_one_list_of_texts_gives_prompts(tmp_path: Path) -> None:
    source = DataSource(path=write_lines(tmp_path / "prompts.json", ["1+1?", "2+2?"]))
    assert [row.values["prompt"] for row in read_rows(source, None)] == ["1+1?", "2+2?"]


@pytest.mark.parametrize("mapping", ["{<<: *base, rate: 2, rate: 3}", "{<<: {rate: 2, 'rate': 3}}"])
def test_repeated_key_is_refused_beside_a_merge(mapping: str) -> None:
    base = "base: &base {rate: 1}\nown: "
    assert read_yaml(base + "{<<: *base, rate: 2}")["own"] == {"rate": 2}
    with pytest.raises(YamlError, match='line 2: found duplicate key "rate"; remove one'):
        read_yaml(base + mapping)


def test_ground_truth_without_an_answer_is_left_out_and_counted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    unreadable = [r"It is \boxed{}.", r"It is \boxed{7", "3 and 4 make seven.\n####", r"\text{ }", "This holds. " * 30]
    rows = [{"completions": [r"\boxed{7}"] * 2, "answer": answer} for answer in ("7", None, *unreadable)]
    main(["vote", write_lines(tmp_path / "votes.jsonl", *rows)])
    output = capsys.readouterr().out
    assert json.loads(output.partition("RESULT ")[2])["rules"]["majority"]["label_accuracy"] == 1
    assert "leaves out 5 prompts" in output
