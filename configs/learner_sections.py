"""Settings for the learner: the training objective, the optimizer and DeepSpeed ZeRO.

Each advantage estimator and policy loss is a plug-in that defines its own options. This module holds only the settings
that apply whichever plug-ins are chosen.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator

from quorum.registry import built_in_name

from .sections import (
    NonNegativeFloat,
    NonNegativeInt,
    Plugin,
    PositiveFloat,
    PositiveInt,
    Section,
    UserPath,
    WorkerCount,
)


class KLSection(Section):
    """KL penalty against a reference model.

    If `coefficient` is 0 and `measure` is false, the reference model is not loaded.
    """

    coefficient: NonNegativeFloat = 0.0
    """Weight of the KL penalty. 0 disables it. The SRT paper uses 0.001."""
    place: Literal["reward", "loss"] = "reward"
    """Placement of the KL penalty. `reward` subtracts each completion's summed KL from its reward, as in SRT.
    `loss` adds a separate loss term, and is the default with the algorithm `grpo`.
    """
    estimator: Literal["k1", "k2", "k3"] | None = None
    """Per-token KL estimator, in John Schulman's notation. If unset, a penalty in the reward uses k1 and a penalty in
    the loss uses k3. The SRT authors' scripts use k3 in the reward.

    Let d = reference logprob - policy logprob. Then k1 = -d, k2 = d^2 / 2 and k3 = exp(d) - d - 1. As estimates of the
    KL's value, k1 and k3 are unbiased and k2 is biased.

    In the reward, only k1 gives the gradient of KL(policy || reference). In the loss, k2 gives that gradient per token.
    In the loss, k3 gives the gradient of KL(reference || policy), and k1 has zero expected gradient.
    """
    reference: UserPath = "base"
    """Reference model for the KL penalty. `base` is the initial model, and `average` is an exponential moving average
    of the policy (see `learner.average_decay`). Any other value is the directory or Hub name of a model with the same
    vocabulary, such as an exported checkpoint.
    """
    target: PositiveFloat | None = None
    """Target KL in nats per token. If set, the KL coefficient rises while the KL is above the target and falls while it
    is below (arXiv 1909.08593). None keeps the coefficient fixed.
    """
    horizon: PositiveInt = 10000
    """Controls how fast the KL coefficient adapts when `target` is set. The value is a number of completions, and a
    larger number adapts more slowly.
    """
    measure: bool = False
    """Log the KL to the reference model even if the coefficient is 0. This costs memory for the reference model and an
    extra forward pass.
    """

    @property
    def is_in_reward(self) -> bool:
        """Whether a KL penalty is subtracted from the rewards."""
        return self.coefficient > 0 and self.place == "reward"


class ImportanceSection(Section):
    """Importance sampling correction for differences between the samplers' and the learner's log-probabilities.

    A token's importance weight is p_learner / p_sampler. Here p_learner is the token's probability under the learner
    before the update, and p_sampler is the probability that the sampler reported.
    """

    mode: Literal["off", "truncate", "mask"] = "off"
    """Importance sampling correction for off-policy tokens and training-inference mismatch. `truncate` caps the weights
    at `high` (truncated importance sampling). `mask` excludes tokens whose weight is outside [low, high]. The section
    can also be written as `rollout_correction`. If unset, a run that needs a correction takes `truncate`.
    """
    level: Literal["token", "sequence"] = "token"
    """Whether importance weights apply to tokens or to whole completions. With `sequence`, a completion's weight is the
    product of its tokens' weights.
    """
    low: NonNegativeFloat = 0.0
    """Minimum importance weight for `mode: mask`. Tokens with a lower weight are excluded."""
    high: PositiveFloat = 2.0
    """Maximum importance weight. Larger weights are capped by `truncate` and excluded by `mask`."""


class CovarianceSection(Section):
    """Clip-Cov and KL-Cov (arXiv 2505.22617), which counter entropy collapse.

    They restrain the tokens with the highest covariance between log-probability and advantage.
    """

    mode: Literal["off", "clip", "kl"] = "off"
    """Counter entropy collapse by restraining tokens with high covariance between log-probability and advantage. `clip`
    (Clip-Cov) removes their gradient. `kl` (KL-Cov) penalizes their distance from the old policy.
    """
    share: Annotated[float, Field(gt=0, le=1)] = 0.0002
    """Fraction of the tokens in each update that Clip-Cov or KL-Cov restrains to counter entropy collapse."""
    low: float = 1.0
    """Lowest covariance between log-probability and advantage at which Clip-Cov may select a token."""
    high: float = 5.0
    """Highest covariance between log-probability and advantage at which Clip-Cov may select a token."""
    coefficient: PositiveFloat = 1.0
    """Weight of KL-Cov's penalty, |logprobs - old_logprobs|, on the selected tokens."""


