"""docs/guide.md: its commands accept its configuration, and the metrics and messages that it names exist."""

from __future__ import annotations

import re
from itertools import takewhile
from pathlib import Path

from quorum.orchestration.planning.registries import load_run_config
from quorum.orchestration.watch.metrics import METRICS
from tests.unit.docs.pages import ROOT, blocks, read_page

PAGE = read_page("guide.md")
SOURCES = ("configs", "data", "rollout", "voting", "learner", "orchestration")


def rows(start: str) -> list[list[str]]:
    """Cells of the table whose header begins so."""
    lines = PAGE[PAGE.index(start) :].splitlines()[2:]
    table = takewhile(lambda line: line.startswith("|"), lines)
    return [[cell.strip() for cell in line.strip("|").split(" | ")] for line in table]


def test_the_commands_accept_its_configuration(tmp_path: Path) -> None:
    [text] = blocks(PAGE, "yaml")
    (tmp_path / "my.yaml").write_text(text)
    commands = re.findall(r"^quorum (?:train|plan) my.yaml(.*)$", PAGE, re.MULTILINE)
    assert len(commands) >= 5
    for words in commands:
        overrides = [word for word in words.partition("#")[0].split() if re.match(r"[a-z_]+\.[a-z_.]+=", word)]
        load_run_config(str(tmp_path / "my.yaml"), overrides)


def test_every_metric_that_it_names_exists() -> None:
    named = set(re.findall(r"`([a-z_]+/[a-z_]+)`", PAGE))
    assert len(named) > 12 and sorted(named - METRICS.keys()) == []


def test_every_message_that_it_explains_is_in_the_source() -> None:
    source = "".join(path.read_text() for name in SOURCES for path in sorted((ROOT / name).rglob("*.py")))
    source = re.sub(r'"\s*\n\s*f?"', "", source)
    parts = [
        part.strip()
        for row in rows("| the line says |")
        for message in re.findall(r"`([^`]+)`", row[0])
        for part in message.split("...")
        if part.strip()
    ]
    assert len(parts) >= 10
    assert [part for part in parts if part not in source] == []
