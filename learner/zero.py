"""A small interface to DeepSpeed ZeRO. Only `deepspeed_patches.py` imports deepspeed too.

The interface guarantees that DeepSpeed compiles no code at run time, that every collective has a timeout, and that a
non-finite gradient never reaches the optimizer. Gradients are summed over all ranks and micro-batches, not averaged, so
they do not depend on how the tokens are split.
"""

from __future__ import annotations

import contextlib
import io
import logging
import math
import os
import pickle
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from quorum.configs.schema import LearnerSection
from quorum.configs.sections import merged
from quorum.errors import DataError, LearnerError, NonFiniteLoss
from quorum.sync.dither import dither_key, dithered

from . import deepspeed_patches
from .batching import MAX_COALESCED_BYTES, bucket_elements
from .checkpoint_writer import CheckpointWriter
from .devices import DEVICES
from .memory import min_over_ranks, storage_of
from .model.deferred import fill, is_deferred


def weights_dtype(section: LearnerSection) -> torch.dtype:
    """Return the dtype in which the model's weights are stored for the forward pass.

    With bfloat16 precision, the dtype depends on the ZeRO stage. Stages 0 and 1 store float32 weights and compute in
    bfloat16 through autocast. Stages 2 and 3 store bfloat16 weights, keep sharded float32 master weights for the
    optimizer, and accumulate gradients in float32.
    """
    if section.precision == "bfloat16" and section.stage >= 2:
        return torch.bfloat16
    return torch.float32


def autocast_dtype(section: LearnerSection, weights: torch.dtype) -> torch.dtype | None:
    """Return the autocast dtype for a model whose weights have dtype `weights`, or None if it needs no autocast."""
    return torch.bfloat16 if section.precision == "bfloat16" and weights == torch.float32 else None


def deepspeed_config(section: LearnerSection, device: str) -> dict[str, Any]:
    """Return the DeepSpeed configuration for a trained module."""
    low_precision = weights_dtype(section) == torch.bfloat16
    config: dict[str, Any] = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": 1,
        "gradient_clipping": section.max_grad_norm if section.stage else 0.0,  # At stage 0, `ZeroEngine.step` clips.
        "bf16": {"enabled": low_precision},
        "zero_optimization": {
            "stage": section.stage,
            "overlap_comm": DEVICES[device].has_streams and not section.skips_reduction,
            "contiguous_gradients": True,
        },
        "optimizer": {
            "type": "AdamW",
            "params": {
                "lr": section.learning_rate,
                "betas": list(section.betas),
                "weight_decay": section.weight_decay,
                "torch_adam": True,
                "fused": True,
            },
        },
        "steps_per_print": 10**9,
        "wall_clock_breakdown": False,
        "timers": {"throughput": {"enabled": False}},  # The timer would synchronize the device at every forward pass.
    }
    if low_precision:
        # ZeRO-3 would keep some models' routers in float32, unlike the other stages and earlier checkpoints.
        config["data_types"] = {"grad_accum_dtype": "fp32", "keep_in_fp32_modules": []}
        config["communication_data_type"] = "fp32"  # Reducing in bfloat16 would round away part of the gradient.
    if section.offload != "none":
        place = {"device": "cpu", "pin_memory": DEVICES[device].has_streams}
        config["zero_optimization"]["offload_optimizer"] = place
        config["zero_force_ds_cpu_optimizer"] = False  # DeepSpeedCPUAdam is compiled on its first use
        if section.offload == "all":
            config["zero_optimization"]["offload_param"] = place
    return merged(config, section.deepspeed)


STEP_SKIPPED_HINT = (
    "the optimizer step was skipped. If this happens again after a resume, resume with a lower learner.learning_rate."
)

CHECKPOINT_TAG = "zero"
BYTES_PER_CONVERTER, MAX_CONVERTERS = 8 << 30, 8
"""Limits on the worker processes that convert a checkpoint for another rank count or ZeRO stage.

Starting a process is slow, so small checkpoints use one. Another process is added for every BYTES_PER_CONVERTER bytes
of checkpoint data, up to MAX_CONVERTERS processes.
"""
MOMENTS = ("exp_avg", "exp_avg_sq")
"""The keys of Adam's per-parameter state."""
SAMPLED_MASTERS = 1 << 18
"""The number of master weights per rank on which `learn/update_lost_share` is measured."""


