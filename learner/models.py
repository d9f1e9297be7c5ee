"""The models of one learner rank: the policy and, if configured, a reference model, a moving average and a critic."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from quorum.configs.schema import LearnerSection, RunConfig
from quorum.errors import LearnerError
from quorum.utils.storage import cleaning_up, remove_directory

from . import devices
from .algorithms import ALGORITHMS
from .batching import needs_reference
from .checkpoint import weight_write_errors
from .checkpoint_writer import CheckpointWriter
from .model.base_weights import BaseModelCheck
from .model.deferred import deferring_experts
from .model.kernels import select_kernels
from .model.layer_memory import LayerMemory, precision_of
from .model.loading import load_policy_model
from .model.lora import WithoutAdapters, add_adapters, dither_merges
from .model.packed import run_body
from .model.policy import Forward, Policy
from .model.routing import Routing
from .model.sampler_parity import forces_transformers_backend
from .zero import (
    MOMENTS,
    FrozenModule,
    ZeroEngine,
    autocast_dtype,
    local_shard,
    read_model_states,
    slice_shard,
    to_universal,
    weights_dtype,
)


class ValueModel(nn.Module):
    """The critic of PPO: a causal language model whose output layer gives one value per position.

    The value at the position before a completion token estimates the return from that token onward.
    """

    def __init__(self, policy: Policy) -> None:
        """Turn the model inside `policy` into a critic, by replacing its output layer with a value head of zeros.

        The model is modified in place, so pass a separately loaded copy and not the policy that is being trained.
        """
        super().__init__()
        self.model = policy.model
        self.model.set_output_embeddings(None)
        self.autocast = policy.autocast
        self.head = nn.Linear(policy.model.config.get_text_config().hidden_size, 1, bias=False)
        nn.init.zeros_(self.head.weight)

    def forward(
        self, input_ids: Tensor, lengths: Sequence[int], positions: Tensor, *_: Any, continues: Sequence[int] = ()
    ) -> tuple[Tensor]:
        """Return a one-element tuple with the critic's float32 value estimate for each index in `positions`.

        `input_ids` [1, T] holds concatenated sequences of the given `lengths`. `continues` gives, for each sequence,
        the index of the sequence that is its prefix, or -1. Further positional arguments are ignored, so that the
        critic can be called like the policy.
        """
        with torch.autocast(input_ids.device.type, dtype=self.autocast, enabled=self.autocast is not None):
            hidden = run_body(self.model, input_ids, lengths, continues)[positions]
        return (self.head(hidden.to(self.head.weight.dtype)).squeeze(-1).float(),)


def value_losses(values: Tensor, old_values: Tensor, returns: Tensor, clip: float | None) -> tuple[Tensor, Tensor]:
    """Compute PPO's clipped value loss for each token.

    The loss is the larger of two squared errors against `returns`. One uses `values` as they are. The other first clips
    `values` to within `clip` of `old_values`. If `clip` is None, only the unclipped error is used.

    Returns:
        The [N] halved squared errors, and an [N] bool mask of the tokens where the clipped error was larger.
    """
    plain = (values - returns).square()
    if clip is None:
        return plain / 2, torch.zeros_like(plain, dtype=torch.bool)
    near = (old_values + (values - old_values).clamp(-clip, clip) - returns).square()
    return torch.maximum(plain, near) / 2, near > plain


# ---- Resuming with another number of ranks or another ZeRO stage.
#
# Rank 0 converts the checkpoint into unsharded parameters with their Adam state, in a sibling directory. Every rank
# then reads its own shard. Weights, moments and the update count carry over exactly. Later sums are rounded
# differently, so the run is no longer bitwise identical to an uninterrupted one. DeepSpeed's own loader is not used,
# because it cannot load converted stage 2 checkpoints into stage 3.

_CONVERSION_TIMEOUT = timedelta(hours=12)
# Without `map_location`, torch would put each tensor on the GPU from which it was saved.
_load = functools.partial(torch.load, mmap=True, map_location="cpu")


def load_any_layout(engine: ZeroEngine, directory: Path, manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Load a checkpoint into a new ZeRO engine, even if it was saved with another rank count or ZeRO stage.

    A sharded checkpoint with another layout is first converted to a temporary, unsharded copy on disk. All ranks must
    call this together.

    Returns:
        The `client_state` dictionary that was saved with the checkpoint.

    Raises:
        LearnerError: the checkpoint lacks the state of a trained parameter.
        StorageError: the disk has no space for the unsharded copy.
    """
    zero_stage = manifest["zero_stage"]
    if engine.has_layout(manifest["num_ranks"], zero_stage):
        return engine.load(directory)
    saved = read_model_states(directory, zero_stage)
    if zero_stage == 0:  # The state is unsharded, and the optimizer indexes it by trained parameter.
        states = saved["optimizer"]["state"]
        numbers = {name: index for index, name in enumerate(engine.trained())}
        engine.restore(lambda name: {"fp32": saved["module"][name], **states[numbers[name]]})
        return dict(saved["quorum"])
    # Conversion can exceed the training group's timeout, so wait in a separate group. The driver has its own timeout.
    waiting = dist.new_group(backend="gloo", timeout=_CONVERSION_TIMEOUT)
    dist.barrier(waiting)  # After this, every rank has verified its files.
    parts = directory.with_name(f"{directory.name}.parts")
    if dist.get_rank() == 0:
        with weight_write_errors(parts):
            remove_directory(parts)
            to_universal(directory, parts)
    dist.barrier(waiting)
    engine.restore(lambda name: _read(parts, name))
    dist.barrier(waiting)
    dist.destroy_process_group(waiting)
    if dist.get_rank() == 0:
        with cleaning_up(parts):
            remove_directory(parts)
            parts.with_name("latest_universal").unlink(missing_ok=True)
    return dict(saved["quorum"])


