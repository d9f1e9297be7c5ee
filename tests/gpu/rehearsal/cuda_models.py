"""Builds vLLM's CUDA model classes on CPU tensors, and reloads them with the weights that Quorum's learner sends.

Call `stand_in_for_gpu` before anything imports vLLM's layers. No kernel runs.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from safetensors.torch import load_file, save_file
from torch.overrides import TorchFunctionMode

from quorum.configs.schema import ModelSection
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm_options import engine_arguments, set_environment
from tests.gpu.rehearsal.update import patched_cuda

CPU = torch.device("cpu")
HOST_SUFFIX = "_cpu"
"""Ends the names of vLLM's tensors in host memory, whose addresses no CUDA graph holds."""
NUM_RELOADS = 2
"""The second reload shows whether the first one left the model in a state that can be reloaded."""


@contextmanager
def stand_in_for_gpu(capability: int) -> Iterator[None]:
    """Make torch and vLLM find a GPU whose compute capability has the major version `capability`."""
    from vllm import platforms
    from vllm.platforms.cuda import NonNvmlCudaPlatform

    with ExitStack() as stack:
        stack.enter_context(patched_cuda(capability))
        stack.enter_context(mock.patch("torch.cuda.current_device", lambda: 0))
        stack.enter_context(mock.patch.object(platforms, "_current_platform", NonNvmlCudaPlatform()))
        # vLLM would ask NVIDIA's server whether it offers kernels.
        stack.enter_context(mock.patch("vllm.utils.flashinfer.has_nvidia_artifactory", lambda: True))
        stack.enter_context(mock.patch("vllm.model_executor.models.registry._run_in_subprocess", lambda call: call()))
        for name in ("synchronize", "empty_cache", "max_memory_allocated", "current_device_index"):
            stack.enter_context(mock.patch.object(torch.accelerator, name, lambda *_, **__: 0))
        yield


class _OnCpu(TorchFunctionMode):
    """Creates every tensor that is meant for a GPU on the CPU."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = {name: _cpu_for_cuda(value) for name, value in (kwargs or {}).items() if name != "pin_memory"}
        if isinstance(options.get("device"), int):
            options["device"] = CPU
        return function(*map(_cpu_for_cuda, args), **options)


def _cpu_for_cuda(value: Any) -> Any:
    is_cuda = isinstance(value, torch.device | str) and str(value).startswith("cuda")
    return CPU if is_cuda else value


def engine_config(directory: Path, **settings: Any) -> Any:
    """Return vLLM's configuration for a sampler on GPUs. `settings` are fields of `SamplerSettings`."""
    sampler = SamplerSettings(
        sampler_id="rehearsal", model=str(directory), max_model_len=256, device="cuda", weight_backend="ipc", **settings
    )
    set_environment(sampler, os.environ)
    from vllm.engine.arg_utils import AsyncEngineArgs
    from vllm.usage.usage_lib import UsageContext

    config = AsyncEngineArgs(**engine_arguments(sampler)).create_engine_config(UsageContext.ENGINE_CONTEXT)
    config.device_config.device = CPU
    return config


def load_model(config: Any) -> Any:
    """Load the model of a vLLM configuration, as a worker does when it starts."""
    from vllm import distributed
    from vllm.config import set_current_vllm_config
    from vllm.model_executor.model_loader import get_model
    from vllm.v1.worker.workspace import init_workspace_manager

    with set_current_vllm_config(config), _OnCpu():
        if not torch.distributed.is_initialized():
            store = Path(config.model_config.model).with_name("process-group")
            distributed.init_distributed_environment(1, 0, store.as_uri(), 0, "gloo")
            init_workspace_manager(CPU)
        distributed.destroy_model_parallel()
        distributed.initialize_model_parallel(1, 1, backend="gloo")
        return get_model(vllm_config=config)


def reload_problems(model: Any, config: Any) -> list[str]:
    """Reload `model` with other weights, and report each tensor that differs from a cold load or that has moved.

    CUDA graphs hold the addresses of tensors, so a reload must write in place.
    """
    trained = _save_trained_copy(Path(config.model_config.model))
    # Holding the memory keeps a new tensor from getting the address of the one that it replaces.
    before = {name: tensor.detach() for name, tensor in _tensors(model).items()}
    weights = _sent_weights(trained)
    for _ in range(NUM_RELOADS):
        _reload(model, config, weights)
    reloaded = _tensors(model)
    cold = _tensors(load_model(engine_config(trained)))
    problems = []
    for name, tensor in cold.items():
        if name not in reloaded or not torch.equal(reloaded[name], tensor):
            problems.append(f"After a reload, {name} differs from a cold load.")
        elif not name.endswith(HOST_SUFFIX) and reloaded[name].data_ptr() != before[name].data_ptr():
            problems.append(f"A reload moves {name} to another address.")
    return problems


def _save_trained_copy(directory: Path) -> Path:
    trained = directory.with_name(f"{directory.name}-trained")
    shutil.copytree(directory, trained)
    weights = load_file(directory / "model.safetensors")
    changed = {name: weight + 0.02 * torch.randn_like(weight) for name, weight in weights.items()}
    save_file(changed, trained / "model.safetensors", {"format": "pt"})
    return trained


def _sent_weights(directory: Path) -> list[tuple[str, torch.Tensor]]:
    """Return the named tensors that a learner with the model in `directory` would send."""
    from quorum.learner.model.loading import load_policy_model
    from quorum.learner.sync.export import published_parts

    policy = load_policy_model(ModelSection(path=str(directory)), torch.bfloat16)
    return [weight for part in published_parts(policy, "bfloat16") for weight in part.read()]


def _reload(model: Any, config: Any, weights: list[tuple[str, torch.Tensor]]) -> None:
    """Load `weights` as a weight sync does. A parameter that the sync does not write keeps NaN."""
    from vllm.config import set_current_vllm_config
    from vllm.model_executor.model_loader.reload import finish_reload, start_reload

    with set_current_vllm_config(config), _OnCpu():
        for parameter in model.parameters():
            if parameter.is_floating_point():
                parameter.data.fill_(float("nan"))
        start_reload(model)
        for weight in weights:
            model.load_weights([weight])
        finish_reload(model, config.model_config, CPU)


def _tensors(model: Any) -> dict[str, torch.Tensor]:
    """Return a model's tensors by name, including those that layers and attention back ends derive from weights."""
    found = {}
    for layer_name, layer in model.named_modules():
        values = layer._parameters | layer._buffers | vars(layer)
        if implementation := getattr(layer, "impl", None):
            values |= {f"impl.{name}": value for name, value in vars(implementation).items()}
        for name, value in values.items():
            if isinstance(value, torch.Tensor) and not value.is_meta and value.numel():
                found[f"{layer_name}.{name}"] = value
    return found
