"""Tests of out-of-memory errors, CPU offload and selective activation checkpointing."""

from __future__ import annotations

import pytest

from quorum.errors import LearnerError, LearnerOutOfMemory
from quorum.learner.devices import configure_allocator, trim_heap_if_short
from quorum.learner.memory import CpuOffloader, Recomputation, translate_out_of_memory
from quorum.learner.micro_batches import DUMMY_TOKENS
from tests.support.families import make_family

torch = pytest.importorskip("torch")

from tests.support.learner.table_learner import TableLearner  # noqa: E402
from tests.unit.learner.test_objective import alone, make_world, section_of  # noqa: E402, F401


@pytest.mark.parametrize(
    "error",
    [
        torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2 GiB\nmore"),
        MemoryError(),
        RuntimeError("[enforce fail at alloc_cpu.cpp] DefaultCPUAllocator: can't allocate memory: 8 bytes"),
        RuntimeError("NCCL error in: NCCLUtils.cpp:94, unhandled cuda error\nCuda failure 2 'out of memory'"),
        RuntimeError("CUDA error: out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
    ],
)
def test_running_out_of_memory_names_rank_and_step(error: Exception) -> None:
    with pytest.raises(LearnerOutOfMemory, match="rank 1 .*step 4") as caught:
        with translate_out_of_memory(1, "the update of step 4"):
            raise error
    assert "\n" not in str(caught.value)


def test_host_allocation_failure_is_recognized() -> None:
    with pytest.raises(LearnerOutOfMemory, match="rank 0"):
        with translate_out_of_memory(0, "the update of step 0"):
            torch.empty(1 << 60, dtype=torch.uint8)


def test_another_error_passes_unchanged() -> None:
    with pytest.raises(RuntimeError, match="shapes"):
        with translate_out_of_memory(0, "the update of step 0"):
            raise RuntimeError("shapes do not match")


@pytest.mark.parametrize(("available", "times"), [(30, 0), (20, 1)])
def test_freed_memory_is_returned_to_the_system_when_memory_is_low(monkeypatch, available, times):
    calls = []
    monkeypatch.setattr("quorum.learner.devices.trim_heap", lambda: calls.append(0))
    monkeypatch.setattr("quorum.learner.devices.memory_bytes", lambda: (100, available))
    trim_heap_if_short("cpu")
    assert calls == [0] * times


@pytest.mark.parametrize(("available", "per_micro_batch"), [(20, 0), (10, 1)])
def test_freed_memory_is_returned_within_a_step_only_when_memory_is_critical(monkeypatch, available, per_micro_batch):
    events = []
    monkeypatch.setattr("quorum.learner.devices.trim_heap", lambda: events.append("trim"))
    monkeypatch.setattr("quorum.learner.devices.memory_bytes", lambda: (100, available))
    learner = TableLearner(make_world(), section_of())
    learner.updater.on_progress = events.append
    learner.step(max_tokens=12)
    assert events.count("update") > 1
    assert events.count("trim") == per_micro_batch * events.count("update")


def test_cpu_rank_limits_the_kernel_caches_that_the_user_has_not_set():
    environ = {"LRU_CACHE_CAPACITY": "9"}
    configure_allocator("cpu", environ, is_shared=False)
    assert environ == {"LRU_CACHE_CAPACITY": "9", "ONEDNN_PRIMITIVE_CACHE_CAPACITY": "256"}


def test_offloaded_storages_are_empty_until_restored_and_views_stay_views():
    whole = torch.arange(12.0)
    view, offloader = whole[4:8], CpuOffloader()
    offloader.offload([whole, view])
    assert whole.untyped_storage().nbytes() == 0
    offloader.offload([whole])  # A second call does nothing.
    offloader.restore()
    offloader.restore()
    assert torch.equal(whole, torch.arange(12.0)) and torch.equal(view, whole[4:8])
    whole[4] = 0
    assert view[0] == 0


def test_offload_to_a_full_host_fails_and_leaves_the_state_intact(monkeypatch):
    monkeypatch.setattr("quorum.learner.memory.memory_bytes", lambda: (1000, 10))
    state = torch.ones(4)
    with pytest.raises(LearnerError, match="must offload .* cluster.colocate=false"):
        CpuOffloader().offload([state])
    assert torch.equal(state, torch.ones(4))


@pytest.mark.parametrize(("num_tokens", "num_kept"), [(64, 3), (1, 1)])
def test_layers_keep_their_activations_only_where_a_full_micro_batch_fits_too(monkeypatch, num_tokens, num_kept):
    """At the peak of a step with this micro-batch size, the free memory holds two and a half layers."""
    model = make_family("llama", num_hidden_layers=4)
    model.activation_checkpointing_enable()
    made = Recomputation(model.train(), 64, "cpu")
    model(input_ids=torch.zeros(1, 64, dtype=torch.long))
    monkeypatch.setattr("quorum.learner.memory.min_over_ranks", lambda value, device: value)
    monkeypatch.setattr("quorum.learner.devices.spare_bytes", lambda device: 2.5 * 64 * made._bytes_per_token)
    made.tune_kept_layers(64)
    made.tune_kept_layers(num_tokens)
    assert made.num_kept == num_kept


def test_kept_layers_are_chosen_only_after_a_step_with_real_tokens(monkeypatch):
    """A rank runs on dummy tokens if all of its completions are skipped."""
    model, reduced = make_family("llama", num_hidden_layers=4), []
    model.activation_checkpointing_enable()
    made = Recomputation(model.train(), 64, "cpu")
    monkeypatch.setattr("quorum.learner.memory.min_over_ranks", lambda value, device: reduced.append(value) or value)
    monkeypatch.setattr("quorum.learner.devices.spare_bytes", lambda device: 10**12)

    def step(own_tokens, largest_of_any_rank):
        model(input_ids=torch.zeros(1, own_tokens, dtype=torch.long))
        made.tune_kept_layers(largest_of_any_rank)
        return made.num_kept

    assert [step(DUMMY_TOKENS, 64), step(DUMMY_TOKENS, 64)] == [1, 1]
    assert reduced == [0], "A rank without work must still join the other ranks' collective call."
    model(input_ids=torch.zeros(1, 64, dtype=torch.long))
    assert [step(DUMMY_TOKENS, 0), step(64, 64)] == [1, 4]


def test_layers_that_save_more_than_the_last_one_take_more_of_the_spare_memory(monkeypatch):
    model = make_family("llama", num_hidden_layers=4)
    model.activation_checkpointing_enable()
    made = Recomputation(model.train(), 64, "cpu", extra_bytes=[0, 1e9, 0, 0])
    model(input_ids=torch.zeros(1, 64, dtype=torch.long))
    monkeypatch.setattr("quorum.learner.memory.min_over_ranks", lambda value, device: value)
    monkeypatch.setattr("quorum.learner.devices.spare_bytes", lambda device: 10 * 64 * made._bytes_per_token)
    made.tune_kept_layers(64)
    made.tune_kept_layers(64)
    assert made.num_kept == 2
