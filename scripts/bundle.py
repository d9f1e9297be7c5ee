"""Pack Quorum and its pinned GPU dependencies for a machine without network access: `make bundle`.

The locked packages are installed into one folder, except those that the target already has or does not need. The folder
is compressed with xz and split into parts of at most 55 MiB. `install.sh` joins, verifies and unpacks them.
"""

from __future__ import annotations

import argparse
import hashlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from importlib.metadata import distributions
from pathlib import Path

from packaging.utils import canonicalize_name as normal

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))  # This script was run by its path.

from quorum.host.stack_install import environment, pips_indexes  # noqa: E402

SET = "torch2.14"
"""The name of the bundled set of packages, which holds vLLM 0.36, torch and the CUDA 13 libraries.

The target machine must already have Python 3.12 and an NVIDIA driver.
"""
LOCK, PRESENT, LEFT_OUT, SDISTS = (
    ROOT / "requirements" / name for name in ("gpu.lock", "bundle-present.txt", "bundle-left-out.txt", "sdists.txt")
)
"""The files that decide which packages are bundled and how they are installed.

`LOCK` pins all packages. `PRESENT` lists those that the target machine already has, and `LEFT_OUT` those that it does
not need. `SDISTS` lists those that have no wheel and are built from source.
"""
LEFT_OUT_FOLDERS = ("bin", "ray/dashboard/client", "ray/jars")
PART_BYTES = 55 << 20
PACK_SECONDS, UV_SECONDS, UNPACK_SECONDS = 5400, 3600, 900


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--out", type=Path, default=ROOT / "bundle" / SET, help=f"output folder (default: bundle/{SET})"
    )
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--list", action="store_true", help="list the packages in the bundle and exit")
    what.add_argument("--verify", action="store_true", help="check the lock file and any parts already built")
    options = parser.parse_args()
    if options.list:
        print("\n".join(carried_pins()))
    elif options.verify:
        is_built = options.out.exists()
        problems = lock_problems() + (part_problems(options.out) if is_built else [])
        found = "the lock and the parts are valid" if is_built else "the lock is valid; no parts have been built"
        print("\n".join(problems) or f"bundle: {found}")
        sys.exit(5 if problems else 0)
    else:
        build(options.out)


def names(path: Path) -> set[str]:
    """Read a file with one package name per line, and return the normalized names."""
    lines = path.read_text().splitlines()
    return {normal(line.strip()) for line in lines if line.strip() and not line.startswith("#")}


def carried_pins() -> list[str]:
    """Return the packages to include in the offline bundle, as `name==version`, in the lock file's order."""
    absent = names(PRESENT) | names(LEFT_OUT)
    return [pin for pin in LOCK.read_text().split() if normal(pin.partition("==")[0]) not in absent]


def build(out: Path) -> None:
    """Install the packages into a folder, compress it and split the archive into parts."""
    pins, site = carried_pins(), out / "work" / "site"
    shutil.rmtree(site, ignore_errors=True)
    print(f"bundle: {len(pins)} packages and Quorum for Python 3.12", flush=True)
    options = ("--target", str(site), "--no-deps", "--no-build-isolation", "--no-binary", "quorum-srt")
    done = uv("install", *options, *pins, str(ROOT))
    if done.returncode:
        raise SystemExit(f"bundle: {done.stderr.strip()[-1500:]}")
    for name in LEFT_OUT_FOLDERS:
        shutil.rmtree(site / name, ignore_errors=True)
    (site / ".lock").unlink()  # uv leaves this file behind.
    parts = pack(site, out)
    shutil.rmtree(site)
    shutil.copy(ROOT / "scripts" / "bundle_install.sh", out / "install.sh")
    print(f"bundle: {len(parts)} parts, {mib(sum(part.stat().st_size for part in parts))} in {out}")
    print(f"  Copy {out.name}/quorum-gpu.* and install.sh to the target, then run: bash install.sh")


