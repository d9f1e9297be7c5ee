"""Lists the systems on which the pinned training dependencies can be installed.

This module runs before any dependency exists, so it uses only the standard library. `make lock-check` checks the list
against the published wheels.
"""

from __future__ import annotations

import platform
import sys
from dataclasses import dataclass

PYTHONS = ("3.11", "3.12", "3.13", "3.14")
"""The supported versions of Python, oldest first."""


@dataclass(frozen=True, slots=True)
class Platform:
    """A Linux architecture for which one lock file has wheels."""

    device: str
    """The lock file's device, "cpu" or "cuda"."""
    machine: str
    pythons: tuple[str, ...]
    oldest_glibc: tuple[int, int]
    oldest_systems: str
    """The oldest common distributions whose glibc is new enough."""


PLATFORMS = (
    Platform("cpu", "x86_64", PYTHONS, (2, 31), "Debian 11, Ubuntu 20.04 or RHEL 9"),
    Platform("cuda", "x86_64", PYTHONS, (2, 31), "Debian 11, Ubuntu 20.04 or RHEL 9"),
    Platform("cuda", "aarch64", PYTHONS[1:], (2, 34), "Debian 12, Ubuntu 22.04 or RHEL 9"),
)


def python_version() -> str:
    """Return this interpreter's version, such as "3.12"."""
    return ".".join(platform.python_version_tuple()[:2])


def platform_problem(device: str) -> str | None:
    """Return why the dependencies for `device` cannot be installed here and what to do, or None if they can."""
    machine = platform.machine()
    supported = {one.machine: one for one in PLATFORMS if one.device == device}
    if sys.platform != "linux" or machine not in supported:
        return _architecture_problem(device, list(supported))
    needed = supported[machine]
    if python_version() not in needed.pythons:
        return (
            f"Training on {machine} needs Python {needed.pythons[0]} to {needed.pythons[-1]}, but this is Python "
            f"{platform.python_version()}. Create the environment with one of these versions."
        )
    return _glibc_problem(needed)


def _architecture_problem(device: str, machines: list[str]) -> str:
    machine = platform.machine()
    runs_on_gpus = sys.platform == "linux" and any(one.machine == machine for one in PLATFORMS)
    if runs_on_gpus:
        fix = "On a GPU node, run `pip install . && quorum install cuda` in Quorum's source tree instead."
    else:
        fix = "To submit jobs to a cluster from here, run `pip install '.[client]'` in Quorum's source tree instead."
    return f"The {device} stack needs Linux on {' or '.join(machines)}, but this is {sys.platform} on {machine}. {fix}"


def _glibc_problem(needed: Platform) -> str | None:
    library, version = platform.libc_ver()
    if library == "glibc":
        major, minor = version.split(".")[:2]
        if (int(major), int(minor)) >= needed.oldest_glibc:
            return None
    found = f"glibc {version}" if library == "glibc" else "another C library"
    oldest = ".".join(map(str, needed.oldest_glibc))
    return (
        f"The pinned packages need glibc {oldest} or newer on {needed.machine}, but this system has {found}. "
        f"Use at least {needed.oldest_systems}, or a container with one of them."
    )
