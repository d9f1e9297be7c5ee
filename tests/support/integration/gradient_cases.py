"""Compares the gradient that reaches the optimizer of real ranks with that of plain transformers in one process.

The ranks have the GPU's defaults, apart from what a case changes.
"""

from __future__ import annotations

import random
import zlib
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from transformers import AutoModelForCausalLM

from quorum.configs.load import load_config
from quorum.learner.batching import allows_compiled_layers
from quorum.learner.devices import COMPILED_HEAD, COMPILED_LAYERS
from quorum.learner.model.lora import add_adapters
from quorum.learner.rank import Rank
from tests.support import gpu_defaults
from tests.support.builders import make_group, make_prompt, make_scored
from tests.support.families import SPECIAL_FAMILIES, save_family, save_qwen3_5
from tests.support.integration.learner_processes import Ranks, make_batch

TOLERANCE, ROUNDING_FACTOR = 1e-3, 2
"""A parameter's relative error may be `TOLERANCE`, plus this multiple of transformers' worst in the same precision."""
_LEARNER = (
    # Adam's first moment then equals the latest gradient, and the weights stay as they are.
    *("betas=[0.0,0.9]", "max_grad_norm=1e9", "learning_rate=1e-12", "dither=false", "max_update_kl=null"),
    *("algorithm.name=rloo", "aggregation=token_mean", "updates_per_step=1", "importance.mode=off"),
    "max_tokens_per_micro_batch=48",
)


@dataclass(frozen=True)
class Case:
    num_ranks: int = 2
    zero_stage: int = 2
    precision: str = "bfloat16"
    family: str = "qwen2"
    is_tied: bool = True
    lora_rank: int = 0
    recomputes: bool = False
    sequence_parallel_size: int = 1
    offload: str = "none"
    seed: int = 0

    @classmethod
    def drawn(cls, seed: int) -> Case:
        rng = random.Random(seed)
        num_ranks = rng.choice([1, 2, 2, 3])
        zero_stage = rng.choice([0, 1, 2, 2, 3])
        return cls(
            num_ranks=num_ranks,
            zero_stage=zero_stage,
            precision=rng.choice(["bfloat16", "bfloat16", "float32"]),
            family=rng.choice(["qwen2", "qwen3", "qwen3_moe"]),
            is_tied=rng.random() < 0.5,
            lora_rank=rng.choice([0, 4]),
            recomputes=rng.random() < 0.3,
            sequence_parallel_size=2 if num_ranks == 2 and rng.random() < 0.3 else 1,
            offload="optimizer" if zero_stage and rng.random() < 0.15 else "none",
            seed=seed,
        )

    def config(self, folder: Path, *overrides: str):
        """Save the case's model in `folder`, and return the configuration that trains it."""
        # If every expert is chosen, rounding cannot route a token to another one.
        experts = {"num_experts_per_tok": 4} if (self.family, self.precision) == ("qwen3_moe", "bfloat16") else {}
        if self.family.startswith("qwen3_5"):
            save_qwen3_5(folder, has_experts="moe" in self.family)
        else:
            sizes = {**SPECIAL_FAMILIES.get(self.family, {}), **experts}
            save_family(self.family, folder, tie_word_embeddings=self.is_tied, **sizes)
        learner = (
            *_LEARNER,
            *(f"num_ranks={self.num_ranks}", f"zero_stage={self.zero_stage}", f"precision={self.precision}"),
            *(f"lora.rank={self.lora_rank}", f"gradient_checkpointing={self.recomputes}", f"offload={self.offload}"),
            f"sequence_parallel_size={self.sequence_parallel_size}",
        )
        others = (f"model.path={folder}", "data.max_prompt_tokens=16", "rollout.max_completion_tokens=32")
        return load_config("bench", [*gpu_defaults.OVERRIDES, *others, *map("learner.{}".format, learner), *overrides])


def fill_adapters(model) -> None:
    """Give all LoRA matrices random values. With B = 0, the A matrices would have no gradient."""
    for name, parameter in model.named_parameters():
        if "lora_" in name:
            generator = torch.Generator().manual_seed(zlib.crc32(name.encode()))
            values = 0.05 * torch.randn(parameter.shape, generator=generator)
            parameter.data.copy_(values.bfloat16())


