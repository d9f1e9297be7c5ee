"""How the actors of a run are started."""

from __future__ import annotations

import os
from concurrent.futures import Future
from types import SimpleNamespace

import pytest
import ray

from quorum.configs.load import load_config
from quorum.errors import ResourceError
from quorum.orchestration.cluster import actors
from quorum.orchestration.cluster.cluster import Cluster, start_ray
from quorum.orchestration.cluster.fleet import Places, _cpu_binding, resolve_backend
from quorum.orchestration.cluster.resources import ResourcePlan, SamplerPlan


def test_existing_ray_connection_is_refused_and_left_open(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[bool] = []
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "shutdown", lambda: ended.append(True))
    with pytest.raises(ResourceError, match="ray.shutdown"):
        Cluster.start(None, None, "run")
    assert not ended


@pytest.mark.parametrize(
    ("threads", "slot", "workers", "binding"),
    [(1, 0, 1, "4"), (1, 5, 1, "5"), (2, 1, 1, "6,7"), (2, 0, 2, "4,5|6,7"), (8, 1, 1, "4,5,6,7")],
)
def test_samplers_are_bound_to_cores_in_the_affinity_mask(
    monkeypatch: pytest.MonkeyPatch, threads: int, slot: int, workers: int, binding: str
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {4, 5, 6, 7})
    config = load_config("demo", [f"cluster.cpus_per_sampler={threads}"])
    assert _cpu_binding(config, slot, workers) == binding


def test_transfer_backend_follows_device_and_colocation() -> None:
    apart, shared = load_config("srt"), load_config("srt", ["cluster.colocate=true"])
    assert [resolve_backend(apart, "cuda"), resolve_backend(shared, "cuda")] == ["nccl", "ipc"]
    assert [resolve_backend(shared, "cuda", "average"), resolve_backend(shared, "cpu")] == ["nccl", "gloo"]


def colocated_plan(*, sleeps, kv_cache_bytes):
    sampler = SamplerPlan("cuda", 1, 1, 0.5, sleeps=sleeps, kv_cache_bytes=kv_cache_bytes)
    return ResourcePlan("cuda", (sampler,), (), 1, 1, 0.5, 1, colocate=True, local_gpus=1)


def test_colocated_learner_waits_until_the_samplers_have_started_and_gone_to_sleep():
    samplers, calls = Future(), []
    samplers.set_result(SimpleNamespace(sleep_after_start=lambda: calls.append("sleep")))
    actors._wait_for_gpus(colocated_plan(sleeps=True, kv_cache_bytes=10**9), samplers, 1.0)
    assert calls == ["sleep"]


def test_learner_starts_beside_an_awake_engine_unless_that_measures_the_free_memory():
    failed: Future = Future()
    failed.set_exception(ResourceError("no memory"))
    actors._wait_for_gpus(colocated_plan(sleeps=False, kv_cache_bytes=10**9), failed, 1.0)
    with pytest.raises(ResourceError, match="no memory"):
        actors._wait_for_gpus(colocated_plan(sleeps=False, kv_cache_bytes=None), failed, 1.0)


def test_ranks_alone_get_an_absolute_model_path_and_stop_before_ray(monkeypatch, tmp_path):
    """Ranks on an existing cluster do not start in the driver's directory."""
    (tmp_path / "base").mkdir()
    monkeypatch.chdir(tmp_path)
    calls = []
    cluster = SimpleNamespace(is_local=True, stop=lambda: calls.append("Ray was left"))
    learner = SimpleNamespace(stop=lambda: calls.append("stopped"))
    monkeypatch.setattr(actors.Cluster, "start", lambda *given: cluster)
    monkeypatch.setattr(actors, "reserve_places", lambda *given: Places(ranks=[]))
    monkeypatch.setattr(actors.LearnerRanks, "start", lambda config, **given: calls.append(config) or learner)
    config = load_config("demo", ["model.path=base", "cluster.device=cpu"])
    with actors.reserve_learner_only(config, "test") as open_learner, open_learner() as opened:
        assert opened is learner
    assert calls[0].model.path == str(tmp_path / "base")
    assert calls[1:] == ["stopped", "Ray was left"]


@pytest.mark.parametrize(("num_slow", "message"), [(2, None), (3, "timed out during startup"), (0, "no memory")])
def test_ray_start_is_retried_after_a_startup_timeout(monkeypatch, num_slow, message):
    ray, ended = pytest.importorskip("ray"), []
    errors = [Exception("The current node timed out during startup. This could")] * num_slow
    errors += [Exception(message)] if message == "no memory" else []
    monkeypatch.setattr(ray, "init", lambda **options: (_ for _ in ()).throw(errors.pop()) if errors else None)
    monkeypatch.setattr(ray, "shutdown", lambda: None)
    monkeypatch.setattr("quorum.rollout.watchdog.end_marked", ended.append)
    if message is None:
        start_ray("QUORUM_A=b", num_cpus=1)
        assert ended == ["QUORUM_A=b"] * num_slow
    else:
        with pytest.raises(Exception, match=message):
            start_ray("QUORUM_A=b", num_cpus=1)
    assert errors == []


@pytest.mark.parametrize("was_there", [False, True])
def test_new_ray_token_is_readable_only_by_its_owner(monkeypatch, tmp_path, was_there):
    ray, token = pytest.importorskip("ray"), tmp_path / ".ray" / "auth_token"
    token.parent.mkdir()

    def init(**options):
        token.write_text("secret")
        token.chmod(0o644)

    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(ray, "init", init)
    if was_there:
        init()
    start_ray("QUORUM_A=b", num_cpus=1)
    assert token.stat().st_mode & 0o777 == (0o644 if was_there else 0o600)
