"""`quorum install`: install the pinned training dependencies into the current Python environment."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import Annotated

import typer

from quorum.orchestration.cluster.diagnostics import check_host, missing

from ..errors import ConfigError, ResourceError
from ..host import stack_install
from ..host.platforms import platform_problem
from ..host.stack_install import GIGABYTES, LOCKS, Change, InstallError, changes, pins
from ..utils.terminal import print_escaped


def install(
    stack: Annotated[
        str | None,
        typer.Argument(
            help="cpu or cuda. The default is cuda if the machine has an NVIDIA driver.", show_default=False
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Install without asking for confirmation.")] = False,
) -> None:
    """Install vLLM, DeepSpeed, Ray and their dependencies, in the versions that Quorum is tested with.

    The command lists the installed packages that would change and any problems with this machine, then asks for
    confirmation. It modifies the current Python environment, so use a dedicated one (python3 -m venv).
    """
    device = stack or ("cuda" if Path("/proc/driver/nvidia").is_dir() else "cpu")
    if device not in LOCKS:
        raise ConfigError(
            f"Cannot install dependencies for the unknown device {device!r}. Choose one of: {', '.join(LOCKS)}."
        )
    if problem := platform_problem(device):
        raise ResourceError(problem)
    found = changes(device)
    print_escaped("\n".join([*describe_changes(device, found), *stopping(device)]))
    if not found:
        return
    if not yes:
        if not sys.stdin.isatty():
            raise ConfigError("Nothing was installed, because asking for confirmation needs a terminal. Add --yes.")
        typer.confirm("Continue?", abort=True)
    try:
        for step in stack_install.install(device):
            print_escaped(step, flush=True)
    except InstallError as error:
        raise ResourceError(str(error)) from error
    print_escaped("Done. Run `quorum doctor` to check this machine.")


def describe_changes(device: str, found: list[Change]) -> list[str]:
    """Return lines that describe the disk space and the package changes that the installation needs."""
    if not found:
        return [f"The {device} stack is already installed in the pinned versions."]
    changed = [f"  {one.name} {one.before} -> {one.after or 'none'}" for one in found if one.before is not None]
    free = shutil.disk_usage(sys.prefix).free / 1e9
    told = [
        f"The {device} stack takes about {GIGABYTES[device]} GB, and {free:.0f} GB are free in {sys.prefix}.",
        f"{len(found) - len(changed)} packages are new.",
    ]
    return [*told, f"{len(changed)} installed packages would change:", *changed] if changed else told


def stopping(device: str) -> list[str]:
    """Return lines to print about problems that installing cannot solve and that would prevent training here.

    `device` is "cpu" or "cuda". Each problem comes with its fix. The list is empty if there are none.
    """
    found = missing(check_host("cuda" if device == "cuda" else "cpu", pins(device)["torch"]))
    return ["These problems would still prevent training:", *(f"  {check}" for check in found)] if found else []
