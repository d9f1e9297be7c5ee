"""Builds the arguments of runs with other label sources, and reads their rows."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from quorum.orchestration.records.group_table import read_groups
from quorum.types import Role
from tests.support.integration.exact_runs import plain_arguments

PROMPTS, TEACHER_K, TRAINED, ROUNDS = 16, 8, 4, 6


def arguments(run: Path, data: Path, steps: int, *overrides: str) -> list[str]:
    sizes = (f"run.num_steps={steps}", f"rollout.prompts_per_step={PROMPTS}", "rollout.num_samplers=1")
    own = (f"data.train=[{{path: {data / 'train.jsonl'}}}]", "evaluation.data=[]", "learner.learning_rate=1e-4")
    return plain_arguments(run, *sizes, *own, *overrides)


def rows_of(run: Path, role: Role = Role.TRAIN) -> list[dict[str, Any]]:
    return read_groups(run, role=role).to_pylist()
