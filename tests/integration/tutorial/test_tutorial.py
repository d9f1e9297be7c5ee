"""Runs the commands of docs/tutorial.md, with the files that the page tells the reader to save."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from quorum import load_config, read_metrics
from quorum.analysis.report.report import story
from quorum.data.model_files import require_hub
from quorum.errors import DataError
from tests.unit.analysis.report.test_verdict import NUM_PROMPTS, evaluate, new_run, right
from tests.unit.docs.pages import ROOT, blocks, read_page

PAGE = read_page("tutorial.md")
DEMO, OWN_PROMPTS = PAGE.split("\n## 2. ")


def commands(text: str) -> list[str]:
    """Return the shell commands in a part of the page, in order."""
    return [line for block in blocks(text, "sh") for line in block.replace("\\\n", " ").splitlines()]


def demo_recipe() -> str:
    """Return the shell command of `make demo`, without the setup step that would reinstall the environment."""
    [recipe] = re.findall(r"^demo:.*\n\t@(.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    return recipe.replace("$(BIN)", ".venv/bin").replace("$(ARGS)", "").replace("$$", "$")


def run(folder: Path, lines: list[str], seconds: float) -> str:
    """Run commands in one shell, assert that all of them succeed and return their output."""
    script = "\n".join(demo_recipe() if line == "make demo" else line for line in lines)
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    environment = os.environ | {"PATH": path, "PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "0"}
    done = subprocess.run(
        ["bash", "-exc", script], cwd=folder, env=environment, capture_output=True, text=True, timeout=seconds
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-3000:]
    return done.stdout + done.stderr  # The line for each step goes to standard error.


def assert_output_is_current(text: str, output: str) -> None:
    """Assert that the sample output in `text` occurs in `output`, ignoring numbers, line breaks and `...` gaps."""

    def words(sample: str) -> str:
        return " ".join(re.findall(r"[A-Za-z]+", sample))

    parts = [part for block in blocks(text, "text") for part in block.split("...")]
    assert parts and [part for part in parts if words(part) not in words(output)] == []


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a working directory with the virtual environment and the two files from the page."""
    (tmp_path / ".venv").symlink_to(sys.prefix)
    [script], [configuration] = blocks(PAGE, "python"), blocks(PAGE, "yaml")
    (tmp_path / "make_prompts.py").write_text(script)
    (tmp_path / "my.yaml").write_text(configuration)
    return tmp_path


def test_script_writes_the_prompt_files_that_the_configuration_names(folder: Path) -> None:
    run(folder, [line for line in commands(PAGE) if not line.startswith(("make ", "quorum "))], seconds=60)
    config = load_config(str(folder / "my.yaml"))
    train, test = (
        [json.loads(line) for line in (folder / source.path).read_text().splitlines()]
        for source in (*config.data.train, *config.evaluation.data)
    )
    assert (len(train), len(test)) == (576, 200)
    assert all(row.keys() == {"prompt"} for row in train)
    assert all(int(row["answer"]) == sum(map(int, re.findall(r"\d+", row["prompt"]))) for row in test)
    assert not {row["prompt"] for row in train} & {row["prompt"] for row in test}


def test_shown_verdict_is_what_a_run_with_such_results_prints(tmp_path: Path) -> None:
    config = new_run(tmp_path)
    evaluate(config, 0, ["Rwwwwww-"] * NUM_PROMPTS, right(8))
    evaluate(config, 4, ["RRRRRRww"] * NUM_PROMPTS, right(28))
    assert_output_is_current(OWN_PROMPTS.partition("\n## 4. ")[2], story(config.run_path))


@pytest.mark.stack
@pytest.mark.slow
@pytest.mark.timeout(1300)
def test_demo_commands_print_the_documented_summary(folder: Path) -> None:
    assert_output_is_current(DEMO, run(folder, commands(DEMO), seconds=1200))


@pytest.mark.stack
@pytest.mark.slow
@pytest.mark.timeout(1900)
def test_own_prompt_commands_train_a_model_and_a_control(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = load_config(str(folder / "my.yaml"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    try:
        require_hub(config.model)
    except DataError as error:
        pytest.skip(str(error))
    output = run(folder, commands(OWN_PROMPTS), seconds=1800)
    for name in ("mine", "control"):
        assert read_metrics(folder / "runs" / name).num_rows >= config.run.num_steps
    assert_output_is_current(OWN_PROMPTS, output)
