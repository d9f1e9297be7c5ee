"""Tests for subsets, decontaminated sets and sets prepared from user files."""

from __future__ import annotations

import json
import tempfile
from fractions import Fraction
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorum.configs.schema import DataSource
from quorum.data.ground_truth.references import load_label_table, load_references
from quorum.data.prepare.build import prepare, suffixed
from quorum.data.prepare.catalog import own_recipe
from quorum.data.prepare.overlap import OverlapOptions, make_report, write_clean
from quorum.data.prepare.subset import SubsetOptions, id_of, labels_path, make_labels, make_subset
from quorum.data.prepare.write import prepared_paths, read_prepared
from quorum.data.prompts.loading import load_prompts
from quorum.errors import ConfigError, DataError
from tests.support.sample_data import ChatTokenizer, LetterTokenizer, data_section, write_jsonl, write_set

N = 60


@pytest.fixture
def train(tmp_path):
    return write_set(tmp_path / "set.parquet", [f"prompt {i}" for i in range(N)], map(str, range(N)))


def write_figures(train, figures, column="agreement"):
    ours = read_prepared(train)
    rows = [{"prompt_id": id_of(ours, ours.examples[i]), column: figure} for i, figure in figures.items()]
    path = train.with_name("table.parquet")
    pq.write_table(pa.Table.from_pylist(rows), path)
    return path


def numbers(path):
    return [int(one.prompt.split()[1]) for one in read_prepared(path).examples]


def subset(train, table=None, **options):
    out = Path(tempfile.mkdtemp(dir=train.parent), "out.parquet")
    make_subset(train, out, SubsetOptions(**options), table)
    return numbers(out)


def test_easiest_third_by_agreement_keeps_file_order_or_is_sorted(train):
    table = write_figures(train, {i: ((i * 7) % N) / N for i in range(N)})
    easiest = [i for i in range(N) if (i * 7) % N >= 40]
    assert subset(train, table, by="agreement", easiest=Fraction(1, 3)) == easiest
    ordered = sorted(easiest, key=lambda i: -((i * 7) % N))
    assert subset(train, table, by="agreement", easiest=Fraction(1, 3), sort=True) == ordered


def test_quantile_ranges_partition_the_set(train):
    table = write_figures(train, {i: 0.5 if i < 40 else i / N for i in range(N)}, "pass_rate")
    parts = [subset(train, table, by="pass_rate", quantiles=(a / 3, (a + 1) / 3)) for a in range(3)]
    assert [len(part) for part in parts] == [20, 20, 20]
    assert sorted(sum(parts, [])) == list(range(N)) and parts[2] == list(range(40, 60))


def test_value_range_is_inclusive_and_unscored_prompts_are_counted(train):
    table = write_figures(train, {0: 0.3, 1: 0.7, 2: 0.71, 3: None}, "pass_rate")
    out = train.with_name("out.parquet")
    manifest = make_subset(train, out, SubsetOptions(by="pass_rate", values=(0.3, 0.7)), table)
    assert numbers(out) == [0, 1] and manifest["num_without_figure"] == N - 3


@pytest.mark.parametrize("kind", ["swap", "plus_one"])
def test_noise_corrupts_the_given_fraction_of_labels_but_no_references(train, kind):
    out = train.with_name("noisy.parquet")
    manifest = make_subset(train, out, SubsetOptions(noise=0.4, noise_kind=kind))
    ours = read_prepared(out)
    assert ours.examples == read_prepared(train).examples
    labels = load_label_table(str(labels_path(out)))
    pairs = [(str(labels.get(id_of(ours, one))), str(one.answer)) for one in ours.examples]
    wrong = [(label, answer) for label, answer in pairs if label != answer]
    assert len(wrong) == manifest["num_wrong_labels"] and 0.2 * N < len(wrong) < 0.6 * N
    if kind == "plus_one":
        assert all(int(label) == int(answer) + 1 for label, answer in wrong)
    else:
        assert {label for label, _ in wrong} <= {answer for _, answer in pairs}


def test_few_labels_are_a_table_that_a_run_joins_by_prompt_id(train):
    out = train.with_name("few.parquet")
    manifest = make_subset(train, out, SubsetOptions(labelled=0.2))
    labels = load_label_table(str(labels_path(out)))
    source = DataSource(path=str(out))
    prompts = load_prompts([source], data_section(), LetterTokenizer(), max_prompt_tokens=99).prompts
    labelled = [prompt for prompt in prompts if labels.get(prompt.prompt_id) is not None]
    assert len(labelled) == manifest["num_labels"] == len(labels) and 0 < len(labelled) < N / 2
    assert manifest["num_wrong_labels"] == 0
    more = make_labels(read_prepared(train), read_prepared(train).examples, SubsetOptions(labelled=0.5))
    fewer = make_labels(read_prepared(train), read_prepared(train).examples, SubsetOptions(labelled=0.2))
    assert fewer.items() <= more.items()


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"easiest": Fraction(1, 3)}, "--by"),
        ({"by": "agreement"}, "--by and --table must be used together"),
        ({"by": "agreement", "easiest": Fraction(1, 3), "values": (0, 1)}, "cannot be combined"),
        ({"noise": 1.5}, "fraction between 0 and 1"),
    ],
)
def test_contradictions_are_refused(train, options, said):
    with pytest.raises(ConfigError, match=said):
        subset(train, **options)


