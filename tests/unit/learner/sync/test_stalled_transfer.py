"""The driver's timeout for learner ranks that send weights, with a fake clock and a fake Ray."""

import sys
from types import SimpleNamespace

import pytest

from quorum.errors import QuorumError
from quorum.learner import rank_group
from quorum.learner.rank import Progress
from quorum.learner.sync.transfer import TransferRequest
from quorum.sync.messages import TensorMeta, WeightManifest, WeightUpdate


def test_ranks_fail_one_bucket_timeout_after_their_last_progress(monkeypatch):
    clock = SimpleNamespace(now=0.0)

    def wait(refs, num_returns, timeout):
        clock.now += timeout
        return [], refs

    monkeypatch.setitem(
        sys.modules, "ray", SimpleNamespace(wait=wait, put=lambda value: value, get=lambda refs, timeout: refs)
    )
    monkeypatch.setattr(rank_group, "time", SimpleNamespace(monotonic=lambda: clock.now))
    config = SimpleNamespace(deadlines=SimpleNamespace(sync_seconds=300))
    learner = rank_group.LearnerRanks(config, [SimpleNamespace(send=SimpleNamespace(remote=lambda _: "call"))], "cpu")
    monkeypatch.setattr(learner, "progress", lambda: [Progress(int(min(clock.now, 1000)), "sending weights")])
    monkeypatch.setattr(learner, "kill", lambda: None)
    manifest = WeightManifest(version=0, incarnation=0, buckets=((TensorMeta("w", "float32", (1,)),),) * 100)
    update = WeightUpdate(manifest=manifest, epoch=0, verify=False, timeout_seconds=300)
    wait_for_delivery = learner.send(TransferRequest((), "nccl", update, join_seconds=30))
    with pytest.raises(QuorumError, match="deadlines.sync_seconds"):
        while wait_for_delivery(1.0) is None:
            pass
    assert clock.now == pytest.approx(1000 + 300 + 2 * (30 + 20), abs=5)
