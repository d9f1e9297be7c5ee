"""A model download has no time limit as long as data keeps arriving."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import pytest

from quorum.errors import DataError
from quorum.orchestration.cluster import downloads
from tests.support.integration.local_ray import local_ray
from tests.support.own_hub import NAME, own_hub

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("ray")]


def follow(task: Any) -> None:
    """Download the model as `fetch_models` does on a cluster of one node."""
    downloads.Downloads({task(downloads.fetch).remote(NAME, None): NAME}).finish()


def import_hub() -> None:
    """Import the Hub client in a Ray worker, so that the import does not count as a stalled download."""
    import huggingface_hub  # noqa: F401


def test_slow_download_succeeds_and_stalled_download_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model/model.safetensors").write_bytes(os.urandom(100 << 20))  # The Hub client writes 10 MiB chunks.
    monkeypatch.setattr(downloads, "STALLED_SECONDS", 8.0)
    caplog.set_level("INFO", logger="quorum")
    with own_hub(tmp_path / "model", seconds=10) as hub:
        ray, environment = local_ray(), {"env_vars": hub.environment(tmp_path / "home")}
        task = ray.remote(num_cpus=0, runtime_env=environment)
        ray.get(task(import_hub).remote(), timeout=60)
        began = time.monotonic()
        follow(task)
        assert time.monotonic() - began > 10
        assert f"downloading {NAME}: 0.0" in caplog.text and "of 0.10 GB" in caplog.text
        follow(task)
        assert hub.fetched == ["model.safetensors"]  # The second call found it in the cache.
        (tmp_path / "model/model.safetensors").write_bytes(os.urandom(30 << 20))
        (tmp_path / "model/README.md").write_text("A new file makes a new commit.")
        hub.stalls, hub.seconds = True, 0.0
        with pytest.raises(DataError, match=f"{NAME} received no data"):
            follow(task)
