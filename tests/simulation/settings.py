"""The nodes and the settings of runs on the simulated GPU."""

from __future__ import annotations

import json
import os
import shutil
import signal
from pathlib import Path

from quorum.configs.schema import RunConfig
from quorum.orchestration.guard.guard import DETECTORS, DetectorOptions, Reading
from quorum.orchestration.planning.shape import find_device
from quorum.registry import Entry
from quorum.types import Role
from tests.simulation.gpu_node import GpuNode, SimulatedRank, SimulatedSampler
from tests.support.integration.run_helpers import ROOT
from tests.support.published_models import shape_of, sizes_of

SEVEN_B, SMALL = "Qwen/Qwen2.5-Math-7B", "Qwen/Qwen2.5-Math-1.5B"
NUM_STEPS = 4
NO_GUARD = ("guard.detectors=[]", "guard.on_alarm=[]")


def node_of(model: str, device: str, num_gpus: int, **options) -> GpuNode:
    return GpuNode(device, find_device(device).memory_gb * 1e9, num_gpus, shape_of(model), **options)


def overrides_for(folder: Path, preset: RunConfig, model: str) -> list[str]:
    """Replace the preset's files by local ones and shorten the run. Every setting that affects memory stays."""
    shutil.copytree(ROOT / "data/demo/base", folder / "model", ignore=shutil.ignore_patterns("*.safetensors"))
    (folder / "model/pytorch_model.bin").touch()
    (folder / "model/config.json").write_text(json.dumps({**sizes_of(model), "max_position_embeddings": 2**17}))
    for name, count in (("train", preset.rollout.prompts_per_step), ("eval", 2)):
        rows = [json.dumps({"prompt": f"{name} {number}", "answer": "1"}) for number in range(count)]
        (folder / f"{name}.jsonl").write_text("\n".join(rows))
    has_table = preset.voting.labels.name == "table"
    values = {
        "run": {"dir": str(folder / "run"), "num_steps": NUM_STEPS},
        "model": {"path": str(folder / "model")},
        "data": {"train": [{"path": str(folder / "train.jsonl")}]},
        "evaluation": {"data": [{"path": str(folder / "eval.jsonl")}], "every_steps": 2},
        "voting": {"equivalence": "exact", "rule": "majority"} | ({"labels": "vote"} if has_table else {}),
        "checkpoint": {"every_steps": 2, "keep": NUM_STEPS, "keep_best": 1, "best_metric": "eval/health"},
        "guard": {"detectors": ["scripted"], "on_alarm": ["rollback"], "on_warning": [], "max_rollbacks": 1},
        "report": {"audit": False, "tensorboard": False},
    }
    return [f"{name}.{key}={json.dumps(value)}" for name, fields in values.items() for key, value in fields.items()]


class Faults:
    """Causes one failure of each kind, each while the engines are generating with their KV caches allocated."""

    def __init__(self, node: GpuNode, monkeypatch) -> None:
        self._node, self._todo = node, {1: self._sigterm, 2: self._kill_rank, 3: self._kill_sampler}
        self._has_alarmed = False
        node.on_event = self._on_event
        monkeypatch.setitem(DETECTORS, "scripted", Entry(lambda options: self, AlarmOptions))

    def _on_event(self, name, request=None, sampler=None):
        if name == "generate" and request.key.role is Role.TRAIN:
            self._todo.pop(request.required_version, lambda sampler: None)(sampler)

    def _sigterm(self, sampler):
        os.kill(os.getpid(), signal.SIGTERM)

    def _kill_rank(self, sampler):
        self._node.kill(lambda actor: isinstance(actor, SimulatedRank))

    def _kill_sampler(self, sampler):
        self._node.kill(lambda actor: isinstance(actor, SimulatedSampler) and actor._settings.sampler_id == sampler)

    def update(self, row, step):
        """Act as a guard detector that raises one alarm, after the last step."""
        is_due = step == NUM_STEPS and not self._has_alarmed
        self._has_alarmed |= is_due
        return Reading(float(is_due), "scripted alarm", NUM_STEPS - 1, "vote/reward_mean")


class AlarmOptions(DetectorOptions):
    weight: float = 1.0
