"""The advice on a user's first mistakes can be pasted into the same command."""

import re
import shlex
from pathlib import Path

import pytest

from quorum.cli.train import train
from quorum.errors import DataError
from quorum.inputs.options import with_options
from quorum.orchestration.setup.checked_run import check_run
from tests.support.defaults import DEFAULTS

MODEL = str(Path(__file__).parents[4] / "data/demo/base")


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, column in (("good.csv", "answer"), ("odd.csv", "correct answer"), ("a[v2].csv", "correct answer")):
        Path(name).write_text(
            f"prompt,{column}\n" + "".join(f"{len(name)} + {n},{len(name) + n}\n" for n in range(100))
        )


def notes(data, *overrides):
    words = with_options(DEFAULTS, overrides, model=MODEL, data=data)
    return "\n".join(check_run(DEFAULTS, words).checked.notes)


@pytest.mark.parametrize(
    ("data", "overrides"),
    [
        (["good.csv", "odd.csv"], []),
        (["good.csv"], ["evaluation.data.0.path=odd.csv"]),
        (["good.csv", "a[v2].csv"], []),
    ],
)
def test_the_advised_answer_column_removes_the_warning(data, overrides):
    [advice] = re.findall("no ground-truth answers .* Set (.*) if that", notes(data, *overrides))
    assert "accuracy cannot be measured" not in notes(data, *overrides, *shlex.split(advice))


def test_few_prompts_for_training_or_for_selection_get_a_warning():
    assert "trains on only 3 prompts" in notes(["good.csv"], "data.train.0.size=3")
    assert "selected on only 10 held-out prompts," in notes(["good.csv"])


def test_a_mistyped_file_is_reported_before_the_model_is_read():
    with pytest.raises(DataError, match=r"^god.csv: no such file; did you mean good.csv\?$"):
        train(DEFAULTS, model="./missing", data=["god.csv"])
