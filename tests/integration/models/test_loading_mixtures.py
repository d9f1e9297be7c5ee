"""Real ranks load a mixture of experts without a whole copy per rank, and get the weights of a plain load."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

pytest.importorskip("deepspeed")

from quorum.learner.rank import Rank, RankSettings  # noqa: E402
from quorum.orchestration.planning.memory import learner_memory  # noqa: E402
from quorum.orchestration.planning.shape import read_shape  # noqa: E402
from quorum.sync.wire import checksum, raw_bytes  # noqa: E402
from tests.support.families import save_family  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_config  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]

GIGABYTE_SIZES = {
    "hidden_size": 512,
    "num_attention_heads": 8,
    "num_hidden_layers": 20,
    "num_experts": 64,
    "moe_intermediate_size": 256,
}
SAMPLE_SECONDS = 0.005


class LoadedRank(Rank):
    """Reports the weights that each of its models holds."""

    def shard_checksums(self) -> dict[tuple[str, str], str]:
        from quorum.learner.zero import local_shard

        models = self._models
        modules = {"policy": models.model}
        if models.frozen is not None:
            modules |= {
                "reference": models.frozen.module,
                "average": models.average.module,
                "critic": models.critic.policy,
            }
        return {
            (role, name): checksum(raw_bytes(local_shard(parameter)))
            for role, module in modules.items()
            for name, parameter in module.named_parameters()
        }

    def num_expert_reads(self) -> int:
        return self._activities.count("reading the experts")

    def _report(self, phase: str) -> None:
        vars(self).setdefault("_activities", []).append(phase)
        super()._report(phase)


class PlainRank(LoadedRank):
    """Loads each model whole, as `from_pretrained` does by itself."""

    def start(self, *address: Any) -> Any:
        with mock.patch("quorum.learner.models.deferring_experts", nullcontext):
            return super().start(*address)


class AveragingRank(LoadedRank):
    """Also keeps a moving average of the policy."""

    def __init__(self, settings: RankSettings) -> None:
        super().__init__(replace(settings, keeps_average=True))


class PlainAveragingRank(AveragingRank, PlainRank):
    """Keeps a moving average, and loads each model whole."""


def private_bytes(pid: int) -> int:
    """Return a process's resident memory that no file backs."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith(("RssAnon", "RssShmem")))


@contextmanager
def sampling_growth(pids: list[int]) -> Iterator[dict[int, int]]:
    """Provide a dictionary that receives the peak growth of each process's private memory."""
    before = {pid: private_bytes(pid) for pid in pids}
    peaks = dict.fromkeys(pids, 0)
    done = threading.Event()

    def sample() -> None:
        while not done.wait(SAMPLE_SECONDS):
            for pid in pids:
                peaks[pid] = max(peaks[pid], private_bytes(pid) - before[pid])

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield peaks
    finally:
        done.set()
        thread.join(10)


def start_and_measure(config: Any, kind: type[Rank]) -> tuple[int, list[Any]]:
    """Return the sum of the ranks' peak growth in private memory during their start, and each rank's checksums.

    The plan also adds up these peaks. Whether they coincide depends on the scheduler.
    """
    ranks = Ranks(config, kind)
    try:
        with sampling_growth(ranks.all("pid")) as peaks:
            ranks.__enter__()
        return sum(peaks.values()), ranks.all("shard_checksums")
    finally:
        ranks.__exit__()


@pytest.mark.parametrize("is_fused", [False, True], ids=["separate experts", "fused experts"])
def test_four_ranks_load_a_mixture_in_about_its_own_size(tmp_path, is_fused, record_property):
    model = save_family("qwen3_moe", tmp_path, **GIGABYTE_SIZES)
    if is_fused:
        model.save_pretrained(tmp_path, save_original_format=False)
    del model
    file = tmp_path / "model.safetensors"
    size = file.stat().st_size
    config = make_config(tmp_path, num_ranks=4, zero_stage=3, precision="bfloat16", lora={"rank": 16})
    try:
        growth, weights = start_and_measure(config, LoadedRank)
        plain_growth, plain_weights = start_and_measure(config, PlainRank)
    finally:
        file.unlink()
    memory = learner_memory(config, read_shape(config.model).without_activations, on_gpu=False)
    planned = 4 * sum(part.num_bytes for part in memory.parts if part.phase in ("always", "load"))
    record_property("bytes", {"model": size, "growth": growth, "planned": planned, "plain growth": plain_growth})
    assert size == pytest.approx(1e9, rel=0.1)
    assert growth <= 2.5 * size < plain_growth
    if is_fused:  # These experts need one copy less, which the plan cannot tell from config.json.
        assert growth < planned
    else:
        assert planned == pytest.approx(growth, rel=0.25)
    assert weights == plain_weights


@pytest.mark.parametrize(("stage", "precision"), [(2, "bfloat16"), (3, "bfloat16"), (3, "float32"), (1, "float32")])
def test_policy_reference_average_and_critic_equal_those_of_a_plain_load(tmp_path, stage, precision):
    save_family("qwen3_moe", tmp_path)
    config = make_config(tmp_path, zero_stage=stage, precision=precision, algorithm="ppo", kl={"coefficient": 0.1})
    found = {}
    for kind in (AveragingRank, PlainAveragingRank):
        with Ranks(config, kind) as ranks:
            found[kind] = ranks.all("shard_checksums")
            # Four models have two layers each, and a layer's experts are two parameters.
            assert ranks.all("num_expert_reads") == [16 if kind is AveragingRank else 0] * 2
    assert {role for role, _ in found[AveragingRank][0]} == {"policy", "reference", "average", "critic"}
    assert found[AveragingRank] == found[PlainAveragingRank]
