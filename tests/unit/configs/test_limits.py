"""Input of an absurd size is refused before any work is done on it."""

import json

import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import DataSource
from quorum.configs.yaml_text import YamlError, read_yaml
from quorum.data.sources.questions import MAX_CHARACTERS, read_whole_question, whole_question_columns
from quorum.data.sources.rows import read_rows
from quorum.errors import ConfigError, DataError

COUNTS = [
    *("rollout.num_samplers", "rollout.tensor_parallel_size", "learner.num_ranks", "learner.epochs_per_step"),
    *("cluster.num_gpus", "voting.service.num_replicas", "voting.service.num_workers", "run.num_epochs"),
]


@pytest.mark.parametrize("word", [*(f"{name}=1000000000" for name in COUNTS), "run.num_epochs=.inf"])
def test_absurd_count_is_refused(word):
    with pytest.raises(ConfigError, match=word.partition("=")[0]):
        load_config("srt", [word])


@pytest.mark.parametrize("level", ["a{0}: &a{0} [{1}]", "a{0}: &a{0} {{<<: [{1}]}}"])
def test_nested_aliases_are_refused_and_a_few_are_read(level):
    lines = ["a0: &a0 {b: 1}", *(level.format(n, ", ".join([f"*a{n - 1}"] * 9)) for n in range(1, 11))]
    assert len(read_yaml("\n".join(lines[:3]))) == 3
    with pytest.raises(YamlError, match="line 6: .* aliases add more than"):
        read_yaml("\n".join(lines))


def test_alias_inside_its_own_anchor_is_refused():
    with pytest.raises(YamlError, match="aliases add more than"):
        read_yaml("a: &a [*a]")


@pytest.mark.parametrize("column", ["prompt", "context"])
def test_huge_prompt_is_refused_with_its_row(tmp_path, column):
    (tmp_path / "a.jsonl").write_text(json.dumps({"prompt": "Why?", column: "a" * (MAX_CHARACTERS + 1)}))
    source = DataSource(path=str(tmp_path / "a.jsonl"))
    [row] = read_rows(source, whole_question_columns(source))
    with pytest.raises(DataError, match=r"line 1: the prompt has 5,000,00\d characters"):
        read_whole_question(row, source)
