"""Tests that the overrides, metrics and messages in the tutorial and the how-to pages exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.monitoring.metrics import METRICS
from tests.unit.docs.pages import ROOT, blocks, read_page

NAMES = ("handle-a-collapse", "monitor-a-run", "troubleshoot", "tune-throughput", "use-lora")
TEXT = "".join(read_page(f"how-to/{name}.md") for name in NAMES) + read_page("tutorial.md")
COMMANDS = re.findall(r"^quorum (?:train|plan|submit) my.yaml.*$", TEXT, re.MULTILINE)
SOURCES = ("configs", "data", "rollout", "voting", "learner", "orchestration", "quorum")


def test_pages_contain_training_commands() -> None:
    assert len(COMMANDS) >= 10


@pytest.mark.parametrize("command", COMMANDS)
def test_overrides_are_valid_for_the_tutorial_configuration(tmp_path: Path, command: str) -> None:
    [configuration] = blocks(read_page("tutorial.md"), "yaml")
    (tmp_path / "my.yaml").write_text(configuration)
    overrides = [word for word in command.partition("#")[0].split() if re.match(r"[a-z_]+\.[a-z_.\d]+=", word)]
    assert load_run_config(str(tmp_path / "my.yaml"), overrides)


def test_documented_metrics_exist() -> None:
    named = set(re.findall(r"`((?!runs/)[a-z_]+/[a-z_]+)`", TEXT))
    assert len(named) > 12 and sorted(named - METRICS.keys()) == []


def test_documented_messages_are_in_the_source() -> None:
    source = "".join(path.read_text() for name in SOURCES for path in sorted((ROOT / name).rglob("*.py")))
    source = re.sub(r'"\s*\n\s*f?"', "", source)
    table = read_page("how-to/troubleshoot.md").partition("| Message |")[2].partition("\n\n")[0]
    cells = " ".join(re.findall(r"^\| (.*?) \|", table, re.MULTILINE))
    parts = [part.strip() for message in re.findall(r"`([^`]+)`", cells) for part in message.split("...")]
    assert len(list(filter(None, parts))) >= 10
    assert [part for part in parts if part not in source] == []


def test_the_first_gpu_run_uses_the_learner_of_a_real_run() -> None:
    [command] = re.findall(
        r"^quorum train demo (.*)$", read_page("how-to/use-gpus.md").replace("\\\n", ""), re.MULTILINE
    )
    config, real = load_run_config("demo", command.split()), load_run_config("srt")
    assert config.cluster.colocate and config.rollout.dtype == real.rollout.dtype
    for name in ("stage", "precision", "gradient_checkpointing"):
        assert getattr(config.learner, name) == getattr(real.learner, name)