def prepare_deepspeed(device: str) -> None:
    """Import DeepSpeed for a device and disable all of its just-in-time compiled operations."""
    os.environ.setdefault("DS_ACCELERATOR", device)
    import deepspeed

    deepspeed_patches.disable_compiled_operations()
    deepspeed.utils.logger.setLevel(logging.ERROR)


def start_process_group(store: dist.Store, rank: int, world_size: int, device: str, timeout: timedelta) -> None:
    """Join the learner's process group and register it with DeepSpeed."""
    prepare_deepspeed(device)
    import deepspeed

    backend = DEVICES[device].backend
    dist.init_process_group(backend, store=store, rank=rank, world_size=world_size, timeout=timeout)
    deepspeed.init_distributed(dist_backend=backend, timeout=timeout, verbose=False)
    deepspeed_patches.limit_collectives(timeout)


def _check_zero_options(options: dict[str, Any], section: LearnerSection) -> None:
    """Validate the `zero_optimization` options with DeepSpeed's own schema.

    Raises:
        DataError: DeepSpeed rejects an option from `learner.deepspeed`.
    """
    from deepspeed.runtime.zero.config import DeepSpeedZeroConfig
    from pydantic import ValidationError

    try:
        DeepSpeedZeroConfig(**options)
    except ValidationError as error:
        if not section.deepspeed:
            raise
        said = "; ".join(f"{'.'.join(map(str, one['loc']))}: {one['msg'].lower()}" for one in error.errors())
        raise DataError(
            f"learner.deepspeed.zero_optimization: DeepSpeed rejects these options ({said}). Correct or remove them."
        ) from error


def _gather_whole_layers(module: nn.Module) -> None:
    """Make ZeRO-3 gather whole decoder layers, because its hooks on every submodule cost much host time.

    DeepSpeed reduces the gradients of such a "leaf" when the gradient of its input is ready. With LoRA, the first
    trained layer's input has no gradient, and its adapters would lose theirs. That layer therefore keeps its hooks.
    """
    from deepspeed.utils import set_z3_leaf_module
    from transformers import PreTrainedModel
    from transformers.modeling_layers import GradientCheckpointingLayer

    model = next((one for one in module.modules() if isinstance(one, PreTrainedModel)), None)
    if model is None:
        return
    layers = [one for one in model.get_decoder().modules() if isinstance(one, GradientCheckpointingLayer)]
    trained = (layer for layer in layers if any(parameter.requires_grad for parameter in layer.parameters()))
    first_trained = next(trained, None)
    for layer in layers:
        # Custom model code may pass a layer's input by keyword, which hides its gradient from DeepSpeed too.
        if layer is not first_trained and type(layer).__module__.startswith("transformers."):
            set_z3_leaf_module(layer, True)


def _shard_module(module: nn.Module, config: dict[str, Any], device: str) -> None:
    """Shard a module for ZeRO-3, one parameter at a time.

    `deepspeed.initialize` would first move the whole module to the device, where a large model does not fit.
    """
    # On a CPU, DeepSpeed's broadcast would write into the checkpoint's mapped pages, which then stay in private memory.
    needs_copies = device == "cpu" and any(map(is_deferred, module.parameters()))

    def prepare(parameter: nn.Parameter) -> nn.Parameter:
        fill(parameter)
        dtype = torch.bfloat16 if config["bf16"]["enabled"] else parameter.dtype
        parameter.data = parameter.data.to(dtype, copy=needs_copies)
        return parameter

    _gather_whole_layers(module)
    deepspeed_patches.shard_in_turn(module, config, prepare)
    assert not any(map(is_deferred, module.parameters())), "DeepSpeed sharded experts that had not been read."
    for buffer in module.buffers():
        buffer.data = buffer.data.to(device)


def _place_experts(module: nn.Module, device: str) -> None:
    """Read a module's deferred parameters and move each to the device immediately. This is a collective call."""
    for parameter in filter(is_deferred, module.parameters()):
        fill(parameter)
        parameter.data = parameter.data.to(device)
        min_over_ranks(0, device)  # Keep the ranks in step, so that no collective waits for a slow node's whole model.


