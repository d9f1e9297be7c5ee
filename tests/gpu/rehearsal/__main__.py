"""Run each part of the GPU simulation in a separate process and print the results."""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from dataclasses import asdict, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any
from unittest import mock

from quorum.benchmarks.harness import BenchProcess
from quorum.errors import StageError

MODELS = {"qwen2.5-7b": 4, "qwen3-14b": 8}
"""The models to simulate, each with the number of learner ranks that train it."""
TOKENS, COMPLETIONS = 1600, 10
"""The number of tokens per completion, and the number of completions per prompt.

Each rank trains on one prompt. These sizes make that prompt's completions fill one micro-batch.
"""
GIB = 2**30
ENGINES, KERNELS, LIGER = "engines", "kernels", "liger"
MAX_PLANNER_ERROR = 0.03
"""The largest accepted relative difference between the planner's FLOPs and the counted ones."""
PART_SECONDS = 1800


def engines() -> dict[str, Any]:
    """Return the configuration that vLLM builds from Quorum's arguments, for five kinds of sampler.

    A sampler has one or two GPUs, which it may share with the learner. One more generates in FP8.
    """
    from vllm import platforms
    from vllm.platforms.cuda import NonNvmlCudaPlatform
    from vllm.usage.usage_lib import UsageContext

    from quorum.benchmarks.models import save_shape
    from quorum.rollout.engine import SamplerSettings
    from quorum.rollout.engines.vllm_options import engine_arguments, set_environment
    from tests.gpu.rehearsal.update import patched_cuda

    kinds: dict[str, dict[str, Any]] = {
        "alone": {},
        "FP8": {"engine_options": {"quantization": "fp8_per_tensor"}},
        "two GPUs": {"tensor_parallel_size": 2},
        "shared": {"shares_device": True, "weight_backend": "ipc"},
        "two shared GPUs": {"shares_device": True, "weight_backend": "ipc", "tensor_parallel_size": 2},
    }
    made: dict[str, Any] = {}
    problems = []
    platform = mock.patch.object(platforms, "_current_platform", NonNvmlCudaPlatform())
    with patched_cuda(), platform, tempfile.TemporaryDirectory() as directory:
        save_shape(Path(directory), "qwen2.5-7b")
        from vllm.engine.arg_utils import AsyncEngineArgs

        usual = SamplerSettings(
            sampler_id="rehearsal",
            model=directory,
            max_model_len=4096,
            device="cuda",
            dtype="bfloat16",
            weight_backend="nccl",
        )
        for name, others in kinds.items():
            settings = replace(usual, **others)
            set_environment(settings, os.environ)
            config = AsyncEngineArgs(**engine_arguments(settings)).create_engine_config(UsageContext.ENGINE_CONTEXT)
            share = config.cache_config.resolved_gpu_memory_utilization
            if share >= 1:
                problems.append(f"The sampler {name!r} leaves no GPU memory for a weight sync.")
            made[name] = (
                f"CUDA graphs {config.compilation_config.cudagraph_mode.name}, "
                f"logits in {config.model_config.head_dtype}, "
                f"{config.scheduler_config.max_num_seqs} sequences, "
                f"{config.scheduler_config.max_num_batched_tokens} tokens a step, "
                f"{share:.0%} of the GPU, "
                f"weights by {config.weight_transfer_config.backend}"
            )
    return {**made, "problems": problems}


def update(shape: str, overrides: list[str]) -> dict[str, Any]:
    """Simulate one rank's training step on a fake GPU, and return its FLOPs and memory.

    `shape` names the model architecture. The settings are those of the preset `srt`, changed by `overrides`.
    """
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    from quorum.learner.zero import prepare_deepspeed

    prepare_deepspeed("cuda")
    from quorum.benchmarks.models import PROMPT_TOKENS, SHAPES, SyntheticBatch
    from quorum.configs.load import load_config
    from quorum.configs.sections import changed
    from quorum.orchestration.planning.operations import learner_flops_per_token, recomputed_layers
    from quorum.orchestration.planning.shape import make_shape
    from tests.gpu.rehearsal.update import GPU, rehearse_step

    config = load_config("srt", overrides=[f"learner.num_ranks={MODELS[shape]}", *overrides])
    counted = rehearse_step(config, shape, SyntheticBatch(MODELS[shape], COMPLETIONS, tokens=TOKENS))
    sizes = make_shape(shape, SHAPES[shape])
    recomputed = sizes.layers - counted.layers_kept if config.learner.gradient_checkpointing else 0
    short_prompts = changed(config, {"data.max_prompt_tokens": 2 * PROMPT_TOKENS})  # The planner assumes half of this.
    planned = COMPLETIONS * TOKENS * learner_flops_per_token(short_prompts, sizes, TOKENS, recomputed)
    problem = f"The planner expects {planned:.3g} FLOPs, but the step took {counted.operations:.3g}."
    return {
        **asdict(counted),
        "planned_operations": planned,
        "planned_layers_kept": sizes.layers - recomputed_layers(config, sizes, GPU.total_memory),
        "operations_per_token": counted.operations / counted.num_tokens,
        "peak_gib": counted.peak_bytes / GIB,
        "kept_gib": counted.kept_bytes / GIB,
        "problems": [problem] if abs(planned / counted.operations - 1) > MAX_PLANNER_ERROR else [],
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="make rehearse-gpu", description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("rehearsal.json"), help="JSON file for the results")
    parser.add_argument("--only", choices=[ENGINES, KERNELS, LIGER, *MODELS], help="run only this part")
    parser.add_argument("overrides", nargs="*", help="overrides for the preset srt, as section.name=value")
    options = parser.parse_args()
    results = {}
    for name in [options.only] if options.only else [ENGINES, KERNELS, LIGER, *MODELS]:
        with BenchProcess(name, serve_part, name, options.overrides) as side:
            try:
                results[name] = side.wait_for_reply(PART_SECONDS)
            except StageError as error:
                results[name] = {"problems": [str(error)]}
        sys.stdout.write(f"{name}: {json.dumps(results[name], indent=2)}\n")
        sys.stdout.flush()
    options.out.write_text(json.dumps(results, indent=2) + "\n")
    sys.exit(5 if any(found["problems"] for found in results.values()) else 0)


def serve_part(pipe: Connection, name: str, overrides: list[str]) -> None:
    """Run one GPU simulation in a child process, and send its result through `pipe`.

    `name` is a model whose training step to simulate, `ENGINES` to check vLLM's configuration, `KERNELS` to compile
    the fused kernels, or `LIGER` to run Liger's kernels. Each needs a separate process, because it patches libraries.
    """
    if name == KERNELS:
        from tests.gpu.rehearsal.kernels import compile_kernels

        pipe.send(compile_kernels())
    elif name == LIGER:
        os.environ["TRITON_INTERPRET"] = "1"  # Triton reads this when a kernel is defined.
        from tests.gpu.rehearsal.liger import check_liger

        pipe.send(check_liger())
    else:
        pipe.send(engines() if name == ENGINES else update(name, overrides))


if __name__ == "__main__":
    from tests.gpu.rehearsal import __main__ as rehearsal  # Child processes look up their function by this module name.

    rehearsal.main()
