"""Tests that the benchmarks give both implementations the same work and compute their figures correctly."""

from __future__ import annotations

import asyncio
import json
import pickle
import random
import re
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from quorum.bench.components import pipeline_trl
from quorum.bench.components.elastic import lost_groups
from quorum.bench.components.learn import CASES
from quorum.bench.components.pipeline_trl import WORKLOADS, figures, quorum_overrides
from quorum.bench.components.pretrained import prepare_task
from quorum.bench.components.rollout import figures as rollout_figures
from quorum.bench.components.scale import ENGINE, HostedSampler, SamplerHost, sampler_settings
from quorum.bench.components.startup import figures as startup_figures
from quorum.bench.components.trl_side import majority_rewards, padded_batch
from quorum.bench.components.vote import structured_rates
from quorum.bench.harness import learner_config
from quorum.bench.models import CHARACTERS, PROMPT_TOKENS, SHAPES, SyntheticBatch, make_request, save_shape
from quorum.errors import ConfigError, StageError
from quorum.learner.algorithms.advantages import rloo_advantages
from quorum.learner.batching import plan_step
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.planning.shape import make_shape
from quorum.registry import Options
from quorum.rollout.packed_request import packed_request
from quorum.voting import vote
from tests.support import virtual_time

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
"""The parameter count of each model, from the index of its published weights."""


@pytest.mark.slow
@pytest.mark.parametrize("name", PUBLISHED)
def test_shape_has_the_parameter_count_of_the_published_model(name: str) -> None:
    pytest.importorskip("transformers")
    assert make_shape(name, SHAPES[name]).num_parameters == PUBLISHED[name]


