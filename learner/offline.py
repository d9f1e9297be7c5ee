"""Offline training on fixed completions with TRL's trainers.

The methods are supervised fine-tuning (SFT), direct preference optimization (DPO) and self-consistency preference
optimization (ScPO). ScPO is a variant of DPO that weights each pair of completions by its margin of votes.

The trainers receive the token IDs exactly as they were sampled. Nothing is tokenized, no chat template is applied and
no EOS token is added. Training runs in one process, on a GPU if one is available. It requires the `distill` extra,
which installs TRL.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
import transformers
from datasets import Dataset, disable_progress_bars
from torch import Tensor
from torch.nn import functional
from transformers import AutoModelForCausalLM, PrinterCallback, TrainerCallback
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer
from trl.trainer.dpo_trainer import DataCollatorForPreference

from quorum.configs.schema import ModelSection
from quorum.text.tokenizer import open_tokenizer
from quorum.utils.progress import Heartbeat, Task
from quorum.utils.storage import staging_beside, storage_errors

from .model.lora import name_of
from .model.sampler_parity import match_sampler
from .sync.export import write_model

Method = Literal["sft", "dpo", "scpo"]
NO_LABEL = -100
"""The label that transformers leaves out of the loss."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OfflineSettings:
    """Hyperparameters of one offline training run."""

    method: Method
    model: ModelSection
    """The model that training starts from. The preference losses also use it as their reference model."""
    learning_rate: float
    """The learning rate, which stays constant throughout training."""
    batch_size: int
    """Number of examples per optimizer update. For the preference losses, an example is a pair of completions."""
    micro_batch_size: int
    """Number of examples or pairs per forward pass. It must divide `batch_size`."""
    epochs: float
    max_tokens: int | None
    """Token budget. Training stops after the update that reaches it. With None, all epochs run."""
    beta: float
    """The coefficient beta of the DPO-style losses. Larger values keep the policy closer to the reference model."""
    nll_weight: float
    """Weight of an extra term in the DPO-style losses: the negative log-likelihood of the chosen completion."""
    seed: int
    """Random seed for shuffling the examples."""
    precision: Literal["float32", "bfloat16"]
    """Compute precision. With bfloat16, the policy keeps float32 weights under autocast and the reference model is
    loaded in bfloat16."""
    gradient_checkpointing: bool
    context_length: int | None = None
    """The context length in tokens of the vLLM engines that sampled the completions. See `match_sampler`."""
    transformers_backend: bool = False
    """Whether those engines were set to run the model code of transformers."""


@dataclass(frozen=True, slots=True)
class OfflineResult:
    """Statistics of a finished offline training run."""

    num_updates: int
    num_tokens: int
    """Number of prompt and completion tokens that the policy processed, excluding padding and reference model
    passes."""
    losses: tuple[float, ...]
    """The loss of each optimizer update, in order."""
    seconds: float
    """Wall-clock time of training, excluding model loading and saving."""


def train_offline(
    settings: OfflineSettings,
    columns: Mapping[str, Sequence[Any]],
    out: Path,
    dtype: torch.dtype,
    say: Callable[[str], None] = lambda text: None,
) -> OfflineResult:
    """Train a model on fixed completions and save it as a Hugging Face model directory.

    Args:
        settings: the method and its hyperparameters.
        columns: the training data, with token IDs as sequences. SFT needs `prompt_ids` and `completion_ids`. DPO and
            ScPO need `prompt_ids`, `chosen_ids` and `rejected_ids`. ScPO also needs `weight`.
        out: the output directory, which must not exist yet.
        dtype: the data type in which the weights are saved.
        say: receives periodic progress messages.

    Raises:
        StorageError: the model could not be written.
    """
    transformers.utils.logging.disable_progress_bar()
    disable_progress_bars()
    section = settings.model
    tokenizer = open_tokenizer(section.path, section.revision, section.trust_remote_code)
    with tempfile.TemporaryDirectory(prefix="quorum-distill-") as scratch:
        trainer = _trainer(settings, columns, tokenizer, scratch)
        began = time.monotonic()
        with Heartbeat(say), Task(0, "updates") as task:
            trainer.add_callback(_ProgressCallback(settings.max_tokens, task))
            trainer.train()
        seconds = time.monotonic() - began
    losses = tuple(float(row["loss"]) for row in trainer.state.log_history if "loss" in row)
    with storage_errors(out), staging_beside(out) as staging:
        staged = staging / out.name
        write_model(trainer.model.to(dtype), None, section, name_of(dtype), staged)
        staged.rename(out)  # This fails if another program has filled `out` during training.
    return OfflineResult(trainer.state.global_step, trainer.state.num_input_tokens_seen, losses, seconds)