def uv(command: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Run `uv pip COMMAND` for the target's Python and platform. Only packages without wheels are built from source."""
    program = Path(sys.executable).with_name("uv")
    target = ["--python-version", "3.12", "--python-platform", "x86_64-manylinux_2_35", "--only-binary", ":all:"]
    target += [word for name in sorted(names(SDISTS) | {"pycosat"}) for word in ("--no-binary", name)]
    full = [str(program), "pip", command, "--quiet", "--index-strategy", "unsafe-best-match", *target, *words]
    env = environment() | pips_indexes()
    return subprocess.run(full, capture_output=True, text=True, timeout=UV_SECONDS, env=env)


def pack(site: Path, out: Path, part_bytes: int = PART_BYTES) -> list[Path]:
    """Compress `site`, write the archive's parts and their hashes to `out`, and return the parts."""
    for old in out.glob("quorum-gpu.*"):
        old.unlink()
    begin = time.monotonic()
    size = sum(path.stat().st_size for path in site.rglob("*") if path.is_file())
    print(f"bundle: packing {mib(size)} with xz, which takes minutes", flush=True)
    archive = out / "work" / "quorum-gpu.tar.xz"
    archive.parent.mkdir(parents=True, exist_ok=True)
    tar = ["tar", "--sort=name", "--mtime=@0", "--owner=0", "--group=0", "--numeric-owner", "-C", str(site)]
    tar += ["-cf", "-", "."]
    with archive.open("wb") as sink, subprocess.Popen(tar, stdout=subprocess.PIPE) as producer:
        subprocess.run(["xz", "-6", "-T0"], stdin=producer.stdout, stdout=sink, timeout=PACK_SECONDS, check=True)
        if producer.wait(timeout=60):
            raise SystemExit("bundle: tar failed")
    command = ["split", f"--bytes={part_bytes}", "--numeric-suffixes=1", str(archive), str(out / "quorum-gpu.part")]
    subprocess.run(command, timeout=UNPACK_SECONDS, check=True)
    parts = sorted(out.glob("quorum-gpu.part*"))
    hashes = [f"{sha256(path)}  {path.name}" for path in parts]
    (out / "quorum-gpu.sha256").write_text("\n".join([*hashes, f"{sha256(archive)}  quorum-gpu.tar.xz"]) + "\n")
    archive.unlink()
    print(f"bundle: packed in {time.monotonic() - begin:.0f} s", flush=True)
    return parts


def sha256(path: Path) -> str:
    with path.open("rb") as source:
        return hashlib.file_digest(source, "sha256").hexdigest()


def mib(count: int) -> str:
    return f"{count / (1 << 20):.1f} MiB"


# ---- Verification. Each function returns a list of problems.


def lock_problems() -> list[str]:
    """Check the lock file for the target machine, and return a message for each problem.

    The pinned versions must be compatible with each other, and the package index must give a hash for each.
    """
    done = uv("compile", str(LOCK), "--no-annotate", "--no-header", "--generate-hashes", "--no-emit-index-url")
    if done.returncode:
        return [f"{LOCK.name} does not resolve for Python 3.12: {done.stderr.strip()[-1500:]}"]
    return resolved_problems(LOCK.read_text().split(), done.stdout)


def resolved_problems(pins: Iterable[str], resolved: str) -> list[str]:
    """Return a message for each problem in `resolved`, the output of `uv pip compile --generate-hashes`.

    The output must list exactly the package versions in `pins`, each with a hash.
    """
    blocks = [block for block in re.split(r"\n(?=\S)", resolved) if "==" in block]
    found, wanted = {block.split()[0] for block in blocks}, set(pins)
    problems = (
        [f"{LOCK.name} resolves to other pins: {sorted(found ^ wanted)}; run make lock"] if found != wanted else []
    )
    return problems + [f"the index gives no hash of {one.split()[0]}" for one in blocks if "sha256:" not in one]


def part_problems(out: Path, part_bytes: int = PART_BYTES) -> list[str]:
    """Check the offline bundle in `out`, and return a message for each problem.

    Each file of the split archive must fit in `part_bytes`, and the install script must unpack exactly the pinned
    packages.
    """
    parts = sorted(out.glob("quorum-gpu.part*"))
    if not parts:
        return [f"no parts in {out}; build the set first"]
    if large := [part.name for part in parts if part.stat().st_size > part_bytes]:
        return [f"{', '.join(large)} above {part_bytes >> 20} MiB"]
    with tempfile.TemporaryDirectory(dir=out) as scratch:
        command = ["bash", str(out / "install.sh"), "--check", scratch]
        done = subprocess.run(command, capture_output=True, text=True, timeout=UNPACK_SECONDS)
        found = {f"{normal(one.name)}=={one.version}" for one in distributions(path=[f"{scratch}/site"])}
    if done.returncode:
        return [f"install.sh --check: {(done.stderr or done.stdout).strip()}"]
    pins = {f"{normal(name)}=={version}" for name, _, version in (pin.partition("==") for pin in carried_pins())}
    wrong = [one for one in found ^ pins if not one.startswith("quorum-srt==")]
    return [f"{one} is {'not in the lock' if one in found else 'missing'}" for one in sorted(wrong)]


if __name__ == "__main__":
    main()