def test_shape_is_saved_with_a_tokenizer_and_without_weights(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    save_shape(tmp_path, "llama-3.1-8b")
    config = json.loads((tmp_path / "config.json").read_text())
    assert (config["architectures"], config["hidden_size"]) == (["LlamaForCausalLM"], 4096)
    assert not list(tmp_path.glob("*.safetensors")) and (tmp_path / "tokenizer.json").is_file()


def test_learn_benchmark_has_the_documented_completion_lengths() -> None:
    lengths = np.asarray(CASES["3m"][1].lengths())
    assert lengths.shape == (32, 16) and lengths.max() == 192 and 70 <= lengths.mean() <= 84
    short = np.asarray(CASES["3m_short"][1].lengths())
    assert (short.min(), short.max()) == (4, 30)


def test_trl_gets_the_same_tokens_and_advantages_as_quorum() -> None:
    work = SyntheticBatch(2, 4, 3, is_short=True)
    padded, batch = padded_batch(work), work.batch()
    rows = [completion.token_ids for group in batch.groups for completion in group.completions]
    assert padded["prompt_ids"].shape == (8, PROMPT_TOKENS)
    for ids, mask, tokens in zip(padded["completion_ids"], padded["completion_mask"], rows, strict=True):
        assert ids[mask == 1].tolist() == tokens.tolist()
    assert padded["num_items_in_batch"] == sum(map(len, rows))
    assert work.num_tokens() == batch.num_tokens + 4 * sum(one.prompt_tokens for one in batch.receipts)
    everyone = np.ones(4, dtype=bool)
    ours = [rloo_advantages(np.asarray(one.rewards), everyone, Options()) for one in batch.receipts]
    assert padded["advantages"] == pytest.approx(np.concatenate(ours))


def test_the_learner_trains_on_every_completion_of_a_synthetic_batch() -> None:
    """With random rewards alone, one in eight groups of four completions would have no gradient."""
    batch = SyntheticBatch(64, 4, is_short=True).batch()
    [share] = plan_step(batch, learner_config(Path("m"), num_ranks=1))[0].updates
    assert (share.num_without_gradient, share.num_computed_tokens) == (0, batch.num_tokens)


def test_quorum_skips_no_completions_in_the_comparisons_of_whole_steps() -> None:
    for overrides in ([], *(quorum_overrides(WORKLOADS[name], "cpu") for name in ("spread", "short", "real"))):
        assert not load_run_config("bench", ["model.path=m", "data.train.0.path=p", *overrides]).learner.skip.enabled


@pytest.mark.parametrize("longest", [4, 80])
def test_trl_gets_the_same_rewards_as_quorum(longest: int) -> None:
    """Compare the `bench` preset's vote with the reward function that TRL is given."""
    section = load_run_config("bench", ["model.path=m", "data.train.0.path=p"]).voting
    for seed in range(20):
        rng = random.Random(seed)
        texts = ["".join(rng.choices(CHARACTERS, k=rng.randint(1, longest))) for _ in range(15)] + ["7"]
        [voted] = vote([texts], section)
        assert majority_rewards(["p"] * 16, texts) == voted.rewards.tolist()
    assert majority_rewards(["a", "b", "a", "b", "a", "c"], ["1", "2", "3", "2", "=3", "none"]) == [0, 1, 1, 1, 1, 0]


@pytest.mark.parametrize(("cores", "half"), [(1, 1), (9, 4)])
def test_quorum_and_trl_get_the_same_cores(monkeypatch: pytest.MonkeyPatch, cores: int, half: int) -> None:
    monkeypatch.setattr("quorum.bench.components.pipeline_trl.usable_cores", lambda: cores)
    words = ["model.path=m", "data.train.0.path=p"]
    for name, work in WORKLOADS.items():
        config = load_run_config("bench", [*words, *quorum_overrides(work, "cpu")])
        each = half if name in ("spread", "short") else cores
        assert (config.cluster.cpus_per_sampler, config.cluster.cpus_per_rank) == (each, each)


def test_steps_are_compared_in_pairs_and_only_at_equal_lengths() -> None:
    def step(seconds: float, tokens: float) -> dict[str, float]:
        return {"time/step_seconds": seconds, "rollout/completion_tokens_mean": tokens, "vote/reward_mean": 0.1}

    def trl(seconds: float) -> dict[str, float]:
        return {"seconds": seconds, "completions/mean_length": 77.0, "reward": 0.1}

    found = figures([(step(2, 77), trl(6)), (step(1, 76), trl(4)), (step(4, 78), trl(8))])
    assert found["over_trl"] == 3.0 and found["trl_step_seconds"] == 6.0
    with pytest.raises(StageError, match=r"90\.0 tokens with Quorum and 77\.0 with TRL"):
        figures([(step(2, 90), trl(6))])


@pytest.mark.parametrize(
    ("accuracies", "num_steps", "speedup"),
    [([0.5, 0.7, 0.8], 3, 10 / 3), ([0.5, 0.5, 0.5, 0.6, 0.9], 4, 10 / 8), ([0.5] * 20, 8, None)],
    ids=["ahead", "needs another step", "never catches up"],
)
def test_each_trainer_is_timed_until_it_first_reaches_the_final_accuracy_of_trl(
    monkeypatch, accuracies, num_steps, speedup
) -> None:
    """TRL takes three steps of 5 s, and is at its final accuracy after two. A step of Quorum takes 2 s."""
    ours, theirs = iter([0.4, *accuracies]), iter([0.4, 0.5, 0.6, 0.6])
    monkeypatch.setattr(pipeline_trl, "take_step", lambda loop: {"time/step_seconds": 2.0})
    monkeypatch.setattr(pipeline_trl, "greedy_completions", lambda loop: next(ours))
    task = SimpleNamespace(test_prompts=["prompt"], accuracy=float)
    trl = SimpleNamespace(ask=lambda prompts=None: next(theirs) if prompts else {"seconds": 5.0})
    steps, found = pipeline_trl._train_and_evaluate(task, None, trl, repeats=2)
    assert found.get("to_accuracy_over_trl") == pytest.approx(speedup)
    assert (len(steps), found["num_steps"], found["trl_num_steps"]) == (2, num_steps, 3)
    assert (found["base_accuracy"], found["final_accuracy"]) == (0.4, accuracies[num_steps - 1])


@pytest.mark.parametrize(
    ("workload", "start", "solve"),
    [("pretrained", "We know that ", sum), ("pretrained-adaptive", "Count: ", lambda terms: 2 * terms[2] - terms[1])],
)
def test_pretrained_workloads_train_like_their_presets(tmp_path, workload, start, solve) -> None:
    work = WORKLOADS[workload]
    task = prepare_task(work.sizes, tmp_path, 64, seed=0)
    configs = (
        load_run_config("bench", [*quorum_overrides(work, "cpu"), *task.overrides]),
        load_run_config(work.sizes, []),
    )
    names = "model.path", "learner.learning_rate", "rollout.temperature", "rollout.completions_per_prompt"
    ours, preset = map(attrgetter(*names), configs)
    assert ours == preset and all(prompt.startswith(start) for prompt in task.test_prompts)
    answers = [solve([int(number) for number in re.findall(r"\d+", prompt)]) for prompt in task.test_prompts]
    assert task.accuracy(f"{answer + index % 2}." for index, answer in enumerate(answers)) == 0.5
    with pytest.raises(ConfigError, match=r"needs 2000 prompts, but its task has only \d+\. Lower --repeats"):
        prepare_task(work.sizes, tmp_path, 2000, seed=0)


def test_rollout_figures_give_throughput_and_fraction_of_linear_scaling() -> None:
    found = rollout_figures({1: [(4.0, 400), (2.0, 400), (5.0, 300)], 2: [(2.0, 400), (2.0, 400), (2.0, 300)]})
    assert (found["tokens_per_second_1"], found["tokens_per_second_2"]) == (100.0, 200.0)
    assert (found["linear_share_1"], found["linear_share_2"], found["tokens_equal"]) == (1.0, 1.0, True)
    assert rollout_figures({2: [(4.0, 400)], 4: [(4.0, 401)]})["tokens_equal"] is False


def test_startup_is_compared_with_ray_plus_the_slowest_component() -> None:
    start = {"seconds": 20, "ready_seconds": 15, "phases": {"ray": 2, "actors": 10}, "parts": {"samplers": 10}}
    more = start | {"phases": {"nodes": 4, "ray": 4, "actors": 10}, "parts": {"samplers": 16}}
    found = startup_figures([start, more])
    assert found["startup_over_slowest"].values == (1.25, 0.75)  # type: ignore[attr-defined]
    assert (found["samplers_seconds"], found["nodes_seconds"]) == (13.0, 2.0)


@pytest.mark.parametrize(("ended", "lost"), [([2, 0, 1], 0), ([0, 2], 1), ([0, 1, 1], 1), ([3], 3)])
def test_missing_and_duplicate_group_ids_count_as_lost(ended: list[int], lost: int) -> None:
    assert lost_groups(ended) == lost


def test_hosted_samplers_run_concurrently_with_one_group_each() -> None:
    class Remote:
        """A stand-in for a Ray actor method whose `remote` calls the method directly."""

        def __init__(self, method: object) -> None:
            self.remote = method

    async def draw() -> list[str]:
        host = SamplerHost(sampler_settings(["a", "b"], ENGINE | {"seconds_per_group": 0.05}))
        methods = ("generate", "start_groups", "probe", "check")
        remote = type("Host", (), {name: Remote(getattr(host, name)) for name in methods})
        samplers = [HostedSampler(remote, number) for number in (0, 1)]
        calls = [
            samplers[i].generate.remote(packed_request(make_request(2 * n + i, 4, 0)), None)
            for i in (0, 1)
            for n in (0, 1)
        ]
        drawn = [(pickle.loads(receipt), group) for receipt, group in await asyncio.gather(*calls)]
        assert all(receipt.content_hash == group.content_hash() for receipt, group in drawn)
        assert (await samplers[0].probe.remote()).tokens_generated > 0
        return [receipt.sampler_id for receipt, _ in drawn]

    names, seconds = virtual_time.run(draw)
    assert names == ["a", "a", "b", "b"] and seconds == pytest.approx(0.1)


@pytest.mark.slow
def test_every_record_and_query_of_the_vote_benchmark_votes(tmp_path: Path, monkeypatch) -> None:
    """`structured_rates` raises an error if any completion abstains."""
    monkeypatch.setattr("quorum.bench.components.vote.STRUCTURED_PROMPTS", 4)
    assert sorted(structured_rates(tmp_path, repeats=1, seed=0)) == [
        f"{name}_per_second" for name in ("consensus", "fields", "json", "sql")
    ]
