"""Tests that a checkpoint holds the state of the moment at which it was captured."""

import math
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from quorum.learner.checkpoint import has_hash  # noqa: E402
from quorum.learner.checkpoint_writer import CheckpointWriter  # noqa: E402
from quorum.learner.host_memory import HostMemory  # noqa: E402


def test_updates_during_the_write_do_not_reach_the_file(tmp_path):
    weight = torch.arange(6, dtype=torch.bfloat16).view(2, 3)
    inner = SimpleNamespace(step=torch.tensor(3), groups=[{"lr": 0.1}], empty=torch.empty(0))
    writer, path = CheckpointWriter(budget_bytes=100), tmp_path / "state.pt"
    writer.save({"weight": weight, "column": weight[:, 1], "inner": inner}, path)
    assert not path.exists() and writer.copied_bytes == weight.nbytes + inner.step.nbytes

    inner.groups[0]["lr"] = 0.2
    inner.step.data = torch.tensor(4)
    writer.copy_tensors()
    weight.zero_()
    assert has_hash(path, writer.finish()[path])

    saved = torch.load(path, weights_only=False)
    assert saved["weight"].dtype == torch.bfloat16 and saved["weight"].tolist() == [[0, 1, 2], [3, 4, 5]]
    assert saved["column"].tolist() == [1, 4]
    assert saved["column"].untyped_storage() is saved["weight"].untyped_storage()
    assert (saved["inner"].step, saved["inner"].groups) == (3, [{"lr": 0.1}])


def test_file_beyond_the_memory_budget_is_written_at_once(tmp_path):
    state, first, second = torch.ones(10), tmp_path / "first.pt", tmp_path / "second.pt"
    writer = CheckpointWriter(budget_bytes=1.5 * state.nbytes)
    writer.save(state, first)
    writer.save(state, second)
    assert list(tmp_path.iterdir()) == [second]
    assert set(writer.finish()) == {first, second}
    assert torch.equal(torch.load(first), state) and torch.equal(torch.load(second), state)


def test_later_checkpoints_reuse_the_memory_and_hold_their_own_values(tmp_path):
    memory, addresses = HostMemory(), set()
    for value in range(3):
        writer, path = CheckpointWriter(math.inf, memory), tmp_path / f"{value}.pt"
        writer.save(torch.full((5000 - value,), value), path)
        writer.copy_tensors()
        addresses.add(writer._copies[path].data_ptr())
        digest = writer.finish()[path]
        assert torch.load(path).tolist() == [value] * (5000 - value)
    assert len(addresses) == 1
    assert has_hash(path, digest) and not has_hash(tmp_path / "0.pt", digest)
