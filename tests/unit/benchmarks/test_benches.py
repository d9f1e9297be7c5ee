"""What benches compare is the same work on both sides, and what they make of it."""

from __future__ import annotations

import asyncio
import json
import pickle
import random
from pathlib import Path

import numpy as np
import pytest

from quorum.benchmarks.elastic import lost_groups
from quorum.benchmarks.learn import CASES
from quorum.benchmarks.models import CHARACTERS, PROMPT_TOKENS, SHAPES, Work, make_request, save_shape
from quorum.benchmarks.pipeline_trl import WORKLOADS, candidates, figures, our_settings
from quorum.benchmarks.rollout import figures as rollout_figures
from quorum.benchmarks.scale import ENGINE, HostedSampler, SamplerHost, sampler_settings
from quorum.benchmarks.startup import figures as startup_figures
from quorum.benchmarks.trl_side import majority_rewards, padded_batch
from quorum.errors import StageError
from quorum.learner import algorithms as rloo
from quorum.orchestration.planning.registries import load_run_config
from quorum.orchestration.planning.shape import make_shape
from quorum.orchestration.records.jsonl import Ledger, LedgerRow
from quorum.registry import Options
from quorum.types import EndState, packed_request
from quorum.voting import vote
from scripts.benchmarks.growth import PAGE, SPAN
from tests import virtual_time

PUBLISHED = {
    "qwen2.5-0.5b": 494_032_768,
    "qwen2.5-1.5b": 1_543_714_304,
    "qwen2.5-3b": 3_085_938_688,
    "qwen2.5-7b": 7_615_616_512,
    "qwen2.5-14b": 14_770_033_664,
    "qwen2.5-32b": 32_763_876_352,
    "qwen2.5-72b": 72_706_203_648,
    "llama-3.1-8b": 8_030_261_248,
    "qwen3-14b": 14_768_307_200,
}
"""Parameters, as the index of each model's weights states them."""


@pytest.mark.parametrize("name", PUBLISHED)
def test_a_shape_has_as_many_parameters_as_the_published_model(name: str) -> None:
    pytest.importorskip("transformers")
    assert make_shape(name, SHAPES[name]).num_parameters == PUBLISHED[name]