class OverlongSection(Section):
    """Handling of completions that reach or approach `rollout.max_completion_tokens` (DAPO, arXiv 2503.14476)."""

    mask: bool = False
    """Whether to exclude truncated completions from training (DAPO's overlong filtering)."""
    penalty_tokens: NonNegativeInt = 0
    """Number of tokens before the length limit at which a length penalty starts. The penalty grows linearly from 0 at
    that point to `penalty` at the limit. 0 disables the penalty.
    """
    penalty: PositiveFloat = 1.0
    """Amount subtracted from the reward of a completion that reaches the length limit, if `penalty_tokens` is set."""


class SkipSection(Section):
    """Skipping of learner computations that add nothing to the gradient."""

    enabled: bool = True
    """Whether to skip completions that have no gradient, and to run the model only once on identical completions of a
    prompt. The gradient stays the same up to rounding.
    """
    sample_share: Annotated[float, Field(gt=0, le=1)] = 0.125
    """Fraction of the skipped completions that the model still runs on, to estimate metrics such as entropy and KL for
    the whole batch. With 1, these metrics are exact.
    """
    min_sample: Annotated[int, Field(ge=1)] = 1
    """Minimum number of an update's skipped completions from which metrics such as entropy and KL are estimated. The
    metrics are exact if the update skips at most this many distinct completions. A lower value saves forward passes,
    but the noisier metrics can hide a collapse from the collapse guard.
    """
    waive_regularizers: bool = False
    """Whether to skip a prompt whose completions all have zero advantage even if a KL penalty or an entropy bonus
    applies to it. The prompt then gets neither term, which changes the gradient.
    """
    zero_gradient: bool = True
    """Whether to skip the optimizer if no completion of an update has a gradient. Otherwise Adam's momentum and the
    weight decay still move the weights in such an update.
    """


class CriticSection(Section):
    """The critic (value model) for `ppo`. It is a language model with a value head, in a separate ZeRO engine."""

    learning_rate: NonNegativeFloat = 1e-5
    """Peak learning rate of the critic. It follows the same schedule as the policy's."""
    clip: PositiveFloat | None = 0.2
    """Clipping range for the change in value predictions in the critic's loss. None disables clipping."""
    model: UserPath | None = None
    """Directory or Hub name of the model that initializes the critic. None uses `model.path`."""


class LoraSection(Section):
    """LoRA training with PEFT instead of full fine-tuning. `sync.lora` controls how adapters reach the samplers."""

    rank: NonNegativeInt = 0
    """Rank of the LoRA adapters. 0 trains all weights. If unset, a run that would not fit in memory takes 16."""
    alpha: PositiveFloat = 32.0
    """LoRA scaling parameter. The adapter's output is multiplied by alpha / rank."""
    target_modules: tuple[str, ...] = ()
    """Names of the linear layers that get LoRA adapters, such as `[q_proj, v_proj]`. An empty list or `all-linear`
    selects all linear layers except the output layer.
    """

    @field_validator("target_modules", mode="before")
    @classmethod
    def _accept_string(cls, value: Any) -> Any:
        """Accept one name, or several names separated by commas, in place of a list."""
        return value.replace(",", " ").split() if isinstance(value, str) else value