def _read(parts: Path, name: str) -> dict[str, Any]:
    """Read one parameter's float32 weights, Adam moments and step count from an unsharded checkpoint in `parts`.

    DeepSpeed's checkpoint converter writes these files in one of two formats, and both are accepted.
    """
    folder = parts / "zero" / name
    missing = [key for key in ("fp32", *MOMENTS) if not (folder / f"{key}.pt").is_file()]
    if missing:
        raise LearnerError(
            "Cannot convert the checkpoint to a different number of ranks or ZeRO stage, because it lacks the "
            f"optimizer state {', '.join(missing)} of the parameter {name}. Set learner.num_ranks and "
            "learner.zero_stage to the values with which the checkpoint was saved."
        )
    state = {key: _load(folder / f"{key}.pt", weights_only=True) for key in ("fp32", *MOMENTS)}
    whole = {key: value["param"] if isinstance(value, dict) else value for key, value in state.items()}
    step = folder / "step.pt"  # Stages 1 and 2 store the step per parameter. Stage 3 stores it once.
    if step.is_file():
        return {**whole, "step": _load(step, weights_only=True)}
    common = _load(parts / "zero" / "optimizer_state.pt", weights_only=False)
    return {**whole, "step": common["optimizer_state_dict"]["state"][0]["step"]}


class AverageModule:
    """An exponential moving average of the policy, used as the KL reference or as the teacher for voting.

    Each step computes `average = decay * average + (1 - decay) * policy` from the float32 master weights. The average
    is kept in float32, because bfloat16 would round such small changes away. Under ZeRO-3 it is sharded like the
    policy, and each rank updates its own shard without gathering.
    """

    def __init__(
        self, module: Policy, policy: Policy, engine: ZeroEngine, section: LearnerSection, device: str
    ) -> None:
        """Initialize the average to the current policy. This is a collective call.

        Args:
            module: a float32 model with the policy's architecture. Its weights are overwritten.
            policy: the module inside `engine`.
            engine: the policy's ZeRO engine.
            section: the learner's configuration.
            device: "cpu" or "cuda".
        """
        self.module = module
        self.decay = section.average_decay
        self._engine = engine
        self._frozen = FrozenModule(module, section, device)
        self.forward = self._frozen.forward
        shadows = dict(module.named_parameters())
        self._pairs = [(name, shadows[name], parameter) for name, parameter in policy.named_parameters()]
        # With LoRA, the base weights never change, so checkpoints omit their average.
        self._omitted = set(engine.frozen() if section.lora.rank else ())
        self._follow(1.0)

    def follow(self) -> None:
        """Move the average toward the current policy. Call this once per training step.

        With bfloat16 weights at ZeRO stage 1 or 2, all ranks must call this together.
        """
        self._follow(1.0 - self.decay)

    @torch.no_grad()
    def _follow(self, weight: float) -> None:
        self._frozen.release()
        for _, shadow, parameter in self._pairs:
            if parameter.requires_grad or weight == 1.0:
                share = local_shard(shadow)
                share.lerp_(self._engine.master(parameter).to(share.device, torch.float32), weight)

    def save(self, writer: CheckpointWriter, directory: Path) -> None:
        """Write this rank's shard of the moving average to `directory`. Only rank 0 writes an unsharded average."""
        if self._frozen.is_partitioned or dist.get_rank() == 0:
            state = {name: local_shard(shadow).cpu() for name, shadow, _ in self._pairs if name not in self._omitted}
            writer.save(state, directory / f"average_{dist.get_rank()}.pt")

    @torch.no_grad()
    def load(self, directory: Path) -> None:
        """Load the moving average from a checkpoint that was saved with any rank count and ZeRO stage.

        A checkpoint has no average if the feature was first enabled when the run was resumed. The average then starts
        as a copy of the loaded policy.
        """
        files = [directory / f"average_{rank}.pt" for rank in range(len(list(directory.glob("average_*.pt"))))]
        if not files:
            self._follow(1.0)
            return
        shares = [_load(file, weights_only=True) for file in files]
        self._frozen.release()
        for name, shadow, _ in self._pairs:
            if name in self._omitted and name not in shares[0]:
                continue
            whole, own = torch.cat([share[name].reshape(-1) for share in shares]), local_shard(shadow)
            if self._frozen.is_partitioned:
                own.copy_(slice_shard(whole, own.numel()))
            else:  # The last shard may end with padding.
                own.copy_(whole[: own.numel()].view(own.shape))


