"""Tests that the configurations, commands, settings and file paths in the README and docs/ are valid."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from quorum.cli.main import load_command
from quorum.configs.schema import RunConfig
from quorum.configs.yaml_text import read_yaml
from quorum.orchestration.config_loader import load_run_config
from tests.unit.docs.pages import ROOT, blocks, is_setting

PAGES = (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
TEXTS = {page.relative_to(ROOT).as_posix(): page.read_text("utf-8") for page in PAGES}
PLUGINS_PAGE = "docs/how-to/write-plugins.md"
MIGRATION_PAGE = "docs/how-to/migrate.md"
NO_SETTINGS = {"run.json", "run.log", "guard.jsonl", "report.html", "voting.election.lot"}
REMOVED = {"voting.ineligible"}
"""The settings that the changelog names because they were removed."""
CONFIGURATIONS = [
    pytest.param(block, id=f"{name}-{index}")
    for name, text in TEXTS.items()
    if name != PLUGINS_PAGE
    for index, block in enumerate(blocks(text, "yaml"))
    if (keys := read_yaml(block).keys()) & RunConfig.model_fields.keys() and "arms" not in keys
]
COMMANDS = re.findall(r"^quorum .*", "\n".join(TEXTS.values()).replace("\\\n", " "), re.MULTILINE)


def test_pages_contain_configurations_and_commands() -> None:
    assert len(CONFIGURATIONS) > 10 and len(COMMANDS) > 40


@pytest.mark.parametrize("text", CONFIGURATIONS)
def test_documented_configuration_loads(tmp_path: Path, text: str) -> None:
    shown = read_yaml(text)
    (tmp_path / "shown.yaml").write_text(text if shown.keys() & {"model", "extends"} else f"extends: srt\n{text}")
    inputs = {"model": "model.path=some/model", "data": "data.train.0.path=prompts.csv"} if "extends" in shown else {}
    assert load_run_config(str(tmp_path / "shown.yaml"), [word for name, word in inputs.items() if name not in shown])


@pytest.mark.parametrize("line", COMMANDS)
def test_documented_command_parses(line: str) -> None:
    _, name, *words = shlex.split(line, comments=True)
    command = load_command(name)
    if name == "data":
        command, words = command.commands[words[0]], words[1:]
    command.make_context(name, words)  # parses options and arguments, runs nothing


def test_documented_settings_and_files_exist() -> None:
    text = "".join(text for name, text in TEXTS.items() if name != MIGRATION_PAGE)
    settings = set(re.findall(rf"`((?:{'|'.join(RunConfig.model_fields)})\.[a-z_.]+)[:=`]", text))
    settings -= NO_SETTINGS | REMOVED
    assert len(settings) > 100 and [name for name in sorted(settings) if not is_setting(name)] == []
    files = re.findall(r"`((?:configs|data|orchestration|tests)/[\w./-]+)`", text)
    assert len(files) > 8 and [file for file in files if not (ROOT / file).exists()] == []
