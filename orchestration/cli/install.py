"""`quorum install`: the pinned stack into the environment that has Quorum."""

from __future__ import annotations

import platform
import shutil
import sys
from pathlib import Path
from typing import Annotated

import typer

from quorum import stack_install
from quorum.errors import ConfigError, ResourceError
from quorum.orchestration.cluster.machine import check_host, missing
from quorum.stack_install import GIGABYTES, LOCKS, Change, InstallError, changes, pins
from quorum.terminal import tell


def install(
    stack: Annotated[str | None, typer.Argument(help="cpu or cuda; as the machine is.", show_default=False)] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Change what is installed without asking.")] = False,
) -> None:
    """Install vLLM, DeepSpeed, Ray and what they need, in the versions that Quorum is tested with.

    Says first which installed packages would change, and what would stop a run here all the same, and asks. It installs
    into the environment of this command: take one of its own (python3 -m venv).
    """
    device = stack or ("cuda" if Path("/proc/driver/nvidia").is_dir() else "cpu")
    if device not in LOCKS:
        raise ConfigError(f"no stack {device!r}; there are: {', '.join(LOCKS)}")
    if platform.machine() != "x86_64" or sys.platform != "linux" or not (3, 11) <= sys.version_info[:2] <= (3, 12):
        raise ResourceError(
            f"Training needs x86-64 Linux with Python 3.11 or 3.12, but this is {platform.machine()} {sys.platform} "
            f"with Python {platform.python_version()}. To submit jobs to a cluster from here, run "
            "`pip install '.[client]'` in Quorum's source tree instead."
        )
    found = changes(device)
    tell("\n".join([*described(device, found), *stopping(device)]))
    if not found:
        return
    if not yes:
        if not sys.stdin.isatty():
            raise ConfigError("nothing was changed: add --yes where nobody can be asked")
        typer.confirm("Go on?", abort=True)
    try:
        for step in stack_install.install(device):
            tell(step, flush=True)
    except InstallError as error:
        raise ResourceError(f"{error}; see that the package index answers, then run it again") from error
    tell("Done. `quorum doctor` says what this machine can run.")


def described(device: str, found: list[Change]) -> list[str]:
    """What would change, for people."""
    if not found:
        return [f"The {device} stack is there, in every version."]
    changed = [f"  {one.name} {one.before} -> {one.after or 'none'}" for one in found if one.before is not None]
    free = shutil.disk_usage(sys.prefix).free / 1e9
    told = [
        f"The {device} stack takes about {GIGABYTES[device]} GB, and {free:.0f} GB are free in {sys.prefix}.",
        f"{len(found) - len(changed)} packages are new.",
    ]
    return [*told, f"{len(changed)} installed packages would change:", *changed] if changed else told


def stopping(device: str) -> list[str]:
    """What would stop a run on this machine with the whole stack there, and what mends it."""
    found = missing(check_host("cuda" if device == "cuda" else "cpu", pins(device)["torch"]))
    return ["What would stop a run here all the same:", *(f"  {check}" for check in found)] if found else []