CRITIC = "critic"
"""The critic's subdirectory in a checkpoint."""


@dataclass(frozen=True, slots=True)
class LearnerModels:
    """All models of one rank, with their ZeRO engines and forward functions."""

    model: nn.Module
    """The policy's underlying Hugging Face model."""
    engine: ZeroEngine
    policy: Forward
    reference: Forward | None = None
    """The forward function of the KL reference model, or None if the KL is neither penalized nor logged."""
    average: AverageModule | None = None
    """The policy's moving average, or None if nothing needs it."""
    critic_engine: ZeroEngine | None = None
    critic: Forward | None = None
    frozen: FrozenModule | None = None
    """A separately loaded, frozen model that serves as the KL reference, or None if the run needs none.

    No such model is needed if the reference is the policy's moving average, or the policy with its LoRA adapters
    disabled.
    """
    base_check: BaseModelCheck | None = None
    """With LoRA, checks that a checkpoint was trained on the same base model. None without LoRA."""
    extra_layer_bytes: Sequence[float] = ()
    """The policy's `LayerMemory.extra_bytes`, if the rank chooses which layers to recompute."""
    routing: Routing | None = None
    """The policy's routers, or None if it is a dense model."""

    def idle(self) -> Iterator[Tensor]:
        """Yield the tensors that are needed only during training updates, so that they can be offloaded in between."""
        for engine in (self.engine, self.critic_engine):
            if engine is not None:
                yield from engine.idle()
        if self.frozen is not None:
            yield from map(local_shard, self.frozen.module.parameters())

    def save(self, writer: CheckpointWriter, directory: Path, client_state: dict[str, Any]) -> str | None:
        """Write this rank's shard of a checkpoint. This is a collective call.

        `client_state` is extra data to store, such as the number of updates so far. `load` returns it.

        Returns:
            The hash of the base weights that a LoRA checkpoint omits, or None if all weights are trained.
        """
        self.engine.save(writer, directory, client_state, omits_frozen=self.base_check is not None)
        if self.average is not None:
            self.average.save(writer, directory)
        if self.critic_engine is not None:
            self.critic_engine.save(writer, directory / CRITIC, {})
        writer.save(torch.get_rng_state(), directory / f"rng_{dist.get_rank()}.pt")
        return None if self.base_check is None else self.base_check.hash()

    def load(self, directory: Path, manifest: Mapping[str, Any]) -> dict[str, Any]:
        """Load all models from a checkpoint, and return the extra data that was passed to `save` as `client_state`.

        `manifest` is the content of the checkpoint's manifest.json. The checkpoint may have been saved with any number
        of ranks and any ZeRO stage. All ranks must call this together.

        Raises:
            LearnerError: part of the checkpoint is missing.
            DataError: the checkpoint's LoRA adapters were trained on another base model.
        """
        if self.base_check is not None:
            self.base_check.verify(directory, manifest)
        state = load_any_layout(self.engine, directory, manifest)
        if self.average is not None:
            self.average.load(directory)
        if self.critic_engine is not None:
            load_any_layout(self.critic_engine, directory / CRITIC, manifest)
        generator = directory / f"rng_{dist.get_rank()}.pt"
        if generator.is_file():
            torch.set_rng_state(torch.load(generator, weights_only=True))
        return state