class ZeroEngine:
    """Trains one module under ZeRO: forward pass, gradient accumulation, optimizer step and checkpoints."""

    def __init__(self, module: nn.Module, section: LearnerSection, device: str, *, is_safe: bool = False) -> None:
        """Wrap `module`. With `is_safe`, DeepSpeed runs without the shortcuts of `deepspeed_patches.py`."""
        import deepspeed

        self.section = section
        self.world_size = dist.get_world_size()
        config = deepspeed_config(section, device)
        _check_zero_options(config["zero_optimization"], section)
        if section.stage == 3:
            _shard_module(module, config, device)
        else:
            _place_experts(module, device)
        trained = [p for p in module.parameters() if p.requires_grad]
        sizes = [getattr(p, "ds_numel", p.numel()) for p in trained]
        largest = max(sizes) if section.stage in (1, 2) else 0
        config["zero_optimization"]["reduce_bucket_size"] = bucket_elements(sum(sizes), largest, section)
        self._engine, *_ = deepspeed.initialize(model=module, model_parameters=trained, config=config)
        gradient_bytes = 4 * sum(sizes)
        is_float32 = weights_dtype(section) == torch.float32
        if is_float32 and section.stage in (1, 2) and section.offload == "none" and not is_safe:
            deepspeed_patches.share_masters(self._engine.optimizer)
        if section.skips_reduction and not is_safe:
            deepspeed_patches.accumulate_directly(self._engine.optimizer)
        # With one rank and ZeRO off, DeepSpeed's gradient reduction would only copy every gradient needlessly.
        self._skips_reduction = section.stage == 0 and self.world_size == 1
        self._coalesces = section.stage == 2 and is_float32 and gradient_bytes <= MAX_COALESCED_BYTES

    def _masters(self) -> list[Tensor]:
        """Return the float32 master weights that Adam updates on this rank. Without ZeRO, these are the parameters."""
        optimizer, stage = self._engine.optimizer, self.section.stage
        if stage == 0:
            return list(self.trained().values())
        return optimizer.fp32_partitioned_groups_flat if stage == 3 else optimizer.single_partition_of_fp32_groups

    @torch.no_grad()
    def dither(self, seed: int) -> None:
        """Dither this rank's master weights, which leaves the bfloat16 model unchanged. Call this before any update.

        At ZeRO stages 0 and 1, the model computes with the master weights themselves. Only the weights of untied linear
        layers are then dithered, because autocast rounds those before it uses them.
        """
        from deepspeed.utils import safe_set_local_fp32_param

        modules = list(self._engine.module.modules())
        unrounded = {
            id(parameter)
            for module in modules
            for name, parameter in module.named_parameters(recurse=False)
            if not (isinstance(module, nn.Linear) and name == "weight")
        }
        for name, parameter in self.trained().items():
            key = dither_key(seed, name)
            if self.section.stage == 3:
                shard = self.master(parameter)
                safe_set_local_fp32_param(parameter, dithered(shard, key, dist.get_rank() * shard.numel()))
            elif self.section.stage == 2 or id(parameter) not in unrounded:
                if self.section.stage < 2:
                    parameter.copy_(dithered(parameter, key))
                # This rank's part of the parameter. It has no offsets yet, unless it shares the parameter's storage.
                if (part := getattr(parameter, "_hp_mapping", None)) is not None:
                    part.hp_fragment.copy_(dithered(part.hp_fragment, key, part.lp_fragment_address.start))

    def sample_masters(self) -> Tensor:
        """Return a copy of about `SAMPLED_MASTERS` of this rank's master weights, always from the same positions."""
        masters = self._masters()
        stride = sum(master.numel() for master in masters) // SAMPLED_MASTERS | 1  # An odd stride visits all columns.
        return torch.cat([master.detach().reshape(-1)[::stride] for master in masters])

    @property
    def device(self) -> torch.device:
        return torch.device(self._engine.device)

    def forward(self, *inputs: Any, **options: Any) -> Any:
        """Run the module's forward pass. Under ZeRO-3 this is a collective call."""
        return self._engine(*inputs, **options)

    def release(self) -> None:
        """Drop the parameters that ZeRO-3 has gathered or prefetched for a backward pass that will not follow."""
        if self.section.stage == 3:
            self._engine.empty_partition_cache()

    @contextlib.contextmanager
    def accumulation(self) -> Iterator[None]:
        """Return a context manager that must enclose all backward passes of one optimizer update.

        If memory allows, gradients are reduced across ranks only once, at the end, instead of after each micro-batch.
        """
        with self._engine.coalesce_grad_reduction() if self._coalesces else contextlib.nullcontext():
            yield

    def backward(self, loss: Tensor, *, is_last: bool) -> None:
        """Accumulate the gradient of `loss`, if it has one. Set `is_last` for an update's last micro-batch.

        The update minimizes the sum of these losses over all ranks and micro-batches.
        """
        if not loss.requires_grad:
            return
        self._engine.set_gradient_accumulation_boundary(is_last)
        with self._engine.no_sync() if self._skips_reduction else contextlib.nullcontext():
            self._engine.backward(loss * self.world_size, scale_wrt_gas=False)  # DeepSpeed averages over ranks

    def step(self, learning_rate: float) -> float:
        """Clip and apply the accumulated gradient, and return its norm before clipping.

        Raises:
            NonFiniteLoss: the gradient is not finite on some rank. All ranks skip the optimizer step.
        """
        if self.section.stage == 0:
            for parameter in self.trained().values():
                if parameter.grad is None:  # This makes Adam keep state for every parameter.
                    parameter.grad = torch.zeros_like(parameter)
            norm = self._unsharded_norm()
            if not math.isfinite(norm):
                self._engine.zero_grad()
                raise NonFiniteLoss(f"the gradient's norm is {norm}; {STEP_SKIPPED_HINT}")
            if norm > self.section.max_grad_norm:
                torch._foreach_mul_(self._unsharded_gradients(), self.section.max_grad_norm / (norm + 1e-6))
        for group in self._engine.optimizer.param_groups:
            group["lr"] = learning_rate
        self._engine.set_gradient_accumulation_boundary(True)
        self._engine.step()
        if self.section.stage == 0:
            return norm
        if not self._engine.was_step_applied():
            raise NonFiniteLoss(f"the gradient is not finite; {STEP_SKIPPED_HINT}")
        return float(self._engine.get_global_grad_norm())

    def gradients(self) -> Iterator[Tensor]:
        """Yield each trained parameter's whole accumulated gradient. This is a collective call."""
        from deepspeed.utils import safe_get_full_grad

        torch.get_device_module(self.device).synchronize()  # An offloaded gradient may still be on its way to the host.
        for parameter in self.trained().values():
            gradient = safe_get_full_grad(parameter)
            yield torch.zeros_like(parameter) if gradient is None else gradient

    def has_finite_gradient(self) -> bool:
        """Return whether the accumulated gradient is finite on all ranks. This is a collective call."""
        if self.section.stage == 0:
            return math.isfinite(self._unsharded_norm())
        return not self._engine.optimizer.has_overflow(self.section.stage >= 2)

    def _unsharded_norm(self) -> float:
        """Return the gradient norm at stage 0, where every rank has the full gradient."""
        return float(torch.nn.utils.get_total_norm(self._unsharded_gradients()))

    def _unsharded_gradients(self) -> list[Tensor]:
        return [p.grad for p in self._engine.module.parameters() if p.grad is not None]

    def discard(self) -> None:
        """Discard the accumulated gradient without changing the weights or the optimizer state.

        At ZeRO stages 1 to 3, DeepSpeed has no API for this. However, it skips an optimizer step and frees the gradient
        if the gradient is not finite. This method therefore fills the gradient with NaN and requests a step.
        """
        optimizer = self._engine.optimizer
        if self.section.stage == 0:
            self._engine.zero_grad()
            return
        held = [gradient for part in optimizer.averaged_gradients.values() for gradient in part or ()]
        if self.section.offload == "none" and all(gradient is None for gradient in held):
            return  # DeepSpeed has already skipped the step and freed the gradient.
        # With offload, DeepSpeed checks one of these two, depending on stage and precision.
        if self.section.offload != "none":
            optimizer.local_overflow = True
            norms = optimizer.norm_for_param_grads
            optimizer.norm_for_param_grads = dict.fromkeys(norms, torch.tensor(float("nan")))
        for gradient in held:
            if gradient is not None:
                gradient.fill_(float("nan"))
        self._engine.set_gradient_accumulation_boundary(True)
        self._engine.step()
        optimizer.local_overflow = False
        if self.section.stage == 3:  # The norm includes the padding, which no backward pass overwrites.
            optimizer.grad_partitions_flat_buffer.zero_()
        assert optimizer.overflow, "DeepSpeed did not skip the step with the discarded gradient."

    @contextlib.contextmanager
    def gathered(self, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
        """Gather the ZeRO-3 shards of `parameters`, so that the full tensors can be read inside the `with` block.

        All ranks must enter the block together. At lower ZeRO stages, this does nothing.
        """
        if self.section.stage < 3:
            yield
            return
        import deepspeed

        with deepspeed.zero.GatheredParameters(list(parameters)):
            yield

    def master(self, parameter: nn.Parameter) -> Tensor:
        """Return a parameter's float32 master weights, or the parameter itself if it has no master copy.

        Under ZeRO-3, the result is only this rank's flattened shard. At ZeRO stages 1 and 2, the master weights of a
        trained bfloat16 parameter are gathered from all ranks, so all ranks must then call this together.
        """
        from deepspeed.utils import safe_get_full_fp32_param, safe_get_local_fp32_param

        if self.section.stage == 3:
            local = safe_get_local_fp32_param(parameter)
            return local_shard(parameter) if local is None else local.detach()
        if parameter.dtype == torch.float32:
            return parameter.detach()
        whole = safe_get_full_fp32_param(parameter) if parameter.requires_grad else None
        return parameter.detach() if whole is None else whole

    def idle(self) -> Iterator[Tensor]:
        """Yield the tensors that no forward pass needs, so that they can be offloaded between updates.

        These are the master weights, Adam's moments and ZeRO-3's gradient buffer. Adam has no state before the first
        update, but the master weights exist from the start. Master weights that are the model's own weights stay.
        """
        if self.section.offload != "none":
            return
        weights = {storage_of(local_shard(parameter)) for parameter in self._engine.module.parameters()}
        states = self._engine.basic_optimizer.state.values()
        held = [*self._masters(), *(value for state in states for value in state.values())]
        if self.section.stage == 3:
            held.append(self._engine.optimizer.grad_partitions_flat_buffer)
        for one in held:
            if isinstance(one, Tensor) and one.dim() and storage_of(one) not in weights:
                yield one

    def has_layout(self, num_ranks: int, zero_stage: int) -> bool:
        """Return whether this engine can load a checkpoint of that rank count and ZeRO stage without converting it."""
        return (num_ranks, zero_stage) == (self.world_size, self.section.stage)

    def save(
        self, writer: CheckpointWriter, directory: Path, client_state: dict[str, Any], *, omits_frozen: bool = False
    ) -> None:
        """Write this rank's shard of the weights and optimizer state to `directory`. All ranks must call this.

        `client_state` is extra data to store, which `load` returns. With `omits_frozen`, parameters that are not
        trained are left out.
        """
        state = {"quorum": client_state}
        omitted = self._frozen_names() if omits_frozen else set()

        def omit(_: nn.Module, weights: dict[str, Tensor], *__: Any) -> None:
            for name in omitted:  # DeepSpeed alone would keep a tied weight under its second name.
                weights.pop(name, None)

        deepspeed_patches.redirect_writes(self._engine, writer.save)
        with self._engine.module.register_state_dict_post_hook(omit), self._separate_masters():
            self._engine.save_checkpoint(
                str(directory), tag=CHECKPOINT_TAG, client_state=state, exclude_frozen_parameters=omits_frozen
            )

    @contextlib.contextmanager
    def _separate_masters(self) -> Iterator[None]:
        """Give this rank's master weights their own CPU storage while a checkpoint is saved inside the `with` block.

        The master weights can be a view into a buffer that holds the whole model. `torch.save` would write that entire
        buffer on every rank.
        """
        masters = self._masters() if self.section.stage in (1, 2) else []
        views = [(master, master.data) for master in masters if master.untyped_storage().nbytes() > master.nbytes]
        try:
            for master, view in views:
                master.data = view.to("cpu", copy=True)
            yield
        finally:
            for master, view in views:
                master.data = view

    def load(self, directory: Path) -> dict[str, Any]:
        """Load a checkpoint of the same rank count and ZeRO stage into a new engine. This is a collective call.

        Frozen parameters that the checkpoint omits keep their values.

        The result is the extra data that was passed to `save` as `client_state`.

        Raises:
            LearnerError: DeepSpeed found no checkpoint there, or the checkpoint has other parameters than the module.
        """

        def load_weights(src: Mapping[str, Tensor], dst: nn.Module) -> None:
            missing, unexpected = dst.load_state_dict(src, strict=False)
            if different := sorted({*missing} - self._frozen_names() | {*unexpected}):
                raise LearnerError(
                    f"The checkpoint in {directory} and the model differ in {len(different)} parameters, such as "
                    f"{different[0]}. Use the model.path and learner.lora settings with which the run started."
                )

        path, state = self._engine.load_checkpoint(str(directory), tag=CHECKPOINT_TAG, custom_load_fn=load_weights)
        if path is None or state is None:
            raise LearnerError(
                f"DeepSpeed found no checkpoint for {self.world_size} learner ranks in {directory}. "
                "Resume from another checkpoint."
            )
        return state["quorum"]

    def trained(self) -> dict[str, nn.Parameter]:
        """Return the trainable parameters by name, in the module's order."""
        return {name: one for name, one in self._engine.module.named_parameters() if one.requires_grad}

    def frozen(self) -> dict[str, nn.Parameter]:
        """Return the parameters that are not trained, by name and in the module's order. Tied ones appear once."""
        return {name: one for name, one in self._engine.module.named_parameters() if not one.requires_grad}

    def _frozen_names(self) -> set[str]:
        """Return the names of the parameters that are not trained, including every name of a tied parameter."""
        named = self._engine.module.named_parameters(remove_duplicate=False)
        return {name for name, one in named if not one.requires_grad}

    @torch.no_grad()
    def restore(self, read: Callable[[str], Mapping[str, Any]]) -> None:
        """Overwrite the trained weights and Adam's state with unsharded values from a converted checkpoint.

        Args:
            read: maps a parameter name to its full "fp32", "exp_avg" and "exp_avg_sq" tensors and its "step".
        """
        states = self._make_states()
        step = torch.zeros(())
        for name, parameter in self.trained().items():
            state = read(name)
            step = torch.as_tensor(state["step"], dtype=torch.float32)
            self._write(parameter, state)
        for held in states:
            held["step"] = step.to(held[MOMENTS[0]].device, copy=True)  # The fused kernel reads it on this device.

    def _make_states(self) -> list[dict[str, Any]]:
        """Create and return this rank's Adam state. DeepSpeed would otherwise create it only at the first update."""
        states, masters = self._engine.basic_optimizer.state, self._masters()
        for master in masters:
            states[master].update({key: torch.zeros_like(master) for key in MOMENTS})
        self.release()  # Otherwise stale gathered copies of small parameters would remain in use.
        if self.section.stage in (1, 2):
            self._engine.optimizer._lazy_init_hp_params_optimizer_state()
        return [states[master] for master in masters]

    def _write(self, parameter: nn.Parameter, state: Mapping[str, Tensor]) -> None:
        from deepspeed import utils

        if self.section.stage == 3:
            share = local_shard(parameter)
            share.copy_(slice_shard(state["fp32"], share.numel()))
            utils.safe_set_local_fp32_param(parameter, slice_shard(state["fp32"], share.numel()))
            for key in MOMENTS:
                utils.safe_set_local_optimizer_state(parameter, slice_shard(state[key], share.numel()), key)
            return
        parameter.copy_(state["fp32"].view_as(parameter))
        if self.section.stage == 0:
            for key in MOMENTS:
                self._engine.basic_optimizer.state[parameter][key].copy_(state[key].view_as(parameter))
            return
        utils.safe_set_full_fp32_param(parameter, state["fp32"])
        for key in MOMENTS:
            utils.safe_set_full_optimizer_state(parameter, state[key], key)


def check_safe_to_load(file: Path) -> None:
    """Check that a `torch.save` file cannot execute code, because a checkpoint may come from someone else.

    DeepSpeed loads its files with pickle, which can call any function. This check first reads the file with torch's
    weights-only loader, allowing only the few DeepSpeed classes that checkpoints contain. Tensors stay on disk.

    Raises:
        LearnerError: the file contains other objects. The message names the first one.
    """
    from deepspeed.runtime.fp16.loss_scaler import LossScaler
    from deepspeed.runtime.zero.config import ZeroStageEnum
    from deepspeed.utils.tensor_fragment import fragment_address

    stages = ZeroStageEnum.__members__

    def get_stage(*arguments: object) -> object:
        """Stand in for `getattr`, with which some Pythons, such as 3.11.2, pickle the members of an enum."""
        match arguments:
            case (owner, str(name)) if owner is ZeroStageEnum and name in stages:
                return stages[name]
        raise pickle.UnpicklingError("GLOBAL getattr may only select a ZeRO stage")

    allowed = [LossScaler, ZeroStageEnum, fragment_address, (get_stage, "builtins.getattr")]
    try:
        with torch.serialization.safe_globals(allowed):
            torch.load(file, weights_only=True, mmap=True, map_location="cpu")
    except (pickle.UnpicklingError, RuntimeError, TypeError) as error:
        named = re.search(r"GLOBAL (\S+)", str(error))
        raise LearnerError(
            f"Refusing to load {file}: it contains more than tensors and plain data"
            f"{f' ({named[1]})' if named else ''} and could execute code. Use a checkpoint that Quorum wrote."
        ) from error


def read_model_states(directory: Path, zero_stage: int, rank: int = 0) -> dict[str, Any]:
    """Memory-map the checkpoint file that holds the module's state. Only ZeRO-3 writes one such file per rank."""
    file = f"{f'zero_pp_rank_{rank}_' if zero_stage == 3 else ''}mp_rank_00_model_states.pt"
    return dict(torch.load(directory / CHECKPOINT_TAG / file, mmap=True, map_location="cpu", weights_only=False))


def to_universal(directory: Path, into: Path) -> None:
    """Convert a checkpoint of ZeRO stage 1, 2 or 3 to unsharded files that any number of ranks can load.

    The files are written to `into`/zero/PARAMETER/STATE.pt. Call this on one rank only.
    """
    import argparse

    from deepspeed.checkpoint import ds_to_universal

    deepspeed_patches.prepare_converter()
    num_bytes = sum(path.stat().st_size for path in (directory / CHECKPOINT_TAG).iterdir())
    num_workers = min(MAX_CONVERTERS, os.cpu_count() or 1, 1 + num_bytes // BYTES_PER_CONVERTER)
    options = argparse.Namespace(
        input_folder=str(directory / CHECKPOINT_TAG),
        output_folder=str(into),
        num_extract_workers=num_workers,
        num_merge_workers=num_workers,
        keep_temp_folder=False,
        strict=True,
        inject_missing_state=False,
    )
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        ds_to_universal.main(options)


def slice_shard(whole: Tensor, size: int) -> Tensor:
    """Return this rank's ZeRO-3 shard of a full tensor, flattened and zero-padded to `size` elements."""
    piece = whole.reshape(-1)[dist.get_rank() * size : (dist.get_rank() + 1) * size]
    return nn.functional.pad(piece, (0, size - piece.numel()))


def shape_of(parameter: nn.Parameter) -> tuple[int, ...]:
    """Return a parameter's full shape, even while ZeRO-3 has it sharded."""
    return tuple(getattr(parameter, "ds_shape", parameter.shape))


def local_shard(parameter: nn.Parameter) -> Tensor:
    """Return this rank's data of a parameter: the full tensor, or under ZeRO-3 the flat shard with its padding."""
    return getattr(parameter, "ds_tensor", parameter).detach()


class FrozenModule:
    """A module for inference only. It is sharded under ZeRO-3, and replicated on every rank at lower stages."""

    def __init__(self, module: nn.Module, section: LearnerSection, device: str) -> None:
        self.module = module.requires_grad_(False)
        self.is_partitioned = section.stage == 3
        if not self.is_partitioned:
            _place_experts(module, device)
            self._call: Any = module.to(device)
            return
        import deepspeed

        config = deepspeed_config(section, device)
        del config["optimizer"]
        config["bf16"]["enabled"] = next(module.parameters()).dtype == torch.bfloat16
        _shard_module(module, config, device)
        self._call, *_ = deepspeed.initialize(model=module, config=config)

    def release(self) -> None:
        """Drop the gathered parameters that ZeRO-3 has cached.

        Call this before changing the weights, or the cache would keep their old values.
        """
        if self.is_partitioned:
            self._call.empty_partition_cache()

    @torch.no_grad()
    def forward(self, *inputs: Any, **options: Any) -> Any:
        """Run the module's forward pass. Under ZeRO-3 this is a collective call."""
        return self._call(*inputs, **options)
