"""Tests that the rows of a label table follow their questions when the data changes."""

from __future__ import annotations

import hashlib
import json
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts.loading import PromptSet
from quorum.errors import DataError
from quorum.migration import earlier_question_hash
from quorum.offline.label_model import write_labels
from quorum.orchestration.setup.inputs import load_base_agreements, load_training_prompts
from quorum.orchestration.setup.label_table import match_rows
from quorum.orchestration.setup.labels import make_label_provider
from quorum.orchestration.setup.resume.same_data import stored_prompts
from quorum.types import Role
from tests.support.stored_run import extract

NUMBERS = [11, 22, 33, 44]
OTHER_SUFFIX = "data.prompt_suffix=' Be brief.'"


def run_on(numbers: list[int], *overrides: str) -> tuple[RunConfig, PromptSet]:
    Path("sums.jsonl").write_text("".join(json.dumps({"prompt": f"Double {one}."}) + "\n" for one in numbers))
    table = ["voting.labels={name: table, options: {path: labels.parquet}}", "voting.prompts.table=labels.parquet"]
    config = load_config("demo", ["data.train=[{path: sums.jsonl}]", *table, *overrides])
    return config, load_training_prompts(config, load_tokenizer(config.model))[0]


def write_table(*columns: str) -> None:
    _, prompts = run_on(NUMBERS)
    rows = []
    for number, prompt, question_hash in zip(NUMBERS, prompts.prompts, prompts.column("question_hash"), strict=True):
        question = {"prompt_text": prompt.text, "question_hash": question_hash}
        row = {"prompt_id": prompt.prompt_id, "label": str(number), "agreement": number / 100}
        rows.append(row | {name: question[name] for name in columns})
    write_labels(Path("labels.parquet"), rows, {})


def labels_of(numbers: list[int], *overrides: str) -> list[int | None]:
    config, prompts = run_on(numbers, *overrides)
    provider = make_label_provider(config, prompts)
    ids = list(prompts.column("prompt_id"))
    labels = [label and int(label.answer) for label in map(provider.reveal, ids)]
    assert list(map(load_base_agreements(config).get, ids)) == [label and label / 100 for label in labels]
    return labels


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("numbers", [NUMBERS[1:], NUMBERS[::-1], [22, 22, 44, 11, 33]])
@pytest.mark.parametrize(("column", "overrides"), [("question_hash", [OTHER_SUFFIX]), ("prompt_text", [])])
def test_moved_question_keeps_its_label(numbers: list[int], column: str, overrides: list[str], caplog: Any) -> None:
    write_table(column)
    assert labels_of(numbers, *overrides) == numbers
    assert not caplog.text


@pytest.mark.parametrize(
    ("column", "overrides"), [("question_hash", []), ("question_hash", [OTHER_SUFFIX]), ("prompt_text", [])]
)
def test_edited_question_gets_no_label(column: str, overrides: list[str], caplog: Any) -> None:
    write_table(column)
    assert labels_of([11, 25, 33, 44], *overrides) == [11, None, 33, 44]
    assert "no row for 1 training prompts" in caplog.text


def test_other_rendering_is_matched_by_row_only_if_every_row_fits() -> None:
    write_table("prompt_text")
    assert labels_of(NUMBERS, OTHER_SUFFIX) == NUMBERS
    with pytest.raises(DataError, match="no label for any training prompt"):
        labels_of([112, 25, 33, 44], OTHER_SUFFIX)  # The first question contains the table's "11".


def test_table_of_other_questions_is_refused() -> None:
    write_table("question_hash", "prompt_text")
    with pytest.raises(DataError, match="no label for any training prompt"):
        labels_of([55, 66, 77])


def test_table_without_questions_is_matched_by_id_with_a_warning(caplog: Any) -> None:
    write_table()
    assert labels_of(NUMBERS) == NUMBERS
    assert "matched by row number" in caplog.text


def test_table_of_the_first_release_follows_the_questions_stored_beside_it(tmp_path: Path) -> None:
    extract(Path(__file__).parents[3] / "data/run-5283677.tar.gz", tmp_path)
    texts = stored_prompts(Path("labels"), Role.LABEL)
    ids = list(texts)
    config, prompts = run_on(NUMBERS)
    shifted = [replace(prompts.prompts[0], prompt_id=one, text=texts[other]) for one, other in pairwise(ids)]
    assert match_rows("labels/labels.parquet", PromptSet(shifted), config) == dict(pairwise(ids))
    assert len(ids) == 12


def test_table_with_the_hashes_of_an_earlier_release_follows_its_questions() -> None:
    hashes = [earlier_question_hash([("user", f"Double {number}.")]) for number in NUMBERS]
    rows = [
        {"prompt_id": f"row {number}", "label": str(number), "agreement": number / 100, "question_hash": question_hash}
        for number, question_hash in zip(NUMBERS, hashes, strict=True)
    ]
    write_labels(Path("labels.parquet"), rows, {})
    assert labels_of([44, 55, 11], OTHER_SUFFIX) == [44, None, 11]


def test_table_whose_hashes_ignore_case_follows_its_questions() -> None:
    hashes = [hashlib.blake2b(f"'double {number}.'".encode(), digest_size=10).hexdigest() for number in NUMBERS]
    rows = [
        {"prompt_id": f"row {number}", "label": str(number), "agreement": number / 100, "question_hash": question_hash}
        for number, question_hash in zip(NUMBERS, hashes, strict=True)
    ]
    write_labels(Path("labels.parquet"), rows, {})
    assert labels_of([44, 55, 11], OTHER_SUFFIX) == [44, None, 11]