def build_models(
    config: RunConfig,
    device: str,
    *,
    keeps_average: bool,
    report: Callable[[str], None] = lambda phase: None,
    on_progress: Callable[[str], None] = lambda activity: None,
) -> LearnerModels:
    """Load all models of a rank and wrap them in ZeRO. This is a collective call.

    Args:
        config: the run's configuration.
        device: "cpu" or "cuda".
        keeps_average: whether to keep a moving average even if the KL penalty does not need it.
        report: called with "reference" or "critic" before that model is loaded.
        on_progress: called with the current activity whenever a part of it has finished.

    Raises:
        DataError: a model cannot be loaded.
    """
    section = config.learner
    extra_layer_bytes: list[float] = []
    load = functools.partial(_load_model, config, device, extra_layer_bytes, on_progress)
    dtype = weights_dtype(section)
    policy = load(None, dtype, is_trained=True, has_adapters=True)
    is_safe = "learner" in config.safe_parts
    engine = ZeroEngine(policy, section, device, is_safe=is_safe)
    if config.dithers_masters:
        engine.dither(config.run.seed)
    average, reference, critic_engine, critic, frozen = None, None, None, None, None
    of = section.kl.reference if needs_reference(section.kl) else None
    if keeps_average or of == "average":
        average = AverageModule(load(None, torch.float32, has_adapters=True), policy, engine, section, device)
    if of == "average":
        reference = Forward(average, policy, engine.device)
    elif of is not None:
        report("reference")
        if of == "base" and section.lora.rank:
            reference = Forward(WithoutAdapters(engine, policy.model), policy, engine.device)
        else:
            body = load(None if of == "base" else of, dtype)
            frozen = FrozenModule(body, section, device)
            reference = Forward(frozen, body, engine.device)
    if ALGORITHMS[section.algorithm.name].target.needs_critic:
        report("critic")
        body = load(section.critic.model, dtype, is_trained=True)
        critic_engine = ZeroEngine(ValueModel(body), section, device, is_safe=is_safe)
        critic = Forward(critic_engine, body, engine.device)
    routing = Routing.of(policy.model)
    forward = Forward(engine, policy, engine.device, routing)
    base_check = BaseModelCheck(engine, config.model.path) if section.lora.rank else None
    return LearnerModels(
        policy.model,
        engine,
        forward,
        reference,
        average,
        critic_engine,
        critic,
        frozen,
        base_check,
        extra_layer_bytes,
        routing,
    )


def _load_model(
    config: RunConfig,
    device: str,
    extra_layer_bytes: list[float],
    on_progress: Callable[[str], None],
    path: str | None,
    dtype: torch.dtype,
    *,
    is_trained: bool = False,
    has_adapters: bool = False,
) -> Policy:
    """Load the model at `path`, or the run's own model if `path` is None. A mixture's experts stay deferred.

    For the policy, its `LayerMemory.extra_bytes` are added to `extra_layer_bytes`.
    """
    section = config.learner
    own, use_reentrant = config.model, section.stage == 3
    with deferring_experts(functools.partial(on_progress, "reading the experts")):
        model = load_policy_model(
            own if path is None else own.with_path(path),
            dtype,
            context_length=config.max_model_len,
            transformers_backend=forces_transformers_backend(config),
            gradient_checkpointing=is_trained and bool(section.gradient_checkpointing),
            use_reentrant=use_reentrant,
        )
    on_progress("preparing the model")
    # The policy is traced here, before any kernel that needs real tensors is selected.
    extra_layer_bytes.extend(_trace_extra_bytes(model, config, device) if is_trained and has_adapters else ())
    if has_adapters and section.lora.rank:
        add_adapters(model, section.lora)
        if config.dithers_merges:
            dither_merges(model, config.run.seed)
    wrapped = Policy(
        model,
        temperature=config.rollout.temperature,
        autocast=autocast_dtype(section, dtype),
        use_reentrant=use_reentrant,
        max_logits=devices.DEVICES[device].max_logits,
    )
    select_kernels(wrapped, config, device, functools.partial(on_progress, "checking the kernels"))
    on_progress("moving the weights to the device")
    return wrapped


def _trace_extra_bytes(model: Any, config: RunConfig, device: str) -> list[float]:
    """Return the model's `LayerMemory.extra_bytes`, or nothing if its layers never keep further activations."""
    if device == "cpu" or config.learner.gradient_checkpointing is not True:
        return []
    layers = LayerMemory(model.config, trust_remote_code=config.model.trust_remote_code)
    longest = config.data.max_prompt_tokens + config.rollout.max_completion_tokens
    return layers.extra_bytes(precision_of(config.learner), device, longest)
