"""The models, prompts and batches on which the stages of `make gpu-check` measure speed."""

from __future__ import annotations

import json
import os
import random
import string
import tempfile
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from quorum.configs.load import load_config
from quorum.data.prepare.demo import render_prompt

from ...host.caches import cache_folders
from ..components.pipeline_gsm8k import HUB_DATA, MODEL
from ..harness import BenchProcess
from ..models import END_TOKEN, FIRST_CHARACTER, SHAPES, random_model, save_tokenizer
from .stage import LIMIT_SECONDS, StageJob

MODEL_FORMAT = 1
"""A part of the cached models' names. Raise it whenever their weights or tokenizer change."""
CONSTANT = 16.0
"""The value of the residual stream's first channel, from which a random model computes the chance to end."""
PROBE_SEQUENCES = 16
MAX_END_WEIGHT = 1000.0
BISECTIONS = 40
NUM_BATCHES = 8
"""The number of batches in a file of generated prompts."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The size of one training step."""

    prompts: int
    k: int
    max_tokens: int
    updates: int

    @property
    def overrides(self) -> list[str]:
        return [
            f"rollout.prompts_per_step={self.prompts}",
            f"rollout.completions_per_prompt={self.k}",
            f"rollout.max_completion_tokens={self.max_tokens}",
            f"learner.updates_per_step={self.updates}",
        ]


@dataclass(frozen=True, slots=True)
class RandomWorkload:
    """A model with random weights whose completions have geometrically distributed lengths."""

    shape: str
    batch: Batch
    prompt_tokens: range
    """The lengths of the prompts."""
    mean_tokens: int | None
    """The mean length of a completion if there were no limit. With None, completions run to the limit."""
    lora_rank: int = 0


FULL_SIZE = RandomWorkload("qwen2.5-1.5b", Batch(64, 16, 2048, 4), range(112, 129), 500)
"""The workload of the speed stages. TRL pads prompts to multiples of 128 tokens, which these lengths nearly fill."""
ONE_UPDATE = replace(FULL_SIZE, batch=replace(FULL_SIZE.batch, updates=1))
LONG = RandomWorkload("qwen3-1.7b", Batch(3, 16, 8000, 1), range(112, 129), None)
THINKING = RandomWorkload("qwen3-8b", Batch(8, 16, 16384, 1), range(112, 129), 4000, lora_rank=16)
"""The workload of a reasoning model that is trained with LoRA."""
TINY = RandomWorkload("tiny", Batch(8, 4, 32, 4), range(12, 17), 8)
GSM8K_BATCH = Batch(64, 16, 512, 4)


def random_workload(job: StageJob, full_size: RandomWorkload = FULL_SIZE) -> RandomWorkload:
    """Return `full_size`, or with `--tiny` a small workload with the same updates and adapters."""
    if not job.is_tiny:
        return full_size
    batch = replace(TINY.batch, updates=full_size.batch.updates)
    return replace(TINY, batch=batch, lora_rank=full_size.lora_rank)


def pretrained_inputs(job: StageJob) -> tuple[str, str]:
    """Return the model and the data of the stages that train a pretrained model."""
    model, data = job.options.model, job.options.data
    if job.is_tiny:
        return model or load_config("guessing").model.path, data or str(_write_sums(job.root / "sums.jsonl"))
    return model or MODEL, data or HUB_DATA


def _write_sums(path: Path) -> Path:
    rng = random.Random(0)
    sums = [render_prompt([rng.randint(1, 9) for _ in range(5)]) for _ in range(256)]
    return _write_prompts(path, sums)


def _write_prompts(path: Path, prompts: list[str]) -> Path:
    path.write_text("".join(json.dumps({"prompt": prompt}) + "\n" for prompt in prompts))
    return path


def _random_prompts(work: RandomWorkload, count: int) -> list[str]:
    """Return prompts of random letters. Each letter is one token."""
    rng = random.Random(0)
    lengths = rng.choices(work.prompt_tokens, k=count)
    return ["".join(rng.choices(string.ascii_letters, k=length)) for length in lengths]


def random_overrides(work: RandomWorkload, job: StageJob) -> list[str]:
    """Prepare the model and the prompts, and return the overrides with which a run trains on every completion."""
    prompts = _write_prompts(job.root / "prompts.jsonl", _random_prompts(work, NUM_BATCHES * work.batch.prompts))
    return [
        f"model.path={cached_model(work, job.device)}",
        f"data.train.0.path={prompts}",
        *work.batch.overrides,
        f"learner.lora.rank={work.lora_rank}",
        # A random model never repeats an answer, so the first one has to win.
        *("voting.extractor=last_number", "voting.elect.tie=first", "voting.truncated=vote"),
        "learner.skip.enabled=false",
        "learner.learning_rate=1e-8",  # Larger updates would change the completions' lengths.
    ]