class MomentRank(Rank):
    """A rank with random adapters, which reads its gradient from Adam's state."""

    def _build(self, report):
        from quorum.learner import models

        def add_filled_adapters(model, section):
            add_adapters(model, section)
            fill_adapters(model)

        models.add_adapters = add_filled_adapters
        super()._build(report)

    def moments(self):
        from deepspeed.utils import safe_get_full_optimizer_state

        def moment(parameter):
            if self._engine.section.stage == 0:
                return self._engine._engine.basic_optimizer.state[parameter]["exp_avg"]
            return safe_get_full_optimizer_state(parameter, "exp_avg")

        return {name.removeprefix("model."): moment(one).numpy() for name, one in self._engine.trained().items()}


def make_groups(rng: np.random.Generator, sizes, min_tokens=8):
    """Return a group with unequal rewards for each of `sizes`. Few completions fit into one micro-batch."""
    groups = []
    for index, size in enumerate(sizes):
        prompt = make_prompt(index, rng.integers(3, 20, rng.integers(2, 16)).tolist())
        completions = [rng.integers(3, 20, rng.integers(min_tokens, 32)).tolist() for _ in range(size)]
        rewards = [1.0, 0.0, *rng.integers(0, 2, size - 2).tolist()]
        groups.append(make_scored(make_group(completions, group_id=index, prompt=prompt), rewards))
    return groups


def plain_gradient(config, groups, precision) -> dict[str, np.ndarray]:
    """Return RLOO's gradient from one sequence at a time."""
    model = AutoModelForCausalLM.from_pretrained(config.model.path, dtype=torch.float32, attn_implementation="eager")
    if config.learner.lora.rank:
        add_adapters(model, config.learner.lora)
        fill_adapters(model)
    model.to(getattr(torch, precision))
    num_tokens = sum(len(one.token_ids) for scored in groups for one in scored.group.completions)
    for scored in groups:
        prompt = scored.group.prompt_token_ids.tolist()
        for reward, completion in zip(scored.rewards, scored.group.completions, strict=True):
            baseline = (sum(scored.rewards) - reward) / (len(scored.rewards) - 1)
            tokens = completion.token_ids.tolist()
            logits = model(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1]
            logprob = logits.float().log_softmax(-1)[range(len(tokens)), tokens].sum()
            (-(reward - baseline) * logprob / num_tokens).backward()
    return {name: one.grad.float().numpy() for name, one in model.named_parameters() if one.requires_grad}


def worst_error(found, expected) -> tuple[float, str]:
    """Return the largest relative error of a parameter's gradient, and that parameter's name."""
    assert found.keys() == expected.keys()
    errors = {name: np.linalg.norm(found[name] - one) / np.linalg.norm(one) for name, one in expected.items()}
    assert np.isfinite(list(errors.values())).all()
    return max((float(error), name) for name, error in errors.items())


def assert_plain_gradient(case: Case, folder: Path) -> None:
    """Train on batches with empty, uneven and several micro-batches, and compare each parameter's gradient."""
    config, rng = case.config(folder), np.random.default_rng(case.seed)
    with Ranks(config, MomentRank) as ranks:
        log = str(ranks.all("take_messages"))
        assert "cannot use" not in log and COMPILED_HEAD in log
        assert (COMPILED_LAYERS in log) == (allows_compiled_layers(config.learner) and "moe" not in case.family)
        # Each long completion fills a micro-batch, and five of them leave two or three ranks with an empty one.
        for step, groups in enumerate([make_groups(rng, [5], 30), make_groups(rng, rng.integers(2, 6, 3))]):
            ranks.step(make_batch(groups, step))
            expected = plain_gradient(config, groups, "float32")
            rounding, _ = worst_error(plain_gradient(config, groups, case.precision), expected)
            for found in ranks.all("moments"):
                error, name = worst_error(found, expected)
                assert error <= TOLERANCE + ROUNDING_FACTOR * rounding, f"{name} in step {step} of {case}"
