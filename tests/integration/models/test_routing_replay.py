"""Tests routing replay with a real engine, with real ranks, and in a whole run that is killed and resumed."""

from __future__ import annotations

import asyncio
import os
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from quorum.bench.models import save_tokenizer, write_prompts
from quorum.errors import LearnerError
from quorum.orchestration.records.jsonl import read_rows
from quorum.types import GroupKey, Role, RolloutGroup
from tests.support.integration.exact_runs import assert_same
from tests.support.integration.forked_engines import start_engine
from tests.support.integration.learner_batches import distance, make_groups, read_weights
from tests.support.integration.learner_processes import Ranks, make_batch, make_config
from tests.support.integration.run_helpers import alive, descendants, quorum, seconds_until_gone, start, wait_for_ledger
from tests.support.integration.warm_engine import request
from tests.support.learner.mixtures import (
    TOLERANCE,
    gradient_errors,
    load_mixture,
    own_routes,
    packed,
    save_mixture,
)
from tests.support.routes import routes_by_token, with_routes

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("engine")]


# ---- The engine


async def generate(model: Path, requests: list[Any], **settings: Any) -> tuple[list[RolloutGroup], int, int]:
    """Return the groups of concurrent requests, the number of prefilled tokens and the number of preemptions."""
    engine = await start_engine(model, dtype="float32", returns_routes=True, **settings)
    try:
        results = await asyncio.gather(*(engine.generate(one, 0) for one in requests))
        groups, prefilled = zip(*results, strict=True)
        return list(groups), sum(prefilled), engine.probe().cache_use.num_preemptions
    finally:
        await engine.stop()


@pytest.mark.parametrize("family", ["qwen3_moe", "mixtral", "gpt_oss", "glm4_moe"])
def test_the_engines_routes_keep_the_gradient_and_shifted_ones_do_not(family: str, tmp_path: Path) -> None:
    """The first layer of GLM has no experts. The longest prompt hits the prefix cache."""
    save_mixture(family, tmp_path)
    lengths = (1, 27, 70)
    requests = [request(length, prompt_tokens=length, k=3, tokens=20) for length in lengths]
    evaluation = replace(requests[0], key=GroupKey(0, Role.EVAL, 0))
    (*groups, evaluated), prefilled, _ = asyncio.run(generate(tmp_path, [*requests, evaluation]))
    assert prefilled < 3 * sum(lengths)
    assert evaluated.prompt_routes is None and all(one.routes is None for one in evaluated.completions)
    policy = load_mixture(tmp_path, gradient_checkpointing=True)
    error, shifted = gradient_errors(policy, packed(groups, is_shared=True))
    assert error <= TOLERANCE and shifted > 0.01


def test_preempted_and_stopped_completions_keep_their_routes(tmp_path: Path) -> None:
    save_mixture("qwen3_moe", tmp_path)
    long, stopped = request(0, k=8, tokens=120), request(1, k=4, tokens=120)
    stopped = replace(stopped, sampling=replace(stopped.sampling, stop=("1", "2", "3")))
    options = {"num_gpu_blocks_override": 14}
    groups, _, num_preemptions = asyncio.run(generate(tmp_path, [stopped, long], engine_options=options))
    assert num_preemptions > 0
    policy = load_mixture(tmp_path)
    for group in groups:
        for one in group.completions:
            expected = own_routes(policy, np.concatenate([group.prompt_token_ids, one.token_ids[:-1]]))
            found = np.concatenate([group.prompt_routes, one.routes])
            assert np.array_equal(np.sort(found), np.sort(expected))


# ---- The ranks


def routed_batch(step: int) -> Any:
    """Return a batch whose routes are not those that the model would choose."""
    return make_batch([replace(one, group=with_routes(one.group, routes_by_token)) for one in make_groups(step)], step)


