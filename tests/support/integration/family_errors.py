"""Compares a real vLLM engine with the learner after a weight update, on a tiny model of one family."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from quorum.configs.schema import ModelSection
from quorum.learner.fixed_text import NUM_TOKENS, score_text
from quorum.learner.model.loading import load_policy_model
from quorum.learner.model.packed import choose_attention, run_model
from quorum.learner.model.policy import Forward, Policy
from quorum.learner.model.sampler_parity import PHIMOE_NAME
from quorum.learner.sync.export import published_parts
from quorum.orchestration.driver.weight_check import MIN_NOISE_NATS, mean_difference
from quorum.rollout.sampler import Sampler
from tests.support.families import SPECIAL_FAMILIES, save_family
from tests.support.integration.engine_weights import EngineSender
from tests.support.integration.forked_engines import start_engine
from tests.support.integration.warm_engine import PROBE, request

CONTEXT = 320
"""The context length of the engines, in tokens."""


def fill_with_nan(worker: Any) -> None:
    """Fill all parameters with NaN. This runs in the engine's worker."""
    for parameter in worker.model_runner.model.parameters():
        parameter.data.fill_(float("nan"))


def find_nan(worker: Any) -> list[str]:
    """Return the names of the parameters that contain NaN. This runs in the engine's worker."""
    return [name for name, one in worker.model_runner.model.named_parameters() if one.isnan().any()]


async def difference_in_weight_check(engine: Any, model: Any, dtype: str) -> float:
    policy = Policy(model, temperature=1.0)
    zero_engine = SimpleNamespace(gathered=lambda _: nullcontext(), release=lambda: None)
    models = SimpleNamespace(model=model, engine=zero_engine, policy=Forward(policy, policy, "cpu"))
    expected = score_text(models, PROBE[:8], np.resize(PROBE, NUM_TOKENS).tolist(), CONTEXT, dtype)
    scores = await Sampler.score_text(SimpleNamespace(score=engine.score), expected, 60)
    return mean_difference(scores, expected.logprobs)


async def update_and_generate(directory: Path, model: Any, dtype: str) -> tuple[np.ndarray, list[tuple[Any, Any]]]:
    """Erase a new engine's weights, and send it those of `model`.

    Return its log-probabilities of a text, and the prompt and each completion of groups that it generates together.
    """
    engine = await start_engine(directory, dtype=dtype, num_threads=2)
    try:
        await engine._llm.collective_rpc(fill_with_nan)
        assert np.isnan(await engine.score(PROBE)).all()
        sender = EngineSender(engine, 1)
        await sender.connect()
        weights = [pair for part in published_parts(model, dtype) for pair in part.read()]
        await sender.push(weights, 0, keeps_requests=False, bucket_bytes=8_000)
        assert await engine._llm.collective_rpc(find_nan) == [[]]
        assert await difference_in_weight_check(engine, model, dtype) < MIN_NOISE_NATS[dtype]
        requests = [request(length, prompt_tokens=length, k=2, tokens=40) for length in (1, 27, 70)]
        groups = [group for group, _ in await asyncio.gather(*(engine.generate(one, 0) for one in requests))]
        generated = [(group.prompt_token_ids, one) for group in groups for one in group.completions]
        return await engine.score(PROBE), generated
    finally:
        await engine.stop()


def learner_scores(model: Any, tokens: list[int]) -> np.ndarray:
    with torch.no_grad():
        logits = run_model(model, torch.tensor([tokens]), (len(tokens),))[:-1]
    return torch.log_softmax(logits, -1)[range(len(tokens) - 1), tokens[1:]].numpy()


def errors_after_update(name: str, dtype: str, directory: Path, **sizes: Any) -> np.ndarray:
    """Return how much the engine's log-probabilities of a text and of its completions differ from the learner's."""
    save_family(name, directory, **SPECIAL_FAMILIES.get(name, {}), **sizes)
    config = directory / "config.json"
    config.write_text(config.read_text().replace("PhimoeForCausalLM", PHIMOE_NAME))
    model = load_policy_model(ModelSection(path=str(directory)), torch.float32, context_length=CONTEXT)
    choose_attention(model)
    with torch.no_grad():
        for parameter in model.parameters():  # A copy that the engine derived from the old weights would now be wrong.
            parameter.copy_((parameter + torch.randn_like(parameter) * 0.02).to(getattr(torch, dtype)))
    scores, generated = asyncio.run(update_and_generate(directory, model, dtype))
    errors = [scores - learner_scores(model, PROBE)]
    for prompt, completion in generated:
        expected = learner_scores(model, [*prompt.tolist(), *completion.token_ids.tolist()])[len(prompt) - 1 :]
        errors.append(completion.rollout_logprobs - expected)
    return np.abs(np.concatenate(errors))
