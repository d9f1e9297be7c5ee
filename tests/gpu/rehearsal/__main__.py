"""Run each part of the GPU simulation in a separate process and print the results."""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from dataclasses import asdict, dataclass, field, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any
from unittest import mock

from quorum.bench.harness import BenchProcess
from quorum.configs.schema import RunConfig
from quorum.errors import StageError
from tests.support.defaults import DEFAULTS


@dataclass(frozen=True)
class Learner:
    """A training step to simulate."""

    shape: str
    num_gpus: int
    preset: str | None = "srt"
    must_use: dict[str, Any] = field(default_factory=dict)
    """The ZeRO stage and the use of LoRA that Quorum must choose, so that the step covers them."""


LEARNERS = {
    "qwen2.5-7b": Learner("qwen2.5-7b", 4),
    "qwen3-14b": Learner("qwen3-14b", 8),
    "auto-zero2": Learner("qwen2.5-7b", 8, None, {"zero_stage": 2, "has_lora": False}),
    "auto-lora": Learner("qwen2.5-7b", 1, None, {"zero_stage": 2, "has_lora": True}),
}
BACKENDS = ("a100", "h100", "b200", "b200-toolkit")
"""The nodes for which vLLM's back ends are checked."""
TOKENS, COMPLETIONS = 1600, 10
"""The number of tokens per completion, and the number of completions per prompt.

Each rank trains on one prompt per update. These sizes make that prompt's completions fill one micro-batch.
"""
GIB = 2**30
ENGINES, LIGER, DELTA_RULE, PLANS = "engines", "liger", "delta-rule", "plans"
PARTS = [ENGINES, *BACKENDS, LIGER, DELTA_RULE, PLANS, *LEARNERS]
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

    from quorum.bench.models import save_shape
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


def configure(learner: Learner, overrides: list[str]) -> RunConfig:
    """Return the configuration of a simulated step. `auto` makes its choices for H100 GPUs."""
    from quorum.bench.models import save_shape
    from quorum.configs.load import load_config
    from quorum.orchestration.planning.fit_suggestions import Hardware
    from quorum.orchestration.planning.shape import DEVICES
    from quorum.orchestration.setup.machine import Machine
    from quorum.orchestration.setup.resolve import resolve
    from tests.gpu.rehearsal.update import GPU

    if learner.preset is not None:
        return load_config(learner.preset, overrides=[f"learner.num_ranks={learner.num_gpus}", *overrides])
    machine = Machine.of(Hardware(gpus=learner.num_gpus, gpu_bytes=GPU.total_memory, device=DEVICES["h100"]))
    with tempfile.TemporaryDirectory() as directory:
        save_shape(Path(directory), learner.shape)
        workload = [
            f"model.path={directory}",
            "data.train.0.path=prompts.jsonl",  # A described machine needs no data.
            f"rollout.max_completion_tokens={TOKENS}",
            f"rollout.completions_per_prompt={COMPLETIONS}",
        ]
        return resolve(DEFAULTS, [*workload, *overrides], machine).config


def update(learner: Learner, overrides: list[str]) -> dict[str, Any]:
    """Simulate one rank's training step on a fake GPU, and return its FLOPs and memory."""
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    from quorum.learner.zero import prepare_deepspeed

    prepare_deepspeed("cuda")
    from quorum.bench.models import PROMPT_TOKENS, SHAPES, SyntheticBatch
    from quorum.configs.sections import changed
    from quorum.orchestration.planning.operations import learner_flops_per_token, recomputed_layers
    from quorum.orchestration.planning.shape import make_shape
    from tests.gpu.rehearsal.update import GPU, rehearse_step

    config = configure(learner, overrides)
    num_updates = config.learner.updates_per_step
    work = SyntheticBatch(config.learner.num_ranks * num_updates, COMPLETIONS, tokens=TOKENS)
    counted = rehearse_step(config, learner.shape, work)
    sizes = make_shape(learner.shape, SHAPES[learner.shape])
    recomputed = sizes.layers - counted.layers_kept if config.learner.gradient_checkpointing else 0
    short_prompts = changed(config, {"data.max_prompt_tokens": 2 * PROMPT_TOKENS})  # The planner assumes half of this.
    planned = num_updates * COMPLETIONS * TOKENS * learner_flops_per_token(short_prompts, sizes, TOKENS, recomputed)
    uses = {"zero_stage": config.learner.stage, "has_lora": config.learner.lora.rank > 0}
    problems = []
    # Below ZeRO-3, a layer's recomputation stops before its last matrix product. The planner counts the whole layer.
    last_product = 2 * sizes.hidden * sizes.intermediate * counted.num_tokens
    skipped = recomputed * last_product if config.learner.stage < 3 else 0
    comparable = counted.operations - counted.kl_operations + skipped
    if abs(planned / comparable - 1) > MAX_PLANNER_ERROR:
        problems.append(f"The planner expects {planned:.3g} FLOPs, but the same work took {comparable:.3g}.")
    if counted.peak_bytes > GPU.total_memory:
        problems.append(f"The step needs {counted.peak_bytes / GIB:.1f} GiB, which is more than the GPU has.")
    if learner.must_use and not overrides and uses != learner.must_use:
        problems.append(f"This part must cover {learner.must_use}, but `auto` chose {uses}. Change its model or GPUs.")
    return {
        **uses,
        **asdict(counted),
        "skipped_operations": skipped,
        "planned_operations": planned,
        "planned_layers_kept": sizes.layers - recomputed_layers(config, sizes, GPU.total_memory),
        "operations_per_token": counted.operations / counted.num_tokens,
        "peak_gib": counted.peak_bytes / GIB,
        "kept_gib": counted.kept_bytes / GIB,
        "problems": problems,
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="make rehearse-gpu", description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("rehearsal.json"), help="JSON file for the results")
    parser.add_argument("--only", choices=PARTS, help="run only this part")
    parser.add_argument("overrides", nargs="*", help="overrides for the training steps, as section.name=value")
    options = parser.parse_args()
    results = {}
    for name in [options.only] if options.only else PARTS:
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

    `name` is one of `PARTS`. Each part needs a separate process, because it patches libraries.
    """
    if name in BACKENDS:
        from tests.gpu.rehearsal.backends import check_backends

        pipe.send(check_backends(name))
    elif name == LIGER:
        os.environ["TRITON_INTERPRET"] = "1"  # Triton reads this when a kernel is defined.
        from tests.gpu.rehearsal.liger import check_liger

        pipe.send(check_liger())
    elif name == DELTA_RULE:
        os.environ.update(TRITON_INTERPRET="1", TORCHDYNAMO_DISABLE="1")
        from tests.gpu.rehearsal.delta_rule import check_delta_rule

        pipe.send(check_delta_rule())
    elif name == PLANS:
        from tests.gpu.rehearsal.plans import compare_plans

        pipe.send(compare_plans())
    else:
        pipe.send(engines() if name == ENGINES else update(LEARNERS[name], overrides))


if __name__ == "__main__":
    from tests.gpu.rehearsal import __main__ as rehearsal  # Child processes look up their function by this module name.

    rehearsal.main()
