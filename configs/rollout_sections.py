"""Settings for the samplers (rollout workers): sampling parameters, scaling and asynchronous generation."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from quorum.registry import built_in_name

from .sections import (
    GroupSize,
    MinP,
    NonNegativeFloat,
    NonNegativeInt,
    Plugin,
    PositiveFloat,
    PositiveInt,
    Section,
    Temperature,
    TopK,
    WorkerCount,
)
from .tool_sections import ToolAddresses, ToolCallSection

_WEIGHT_QUANTIZERS = ("quantization", "quantization_config")


class DispatchSection(Section):
    """Settings for distributing prompts among the samplers. They do not affect the sampled tokens."""

    max_completions_per_sampler: PositiveInt = 1024
    """Maximum number of completions that one sampler generates at a time. Further requests wait for a free sampler."""
    order: Literal["admitted", "longest_first"] = "admitted"
    """Order in which a step's prompts are sent to the samplers. `admitted` keeps the prompts in order. `longest_first`
    starts with the prompts whose earlier completions were long.
    """
    split_groups: Literal["never", "tail", "spread"] = "spread"
    """Whether the completions of one prompt may be generated on several samplers. `never` uses one sampler per prompt.
    `tail` also uses samplers that would otherwise be idle. `spread` divides a step's completions evenly among all
    samplers, except for groups that `rollout.stop_decided` may stop early. Each of a prompt's samplers repeats its
    prefill. Adaptive sampling can use several samplers per prompt with any value.
    """


class RestartSection(Section):
    """Settings for replacing samplers that crash or hang."""

    max_restarts: NonNegativeInt = 100
    """Maximum number of sampler restarts per hour, over all samplers. At the limit, a failed sampler is not replaced.
    """
    backoff_seconds: NonNegativeFloat = 1.0
    """Delay before restarting a sampler that keeps failing. The delay applies if the sampler has done no work since its
    last restart, and it doubles with each further failure.
    """
    max_backoff_seconds: PositiveFloat = 60.0
    """Maximum delay before restarting a sampler."""


class AutoscaleSection(Section):
    """Autoscaling of the number of samplers, which keeps the fewest that give nearly the shortest step."""

    min_samplers: WorkerCount = 1
    """Minimum number of samplers that autoscaling keeps."""
    max_samplers: WorkerCount
    """Maximum number of samplers that autoscaling starts."""
    target_wait_ratio: Annotated[float, Field(gt=0, lt=1)] = 0.1
    """Tolerance for waiting that more samplers could avoid. Autoscaling keeps the predicted step time within half of
    this fraction of the step time with `max_samplers`, so within 5% by default. It removes the samplers that this does
    not need.
    """
    interval_steps: PositiveInt = 2
    """Number of steps that are measured after a change, before the next scaling decision."""
    step_samplers: WorkerCount = 1
    """Number of samplers added or removed in one scaling decision."""


class FleetSection(Section):
    """One kind of sampler, for a run whose samplers differ in device or tensor-parallel size."""

    num_samplers: WorkerCount
    """Number of samplers of this kind."""
    tensor_parallel_size: WorkerCount = 1
    """Tensor-parallel size of each sampler of this kind."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device for these samplers. `auto` uses the run's device."""


class AdaptiveSection(Section):
    """Adaptive sampling, which generates fewer completions for prompts whose vote is expected to be unanimous."""

    first_wave: Annotated[int, Field(ge=2)] = 2
    """Number of completions that are generated first. If they all give the same answer, the prompt gets no further
    completions and is not trained on. Otherwise it gets all `rollout.completions_per_prompt` completions.
    """
    full_share: Annotated[float, Field(gt=0, le=1)] = 0.25
    """Fraction of the prompts that are randomly chosen to get all their completions in any case. Loss weights of up to
    1 / `full_share` make up for the stopped and skipped prompts, which keeps the gradient unbiased. A
    lower fraction saves more tokens but adds noise to the gradient and the metrics.
    """
    skip_after: PositiveInt | None = 16
    """Skip a prompt without generating anything once this many of its completions in earlier steps have agreed in a
    row. The prompts chosen by `full_share` are still generated, and one differing answer ends the skipping. None never
    skips a prompt.
    """


