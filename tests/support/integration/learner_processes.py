"""Runs learner ranks in plain processes without Ray, for tests that start many small learners.

A fork server imports torch, transformers and DeepSpeed once, so a rank starts quickly. The ranks are instances of the
real actor class, called over pipes.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.learner.batching import plan_step
from quorum.learner.checkpoint import clear_staging, publish_checkpoint
from quorum.learner.rank import Rank, RankSettings
from quorum.types import ScoredGroup, TrainingBatch
from tests.support.builders import make_receipt

SECONDS = 120
ANSWER_SECONDS = 500
"""The time limit of a call. A start with compiled layers is slow on a busy machine."""
PRELOAD = [
    *("torch", "transformers.models.qwen2.modeling_qwen2", "transformers.models.auto.modeling_auto"),
    *("deepspeed", "deepspeed.module_inject", "deepspeed.moe.sharded_moe", "deepspeed.runtime.zero.stage3"),
    *("peft", "transformers.models.auto.tokenization_auto"),
    *(
        "quorum.learner.update",
        "quorum.learner.sync.transfer",
        "quorum.learner.model.policy",
        "quorum.learner.zero",
        "tests.support.integration.learner_processes",
        "tests.support.integration.rank_imports",
    ),
]


def context() -> Any:
    """Return the shared fork server with the heavy imports, starting it on first use."""
    os.environ["DS_ACCELERATOR"] = "cpu"
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    os.environ["OMP_NUM_THREADS"] = "1"
    made = multiprocessing.get_context("forkserver")
    made.set_forkserver_preload(PRELOAD)
    return made


def make_model(directory: Path, *, hidden_size: int = 64, num_hidden_layers: int = 2, is_tied: bool = True) -> Path:
    """Save a random Qwen2 with a 64-token vocabulary and its tokenizer. Embeddings are tied by default."""
    import torch
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast, Qwen2Config, Qwen2ForCausalLM

    torch.manual_seed(0)
    config = Qwen2Config(
        vocab_size=64,
        hidden_size=hidden_size,
        intermediate_size=3 * hidden_size,
        num_hidden_layers=num_hidden_layers,
        num_attention_heads=4,
        num_key_value_heads=2,
        max_position_embeddings=256,
        tie_word_embeddings=is_tied,
        eos_token_id=1,
        pad_token_id=0,
    )
    Qwen2ForCausalLM(config).save_pretrained(directory)
    words = Tokenizer(models.WordLevel({str(i): i for i in range(64)}, unk_token="0"))
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="1", pad_token="0").save_pretrained(directory)
    return directory


def make_config(model: Path, *, num_ranks: int = 2, zero_stage: int = 2, **learner: Any) -> RunConfig:
    """Return a float32 configuration whose constant learning rate visibly changes the tiny model."""
    defaults = {"precision": "float32", "learning_rate": 1e-3, "max_tokens_per_micro_batch": 200}
    defaults |= {"max_update_kl": None, "dither": False, "skip": {"zero_gradient": False, "min_sample": 64}}
    section = {**defaults, "num_ranks": num_ranks, "zero_stage": zero_stage, **learner}
    deadlines = {"start_seconds": SECONDS, "learn_seconds": SECONDS, "sync_seconds": 30, "stop_seconds": 20}
    return RunConfig.model_validate(
        {
            "run": {"dir": "unused"},
            "model": {"path": str(model)},
            "data": {"train": [{"path": "unused.jsonl"}]},
            "rollout": {"dtype": "float32"},
            "learner": section,
            "deadlines": deadlines,
        }
    )


def make_batch(groups: Sequence[ScoredGroup], step: int = 0) -> TrainingBatch:
    """Return a training batch of these scored groups."""
    return TrainingBatch(
        step=step, branch=0, groups=tuple(one.group for one in groups), receipts=tuple(map(make_receipt, groups))
    )


def _serve(pipe: Any, settings: RankSettings, kind: type[Rank]) -> None:
    rank = kind(settings)
    while True:
        method, args = pipe.recv()
        if method is None:
            return
        try:
            pipe.send((True, getattr(rank, method)(*args)))
        except Exception as error:  # noqa: BLE001 - handed to the test
            pipe.send((False, error))


class Ranks:
    """A context manager that starts all ranks of one learner. `kind` may be a Rank subclass with extra methods."""

    def __init__(self, config: RunConfig, kind: type[Rank] = Rank) -> None:
        self.config = config
        made = context()
        self.pipes, self.processes = [], []
        for rank in range(config.learner.num_ranks):
            ours, theirs = made.Pipe()
            settings = RankSettings(config, rank, "cpu")
            process = made.Process(target=_serve, args=(theirs, settings, kind), daemon=True)
            process.start()
            self.pipes.append(ours)
            self.processes.append(process)

    def __enter__(self) -> Ranks:
        try:
            self.all("start", *self.call(0, "open_rendezvous"))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for pipe, process in zip(self.pipes, self.processes, strict=True):
            with contextlib.suppress(BrokenPipeError):  # a test may have killed it
                pipe.send((None, ()))
            process.join(5)
            process.kill()
            process.join(5)

    def call(self, rank: int, method: str, *args: Any) -> Any:
        """Call a method on one rank and return its result."""
        self.pipes[rank].send((method, args))
        return self.answer(rank, method)

    def all(self, method: str, *args: Any, each: Sequence[tuple[Any, ...]] | None = None) -> list[Any]:
        """Call a method on all ranks and return their results. `each` gives separate arguments per rank."""
        for rank, pipe in enumerate(self.pipes):
            pipe.send((method, each[rank] if each else args))
        return [self.answer(rank, method) for rank in range(len(self.pipes))]

    def answer(self, rank: int, method: str) -> Any:
        """Return the result of the most recent call to `rank`."""
        if not self.pipes[rank].poll(ANSWER_SECONDS):
            raise TimeoutError(f"rank {rank} did not answer {method}")
        succeeded, value = self.pipes[rank].recv()
        if not succeeded:
            raise value
        return value

    def step(self, batch: TrainingBatch, max_tokens: int | None = None) -> Any:
        """Train one step and return its global statistics, after checking that all ranks agree on them."""
        section = self.config.learner
        if max_tokens:
            section = section.model_copy(update={"max_tokens_per_micro_batch": max_tokens})
        planned = plan_step(batch, self.config.model_copy(update={"learner": section}))
        groups = dict(enumerate(batch.groups))
        answers = self.all("step", each=[(orders, groups) for orders in planned])
        assert len(set(map(repr, answers))) == 1
        return answers[0]

    def save(self, directory: Path, client_state: dict[str, Any] | None = None) -> None:
        """Write a complete checkpoint under `directory`."""
        path = str(directory)
        clear_staging(directory)
        description, _ = self.all("save", path, client_state or {})[0]
        hashes = {name: value for part in self.all("write_saved", path) for name, value in part.items()}
        publish_checkpoint(directory, hashes, description)

    def weights(self, directory: Path) -> Any:
        """Export the model and return all weights as one flat array in name order."""
        import torch
        from safetensors.torch import load_file

        self.all("export", str(directory))
        state = load_file(directory / "model.safetensors")
        return torch.cat([state[name].reshape(-1) for name in sorted(state)])
