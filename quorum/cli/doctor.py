"""`quorum doctor`: check this machine and show how to fix what is missing."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated

import typer

from ..errors import ConfigError
from ..utils.terminal import print_escaped

if TYPE_CHECKING:
    from quorum.orchestration.cluster.diagnostics import Check

    from ..types import Device

_MARKS = {"ok": "ok", "warn": "WARN", "missing": "MISSING"}
RESOURCE_EXIT, STAGE_EXIT = 4, 5
DTYPES = ("bfloat16", "float16", "float32")
FIRST_RUN: dict[Device, str] = {
    "cpu": "quorum train guessing",
    "cuda": "quorum train demo cluster.colocate=true rollout.num_samplers=1 learner.num_ranks=1 rollout.dtype=bfloat16",
}
"""The first training command to suggest once all checks pass, by device. The CUDA command needs only one GPU."""


def doctor(
    address: Annotated[
        str | None,
        typer.Option(
            "--cluster",
            "--address",
            metavar="HOST:PORT",
            help="Report the resources of this Ray cluster. Use 'auto' to find a running one.",
        ),
    ] = None,
    determinism: Annotated[
        str | None,
        typer.Option(
            "--determinism",
            metavar="MODEL",
            help="Start one sampler of this model and check that the same requests give identical tokens and "
            "log-probabilities alone, in small batches and in large batches.",
        ),
    ] = None,
    dtype: Annotated[
        str, typer.Option(help="With --determinism: precision of the sampler, as rollout.dtype.")
    ] = "bfloat16",
) -> None:
    """Check this machine and show how to fix what is missing. Exits with code 4 if training cannot run here.

    With --determinism, exit code 0 means that the model's tokens and log-probabilities are reproducible. Exit code 5
    means that they depend on how requests are batched. In that case, repeating a run generates different completions.
    You can still resume a run, because it reuses the completions that it has logged.
    """
    if determinism is not None:
        _report_determinism(determinism, dtype)
        return
    from quorum.orchestration.cluster.diagnostics import check_machine

    if not report(check_machine(address), first_run_command()):
        raise typer.Exit(RESOURCE_EXIT)


def first_run_command() -> str:
    """Return the demo command for this machine. It uses float32 if a GPU does not support bfloat16."""
    from quorum.orchestration.cluster.diagnostics import FLOAT32_SETTINGS, detect_device
    from quorum.orchestration.cluster.gpus import cuda_devices

    command = FIRST_RUN[detect_device()]
    if any(gpu.lacks_bfloat16 for gpu in cuda_devices()):
        return command.replace("rollout.dtype=bfloat16", FLOAT32_SETTINGS)
    return command


def report(checks: Iterable[Check], first_run: str = FIRST_RUN["cpu"]) -> bool:
    """Print each check's result and suggested fix. Return whether the machine has everything that a run needs.

    `first_run` is the training command to suggest if nothing is missing.
    """
    missing = warned = 0
    for check in checks:
        print_escaped(f"{_MARKS[check.status]:8} {check.name:16} {check.detail}")
        if check.status != "ok":
            print_escaped(f"{'':8} {'':16} fix: {check.fix}")
        missing += check.status == "missing"
        warned += check.status == "warn"
    if missing:
        print_escaped(
            f"\nTraining cannot run here until you apply the fixes above (missing: {missing}, warnings: {warned})."
        )
    else:
        print_escaped(f"\nReady: `{first_run}` runs here{f' (warnings: {warned})' if warned else ''}.")
    return missing == 0


def _report_determinism(model: str, dtype: str) -> None:
    from quorum.orchestration.cluster.determinism import check

    if dtype not in DTYPES:
        raise ConfigError(f"--dtype must be one of {', '.join(DTYPES)}, got {dtype}.")
    verdict = check(model, dtype=dtype, say=lambda line: print_escaped(line, flush=True))
    for line in verdict.details:
        print_escaped(line)
    print_escaped(verdict.text)
    if not verdict.is_reproducible:
        raise typer.Exit(STAGE_EXIT)
