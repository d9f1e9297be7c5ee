"""Runs TRL's GRPOTrainer as the baseline of a comparison, taking one training step per request."""

from __future__ import annotations

import json
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np

from quorum.configs.learner_sections import LoraSection
from quorum.configs.schema import RunConfig
from quorum.data.model_files import load_tokenizer
from quorum.orchestration.cluster.diagnostics import usable_cores
from quorum.voting.extractors.last_number import extract_last_number

from ..harness import PeakMemory, next_request
from ..models import SyntheticBatch
from .trl_engine import TrlEngine

ABANDON_RATIO = 3.0
"""How many times slower than the best so far a TRL configuration may be before the benchmark stops trying it.

The comparison uses the duration of each configuration's first step.
"""
TRIED_STEPS = 3


@dataclass(frozen=True, slots=True)
class TrlWork:
    """The model, prompts and batch size with which TRL trains. They match those of Quorum in the same benchmark."""

    model: str
    prompts: int
    k: int
    learning_rate: float
    data: str = ""
    """The path of a JSONL file of prompts, which are used in file order."""
    max_tokens: int = 1
    device: str = "cpu"
    given: SyntheticBatch | None = None
    """Synthetic completions and rewards to train on. If set, TRL generates nothing."""
    seed: int = 0
    temperature: float = 1.0
    updates: int = 1
    """The number of updates among which a rollout's prompts are divided. TRL calls each of them a step."""
    engine: TrlEngine | None = None
    lora: LoraSection = field(default_factory=LoraSection)


def work_of_run(config: RunConfig, prompts: Sequence[list[int]], engine: TrlEngine, device: str) -> TrlWork:
    """Write the token IDs of a Quorum run's prompts to a file as text, and describe the same work for TRL."""
    tokenizer, path = load_tokenizer(config.model), config.run_path.with_name("trl.jsonl")
    path.write_text("".join(json.dumps({"prompt": tokenizer.decode(tokens)}) + "\n" for tokens in prompts))
    return TrlWork(
        model=config.model.path,
        prompts=config.rollout.prompts_per_step,
        k=config.rollout.completions_per_prompt,
        learning_rate=config.learner.learning_rate,
        data=str(path),
        max_tokens=config.rollout.max_completion_tokens,
        device=device,
        updates=config.learner.updates_per_step,
        engine=engine,
        lora=config.learner.lora,
    )


def serve_trl(
    pipe: Connection, work: TrlWork, candidates: Mapping[str, Mapping[str, Any]], trial: TrlWork | None = None
) -> None:
    """Run TRL in a child process: find its fastest settings, then take one training step per request on `pipe`.

    `candidates` maps names to TRL settings. Each candidate is timed on the workload `trial`, or on `work` if `trial` is
    None. The first reply through `pipe` holds the name of the fastest candidate, and each candidate's step time or
    error. A request that holds prompts gets their greedy completions in reply, instead of a training step.
    """
    import torch

    torch.set_num_threads(usable_cores())
    if work.engine is not None:
        work.engine.install()
    tried = _try_all(trial or work, candidates) if len(candidates) > 1 else dict.fromkeys(candidates, 0.0)
    able = {name: seconds for name, seconds in tried.items() if isinstance(seconds, float)}
    if not able:
        raise SystemExit(f"TRL failed with every candidate setting: {tried}")
    best = min(able, key=able.__getitem__)
    memory = PeakMemory()
    trainer = make_trainer(work, candidates[best], max_steps=10**6)

    def wait_for_step() -> None:
        while prompts := next_request(pipe):
            pipe.send(_greedy_completions(trainer, prompts, work.max_tokens))

    def reply(step: dict[str, Any]) -> None:
        pipe.send(step | {"peak_mib": memory.mib(), "rollout_seconds": work.engine and work.engine.rollout_seconds})

    trainer.add_callback(_stepper(wait_for_step, reply))
    pipe.send((best, tried))
    trainer.train()


def _greedy_completions(trainer: Any, prompts: Sequence[str], max_tokens: int) -> list[str]:
    tokenizer, model = trainer.processing_class, trainer.model
    batch = tokenizer(list(prompts), padding=True, padding_side="left", return_tensors="pt").to(model.device)
    tokens = model.generate(**batch, max_new_tokens=max_tokens, do_sample=False, use_cache=True)
    return tokenizer.batch_decode(tokens[:, batch.input_ids.shape[1] :], skip_special_tokens=True)


def _try_all(work: TrlWork, candidates: Mapping[str, Mapping[str, Any]]) -> dict[str, float | str]:
    tried: dict[str, float | str] = {}
    limit = math.inf
    for name, settings in candidates.items():
        steps: list[dict[str, Any]] = []
        try:
            trainer = make_trainer(work, settings, max_steps=TRIED_STEPS)
            trainer.add_callback(_stepper(lambda: None, steps.append, limit))
            trainer.train()
        except Exception as error:  # noqa: BLE001 - A failing candidate is recorded and skipped.
            tried[name] = f"{type(error).__name__}: {error}"[:200]
        else:
            tried[name] = min(step["seconds"] for step in steps)
            limit = min(limit, ABANDON_RATIO * steps[0]["seconds"])
    return tried