@pytest.mark.parametrize(
    ("layout", "section"),
    [
        ({"zero_stage": 3}, {"lora": {"rank": 4}, "kl": {"coefficient": 0.1}}),
        ({"zero_stage": 3}, {"old_logprobs": "recompute"}),
        ({"zero_stage": 2, "sequence_parallel_size": 2}, {}),
    ],
)
def test_two_ranks_that_recompute_match_one_that_does_not(tmp_path: Path, layout: Any, section: Any) -> None:
    base = save_mixture("qwen3_moe", tmp_path / "base", vocab_size=96)
    common = {"replay_routing": True, "updates_per_step": 2, **section}
    single = make_config(base, num_ranks=1, zero_stage=0, gradient_checkpointing=False, **common)
    weights, sums = [], []
    for config in (single, make_config(base, gradient_checkpointing=True, **layout, **common)):
        with Ranks(config) as ranks:
            sums.append([ranks.step(routed_batch(step)) for step in range(2)])
            weights.append(ranks.weights(tmp_path / f"ranks-{config.learner.num_ranks}"))
    assert distance(*weights, read_weights(base)) <= 1e-3
    for expected, found in zip(*sums, strict=True):
        assert found.grad_norm == pytest.approx(expected.grad_norm, rel=1e-4)
        assert found.update_kl == pytest.approx(expected.update_kl, rel=1e-2)
        assert found.expert_metrics == pytest.approx(expected.expert_metrics, rel=0.05)
        assert found.expert_metrics["sync/route_mismatch_share"] > 0.5


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_all_passes_of_a_step_use_the_same_routes(tmp_path: Path, precision: str) -> None:
    """Without a learning rate, any pass with the model's own routes would show as a KL or as clipped ratios."""
    base = save_mixture("qwen3_moe", tmp_path, vocab_size=96)
    section = {"learning_rate": 0.0, "updates_per_step": 2, "old_logprobs": "recompute", "precision": precision}
    with Ranks(make_config(base, num_ranks=1, replay_routing=True, **section)) as ranks:
        sums = ranks.step(routed_batch(0))
        assert sums.update_kl < 1e-4 and sums.sums["clipped"] == 0 and sums.grad_norm > 0
        with pytest.raises(LearnerError, match="needs the samplers' routes"):
            ranks.step(make_batch(make_groups()))


# ---- A whole run

STEPS, PROMPTS = 8, 4


def train_arguments(root: Path, name: str) -> list[str]:
    """Return the arguments of a run whose only checkpoints are after 3 and 6 steps, and at its end."""
    return [
        "train",
        f"run.dir={root / name}",
        f"run.num_steps={STEPS}",
        f"model.path={root / 'base'}",
        f"data.train.0.path={root / 'prompts.jsonl'}",
        f"rollout.prompts_per_step={PROMPTS}",
        *("rollout.completions_per_prompt=8", "rollout.max_completion_tokens=24", "rollout.dtype=float32"),
        *("voting.extractor=last_number", "voting.truncated=vote", "voting.elect.tie=first"),
        *("learner.precision=float32", "learner.learning_rate=1e-3", "learner.replay_routing=true"),
        *("checkpoint.every_steps=3", "report.tensorboard=false", "cluster.kv_cache_gib=0.25"),
        *("data.max_prompt_tokens=24", "cluster.cpus_per_sampler=1", "cluster.cpus_per_rank=1"),
    ]


def test_a_killed_run_resumes_to_the_same_weights(tmp_path: Path) -> None:
    save_tokenizer(save_mixture("qwen3_moe", tmp_path / "base", vocab_size=96), size=96)
    write_prompts(tmp_path / "prompts.jsonl", STEPS * PROMPTS, seed=0)
    whole, killed = tmp_path / "whole", tmp_path / "killed"
    done = quorum(*train_arguments(tmp_path, whole.name))
    assert done.code == 0, done.output[-3000:]
    assert not list((whole / "routes").iterdir())

    process = start(*train_arguments(tmp_path, killed.name))
    try:
        wait_for_ledger(killed, 5 * PROMPTS, 400)
    finally:
        pids = [process.pid, *descendants(process.pid)]
        for pid in alive(pids):
            os.kill(pid, signal.SIGKILL)
        process.communicate(timeout=30)
        seconds_until_gone(pids, 10)
    replayed = quorum("replay", str(killed), "--steps", "3..4")
    assert replayed.code == 0 and replayed.result["equal"], replayed.output[-3000:]
    done = quorum("train", "--resume", str(killed))
    assert done.code == 0, done.output[-3000:]

    assert_same(killed, whole)
    steps = [row for row in read_rows(killed / "metrics.jsonl") if row["incarnation"] and row.get("learn/num_updates")]
    assert steps[0]["rollout/num_recovered"] > 0 and steps[0]["learn/grad_norm"] > 0
    assert all(row["sync/route_mismatch_share"] < 0.01 for row in steps)
    refused = quorum("replay", str(killed), "--steps", "0..3")
    assert refused.code and "lacks the routes of step 1" in refused.output