_OF_MICRO_BATCHES = "Quorum (learner.max_tokens_per_micro_batch and learner.updates_per_step)"
_OF_TYPES = "learner.precision"
DEEPSPEED_OWNED = {
    "train_batch_size": _OF_MICRO_BATCHES,
    "train_micro_batch_size_per_gpu": _OF_MICRO_BATCHES,
    "gradient_accumulation_steps": _OF_MICRO_BATCHES,
    "gradient_clipping": "learner.max_grad_norm",
    "optimizer": "learner.learning_rate, betas and weight_decay",
    "scheduler": "learner.schedule",
    "bf16": _OF_TYPES,
    "fp16": _OF_TYPES,
    "amp": _OF_TYPES,
    "torch_autocast": _OF_TYPES,
    "data_types": _OF_TYPES,
    "sequence_parallel_size": "learner.sequence_parallel_size",
    "zero_optimization.stage": "learner.zero_stage",
    "zero_optimization.offload_optimizer": "learner.offload",
    "zero_optimization.offload_param": "learner.offload",
}
"""Maps each DeepSpeed option that Quorum sets to the Quorum setting that controls it."""


class LearnerSection(Section):
    """The learner, which updates the policy with DeepSpeed ZeRO."""

    num_ranks: WorkerCount = 1
    """Number of learner ranks (training processes). Each rank is a Ray actor. If unset, a GPU run derives the number
    from the available GPUs, as described for `rollout.num_samplers`.
    """
    zero_stage: Annotated[int, Field(ge=0, le=3)] = 2
    """DeepSpeed ZeRO stage. It is ignored, and stage 0 is used, if one rank trains in float32 without offloading."""
    offload: Literal["none", "optimizer", "all"] = "none"
    """CPU offload. `optimizer` keeps the optimizer state in host memory (ZeRO stages 1 to 3). `all` also offloads the
    parameters (stage 3).
    """
    sequence_parallel_size: WorkerCount = 1
    """Sequence parallelism (DeepSpeed-Ulysses): the number of ranks that each sequence is split across. It must divide
    `num_ranks` and the model's number of attention heads.
    """
    algorithm: Plugin = Plugin(name="rloo")
    """The advantage estimator, such as RLOO or GRPO. Alias: `advantage_estimator`."""
    loss: Plugin = Plugin(name="ppo_clip")
    """The policy loss, such as PPO's clipped objective. Clipping has no effect with one update per step and
    `old_logprobs: auto`, because every probability ratio is then exactly 1.
    """
    aggregation: Literal["token_mean", "sequence_mean", "sequence_constant"] = "token_mean"
    """How token losses are averaged in an update. `token_mean` averages over all tokens. `sequence_mean` averages
    within each completion, then over completions. `sequence_constant` divides each completion's sum by
    `aggregation_length`, then averages over completions (Dr. GRPO). Alias: `loss_aggregation`.
    """
    aggregation_length: PositiveInt | None = None
    """Number of tokens by which each completion's summed loss is divided if `aggregation` is `sequence_constant`. None
    uses `rollout.max_completion_tokens`.
    """
    updates_per_step: PositiveInt = 1
    """Number of optimizer updates (mini-batches) per step. The step's prompts are divided evenly among the updates, in
    order. The SRT paper uses 1, and the TTRL (test-time reinforcement learning) paper uses 8.
    """
    epochs_per_step: Annotated[int, Field(ge=1, le=1000)] = 1
    """Number of passes over each step's batch (PPO epochs). `updates_per_step` must be a multiple of this number,
    because it counts the updates of all passes. For example, 2 epochs of 4 mini-batches need `updates_per_step: 8`.
    """
    old_logprobs: Literal["auto", "current", "rollout", "recompute"] = "auto"
    """Source of the old log-probabilities in the policy ratio. `rollout` uses the values that the samplers reported.
    `recompute` computes them in an extra forward pass before the step's first update. `current` uses the current
    log-probabilities without gradient, so the ratio is 1. `current` requires one update per step. `auto` means
    `current` if there is one update per step, and `rollout` otherwise.
    """
    importance: ImportanceSection = ImportanceSection()
    """Importance sampling correction. Alias: `rollout_correction`."""
    kl: KLSection = KLSection()
    """KL penalty against a reference model."""
    average_decay: Annotated[float, Field(gt=0, lt=1)] = 0.99
    """Per-step decay of the exponential moving average (EMA) of the policy's weights. Quorum keeps this average, in
    float32, only if the run uses it as the KL reference or to generate pseudo-labels. Alias: `ema_decay`.
    """
    entropy_coefficient: float = 0.0
    """Coefficient of the entropy bonus, which rewards a high mean token entropy. In the SRT paper (arXiv 2505.21444),
    positive values made training collapse sooner.
    """
    covariance: CovarianceSection = CovarianceSection()
    """KL-Cov and Clip-Cov, which counter entropy collapse."""
    overlong: OverlongSection = OverlongSection()
    """Handling of completions that reach the length limit."""
    skip: SkipSection = SkipSection()
    """Skipping of completions that have no gradient or are identical to another."""
    critic: CriticSection = CriticSection()
    """The value model for `ppo`."""
    learning_rate: NonNegativeFloat = 2e-6
    """Peak learning rate, which `max_update_kl` can lower. With LoRA, the default is 5e-5."""
    schedule: Literal["constant", "linear", "cosine"] = "constant"
    """Learning rate schedule after warm-up. `linear` and `cosine` decay to `min_learning_rate` over `decay_updates`.
    Alias: `lr_schedule`.
    """
    warmup_steps: NonNegativeInt = 0
    """Length of the linear learning rate warm-up, in optimizer updates. One training step makes `updates_per_step`
    updates. Alias: `warmup_updates`.
    """
    decay_updates: PositiveInt | None = None
    """Optimizer update at which the learning rate reaches `min_learning_rate`. The count includes the warm-up updates.
    If unset, the `linear` and `cosine` schedules end with the run.
    """
    min_learning_rate: NonNegativeFloat = 0.0
    """Final learning rate of the `linear` and `cosine` schedules."""
    max_update_kl: PositiveFloat | None = 0.01
    """Ceiling on the KL divergence that one update causes (`learn/update_kl`), in nats per token. Training
    starts at a quarter of the learning rate. The rate then falls while updates exceed the ceiling, and otherwise rises
    to its scheduled value. None trains at the scheduled rate.
    """
    max_kl_sample_tokens: PositiveInt | None = None
    """Upper limit on the tokens on which `learn/update_kl` is measured, which are otherwise 1/16 of the update's. The
    sample always has at least one completion.
    """
    dither: bool = True
    """Whether to start each float32 master weight at a random point of its bfloat16 rounding interval, so that small
    updates reach the model. With LoRA, the base weights are dithered when the adapters are merged into bfloat16. The
    initial model is unchanged. The setting has no effect in float32.
    """
    replay_routing: bool = False
    """Whether a mixture of experts trains each token on the experts that the sampler chose for it. In 16 bits, rounding
    otherwise makes the learner choose other experts for many tokens. The routers still get their gradient. The setting
    has not run on a GPU.
    """
    weight_decay: NonNegativeFloat = 0.01
    """AdamW weight decay."""
    betas: tuple[float, float] = (0.9, 0.95)
    """AdamW betas."""
    max_grad_norm: PositiveFloat = 1.0
    """Maximum gradient norm for gradient clipping."""
    non_finite: Literal["stop", "skip"] = "stop"
    """What to do if the loss or gradient is NaN or infinite on any rank. `stop` ends the run, and `skip` skips the
    update on all ranks.
    """
    max_restarts: NonNegativeInt = 3
    """Maximum number of times that the learner restarts from the same checkpoint. The learner restarts when a rank
    dies, fails, stalls or runs out of memory. 0 ends the run at the first failure.
    """
    max_tokens_per_micro_batch: PositiveInt = 16384
    """Micro-batch size: the maximum number of prompt and completion tokens packed into one forward pass. A longer
    sequence gets a micro-batch to itself. On CPUs, the limit is capped at 2048, because smaller micro-batches are
    faster there. Prompts of more than 1024 tokens raise that cap, so that their completions can share them.
    """
    precision: Literal["float32", "bfloat16"] = "bfloat16"
    """Training precision. `bfloat16` is mixed precision with float32 master weights. On CPUs without native
    bfloat16, the default is float32. Alias: `dtype`.
    """
    gradient_checkpointing: bool | Literal["full"] = False
    """Whether to save memory by recomputing activations in the backward pass (activation checkpointing). With `true`,
    as many layers as fit in a GPU's spare memory keep their activations. `full` recomputes every layer. If the setting
    is unset and the run fits in memory only with checkpointing, Quorum turns it on.
    """
    fused_kernels: bool = True
    """Whether a learner on a GPU uses fused kernels, such as Liger's layers and a compiled log-probability kernel. They
    change results only by rounding. The setting has no effect on a CPU.
    """
    flash_attention_4: bool = False
    """Whether the learner uses FlashAttention 4 instead of PyTorch's FlashAttention 2. It needs bfloat16,
    `learner.fused_kernels` and a GPU such as an H100, H200 or B200. Its speedup has not been measured.
    """
    lora: LoraSection = LoraSection()
    """LoRA adapters."""
    deepspeed: dict[str, Any] = {}
    """Extra DeepSpeed options, written as in DeepSpeed's JSON file. They are merged into the configuration that Quorum
    generates. For example, `{zero_optimization: {zero_hpz_partition_size: 8}}` keeps a copy of the weights on each node
    of 8 GPUs.
    """

    @property
    def stage(self) -> int:
        """The ZeRO stage that the learner uses, which is normally `zero_stage`.

        The stage is 0 if one rank trains in float32 without offloading. There is then nothing to partition, and a
        higher stage would only keep extra copies of the weights and gradients.
        """
        is_alone = self.num_ranks == 1 and self.precision == "float32" and self.offload == "none"
        return 0 if is_alone else self.zero_stage

    @property
    def skips_reduction(self) -> bool:
        """Whether ZeRO-2 runs on a single rank without offloading, so that there are no gradients to sum."""
        return (self.num_ranks, self.stage, self.offload) == (1, 2, "none")

    @property
    def old_source(self) -> Literal["current", "rollout", "recompute"]:
        """Where the old log-probabilities in the policy ratio come from.

        This is the setting `old_logprobs`. Its value `auto` becomes `current` if there is one update per step, and
        `rollout` otherwise.
        """
        if self.old_logprobs != "auto":
            return self.old_logprobs
        return "current" if self.updates_per_step == 1 else "rollout"

    def problems(
        self, *, top_p: float, num_steps: int = 0, top_k: int = 0, min_p: float = 0.0, is_final: bool = False
    ) -> list[str]:
        """Return an error message for each conflict that involves the learner's settings.

        `top_p`, `top_k` and `min_p` are the `rollout` settings of those names, and `num_steps` is `run.num_steps`.
        """
        objective = [*self._schedule_problems(num_steps), *self._objective_problems()]
        ratios = [*self._ratio_problems(), *self._truncation_problems(top_p, top_k, min_p)]
        return [*objective, *ratios, *self._layout_problems(is_final), *self._deepspeed_problems()]

    def _schedule_problems(self, num_steps: int) -> Iterator[str]:
        if self.schedule == "constant":
            return
        until, total = self.decay_updates or 0, num_steps * self.updates_per_step
        if until <= self.warmup_steps:
            yield (
                f"learner.schedule={self.schedule} needs learner.decay_updates above learner.warmup_steps "
                f"({self.warmup_steps}); set it to the number of updates at which the decay ends"
            )
        elif until < total and not self.min_learning_rate:
            yield (
                f"the learning rate is 0 after learner.decay_updates={until} updates, but the run makes up to {total} "
                "(run.num_steps x learner.updates_per_step). Raise learner.decay_updates to cover the whole run, or "
                "set learner.min_learning_rate above 0."
            )

    def _objective_problems(self) -> Iterator[str]:
        if self.updates_per_step % self.epochs_per_step:
            yield (
                f"learner.epochs_per_step {self.epochs_per_step} does not divide learner.updates_per_step "
                f"{self.updates_per_step}; every epoch needs the same number of updates"
            )
        if self.aggregation_length is not None and self.aggregation != "sequence_constant":
            yield (
                f"learner.aggregation_length {self.aggregation_length} applies only to "
                f"learner.aggregation=sequence_constant, got {self.aggregation}; change the aggregation or remove the "
                "length"
            )
        if self.kl.reference != "base" and not (self.kl.coefficient or self.kl.measure):
            yield (
                f"learner.kl.reference={self.kl.reference} is not used: set learner.kl.coefficient above 0, or "
                "learner.kl.measure=true to log the KL to it"
            )
        if (
            built_in_name("algorithm", self.algorithm.name) == "grpo"
            and self.kl.coefficient
            and self.kl.place == "reward"
        ):
            yield (
                f"learner.algorithm={self.algorithm.name} divides by the standard deviation of a group's rewards, "
                "which amplifies a KL penalty in the reward when all answers agree; set learner.kl.place=loss, or use "
                "rloo or dr_grpo"
            )
        if self.kl.coefficient and self.kl.place == "loss" and self.kl.estimator == "k1":
            yield (
                "learner.kl.estimator=k1 in the loss has an expected gradient of 0, so it has no effect; use k2 or "
                "k3, or learner.kl.place=reward"
            )
        if self.skip.waive_regularizers and not self.skip.enabled:
            yield (
                "learner.skip.waive_regularizers=true has no effect with learner.skip.enabled=false. Enable skipping, "
                "or set learner.skip.waive_regularizers=false."
            )
        if self.kl.target is not None and self.kl.coefficient == 0:
            yield "learner.kl.target scales learner.kl.coefficient, which is 0 and would stay 0; set it above 0"

    def _truncation_problems(self, top_p: float, top_k: int, min_p: float) -> Iterator[str]:
        """Yield an error message if top-p, top-k or min-p sampling would make the importance ratios wrong."""
        if self.importance.mode == "off" and self.old_source != "rollout":
            return
        setting = "learner.importance.mode" if self.importance.mode != "off" else "learner.old_logprobs=rollout"
        for name, value, disabled in (("top_p", top_p, 1), ("top_k", top_k, 0), ("min_p", min_p, 0)):
            if value != disabled:
                yield (
                    f"rollout.{name} {value:g} with {setting} gives wrong probability ratios, because the samplers "
                    f"report log-probabilities after {name.replace('_', '-')} and the learner does not; set "
                    f"rollout.{name}={disabled}, or learner.importance.mode=off with learner.old_logprobs=recompute"
                )

    def _ratio_problems(self) -> Iterator[str]:
        if self.old_logprobs == "current" and self.updates_per_step > 1:
            yield (
                f"learner.old_logprobs=current with {self.updates_per_step} updates per step is wrong after the first "
                "update, when the policy has changed; use rollout or recompute"
            )
        if self.covariance.mode != "off" and self.old_source == "current":
            yield (
                "learner.covariance chooses tokens by their log-probabilities before the update; set "
                "learner.old_logprobs to recompute or rollout"
            )
        if self.covariance.mode == "kl" and self.updates_per_step == 1:
            yield (
                "learner.covariance.mode=kl penalizes the distance to the old policy, which is 0 in a step's first "
                "update; set learner.updates_per_step above 1, or set learner.covariance.mode=clip"
            )
        if self.importance.mode == "truncate" and self.importance.low:
            yield (
                f"learner.importance.low {self.importance.low:g} applies only to mode=mask, got truncate; set "
                "learner.importance.mode=mask or learner.importance.low=0"
            )
        if self.importance.mode != "off" and self.old_source == "rollout":
            yield (
                "learner.importance weights tokens by the ratio of old to sampler probabilities, which is always 1 "
                "with learner.old_logprobs=rollout; set learner.old_logprobs=recompute, or learner.importance.mode=off"
            )
        if self.importance.low >= self.importance.high:
            yield f"learner.importance.low {self.importance.low:g} must be below high {self.importance.high:g}"

    def _deepspeed_problems(self) -> Iterator[str]:
        zero = self.deepspeed.get("zero_optimization", {})
        if not isinstance(zero, dict):
            yield f"learner.deepspeed.zero_optimization is {zero!r}, and must be a mapping"
            return
        given = {*self.deepspeed, *(f"zero_optimization.{name}" for name in zero)}
        for name in sorted(given & DEEPSPEED_OWNED.keys()):
            yield f"learner.deepspeed.{name} is set by {DEEPSPEED_OWNED[name]}; remove it from learner.deepspeed"

    def _layout_problems(self, is_final: bool) -> Iterator[str]:
        if (is_final or "num_ranks" in self.model_fields_set) and self.num_ranks % self.sequence_parallel_size:
            yield (
                f"learner.sequence_parallel_size {self.sequence_parallel_size} does not divide learner.num_ranks "
                f"{self.num_ranks}"
            )
        if self.offload == "all" and self.zero_stage != 3:
            yield (
                f"learner.offload=all needs learner.zero_stage 3, got {self.zero_stage}; set "
                "learner.zero_stage=3 or learner.offload=optimizer"
            )
        if self.offload == "optimizer" and self.zero_stage == 0:
            yield "learner.offload=optimizer needs learner.zero_stage 1 or more, got 0"
