"""Tests of a long TMPDIR and a read-only or missing home, which importing Quorum works around."""

import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from quorum.host import caches, scratch
from quorum.orchestration.cluster import diagnostics, local_token
from tests.support.read_only import make_read_only

RAY_SOCKET = "ray/session_2027-01-04_03-52-53_123456_4194304/sockets/plasma_store"


@pytest.fixture
def short(tmp_path, monkeypatch):  # pytest must choose its own folder before the temporary directory changes.
    """Return a short folder that stands in for /tmp. The environment is a copy without the variables under test."""
    changed = {*caches.CACHES, "HF_HOME", "HUGGINGFACE_HUB_CACHE", "TMPDIR", "RAY_TMPDIR"}
    kept = {name: value for name, value in os.environ.items() if name not in changed and "RAY_AUTH" not in name}
    monkeypatch.setattr(os, "environ", kept)
    if constants := sys.modules.get("huggingface_hub.constants"):
        monkeypatch.setattr(constants, "HF_HUB_CACHE", constants.HF_HUB_CACHE)
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="") as folder:
        monkeypatch.setattr(tempfile, "tempdir", folder)
        for module in (scratch, caches, local_token):
            monkeypatch.setattr(module, "SHORT_FOLDERS", (folder,))
        yield Path(folder)


@pytest.fixture
def home(short, tmp_path):
    os.environ["HOME"] = str(tmp_path / "home")
    (tmp_path / "home").mkdir()
    return tmp_path / "home"


@pytest.fixture
def long_folder(short, tmp_path):
    folder = tmp_path / ("slurm-job-5678901" * 4)
    folder.mkdir()
    os.environ["TMPDIR"] = tempfile.tempdir = str(folder)
    return folder


def test_long_tmpdir_holds_rays_socket_and_keeps_the_files(long_folder):
    scratch.repair_temporary_directories()
    path = Path(os.environ["TMPDIR"], RAY_SOCKET)
    path.parent.mkdir(parents=True)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
    assert (long_folder / RAY_SOCKET).is_socket()
    assert tempfile.gettempdir() == os.environ["TMPDIR"]
    assert diagnostics.check_temporary_directory().status == "ok"


def test_the_length_limit_is_exactly_what_rays_socket_leaves():
    assert scratch.MAX_TEMPORARY_BYTES + len(f"/{RAY_SOCKET}") == 107


def test_links_of_ended_jobs_are_removed(long_folder, tmp_path):
    scratch.repair_temporary_directories()
    ended = Path(os.environ["TMPDIR"])
    long_folder.rmdir()
    os.environ["TMPDIR"] = str(tmp_path)
    scratch.repair_temporary_directories()
    assert list(ended.parent.iterdir()) == [Path(os.environ["TMPDIR"])]


def test_missing_tmpdir_is_replaced_with_pythons_choice(short):
    os.environ["TMPDIR"] = "/dev/null/none"
    scratch.repair_temporary_directories()
    assert os.environ["TMPDIR"] == str(short)


def test_doctor_fails_if_a_long_tmpdir_cannot_be_shortened(long_folder, monkeypatch):
    monkeypatch.setattr(scratch, "SHORT_FOLDERS", ("/proc",))
    scratch.repair_temporary_directories()
    assert diagnostics.check_temporary_directory() in diagnostics.blocking_problems("cpu")


def test_private_folder_skips_a_planted_link(tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    (first / f"quorum-{os.getuid()}").symlink_to(tmp_path)
    folder = scratch.private_folder([str(first), str(second)])
    assert folder.parent == second
    assert folder.stat().st_mode & 0o777 == 0o700


def test_usual_machine_keeps_its_environment(home, short):
    before = dict(os.environ)
    scratch.repair_temporary_directories()
    caches.move_unwritable_caches()
    with local_token.private_token():
        assert os.environ == before
    assert not list(short.iterdir())


def test_read_only_home_gets_spare_caches_and_keeps_its_models(home, short, monkeypatch):
    cached = home / ".cache/huggingface/hub/models--acme--adder"
    cached.mkdir(parents=True)
    make_read_only(home, monkeypatch)
    assert diagnostics.check_home() in diagnostics.blocking_problems("cpu")
    caches.move_unwritable_caches()
    assert all(folder.is_relative_to(short) for folder in caches.cache_folders().values())
    assert Path(os.environ["HF_HUB_CACHE"], cached.name).resolve() == cached
    assert os.environ["HF_HOME"] == str(cached.parents[1]), "The Hub token must still be found."
    assert os.environ["HOME"] == str(home)
    assert diagnostics.check_home().status == "ok"


def test_writable_cache_of_the_user_is_kept(home, tmp_path, monkeypatch):
    os.environ["HF_HOME"] = str(tmp_path / "mine")
    make_read_only(home, monkeypatch)
    caches.move_unwritable_caches()
    assert caches.cache_folders()["HF_HUB_CACHE"] == tmp_path / "mine/hub"


def test_read_only_home_gets_one_private_ray_token(home, monkeypatch):
    make_read_only(home, monkeypatch)
    tokens = []
    for _ in range(2):
        with local_token.private_token():
            file = Path(os.environ.pop(local_token.TOKEN_PATH))
        assert file.stat().st_mode & 0o777 == 0o600
        tokens.append(file.read_text())
    assert tokens[0] == tokens[1] and len(tokens[0]) == 64
    assert "RAY_AUTH_MODE" not in os.environ


def test_client_finds_the_spare_token_but_creates_none(home, monkeypatch):
    make_read_only(home, monkeypatch)
    local_token.use_spare_token()
    assert local_token.TOKEN_PATH not in os.environ
    with local_token.private_token():
        drivers = os.environ.pop(local_token.TOKEN_PATH)
    local_token.use_spare_token()
    assert os.environ[local_token.TOKEN_PATH] == drivers


def test_token_in_a_read_only_home_is_kept(home, monkeypatch):
    (home / ".ray").mkdir()
    (home / ".ray/auth_token").write_text("secret")
    make_read_only(home, monkeypatch)
    assert local_token.spare_token() is None


def test_importing_quorum_repairs_a_missing_home_and_a_long_tmpdir(long_folder):
    code = "import json, os, quorum; print(json.dumps(dict(os.environ)))"
    environment = os.environ | {"HOME": "/dev/null/home"}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, timeout=60, check=True)
    found = json.loads(done.stdout)
    assert len(found["TMPDIR"]) <= scratch.MAX_TEMPORARY_BYTES
    assert Path(found["HOME"]).resolve().is_relative_to(long_folder)
    Path(found["TMPDIR"]).unlink()


def test_doctor_is_not_ready_inside_a_read_only_home(home, monkeypatch):
    monkeypatch.chdir(home)
    make_read_only(home, monkeypatch)
    caches.move_unwritable_caches()
    assert "run directory" in [check.name for check in diagnostics.missing(diagnostics.check_machine())]
    assert "run directory" not in [check.name for check in diagnostics.blocking_problems("cpu")]
