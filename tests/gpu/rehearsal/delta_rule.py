"""Runs flash-linear-attention's real kernels on a CPU, in Triton's interpreter, through the learner's startup check."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from triton.runtime.autotuner import Autotuner

from quorum.configs.schema import ModelSection
from quorum.learner import devices
from quorum.learner.model import kernel_checks
from quorum.learner.model.loading import load_policy_model
from quorum.learner.model.policy import Policy
from tests.support.families import save_qwen3_5

LENGTHS = ((40, 70, 5, 9),)
"""A packed row that replaces those of the startup check, because the interpreter is slow. It spans two chunks."""


def check_delta_rule() -> dict[str, Any]:
    """Return the largest relative error of a tiny Qwen3.5 with the kernels, and any problems.

    The interpreter does not support bfloat16, so the model computes in float32.
    """
    with tempfile.TemporaryDirectory() as directory:
        model = load_policy_model(ModelSection(path=str(save_qwen3_5(Path(directory)))), torch.float32)
    policy = Policy(model, temperature=1.0)
    with _interpreted():
        check = kernel_checks.ModelCheck(policy, "cpu")
        error = max(check.errors(devices.DELTA_RULE).values())
    problems = []
    if not 0 < error <= kernel_checks.FLOAT32_TOLERANCE:
        problems.append(f"The relative error is {error:.2g}. An error of 0 means that the kernels did not run.")
    return {"relative_error": error, "problems": problems}


class _LoopIndex(int):
    """A loop variable that a kernel can cast. The interpreter would give it a plain integer."""

    def to(self, dtype: Any) -> int:
        return int(self)


@contextmanager
def _interpreted() -> Iterator[None]:
    """Run each kernel in its first configuration, and let the learner use the kernels on a CPU."""
    run = Autotuner.run

    def run_without_tuning(tuner: Any, *args: Any, **kwargs: Any) -> Any:
        tuner.configs = tuner.configs[:1]
        return run(tuner, *args, **kwargs)

    def is_enabled(device: torch.device, dtype: torch.dtype) -> bool:
        return devices.DELTA_RULE not in devices.disabled_kernels

    def loop_indices(*bounds: int) -> Iterator[int]:
        return map(_LoopIndex, range(*bounds))

    with (
        mock.patch("fla.ops.common.chunk_delta_h.range", loop_indices, create=True),
        mock.patch.object(Autotuner, "run", run_without_tuning),
        mock.patch.object(devices, "has_delta_kernel", is_enabled),
        mock.patch.object(kernel_checks, "CHECKED_LENGTHS", LENGTHS),
    ):
        yield
