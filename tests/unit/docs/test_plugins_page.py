"""Runs the modules, notebook, command and configurations of docs/how-to/write-plugins.md unchanged."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from tests.unit.docs.pages import ROOT, blocks, read_page

PAGE = read_page("how-to/write-plugins.md")
PYTHON, COMMANDS, CONFIGURATIONS = (blocks(PAGE, language) for language in ("python", "sh", "yaml"))


def python(folder: Path, code: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Run Python in `folder` with our source importable, as if it were installed."""
    command = [sys.executable, "-c", f"import sys; sys.path[1:1] = [{str(ROOT)!r}]; {code}", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120)


def printed(folder: Path, code: str, *words: str) -> str:
    """Run Python in `folder`, assert that it succeeds and return its output."""
    done = python(folder, code, *words)
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout.strip()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a working directory that contains the page's modules."""
    (tmp_path / "my_votes.py").write_text(PYTHON[0])
    (tmp_path / "my_learning.py").write_text(PYTHON[2])
    return tmp_path


def test_the_page_has_two_modules_a_notebook_a_command_and_two_configurations() -> None:
    assert (len(PYTHON), len(COMMANDS), len(CONFIGURATIONS)) == (3, 1, 2)


@pytest.mark.slow
def test_the_notebook_runs_with_and_without_an_event_loop(folder: Path) -> None:
    (folder / "cell.py").write_text(PYTHON[1])
    run = "runpy.run_path('cell.py')"
    printed(folder, f"import asyncio, runpy\n{run}\nasync def notebook():\n    {run}\nasyncio.run(notebook())")


@pytest.mark.slow
def test_the_command_compares_the_example_rules(folder: Path) -> None:
    rows = [
        {"prompt_id": "a", "completions": ["Answer: 1, 2", "Answer: 2,1", "Answer: 3"], "answer": "1,2"},
        {"prompt_id": "b", "completions": ["Answer: 5", "So 5", "So 5"], "answer": "5"},
    ]
    (folder / "samples.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    program, *words = shlex.split(COMMANDS[0].replace("\\\n", " "))
    assert program == "quorum"
    printed(folder, "from quorum.cli.main import run; run(sys.argv[1:])", *words)
    votes = pq.read_table(folder / "votes.parquet").to_pylist()
    assert [(row["prompt_id"], row["pseudo_label"]) for row in votes] == [
        ("a", "2,1"),
        ("b", "5"),
        ("a", None),
        ("b", "5"),
    ]
    assert votes[0]["rewards"] == pytest.approx([2 / 3, 2 / 3, 0])
    assert votes[3]["rewards"] == [0, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "asked", "answer", "setting"),
    [
        (CONFIGURATIONS[0], "made.voting.rule.options", "{'exponent': 2}", "voting.rule.options.exponent"),
        (
            CONFIGURATIONS[1],
            "made.learner.algorithm.name, made.learner.loss.options",
            "above_median {'radius': 0.3}",
            "learner.loss.options.radius",
        ),
    ],
    ids=["votes", "learning"],
)
def test_a_configuration_finds_its_module_without_torch(
    folder: Path, text: str, asked: str, answer: str, setting: str
) -> None:
    option = setting.rpartition(".")[2]
    (folder / "my.yaml").write_text(text)
    (folder / "misspelt.yaml").write_text(text.replace(f"{option}:", f"{option[:-2]}{option[-1]}:"))
    asking = f"from quorum import load_config as get; made = get('my.yaml'); print({asked}, 'torch' in sys.modules)"
    done = python(folder, f"{asking}; get('misspelt.yaml')")
    assert done.stdout.strip() == f"{answer} False"
    assert f"did you mean {setting}?" in done.stderr


@pytest.mark.slow
def test_the_algorithm_and_the_loss_compute_what_the_page_says(folder: Path) -> None:
    """Ratios of 1 and 1.2 with advantages of 1 and -1 give the losses -1 and 1.2 + 0.04 / 0.4.

    The gradients are -1 and 1.2 * (1 + 0.2 / 0.2).
    """
    pytest.importorskip("torch")
    code = """
import my_learning, numpy as np, torch
from quorum.learner.algorithms import ALGORITHMS, LOSSES, LossInputs
from quorum.registry import Options

mask = np.array([True, True, True, False])
print(ALGORITHMS["above_median"].target.estimate(np.array([1.0, 0.0, 0.25, 9.0]), mask, Options()).tolist())
now = torch.tensor([-1.0, -1.0 + np.log(1.2)], dtype=torch.float64, requires_grad=True)
advantages = torch.tensor([1.0, -1.0], dtype=torch.float64)
tokens = LossInputs(now, torch.tensor([-1.0, -1.0], dtype=torch.float64), advantages, torch.arange(2), 2)
found = LOSSES["spo"].target(tokens, LOSSES["spo"].options())
found.losses.sum().backward()
print(found.losses.detach().numpy().round(9).tolist(), now.grad.numpy().round(9).tolist())
assert not found.is_clipped.any()
"""
    assert printed(folder, code).splitlines() == ["[0.75, -0.25, 0.0, 0.0]", "[-1.0, 1.3] [-1.0, 2.4]"]
