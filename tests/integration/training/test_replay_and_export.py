"""Tests that `quorum replay` and `quorum export` reproduce a finished run's weights."""

from __future__ import annotations

import json
import shutil
import socket
from pathlib import Path

import pytest
import yaml

from quorum.cli.main import load_command
from quorum.errors import ConfigError, DataError
from quorum.orchestration.driver.export_model import export
from tests.support.integration.exact_runs import environment
from tests.support.integration.run_helpers import quorum
from tests.support.settings_logs import make_earlier

pytestmark = [pytest.mark.stack, pytest.mark.timeout(900)]


@pytest.mark.slow
def test_a_replay_of_several_steps_equals_the_next_checkpoint_bit_for_bit(
    undisturbed: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = sorted((path, path.stat().st_mtime_ns) for path in undisturbed.rglob("*"))
    load_command("replay").main([str(undisturbed), "--steps", "2..4"], standalone_mode=False)
    out = capsys.readouterr().out
    result = json.loads(out.splitlines()[-1].removeprefix("RESULT "))
    assert result["equal"] is True and result["weights_compared"] is True and result["num_updates"] == 2
    assert result["num_differing_tensors"] == result["num_differing_votes"] == 0 < result["num_tensors"]
    assert "EQUAL" in out and "DIFFERENT" not in out
    rows = [line for line in out.splitlines() if line.strip()[:1].isdigit()]
    assert len(rows) == 2 and all(row.count(" =") >= 4 for row in rows), "loss, norm, entropy, tokens: the same numbers"
    after = sorted((path, path.stat().st_mtime_ns) for path in undisturbed.rglob("*"))
    assert after == before, "a replay changes nothing of its run"


def test_invalid_export_fails_immediately(undisturbed: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="exists"):
        export(str(undisturbed), tmp_path)
    with pytest.raises(DataError, match="2, 4, 6, 8"):
        export(str(undisturbed), tmp_path / "other", step=3)


@pytest.mark.slow
def test_exported_checkpoint_equals_the_final_model(undisturbed: Path, tmp_path: Path) -> None:
    """The copy of the run claims a GPU cluster that has ended, so one local rank converts and exports it."""
    run = shutil.copytree(undisturbed, tmp_path / "ended", ignore=shutil.ignore_patterns("models"))
    make_earlier(run)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        settings = yaml.safe_load((run / "config.yaml").read_text())
        settings["cluster"] |= {"address": f"127.0.0.1:{closed.getsockname()[1]}", "device": "cuda"}
        (run / "config.yaml").write_text(yaml.safe_dump(settings))
        done = quorum("export", str(run), str(tmp_path / "exported"), env=environment(tmp_path / "peace"))
    assert done.code == 0 and "uses this machine" in done.output, done.output[-3000:]
    for name in ("model.safetensors", "config.json", "tokenizer.json"):
        assert (tmp_path / "exported" / name).read_bytes() == (undisturbed / "model" / name).read_bytes(), name
