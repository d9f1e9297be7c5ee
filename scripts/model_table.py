"""Writes the GPU guide's table of the GPUs and the time that large reasoning models need.

python scripts/model_table.py
"""

from __future__ import annotations

import json
import tempfile
from bisect import bisect_left
from functools import cache
from itertools import dropwhile
from pathlib import Path

from quorum.configs.schema import RunConfig
from quorum.orchestration.planning.estimate import Planner
from quorum.orchestration.planning.fit_suggestions import GB, LORA_RANK, Hardware, fits_in_memory
from quorum.orchestration.planning.shape import Sizes, find_device, make_shape, model_sizes
from quorum.orchestration.planning.whole_run import estimate_whole_run
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.resolve import resolve

PAGE = Path(__file__).parents[1] / "docs/how-to/use-gpus.md"
HEADER = "| Model | GPUs for LoRA | Hours | GPUs for full training | Hours |\n|---|---|---|---|---|\n"
GPU_COUNTS = (1, 2, 4, 8, 16, 32, 64, 128, 256)
MEAN_TOKENS = 8192
SETTINGS = (
    "data.train.0.path=unused.jsonl",
    "rollout.max_completion_tokens=32768",
    "rollout.prompts_per_step=64",
    "rollout.completions_per_prompt=16",
    "learner.updates_per_step=4",
    "learner.offload=none",
    "run.num_steps=25",
)
"""The same work for every model and number of GPUs. Quorum would otherwise fit the batch to the GPUs."""

_LONG = {"max_position_embeddings": 262144}
_QWEN3 = {"model_type": "qwen3", "head_dim": 128, "max_position_embeddings": 40960}
_QWEN3_MOE = _QWEN3 | _LONG | {"model_type": "qwen3_moe", "num_experts": 128, "num_experts_per_tok": 8}
_QWEN3_5 = _LONG | {"model_type": "qwen3_5_text", "head_dim": 256, "linear_num_key_heads": 16}
_GPT_OSS = {"model_type": "gpt_oss", "head_dim": 64, "num_local_experts": 32, "max_position_embeddings": 131072}
_GEMMA_4 = _LONG | {
    "model_type": "gemma4_text",
    "head_dim": 256,
    "global_head_dim": 512,
    "num_global_key_value_heads": 4,
    "attention_k_eq_v": True,
    "sliding_window": 1024,
    "hidden_size_per_layer_input": 0,
    "final_logit_softcapping": 30.0,
}


def _qwen3_5_moe(hidden: int, expert: int, layers: int, heads: int, value_heads: int) -> Sizes:
    experts = {"num_experts": 256, "num_experts_per_tok": 8, "model_type": "qwen3_5_moe_text"}
    widths = {"moe_intermediate_size": expert, "shared_expert_intermediate_size": expert}
    others = _QWEN3_5 | experts | widths
    return model_sizes(hidden, 4 * hidden, layers, heads, 2, 248320, linear_num_value_heads=value_heads, **others)


MODELS = {
    "Qwen3-8B": model_sizes(4096, 12288, 36, 32, 8, 151936, **_QWEN3),
    "Qwen3.5-9B": model_sizes(4096, 12288, 32, 16, 4, 248320, linear_num_value_heads=32, **_QWEN3_5),
    "gpt-oss-20b": model_sizes(2880, 2880, 24, 64, 8, 201088, **_GPT_OSS),
    "Qwen3.6-27B": model_sizes(5120, 17408, 64, 24, 4, 248320, linear_num_value_heads=48, **_QWEN3_5),
    "Qwen3-30B-A3B": model_sizes(2048, 6144, 48, 32, 4, 151936, moe_intermediate_size=768, **_QWEN3_MOE),
    "Gemma 4 31B": model_sizes(5376, 21504, 60, 32, 16, 262144, **_GEMMA_4),
    "Qwen3.6-35B-A3B": _qwen3_5_moe(2048, 512, 40, 16, 32),
    "Qwen3.5-122B-A10B": _qwen3_5_moe(3072, 1024, 48, 32, 64),
}


def _cells(name: str, folder: str, lora_rank: int) -> str:
    """Return the fewest GPUs on which the model in `folder` fits, and the run's hours on them."""
    shape, device = make_shape(name, MODELS[name]), find_device("h100")

    def hardware(gpus: int) -> Hardware:
        return Hardware(gpus=gpus, gpu_bytes=GB * device.memory_gb, device=device)

    @cache
    def config(gpus: int) -> RunConfig:
        words = [*SETTINGS, f"model.path={folder}", f"learner.lora.rank={lora_rank}", f"cluster.num_gpus={gpus}"]
        run = resolve(None, ["run.dir=unused", *words], Machine.of(hardware(gpus)))
        run.require_complete()
        return run.config

    index = bisect_left(GPU_COUNTS, True, key=lambda gpus: fits_in_memory(config(gpus), shape, hardware(gpus)))
    if index == len(GPU_COUNTS):
        return "Does not fit | "
    fewest = GPU_COUNTS[index]
    parts = estimate_whole_run(config(fewest), Planner(shape, hardware(fewest), mean_tokens=MEAN_TOKENS)).parts
    return f"{fewest} | {sum(parts) / 3600:.1f}"


def row(name: str) -> str:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(MODELS[name]))
        return f"| {name} | {_cells(name, folder, LORA_RANK)} | {_cells(name, folder, 0)} |\n"


def main() -> None:
    before, _, rest = PAGE.read_text("utf-8").partition(HEADER)
    after = "".join(dropwhile(lambda line: line.startswith("|"), rest.splitlines(keepends=True)))
    PAGE.write_text(before + HEADER + "".join(map(row, MODELS)) + after, "utf-8")


if __name__ == "__main__":
    main()