class RolloutSection(Section):
    """Generation of completions by the samplers, which are the rollout workers."""

    engine: Plugin = Plugin(name="vllm")
    """Inference engine: `vllm`, or `fake` for tests. The options of `vllm` are passed on as vLLM engine arguments."""
    num_samplers: WorkerCount = 1
    """Number of samplers. Each is a Ray actor that runs one inference engine. `quorum scale` changes the number during
    a run. If both this setting and `learner.num_ranks` are unset, a GPU run uses `cluster.num_gpus` GPUs. If possible,
    each GPU then hosts both a sampler and a learner rank. Otherwise, the samplers get a quarter of the GPUs.
    """
    min_samplers: WorkerCount = 1
    """Minimum number of live samplers. If fewer are alive and none is being restarted, the run saves a checkpoint and
    stops.
    """
    tensor_parallel_size: WorkerCount = 1
    """Tensor-parallel size, which is the number of workers (GPUs) per sampler."""
    fleet: tuple[FleetSection, ...] = ()
    """Use this to mix samplers with different devices or tensor-parallel sizes. Each item describes one kind of
    sampler. If empty, the run has `num_samplers` identical samplers.
    """
    prompts_per_step: Annotated[int, Field(ge=1, le=65536)] = 16
    """Batch size in prompts per step. Each prompt gives one group of completions. On CPUs, the default is 8."""
    completions_per_prompt: GroupSize = 16
    """Number of completions sampled for each prompt (the group size). They vote together. On CPUs, the default is 8."""
    max_off_policy_steps: NonNegativeInt = 0
    """Maximum staleness of a trained token, in steps. 0 is synchronous training. 1 or more enables
    asynchronous training: the samplers keep generating during the learner's update and load new weights in flight.
    """
    carried_groups: NonNegativeInt = 0
    """In asynchronous training, the maximum number of slow prompts that a step may defer to a later step. The step
    trains on prompts that finished sooner instead. To keep deferred prompts within `max_off_policy_steps`, the samplers
    work ahead by this many fewer prompts. Values above 0 make the run non-reproducible. Alias: `max_deferred_groups`.
    """
    stop_decided: bool = False
    """Whether to save time by aborting a prompt's unfinished completions once they cannot change the majority answer.
    This requires `voting.train.num_completions`, because the completions that are trained on always finish. Aborted
    completions do not vote, so the reported agreement (the majority's fraction of the votes) is a lower bound.
    """
    adaptive: AdaptiveSection | None = None
    """Adaptive sampling, which generates fewer completions for prompts whose answers agree. It saves tokens but makes
    the gradient noisier. None turns it off, and `{}` turns it on with its defaults.
    """
    max_completion_tokens: PositiveInt = 1024
    """Maximum completion length in tokens. Longer completions are truncated. If unset, Quorum fits it to the model."""
    temperature: Temperature = 1.0
    """Sampling temperature for training completions."""
    top_p: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Top-p (nucleus) sampling threshold; 1 disables it. Below 1, the sampler's and the learner's log-probabilities
    differ, because the learner does not apply top-p.
    """
    top_k: TopK = 0
    """Sample only from this many most likely tokens; 0 or -1 disables it. As with `top_p`, the learner does not apply
    the limit, so its log-probabilities differ from the sampler's.
    """
    min_p: MinP = 0.0
    """Sample only from tokens whose probability is at least this fraction of the most likely token's; 0 disables it. As
    with `top_p`, the learner does not apply the limit, so its log-probabilities differ from the sampler's.
    """
    stop: tuple[str, ...] = ()
    """Strings that end a completion, in addition to the EOS token. The vote reads the text before the stop string. A
    stop string that closes the answer, such as `</answer>`, stays in that text.
    """
    tools: ToolAddresses = ()
    """Python functions that the model may call while it generates, each as `module:function` or
    `PATH/file.py:function`. A function needs type hints and a docstring. `quorum.tools:calc` is a calculator.
    """
    tool_calls: ToolCallSection = ToolCallSection()
    """The format and the limits of tool calls."""
    dtype: Literal["bfloat16", "float16", "float32"] = "bfloat16"
    """Floating-point type of the samplers' weights. On CPUs without native bfloat16, the default is float32."""
    max_model_len: PositiveInt | None = None
    """Context length of the inference engine. None uses `data.max_prompt_tokens` plus the longer of the completion
    limits for training and evaluation.
    """
    dispatch: DispatchSection = DispatchSection()
    """How prompts are distributed among the samplers."""
    restart: RestartSection = RestartSection()
    """How failed samplers are replaced."""
    autoscale: AutoscaleSection | None = None
    """Autoscaling of the samplers. None keeps their number fixed unless `quorum scale` changes it."""

    @property
    def uses_vllm(self) -> bool:
        """Whether the engine is vLLM, under any registered name."""
        return built_in_name("engine", self.engine.name) == "vllm"

    @property
    def has_quantized_weights(self) -> bool:
        """Whether the engine quantizes the weights that it receives."""
        return any(self.engine.options.get(name) for name in _WEIGHT_QUANTIZERS)

    @property
    def has_quantized_cache(self) -> bool:
        """Whether the engine rounds its KV cache to fewer than 16 bits."""
        return self.engine.options.get("kv_cache_dtype") not in (None, "auto", "float16", "bfloat16")

    @property
    def quantizing_options(self) -> list[str]:
        """The dotted names of the engine options that quantize the samplers' weights or KV cache."""
        names = [name for name in _WEIGHT_QUANTIZERS if self.engine.options.get(name)]
        if self.has_quantized_cache:
            names.append("kv_cache_dtype")
        return [f"rollout.engine.options.{name}" for name in names]

    def off_policy_reasons(self, *, with_cache: bool = True) -> Iterator[str]:
        """Yield a phrase for each setting that makes training off-policy, for use in error messages."""
        if self.max_off_policy_steps:
            yield f"rollout.max_off_policy_steps {self.max_off_policy_steps} trains on tokens of older policies"
        if self.has_quantized_weights:
            yield "rollout.engine.options.quantization trains on tokens sampled with quantized weights"
        if self.has_quantized_cache and with_cache:
            yield "rollout.engine.options.kv_cache_dtype trains on tokens sampled with a quantized KV cache"

    @property
    def num_started(self) -> int:
        """Number of samplers at the start of the run."""
        return sum(kind.num_samplers for kind in self.fleet) if self.fleet else self.num_samplers

    def problems(self, *, is_final: bool = False) -> Iterator[str]:
        """Yield an error message for each conflict between these settings. See `RunConfig.problems` for `is_final`."""
        most = max(0, self.max_off_policy_steps * self.prompts_per_step - 1)
        if self.carried_groups > most:
            yield (
                f"rollout.carried_groups {self.carried_groups} is too high: with max_off_policy_steps "
                f"{self.max_off_policy_steps} and prompts_per_step {self.prompts_per_step}, at most {most} groups can "
                "be deferred. Lower rollout.carried_groups, or raise rollout.max_off_policy_steps."
            )
        if not is_final and not self.fleet and "num_samplers" not in self.model_fields_set:
            return
        if self.min_samplers > self.num_started:
            yield (
                f"rollout.min_samplers {self.min_samplers} is above the {self.num_started} samplers that the run "
                "starts; lower it or add samplers"
            )
        scale = self.autoscale
        if scale is not None and not scale.min_samplers <= self.num_started <= scale.max_samplers:
            yield (
                f"rollout.autoscale keeps between {scale.min_samplers} and {scale.max_samplers} samplers, but the run "
                f"starts with {self.num_started}; set rollout.num_samplers within that range"
            )
