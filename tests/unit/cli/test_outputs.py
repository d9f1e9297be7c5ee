"""Tests that a command's output replaces only an earlier output of the same kind, and never another data set."""

from __future__ import annotations

import json
import runpy
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet
from typer.testing import CliRunner, Result

from quorum.cli.main import app
from quorum.data.prepare import guessing
from quorum.errors import ConfigError
from quorum.experiments.report import publish, write
from quorum.types import Role
from tests.support.run_builder import close_step, make_run
from tests.unit.cli.test_bench import toy  # noqa: F401
from tests.unit.experiments.test_report import results

ROWS = [{"prompt": f"1 + {number}", "answer": str(1 + number)} for number in range(20)]
PREPARE = "data prepare mine --from rows.jsonl"
SUBSET = "data subset prepared/mine.parquet --out part.parquet"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_rows(ROWS)
    assert quorum(PREPARE).exit_code == 0
    run = tmp_path / "runs/a"
    close_step(run, make_run(run), 0, {0: ["7", "7", "3", None]}, Role.TRAIN)
    (run / "run.json").write_text('{"run_id": "a", "incarnation": 0}')


def write_rows(rows: list[dict[str, str]]) -> None:
    Path("rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def quorum(command: str) -> Result:
    return CliRunner().invoke(app, command.split())


def files() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def assert_refused(command: str) -> None:
    before = files()
    done = quorum(command)
    assert done.exit_code in (2, 3) and ("already exists" in done.output or "not empty" in done.output), done.output
    assert files() == before


@pytest.mark.parametrize(
    "rows", [ROWS[1:], ROWS[::-1], [row | {"answer": "0"} for row in ROWS], [{"prompt": row["prompt"]} for row in ROWS]]
)
def test_prepare_keeps_a_set_with_other_prompts_or_answers(rows: list[dict[str, str]]) -> None:
    assert quorum(PREPARE).exit_code == 0, "equal content is no conflict"
    write_rows(rows)
    assert_refused(PREPARE)


def test_prepare_restores_the_missing_answers_of_the_same_set() -> None:
    before = files()
    Path("prepared/mine.references.parquet").unlink()
    assert quorum(PREPARE).exit_code == 0 and files() == before


@pytest.mark.parametrize(
    ("first", "second"), [("--share 0.5", "--share 0.8 --noise 0.5"), ("--noise 0.2", "--noise 0.6")]
)
def test_subset_keeps_an_earlier_subset_and_its_labels(first: str, second: str) -> None:
    assert [quorum(f"{SUBSET} {first}").exit_code for _ in range(2)] == [0, 0]
    assert_refused(f"{SUBSET} {second}")


@pytest.mark.parametrize(
    ("command", "name"),
    [
        *((SUBSET, f"part.{ending}") for ending in ("parquet", "references.parquet", "manifest.json")),
        (f"{SUBSET} --noise 0.5", "part.labels.parquet"),
        ("data report prepared/mine.parquet --out mine.json", "mine.json"),
        ("vote runs/a --out mine.parquet", "mine.parquet"),
        ("bench toy --json mine.json", "mine.json"),
        ("report file://{here}/runs/a", "a-report.html"),
    ],
)
def test_output_replaces_an_earlier_output_but_no_file_of_the_user(command: str, name: str) -> None:
    command, path = command.format(here=Path.cwd()), Path(name)
    if path.suffix == ".parquet":
        parquet.write_table(pa.Table.from_pylist(ROWS), path)
    else:
        path.write_text(json.dumps(ROWS[0]))
    assert_refused(command)
    path.unlink()
    assert [quorum(command).exit_code for _ in range(2)] == [0, 0] and path.exists()


@pytest.mark.parametrize("command", ["bench toy --keep prepared", "bench run demo --chart rows.jsonl"])
def test_benchmark_keeps_the_files_of_the_user(command: str) -> None:
    assert_refused(command)


@pytest.mark.parametrize("ending", ["md", "html", "svg", "parquet"])
def test_report_of_an_experiment_keeps_a_file_of_the_user(ending: str) -> None:
    def save() -> list[Path]:
        return publish(results(), 3, Path("out")) if ending == "parquet" else write(results(), Path("out"))

    save()
    [path] = [path for path in save() if path.suffix == f".{ending}"]
    path.write_text("My notes")
    with pytest.raises(ConfigError, match="already exists"):
        save()
    assert path.read_text() == "My notes"


@pytest.mark.filterwarnings("ignore:.*found in sys.modules")
@pytest.mark.parametrize("module", ["tables", "tasks"])
def test_generated_prompts_need_an_empty_folder(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", [module, "prepared"])
    with pytest.raises(ConfigError, match="not empty"):
        runpy.run_module(f"quorum.data.prepare.{module}", run_name="__main__")


def test_toy_model_needs_an_empty_folder() -> None:
    with pytest.raises(ConfigError, match="not empty"):
        guessing.main(["prepared"])