def scpo_loss(
    policy: tuple[Tensor, Tensor],
    reference: tuple[Tensor, Tensor],
    num_chosen_tokens: Tensor,
    weights: Tensor,
    *,
    beta: float,
    nll_weight: float,
) -> Tensor:
    """Compute the self-consistency preference optimization (ScPO) loss of B pairs (arXiv 2411.04109).

    The loss is the mean of w * (-log sigmoid(beta * margin) - nll_weight * log p(chosen) / |chosen|). The margin is log
    p(chosen) - log p(rejected) under the policy, minus the same difference under the reference model.

    Args:
        policy: summed log-probabilities of the chosen completions [B] and of the rejected completions [B].
        reference: the same two tensors under the reference model.
        num_chosen_tokens: [B] length of each chosen completion.
        weights: [B] the pair weight w, which is the chosen answer's lead as a fraction of all votes.
    """
    margin = (policy[0] - policy[1]) - (reference[0] - reference[1])
    losses = -functional.logsigmoid(beta * margin) - nll_weight * policy[0] / num_chosen_tokens
    return (weights * losses).mean()


class PreferenceTrainer(DPOTrainer):
    """A TRL `DPOTrainer` that accepts tokenized data and skips TRL's preprocessing."""

    def _prepare_dataset(self, dataset: Dataset, *_: Any) -> Dataset:
        return dataset


class WeightedTrainer(PreferenceTrainer):
    """A DPO trainer for self-consistency preference optimization (ScPO).

    Each pair of completions is weighted by how many more votes the chosen answer got than the rejected one.
    """

    nll_weight = 1.0

    def compute_loss(self, model: Any, inputs: dict[str, Any], *_: Any, **__: Any) -> Tensor:
        """Compute `scpo_loss` for a batch that holds the chosen completions first and the rejected ones second."""
        mask = inputs["completion_mask"][:, 1:]
        policy = _summed_logprobs(model, inputs, mask).chunk(2)
        with torch.no_grad():
            reference = _summed_logprobs(self.ref_model, inputs, mask).chunk(2)
        lengths = mask.chunk(2)[0].sum(dim=1)
        return scpo_loss(policy, reference, lengths, inputs["weights"], beta=self.beta, nll_weight=self.nll_weight)


def _summed_logprobs(model: Any, inputs: Mapping[str, Tensor], mask: Tensor) -> Tensor:
    """Return the log-probability of each completion in the batch `inputs`. `mask` marks the completion tokens."""
    logits = model(input_ids=inputs["input_ids"], attention_mask=inputs["attention_mask"], use_cache=False).logits
    targets = inputs["input_ids"][:, 1:]
    losses = functional.cross_entropy(logits[:, :-1].float().transpose(1, 2), targets, reduction="none")
    return -(losses * mask).sum(dim=1)


class _WithWeights(DataCollatorForPreference):
    def torch_call(self, examples: list[dict[str, Any]]) -> dict[str, Any]:
        weights = torch.tensor([example["weight"] for example in examples], dtype=torch.float32)
        return {**super().torch_call(examples), "weights": weights}


class _ProgressCallback(TrainerCallback):
    """Trainer callback that reports progress and stops training when the token budget is reached."""

    def __init__(self, limit: int | None, task: Task) -> None:
        self.limit, self.task = limit, task

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.task.total = state.max_steps

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> Any:
        done = state.num_input_tokens_seen
        if self.limit is not None and done >= self.limit:
            control.should_training_stop = True
        budget_share = done / self.limit if self.limit else 0.0
        self.task.update(state.global_step, max(state.global_step / state.max_steps, budget_share))
        self.task.note = f"{done:,} tokens"
        return control