def majority_rewards(prompts: Sequence[str], completions: Sequence[str], **_: Any) -> list[float]:
    """Give a reward of 1 to completions whose last number is the most frequent for their prompt, and 0 to others.

    Ties go to the earliest answer. This reproduces the reward of the `bench` preset without the cost of a voting
    service.
    """
    answers = [extract_last_number(text) for text in completions]
    counts: dict[str, Counter[str]] = {}
    for prompt, answer in zip(prompts, answers, strict=True):
        counts.setdefault(prompt, Counter()).update([answer] if answer is not None else [])
    labels = {prompt: count.most_common(1)[0][0] for prompt, count in counts.items() if count}
    return [float(a is not None and a == labels.get(p)) for p, a in zip(prompts, answers, strict=True)]


def make_trainer(work: TrlWork, settings: Mapping[str, Any], *, max_steps: int) -> Any:
    """Build a GRPOTrainer with Quorum's objective: a mean over tokens, on-policy, no KL, AdamW and float32 weights.

    `settings["rows"]` is the micro-batch size. The other settings are passed to GRPOConfig.
    """
    import torch
    from datasets import Dataset
    from transformers import AutoTokenizer
    from trl import GRPOConfig, GRPOTrainer

    num_rows = work.prompts * work.k
    others = dict(settings)
    rows = min(others.pop("rows"), num_rows // work.updates)
    usual: dict[str, Any] = dict(
        output_dir=f"{work.data or work.model}-trl",
        seed=work.seed,
        use_cpu=work.device == "cpu",
        bf16=False,
        per_device_train_batch_size=rows,
        gradient_accumulation_steps=num_rows // rows // work.updates,
        steps_per_generation=num_rows // rows,
        num_generations=work.k,
        max_completion_length=work.max_tokens,
        temperature=work.temperature,
        max_steps=max_steps,
        learning_rate=work.learning_rate,
        lr_scheduler_type="constant",
        adam_beta2=0.95,
        weight_decay=0.01,
        max_grad_norm=1.0,
        beta=0.0,
        loss_type="dapo",
        scale_rewards="none",
        activation_checkpointing=False,
        use_vllm=work.engine is not None and work.given is None,
        vllm_mode="colocate",
        vllm_gpu_memory_utilization=0.3,
        vllm_importance_sampling_correction=False,
        shuffle_dataset=False,
        logging_steps=1,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
        model_init_kwargs={"dtype": "float32"},
    )
    prompts = [json.loads(line)["prompt"] for line in Path(work.data).read_text().splitlines()] if work.data else ["1"]
    trainer = GRPOTrainer(
        model=work.model,
        reward_funcs=majority_rewards,
        args=GRPOConfig(**usual | others),
        train_dataset=Dataset.from_list([{"prompt": prompt} for prompt in prompts * (1 if work.data else num_rows)]),
        processing_class=AutoTokenizer.from_pretrained(work.model),
        peft_config=_peft_config(work.lora),
    )
    if work.given is not None:
        batch = padded_batch(work.given)
        trainer._generate_and_score_completions = lambda inputs: {n: torch.from_numpy(a) for n, a in batch.items()}
    return trainer


def _peft_config(lora: LoraSection) -> Any:
    from peft import LoraConfig

    if not lora.rank:
        return None
    targets = list(lora.target_modules) or "all-linear"
    return LoraConfig(r=lora.rank, lora_alpha=lora.alpha, target_modules=targets, task_type="CAUSAL_LM")


def padded_batch(work: SyntheticBatch) -> dict[str, np.ndarray]:
    """Convert a batch of synthetic completions to the padded arrays that TRL's generation step would return."""
    batch = work.batch()
    completions = [made.token_ids for group in batch.groups for made in group.completions]
    prompts = np.stack([group.prompt_token_ids for group in batch.groups for _ in group.completions]).astype(np.int64)
    ids = np.zeros((len(completions), max(map(len, completions))), np.int64)
    mask = np.zeros_like(ids)
    for row, tokens in enumerate(completions):
        ids[row, : len(tokens)], mask[row, : len(tokens)] = tokens, 1
    rewards = np.asarray([receipt.rewards for receipt in batch.receipts])
    others = (rewards.sum(1, keepdims=True) - rewards) / (work.k - 1)
    return {
        "prompt_ids": prompts,
        "prompt_mask": np.ones_like(prompts),
        "completion_ids": ids,
        "completion_mask": mask,
        "advantages": (rewards - others).reshape(-1).astype(np.float32),  # RLOO, as in Quorum.
        "num_items_in_batch": np.asarray(mask.sum()),
    }


def _stepper(next_request: Callable[[], Any], answer: Callable[[dict[str, Any]], None], limit: float = math.inf) -> Any:
    """Build a callback that lets another process run TRL's trainer one step at a time.

    Before each step, the callback waits by calling `next_request`. After the step, it calls `answer` with the step's
    logs and its duration, which includes generation and rewards. Training stops if a step exceeds `limit` seconds.
    """
    from transformers import TrainerCallback

    class Stepper(TrainerCallback):
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            next_request()
            self.began = time.perf_counter()

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            self.seconds = time.perf_counter() - self.began
            control.should_training_stop = control.should_training_stop or self.seconds > limit

        def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
            if "grad_norm" in logs:  # The summary at the end of training has no gradient norm.
                answer({"seconds": self.seconds, **logs})

    return Stepper()