def test_a_shape_is_saved_without_weights_for_an_engine_that_makes_its_own(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    save_shape(tmp_path, "llama-3.1-8b")
    config = json.loads((tmp_path / "config.json").read_text())
    assert (config["architectures"], config["hidden_size"]) == (["LlamaForCausalLM"], 4096)
    assert not list(tmp_path.glob("*.safetensors")) and (tmp_path / "tokenizer.json").is_file()


def test_the_work_of_learn_has_the_lengths_that_the_page_promises() -> None:
    lengths = np.asarray(CASES["3m"][1].lengths())
    assert lengths.shape == (32, 16) and lengths.max() == 192 and 70 <= lengths.mean() <= 84
    short = np.asarray(CASES["3m_short"][1].lengths())
    assert (short.min(), short.max()) == (4, 30)


def test_trl_is_handed_the_tokens_and_advantages_that_our_learner_has() -> None:
    work = Work(2, 4, 3, is_short=True)
    padded, batch = padded_batch(work), work.batch()
    rows = [completion.token_ids for group in batch.groups for completion in group.completions]
    assert padded["prompt_ids"].shape == (8, PROMPT_TOKENS)
    for ids, mask, tokens in zip(padded["completion_ids"], padded["completion_mask"], rows, strict=True):
        assert ids[mask == 1].tolist() == tokens.tolist()
    assert padded["num_items_in_batch"] == sum(map(len, rows))
    assert work.num_tokens() == batch.num_tokens + 4 * sum(one.prompt_tokens for one in batch.receipts)
    everyone = np.ones(4, dtype=bool)
    ours = [rloo.leave_one_out(np.asarray(one.rewards), everyone, Options()) for one in batch.receipts]
    assert padded["advantages"] == pytest.approx(np.concatenate(ours))


@pytest.mark.parametrize("longest", [4, 80])
def test_trl_is_paid_the_same_rewards_as_ours(longest: int) -> None:
    """The preset's vote against the few lines of TRL's side."""
    section = load_run_config("bench", ["model.path=m", "data.train.0.path=p"]).voting
    for seed in range(20):
        rng = random.Random(seed)
        texts = ["".join(rng.choices(CHARACTERS, k=rng.randint(1, longest))) for _ in range(15)] + ["7"]
        [voted] = vote([texts], section)
        assert majority_rewards(["p"] * 16, texts) == voted.rewards.tolist()
    assert majority_rewards(["a", "b", "a", "b", "a", "c"], ["1", "2", "3", "2", "=3", "none"]) == [0, 1, 1, 1, 1, 0]


@pytest.mark.parametrize(("cores", "half"), [(1, 1), (9, 4)])
def test_our_side_has_the_cores_that_trl_has(monkeypatch: pytest.MonkeyPatch, cores: int, half: int) -> None:
    monkeypatch.setattr("quorum.benchmarks.pipeline_trl.usable_cores", lambda: cores)
    words = ["model.path=m", "data.train.0.path=p"]
    for name, work in WORKLOADS.items():
        config = load_run_config("bench", [*words, *our_settings(work, "cpu")])
        each = cores if name == "real" else half
        assert (config.cluster.cpus_per_sampler, config.cluster.cpus_per_rank) == (each, each)
        assert all(settings["use_vllm"] for settings in candidates(work, "cuda").values())


def test_steps_are_compared_in_pairs_and_only_where_both_drew_as_much() -> None:
    def step(seconds: float, tokens: float) -> dict[str, float]:
        return {"time/step_seconds": seconds, "learn/num_tokens": 512 * tokens, "vote/reward_mean": 0.1}

    def trl(seconds: float) -> dict[str, float]:
        return {"seconds": seconds, "completions/mean_length": 77.0, "reward": 0.1}

    found = figures(WORKLOADS["spread"], [(step(2, 77), trl(6)), (step(1, 76), trl(4)), (step(4, 78), trl(8))])
    assert found["over_trl"] == 3.0 and found["trl_step_seconds"] == 6.0
    with pytest.raises(StageError, match=r"90\.0 tokens in the mean here and 77\.0 with TRL"):
        figures(WORKLOADS["spread"], [(step(2, 90), trl(6))])


def test_the_curve_is_the_rate_by_number_of_samplers_and_its_share_of_a_straight_line() -> None:
    found = rollout_figures({1: [(4.0, 400), (2.0, 400), (5.0, 300)], 2: [(2.0, 400), (2.0, 400), (2.0, 300)]})
    assert (found["tokens_per_second_1"], found["tokens_per_second_2"]) == (100.0, 200.0)
    assert (found["linear_share_1"], found["linear_share_2"], found["tokens_equal"]) == (1.0, 1.0, True)
    assert rollout_figures({2: [(4.0, 400)], 4: [(4.0, 401)]})["tokens_equal"] is False


def test_readiness_is_compared_with_ray_and_the_slowest_part_of_the_same_start() -> None:
    start = {"seconds": 20, "ready_seconds": 15, "phases": {"ray": 2, "actors": 10}, "parts": {"samplers": 10}}
    more = start | {"phases": {"nodes": 4, "ray": 4, "actors": 10}, "parts": {"samplers": 16}}
    found = startup_figures([start, more])
    assert found["startup_over_slowest"].values == (1.25, 0.75)  # type: ignore[attr-defined]
    assert (found["samplers_seconds"], found["nodes_seconds"]) == (13.0, 2.0)


@pytest.mark.parametrize(("ended", "lost"), [([2, 0, 1], 0), ([0, 2], 1), ([0, 1, 1], 1), ([3], 3)])
def test_a_group_is_lost_when_its_id_never_ends_or_ends_twice(ended: list[int], lost: int) -> None:
    assert lost_groups(ended) == lost


def test_samplers_that_share_an_actor_draw_side_by_side_and_each_one_group_after_the_other() -> None:
    class Remote:
        """Calls at once what Ray would call there."""

        def __init__(self, method: object) -> None:
            self.remote = method

    async def draw() -> list[str]:
        host = SamplerHost(sampler_settings(["a", "b"], ENGINE | {"seconds_per_group": 0.05}))
        remote = type("Host", (), {name: Remote(getattr(host, name)) for name in ("draw", "probe", "check")})
        samplers = [HostedSampler(remote, number) for number in (0, 1)]
        calls = [samplers[i].draw.remote(packed_request(make_request(2 * n + i, 4, 0))) for i in (0, 1) for n in (0, 1)]
        drawn = [(pickle.loads(receipt), group) for receipt, group in await asyncio.gather(*calls)]
        assert all(receipt.content_hash == group.content_hash() for receipt, group in drawn)
        assert (await samplers[0].probe.remote()).tokens_generated > 0
        return [receipt.sampler_id for receipt, _ in drawn]

    names, seconds = virtual_time.run(draw)
    assert names == ["a", "a", "b", "b"] and seconds == pytest.approx(0.1)


@pytest.mark.parametrize("code", [PAGE, SPAN])
def test_what_growth_runs_reads_a_run(code: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Text that names modules, which no type checker sees."""
    row = LedgerRow(
        branch=0,
        group_id=1,
        step=505,
        end_state=EndState.TRAINED,
        versions=(505,),
        tokens_hash="",
        reward_hash="",
        prompt_id="p",
    )
    Ledger(tmp_path, 0).append([row])
    monkeypatch.setattr("sys.argv", ["-c", str(tmp_path)])
    exec(code, {})
