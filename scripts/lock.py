"""Resolve requirements/*.in into the lock files, and check them on every supported Python and architecture.

`--check` only checks. The script uses the package indexes from pip's configuration.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))  # This script was run by its path.

from quorum.host.platforms import PLATFORMS, PYTHONS, Platform  # noqa: E402
from quorum.host.stack_install import LEFT_OUT, LOCKS, REQUIREMENTS, TORCH_INDEX, environment, pips_indexes  # noqa: E402

UV_SECONDS = 1200
UV_GLIBCS = (17, 28, 31, 32, 33, 34, 35, 36, 37, 38, 39)
"""The minor versions of glibc for which uv can resolve."""
PIN = re.compile(r"[\w.-]+==[\w.+!]+")


class Unresolved(Exception):
    """uv found no set of versions. The message is its error."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--check", action="store_true", help="check the lock files without writing them")
    if not parser.parse_args().check:
        write_locks()
    problems = [problem for platform in PLATFORMS for problem in check_platform(platform)]
    sys.exit("\n".join(f"lock: {problem}" for problem in problems) or None)


def write_locks() -> None:
    """Resolve each lock file for the oldest Python on x86-64."""
    for platform in (one for one in PLATFORMS if one.machine == "x86_64"):
        wanted, overrides = inputs(platform.device)
        target = target_options(platform.machine, platform.oldest_glibc[1], PYTHONS[0])
        try:
            resolved = resolve(wanted, overrides, [], target)
        except Unresolved:  # The configured indexes may lack torch's CPU build.
            resolved = resolve(wanted, overrides, [], [*target, "--extra-index-url", TORCH_INDEX])
        (REQUIREMENTS / LOCKS[platform.device]).write_text("\n".join(resolved) + "\n")


def check_platform(platform: Platform) -> Iterator[str]:
    """Yield the problems of a lock file on each Python of `platform`."""
    lock, glibc = LOCKS[platform.device], platform.oldest_glibc[1]
    if others := [line for line in read(lock) if not PIN.fullmatch(line)]:
        yield f"{lock} may contain only name==version, but it has {others[0]!r}."
        return
    for python in platform.pythons:
        where = f"{platform.machine} with glibc 2.{glibc} and Python {python}"
        try:
            unpinned = unpinned_packages(platform, glibc, python)
        except Unresolved as error:
            yield f"{lock} does not resolve on {where}:\n{error}"
            continue
        if unpinned:
            yield f"{lock} lacks {', '.join(unpinned)} on {where}. Run `make lock`."
        else:
            print(f"lock: {lock} resolves on {where}", flush=True)
    older = max(one for one in UV_GLIBCS if one < glibc)
    try:
        unpinned_packages(platform, older, platform.pythons[0])
    except Unresolved:
        return
    yield f"{lock} also resolves on {platform.machine} with glibc 2.{older}. Lower the limit in host/platforms.py."


def unpinned_packages(platform: Platform, glibc: int, python: str) -> list[str]:
    """Resolve a lock file's pins and inputs, and return the further packages that they need.

    The CPU lock is resolved with torch's standard build, because many indexes lack the CPU build for some Pythons.

    Raises:
        Unresolved: A pin has no wheel, or conflicts with another.
    """
    gpu_lock = read(LOCKS["cuda"])
    lock = with_standard_torch(read(LOCKS[platform.device]))
    wanted, overrides = map(with_standard_torch, inputs(platform.device))
    resolved = resolve([*wanted, *lock], overrides, gpu_lock, target_options(platform.machine, glibc, python))
    comes_with_torch = [pin for pin in gpu_lock if pin.startswith(("nvidia-", "cuda-"))]
    return sorted(set(resolved) - {*lock, *comes_with_torch})


def with_standard_torch(lines: list[str]) -> list[str]:
    """Replace the pin of torch with that of the GPU lock."""
    standard = next(pin for pin in read(LOCKS["cuda"]) if pin.startswith("torch=="))
    return [standard if line.startswith("torch==") else line for line in lines]


def inputs(device: str) -> tuple[list[str], list[str]]:
    """Return the requirements and the overrides from which a device's lock file is made."""
    return (read("cpu.in"), read("overrides.txt")) if device == "cpu" else (read("gpu.in"), [])


def read(name: str) -> list[str]:
    """Return the lines of a file in requirements/, without comments and empty lines."""
    return [line for line in (REQUIREMENTS / name).read_text().splitlines() if line and not line.startswith("#")]


def target_options(machine: str, glibc: int, python: str) -> list[str]:
    """Return uv's options for a system on which every package needs a wheel, except the known source packages."""
    options = ["--python-platform", f"{machine}-manylinux_2_{glibc}", "--python-version", python]
    options += ["--only-binary", ":all:"]
    for name in (*read("sdists.txt"), *LEFT_OUT):
        options += ["--no-binary", name]
    return options


def resolve(wanted: list[str], overrides: list[str], constraints: list[str], options: list[str]) -> list[str]:
    """Return the pins that uv resolves from these requirement lines. Raise Unresolved if it finds none."""
    uv = str(Path(sys.executable).with_name("uv"))
    command = [uv, "pip", "compile", "--quiet", "--no-annotate", "--no-header", "--index-strategy", "unsafe-best-match"]
    with tempfile.TemporaryDirectory() as folder:
        for name, lines in {"wanted": wanted, "overrides": overrides, "constraints": constraints}.items():
            Path(folder, name).write_text("\n".join(lines))
        files = ["wanted", "--override", "overrides", "--constraint", "constraints"]
        env = environment() | pips_indexes()
        done = subprocess.run(
            [*command, *files, *options], cwd=folder, env=env, capture_output=True, text=True, timeout=UV_SECONDS
        )
    if done.returncode:
        raise Unresolved(done.stderr.strip())
    return done.stdout.split()


if __name__ == "__main__":
    main()
