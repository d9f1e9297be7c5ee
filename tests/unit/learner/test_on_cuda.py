"""Tests of a rank's GPU-only behavior. Calls to torch are recorded instead of executed."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from quorum.configs.load import load_config  # noqa: E402
from quorum.configs.schema import LearnerSection  # noqa: E402
from quorum.errors import DataError  # noqa: E402
from quorum.learner.devices import EXACT_PINNED  # noqa: E402
from quorum.learner.rank import Rank, RankSettings  # noqa: E402
from quorum.learner.zero import ZeroEngine, _check_zero_options, deepspeed_config  # noqa: E402


@pytest.mark.parametrize("offload", [False, True])
def test_releasing_gpu_memory_empties_the_cache_and_offloads_only_on_request(monkeypatch, offload):
    state, bytes_at_empty_cache = torch.ones(4), []
    monkeypatch.setattr(
        torch.cuda, "empty_cache", lambda: bytes_at_empty_cache.append(state.untyped_storage().nbytes())
    )
    monkeypatch.setattr("quorum.learner.rank.os.environ", {})
    rank = Rank(settings_on_a_gpu(colocate=True))
    rank._models = SimpleNamespace(idle=lambda: [state])
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda: (7, 80))
    assert rank.release_gpu_memory(offload) == 7
    assert bytes_at_empty_cache == [0 if offload else 16]


def test_restored_step_count_is_on_the_device_of_the_fused_optimizer(monkeypatch):
    engine = ZeroEngine.__new__(ZeroEngine)
    engine._engine = SimpleNamespace(module=torch.nn.Linear(2, 1, bias=False))
    states = [{"exp_avg": torch.zeros(2, device="meta")}, {"exp_avg": torch.zeros(2)}]
    monkeypatch.setattr(engine, "_make_states", lambda: states)
    monkeypatch.setattr(engine, "_write", lambda parameter, state: None)
    engine.restore(lambda name: {"step": 7.0})
    assert [held["step"].device.type for held in states] == ["meta", "cpu"]
    assert states[1]["step"] == 7.0 and states[1]["step"].dtype == torch.float32


def settings_on_a_gpu(*, colocate: bool) -> RankSettings:
    config = load_config("srt", overrides=[f"cluster.colocate={colocate}", "rollout.tensor_parallel_size=1"])
    return RankSettings(config, 0, "cuda")


@pytest.mark.parametrize(
    ("colocate", "own", "expected"),
    [
        (False, {}, {"PYTORCH_CUDA_ALLOC_CONF": f"expandable_segments:True,{EXACT_PINNED}"}),
        (False, {"PYTORCH_ALLOC_CONF": "backend:native"}, {"PYTORCH_ALLOC_CONF": "backend:native"}),
        (False, {"PYTORCH_ALLOC_CONF": "expandable_segments:True"}, {"PYTORCH_ALLOC_CONF": "expandable_segments:True"}),
        (True, {}, {"PYTORCH_CUDA_ALLOC_CONF": EXACT_PINNED}),
        (True, {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}, {"PYTORCH_CUDA_ALLOC_CONF": EXACT_PINNED}),
        (
            True,
            {"PYTORCH_ALLOC_CONF": "roundup_power2_divisions:[256:1,>:4], expandable_segments:True"},
            {"PYTORCH_ALLOC_CONF": "roundup_power2_divisions:[256:1,>:4]"},
        ),
    ],
)
def test_expandable_segments_are_used_unless_colocated_or_configured_by_the_user(monkeypatch, colocate, own, expected):
    environ = dict(own)
    monkeypatch.setattr("quorum.learner.rank.os.environ", environ)
    Rank(settings_on_a_gpu(colocate=colocate))
    assert {name: value for name, value in environ.items() if "ALLOC_CONF" in name} == expected


def test_gradients_are_reduced_in_float32_and_timers_are_off():
    config = deepspeed_config(LearnerSection(zero_stage=2, num_ranks=2), "cuda")
    assert config["communication_data_type"] == "fp32" and not config["timers"]["throughput"]["enabled"]
    assert config["zero_optimization"]["overlap_comm"]


@pytest.mark.parametrize(("gpu_share", "num_releases"), [(None, 1), (0.5, 0)])
def test_a_rank_keeps_its_cached_memory_beside_an_engine_that_stays_awake(monkeypatch, gpu_share, num_releases):
    monkeypatch.setattr("quorum.learner.rank.os.environ", {})
    rank, releases = Rank(replace(settings_on_a_gpu(colocate=True), gpu_share=gpu_share)), []
    monkeypatch.setattr(rank, "release_gpu_memory", lambda offload: releases.append(offload))
    rank._empty_cache_if_colocated()
    assert len(releases) == num_releases


def test_user_deepspeed_settings_override_the_defaults():
    options = {"zero_optimization": {"overlap_comm": False, "zero_hpz_partition_size": 8}, "zero_allow_untested": True}
    config = deepspeed_config(LearnerSection(zero_stage=3, num_ranks=2, deepspeed=options), "cuda")
    assert config["zero_optimization"]["stage"] == 3 and config["zero_allow_untested"]
    assert (config["zero_optimization"]["overlap_comm"], config["zero_optimization"]["zero_hpz_partition_size"]) == (
        False,
        8,
    )


def test_an_option_that_deepspeed_does_not_know_is_named():
    pytest.importorskip("deepspeed")
    section = LearnerSection(zero_stage=3, num_ranks=2, deepspeed={"zero_optimization": {"no_such_option": 1}})
    with pytest.raises(DataError, match=r"learner\.deepspeed\.zero_optimization: .*no_such_option: extra inputs"):
        _check_zero_options(deepspeed_config(section, "cuda")["zero_optimization"], section)