def test_unrelated_table_and_overwriting_the_input_are_rejected(train):
    with pytest.raises(ConfigError, match="would overwrite an input file"):
        make_subset(train, train, SubsetOptions())
    table = train.with_name("foreign.parquet")
    pq.write_table(pa.table({"prompt_id": ["f" * 32], "agreement": [1.0]}), table)
    with pytest.raises(DataError, match="no row belongs"):
        subset(train, table, by="agreement")
    with pytest.raises(DataError, match="pass_rate"):
        subset(train, table, by="pass_rate")


@pytest.mark.parametrize(
    ("kind", "answers", "said"),
    [("plus_one", ["x", "y"], "whole number"), ("swap", ["3", "3"], "all references are equal")],
)
def test_plus_one_needs_whole_numbers_and_swap_two_answers(tmp_path, kind, answers, said):
    train = write_set(tmp_path / "set.parquet", ["one?", "two?"], answers)
    with pytest.raises(DataError, match=said):
        subset(train, noise=1.0, noise_kind=kind)


ROWS = {
    "instruction": [
        {"instruction": "Add the numbers.", "input": "3 and 4", "answer": 7},
        {"instruction": "Add these.", "input": "", "answer": ["1/2", "0.5"]},
        {"instruction": "Is it so?", "input": None, "answer": True},
        {"instruction": "How many?", "answer": ""},
        {"instruction": "And now?", "answer": {"value": "3"}},
        {"instruction": "A worked one?", "answer": "3 + 4 = 7\n#### 7"},
    ],
    "chat": [
        {
            "messages": [{"role": "system", "content": "In hexadecimal."}, {"role": "user", "content": "10 + 6?"}],
            "Solution": "10",
        },
        {"messages": [{"role": "user", "content": "1 + 6?"}, {"role": "assistant", "content": "7"}], "Solution": "7"},
        {"messages": [{"role": "user", "content": "2?"}, {"role": "assistant", "content": "<think>"}], "Solution": "2"},
    ],
    "system": [{"system_prompt": "Be brief.", "question": "What is 1 + 1?", "final_answer": "2"}],
}


@pytest.mark.parametrize("name", ROWS)
@pytest.mark.parametrize("suffix", ["", " Think."])
def test_prepared_set_matches_the_source_file(tmp_path, name, suffix):
    local, out = write_jsonl(tmp_path / "own.jsonl", ROWS[name]), tmp_path / "prepared" / "own.parquet"
    prepare(own_recipe("own"), out, local=local, suffix=suffix)

    def read(path, added):
        source = DataSource(path=str(path))
        prompts = load_prompts(
            [source], data_section(prompt_suffix=added), ChatTokenizer(), max_prompt_tokens=512
        ).prompts
        references = load_references([source])
        return [prompt.text for prompt in prompts], [references.accepted(prompt.prompt_id) for prompt in prompts]

    assert read(out, "") == read(local, suffix)


def test_a_suffix_goes_on_the_last_user_turn_once():
    chat = json.dumps([{"role": "system", "content": "s"}, {"role": "user", "content": "q"}])
    once = suffixed(chat, " Think.")
    assert json.loads(once)[1]["content"] == "q Think." and suffixed(once, " Think.") == once


def test_output_cannot_overwrite_an_input(tmp_path):
    out = tmp_path / "mine.parquet"
    prepare(own_recipe("mine"), out, local=write_jsonl(tmp_path / "rows.jsonl", [{"prompt": "q", "answer": "1"}]))
    before = {path: path.read_bytes() for path in prepared_paths(out)}
    for local in (out, tmp_path):
        with pytest.raises(ConfigError, match="choose another name"):
            prepare(own_recipe("mine"), out, local=local)
    assert {path: path.read_bytes() for path in prepared_paths(out)} == before


def test_a_row_without_a_prompt_is_named(tmp_path):
    local = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": "q"}, {"prompt": None, "note": "x"}])
    with pytest.raises(DataError, match="own row 1"):
        prepare(own_recipe("own"), tmp_path / "own.parquet", local=local)


def test_a_cleaned_set_keeps_ids_order_and_references_of_what_is_left(tmp_path):
    train = write_set(tmp_path / "train.parquet", ["one?", "two?", "ONE?", "three?"], "1213")
    test = write_set(tmp_path / "test.parquet", ["Three?", "four?"], "34")
    report = make_report(train, [test], OverlapOptions())
    assert report.counts() == {"inside": {"exact": 1}, "test.parquet": {"exact": 1}}
    manifest = write_clean(report, tmp_path / "clean.parquet")
    clean, whole = read_prepared(tmp_path / "clean.parquet"), read_prepared(train)
    assert clean.examples == whole.examples[:2] and clean.name == "train.parquet"
    assert manifest["counts"] == report.counts() and manifest["cleaned_from"]["prompts_hash"]


def test_the_report_holds_prompts_and_no_references(tmp_path):
    train = write_set(tmp_path / "train.parquet", ["one?", "one?"], ["secret"] * 2)
    text = json.dumps(make_report(train, [train], OverlapOptions()).as_json())
    assert "one?" in text and "secret" not in text


def test_a_file_that_was_not_prepared_is_refused(tmp_path):
    with pytest.raises(DataError, match="no such file"):
        make_report(tmp_path / "none.parquet", [], OverlapOptions())


def test_share_and_its_inverse_partition_the_set(train):
    part, rest = subset(train, share=0.3), subset(train, share=0.3, invert=True)
    assert 8 <= len(part) <= 30 and sorted(part + rest) == list(range(N))
    assert subset(train, share=0.3, seed=1) != part
