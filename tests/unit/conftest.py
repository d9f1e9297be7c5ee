"""Shared fixtures of the unit tests, which provide jobs on a fake Ray job server."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.orchestration.jobs.fake_ray import FakeRay


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> FakeRay:
    fake = FakeRay()
    monkeypatch.setattr("quorum.orchestration.jobs.client._client", lambda address: fake)
    for module in ("quorum.orchestration.jobs.following", "quorum.experiments.runner"):
        monkeypatch.setattr(f"{module}.LOOK_SECONDS", 0.0)
    return fake


@pytest.fixture
def jobs(ray: FakeRay) -> Any:
    from quorum.orchestration.jobs.client import Jobs

    return Jobs("http://h:8265")
