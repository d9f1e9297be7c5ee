"""Tests that saving to a slow disk continues while the checkpoint grows, and that a stalled disk is reported."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("ray")

from quorum.errors import StorageError  # noqa: E402
from quorum.learner.rank import Progress  # noqa: E402
from quorum.learner.rank_group import LearnerRanks  # noqa: E402
from tests.support.integration.learner_processes import make_config  # noqa: E402
from tests.support.integration.local_ray import local_ray  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(120), pytest.mark.xdist_group("ray")]


class SlowRank:
    """A rank that writes a given number of bytes, one every half second, and then hangs."""

    def __init__(self, num_bytes: int, hangs: bool, has_memory: bool) -> None:
        self.num_bytes, self.hangs, self.has_memory = num_bytes, hangs, has_memory

    def progress(self) -> Progress:
        return Progress(1, "saving")

    def write(self, path: str) -> None:
        for _ in range(self.num_bytes):
            with open(f"{path}/weights", "ab") as file:
                file.write(b".")
            time.sleep(0.5)
        time.sleep(60 * self.hangs)

    def save(self, path: str, state: dict[str, Any]) -> tuple[dict[str, Any], int]:
        if not self.has_memory:
            self.write(path)
        return {"format": 1}, self.num_bytes * self.has_memory

    def write_saved(self, path: str) -> dict[str, str]:
        if self.has_memory:
            self.write(path)
        return {}


@pytest.fixture(scope="module")
def ray() -> Any:
    return local_ray()


def group_of(ray: Any, tmp_path: Path, **rank: Any) -> LearnerRanks:
    config = make_config(tmp_path, num_ranks=1)
    config = config.model_copy(update={"deadlines": config.deadlines.model_copy(update={"save_seconds": 2.0})})
    actor = ray.remote(num_cpus=0, concurrency_groups={"probe": 1, "storage": 1})(SlowRank).remote(**rank)
    ray.get(actor.progress.remote(), timeout=60)
    return LearnerRanks(config, [actor], "cpu")


@pytest.fixture(autouse=True)
def _short_poll_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorum.learner.rank_group.POLL_SECONDS", 0.2)


@pytest.mark.parametrize("has_memory", [False, True])
def test_slow_checkpoint_does_not_time_out_while_it_grows(ray, tmp_path, has_memory):
    group, began = group_of(ray, tmp_path, num_bytes=10, hangs=False, has_memory=has_memory), time.monotonic()
    saving = group.save(str(tmp_path), {})
    assert (saving.description, saving.num_bytes) == ({"format": 1}, 10)
    group.finish_save(saving)
    assert time.monotonic() - began > 4, "twice the deadline"
    group.kill()


@pytest.mark.parametrize("has_memory", [False, True])
def test_stalled_disk_ends_the_run_instead_of_restarting_the_learner(ray, tmp_path, has_memory):
    group = group_of(ray, tmp_path, num_bytes=1, hangs=True, has_memory=has_memory)
    with pytest.raises(StorageError, match="deadlines.save_seconds"):
        group.finish_save(group.save(str(tmp_path), {}))
    assert not group.actors and not (tmp_path / "learner").exists()
