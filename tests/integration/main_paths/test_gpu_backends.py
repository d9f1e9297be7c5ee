"""Weight transfers over NCCL and CUDA IPC, run on vLLM's real transfer engines and a fake CUDA."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]


@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.parametrize("backend", ["nccl", "ipc"])
def test_every_worker_receives_each_version(make_rig: Callable[..., Any], backend: str, num_workers: int) -> None:
    rig = make_rig(backend)
    samplers = [rig.add_sampler(slot, num_workers) for slot in range(2 // num_workers)]
    for version in range(3):
        rig.sync.publish(version)
        assert all(map(rig.has_weights, samplers))
    assert len(rig.nccl.communicators) == (3 if backend == "nccl" else 0)
    assert not rig.ipc.held