def _trainer(settings: OfflineSettings, columns: Mapping[str, Sequence[Any]], tokenizer: Any, scratch: str) -> Any:
    is_supervised = settings.method == "sft"
    arguments: dict[str, Any] = {
        "learning_rate": settings.learning_rate,
        "lr_scheduler_type": "constant",
        "per_device_train_batch_size": settings.micro_batch_size,
        "gradient_accumulation_steps": settings.batch_size // settings.micro_batch_size,
        "num_train_epochs": settings.epochs,
        "max_length": None,
        "seed": settings.seed,
        "bf16": settings.precision == "bfloat16",
        "activation_checkpointing": settings.gradient_checkpointing,
        "use_cpu": not torch.cuda.is_available(),
        "dataloader_pin_memory": torch.cuda.is_available(),
        "remove_unused_columns": False,
        "include_num_input_tokens_seen": "non_padding",
        "logging_steps": 1,
        "save_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
        "log_level": "error",
    }
    if is_supervised:
        config = SFTConfig(scratch, dataset_kwargs={"skip_prepare_dataset": True}, packing=False, **arguments)
    else:
        losses = {"loss_type": ["sigmoid", "sft"], "loss_weights": [1.0, settings.nll_weight]}
        config = DPOConfig(scratch, beta=settings.beta, **losses, **arguments)
    # Use at most one GPU. Otherwise the trainer multiplies the batch size by the number of visible GPUs.
    config._n_gpu = min(config.n_gpu, 1)
    common = {"args": config, "processing_class": tokenizer}
    model = _load(settings)
    # The data set holds only indices. Each batch's tokens become lists when it is read, so that they are stored once.
    indices = Dataset.from_dict({"index": range(len(columns["prompt_ids"]))})
    data = indices.with_transform(partial(_supervised_batch if is_supervised else _batch, columns))
    if is_supervised:
        trainer: Any = SFTTrainer(model, train_dataset=data, **common)
    else:
        pad = tokenizer.pad_token_id if tokenizer.pad_token_id is not None else tokenizer.eos_token_id
        is_weighted = settings.method == "scpo"
        collator = (_WithWeights if is_weighted else DataCollatorForPreference)(pad_token_id=pad)
        reference = _load(settings, getattr(torch, settings.precision)).eval()
        trainer = (WeightedTrainer if is_weighted else PreferenceTrainer)(
            model, reference, data_collator=collator, train_dataset=data, **common
        )
        trainer.nll_weight = settings.nll_weight
    trainer.remove_callback(PrinterCallback)
    return trainer


def _batch(columns: Mapping[str, Sequence[Any]], batch: Mapping[str, list[int]]) -> dict[str, list[Any]]:
    """Return the columns' values at the batch's indices, with token IDs as lists."""
    picked = {name: [values[index] for index in batch["index"]] for name, values in columns.items()}
    return {name: values if name == "weight" else list(map(list, values)) for name, values in picked.items()}


def _supervised_batch(columns: Mapping[str, Sequence[Any]], batch: Mapping[str, list[int]]) -> dict[str, list[Any]]:
    """Return the inputs of SFT for the batch's indices. Only the completions' tokens have labels."""
    picked = _batch(columns, batch)
    pairs = list(zip(picked["prompt_ids"], picked["completion_ids"], strict=True))
    return {
        "input_ids": [prompt + completion for prompt, completion in pairs],
        "labels": [[NO_LABEL] * len(prompt) + completion for prompt, completion in pairs],
    }


def _load(settings: OfflineSettings, dtype: torch.dtype = torch.float32) -> Any:
    section = settings.model
    model = AutoModelForCausalLM.from_pretrained(
        section.path,
        revision=section.revision,
        trust_remote_code=section.trust_remote_code,
        dtype=dtype,
        use_kernels=False,
    )
    match_sampler(model, settings.context_length, transformers_backend=settings.transformers_backend)
    return model