def timed_run_overrides(job: StageJob) -> list[str]:
    """Return the overrides of a run that uses one GPU and does not evaluate."""
    machine = "cluster.num_gpus=1" if job.device == "cuda" else "cluster.device=cpu"
    return [f"run.dir={job.run_dir}", machine, "evaluation.data=[]"]


def cached_model(work: RandomWorkload, device: str) -> Path:
    """Return the directory of the workload's model, and create it if it is missing.

    The directory is in the user's cache, because vLLM reuses its compiled code only for the same model path.
    """
    name = f"{work.shape}-mean-{work.mean_tokens or 'unlimited'}-v{MODEL_FORMAT}"
    directory = cache_folders()["XDG_CACHE_HOME"] / "quorum" / "bench" / name
    if not directory.is_dir():
        # In this process, CUDA would keep GPU memory during the measurement.
        with BenchProcess("the model's creation", _serve_model, directory, work, device) as creation:
            creation.wait_for_reply(LIMIT_SECONDS)
    return directory


def _serve_model(pipe: Connection, directory: Path, work: RandomWorkload, device: str) -> None:
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory.parent, prefix=".new-") as scratch:
        unfinished = Path(scratch) / "model"
        save_random_model(unfinished, work, device)
        if not directory.is_dir():  # Another check may have been faster.
            os.rename(unfinished, directory)
    pipe.send(None)


def save_random_model(directory: Path, work: RandomWorkload, device: str) -> None:
    import torch

    torch.manual_seed(0)
    sizes = SHAPES[work.shape]
    model = random_model(sizes, "bfloat16", device)
    save_tokenizer(directory, END_TOKEN, sizes["vocab_size"])
    if work.mean_tokens is not None:
        with torch.no_grad():
            _set_end_chance(model, _probe_tokens(directory, work).to(device), work)
    model.save_pretrained(directory)


def _probe_tokens(directory: Path, work: RandomWorkload) -> Any:
    """Return sequences that resemble the workload's: a prompt, followed by tokens from the whole vocabulary."""
    import torch
    from tokenizers import Tokenizer

    assert work.mean_tokens is not None
    tokenizer = Tokenizer.from_file(str(directory / "tokenizer.json"))
    length = work.prompt_tokens.start
    prompts = [tokenizer.encode(prompt).ids[:length] for prompt in _random_prompts(work, PROBE_SEQUENCES)]
    completions = torch.randint(FIRST_CHARACTER, tokenizer.get_vocab_size(), (PROBE_SEQUENCES, 2 * work.mean_tokens))
    return torch.cat([torch.tensor(prompts), completions], dim=1)


def _set_end_chance(model: Any, probe: Any, work: RandomWorkload) -> None:
    """Change a model, so that it ends with the same chance after every token.

    No layer writes to the first channel of the residual stream, which therefore keeps the embeddings' constant. The
    final norm's first weight then shifts the logits of all tokens except the end token, whose output weights are zero.
    """
    import torch

    assert work.mean_tokens is not None
    model.get_input_embeddings().weight[:, 0] = CONSTANT
    head = model.get_output_embeddings().weight
    head[:, 0] = CONSTANT
    head[END_TOKEN] = 0
    for layer in model.model.layers:
        layer.self_attn.o_proj.weight[0] = 0
        layer.mlp.down_proj.weight[0] = 0
        for norm in (layer.input_layernorm, layer.post_attention_layernorm):
            norm.weight[0] = 0  # The constant would otherwise drown the tokens' differences.
    states = model.model(probe).last_hidden_state[:, work.prompt_tokens.start :]
    other_tokens = head[torch.arange(len(head), device=probe.device) != END_TOKEN, 1:]
    unshifted = torch.stack([(sequence[:, 1:] @ other_tokens.T).float().logsumexp(-1) for sequence in states])
    shift_per_weight = CONSTANT * states[..., 0].float()
    low, high = -MAX_END_WEIGHT, MAX_END_WEIGHT
    for _ in range(BISECTIONS):
        weight = (low + high) / 2
        end_chance = torch.sigmoid(-unshifted - weight * shift_per_weight).mean()
        low, high = (weight, high) if end_chance > 1 / work.mean_tokens else (low, weight)
    model.model.norm.weight[0] = weight
