"""The systems on which Quorum installs, and its messages for the others."""

import re
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from quorum.host.platforms import PYTHONS, platform_problem
from quorum.host.stack_install import pins
from tests.support.source_rules import ROOT


def problem_on(monkeypatch, device, machine="x86_64", python="3.12.3", libc=("glibc", "2.39"), system="linux"):
    with monkeypatch.context() as patch:
        patch.setattr("platform.machine", lambda: machine)
        patch.setattr("platform.python_version", lambda: python)
        patch.setattr("platform.python_version_tuple", lambda: tuple(python.split(".")))
        patch.setattr("platform.libc_ver", lambda: libc)
        patch.setattr("sys.platform", system)
        return platform_problem(device)


@pytest.mark.parametrize(
    ("device", "system"),
    [
        ("cpu", {"python": "3.11.2", "libc": ("glibc", "2.31")}),
        ("cpu", {"python": "3.13.5"}),
        ("cuda", {"python": "3.14.0"}),
        ("cuda", {"machine": "aarch64", "libc": ("glibc", "2.34")}),
    ],
)
def test_supported_system_has_no_problem(monkeypatch, device, system):
    assert problem_on(monkeypatch, device, **system) is None


@pytest.mark.parametrize(
    ("device", "system", "message"),
    [
        ("cpu", {"python": "3.10.12"}, "needs Python 3.11 to 3.14, but this is Python 3.10.12"),
        ("cuda", {"python": "3.15.0"}, "needs Python 3.11 to 3.14, but this is Python 3.15.0"),
        ("cuda", {"machine": "aarch64", "python": "3.11.2"}, "aarch64 needs Python 3.12 to 3.14"),
        ("cpu", {"machine": "aarch64"}, "`pip install . && quorum install cuda`"),
        ("cpu", {"machine": "arm64", "system": "darwin"}, "pip install '.[client]'"),
        ("cuda", {"libc": ("glibc", "2.28")}, "glibc 2.31 or newer on x86_64, but this system has glibc 2.28"),
        ("cuda", {"machine": "aarch64", "libc": ("glibc", "2.31")}, "glibc 2.34 or newer on aarch64"),
        ("cpu", {"libc": ("", "")}, "has another C library"),
    ],
)
def test_unsupported_system_is_named_with_what_it_needs(monkeypatch, device, system, message):
    assert message in problem_on(monkeypatch, device, **system)


def test_package_and_setup_script_accept_the_same_pythons():
    after_newest = f"3.{int(PYTHONS[-1].split('.')[1]) + 1}"
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["requires-python"] == f">={PYTHONS[0]},<{after_newest}"
    listed = re.search(r"PYTHONS=\((.*?)\)", (ROOT / "scripts/setup.sh").read_text())[1]
    assert tuple(listed.split()) == PYTHONS


@pytest.mark.parametrize("package", ["vllm", "ray", "peft", "deepspeed", "liger-kernel", "fla-core"])
def test_package_whose_internals_are_used_is_limited_to_the_locked_series(package):
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    ranges = [one.specifier for extra in extras.values() for one in map(Requirement, extra) if one.name == package]
    locked = Version(pins("cuda")[package])
    assert ranges
    for allowed in ranges:
        assert locked in allowed and Version(f"{locked.major}.{locked.minor + 1}") not in allowed
