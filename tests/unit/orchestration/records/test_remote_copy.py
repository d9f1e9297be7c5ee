"""Uploading and restoring a run. The store must hold a consistent state whenever an upload is interrupted."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from quorum.configs.data_sections import HeldOutPrompts
from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError, DataError, ResourceError
from quorum.orchestration.records import remote_copy as mirror_module
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.remote_copy import MAX_FAILED_UPLOADS, RemoteCopy
from quorum.orchestration.records.remote_fetch import check_copy_to, fetch_run
from quorum.orchestration.records.retired import retire
from quorum.orchestration.records.run_dir import RunDir, read_info
from quorum.orchestration.records.split_record import with_held_out, write_split_record
from quorum.orchestration.records.store import _PACKAGES, Store

URL = "goes://bucket/runs/a"


class FlakyStore(MemoryFileSystem):  # type: ignore[misc]
    """An in-memory store that starts failing after `changes_left` writes and deletions."""

    protocol = "goes"
    store: dict[str, Any] = {}
    pseudo_dirs = [""]
    changes_left = 10**9

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return super()._strip_protocol(path.removeprefix("goes://"))

    def _change(self) -> None:
        if not FlakyStore.changes_left:
            raise ConnectionError("the server is gone")
        FlakyStore.changes_left -= 1

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **kwargs: Any) -> None:
        self._change()
        super().pipe_file(path, value, mode=mode, **kwargs)

    def put_file(self, lpath: str, rpath: str, **kwargs: Any) -> None:
        self._change()
        super().put_file(lpath, rpath, **kwargs)

    def rm_file(self, path: str) -> None:
        self._change()
        super().rm_file(path)


fsspec.register_implementation("goes", FlakyStore, clobber=True)


@pytest.fixture(autouse=True)
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setitem(_PACKAGES, "goes", "fsspec")
    FlakyStore.store.clear()
    FlakyStore.pseudo_dirs[:] = [""]
    FlakyStore.changes_left = 10**9
    yield


def config(path: Path, copy_to: str = URL) -> RunConfig:
    sections = {"model": {"path": "m"}, "data": {"train": [{"path": "p"}]}}
    return RunConfig.model_validate({**sections, "run": {"dir": str(path), "copy_to": copy_to}})


def make_run(path: Path) -> Path:
    RunDir.create(config(path), "hash").close()
    return path


def do_step(run: Path, step: int, branch: int = 0) -> None:
    """Write a step in a real run's order: ledger, checkpoint and `latest`. Then delete older checkpoints."""
    with open(run / "ledger.jsonl", "a") as ledger:
        ledger.write(f"{step}\n")
    save(run, step, branch)
    for older in sorted(run.glob("checkpoints/step-*"))[:-1]:
        retire(run, [older])
        shutil.rmtree(older)


def save(run: Path, step: int, branch: int = 0) -> None:
    folder = run / "checkpoints" / f"step-{step:06d}"
    (folder / "learner").mkdir(parents=True)
    mark = f"{step}.{branch}"
    for name in ("state.json", "learner/rank0"):
        (folder / name).write_text(json.dumps({"mark": mark}))
    (folder / "learner/manifest.json").write_text(json.dumps({"files": {"rank0": mark}}))
    (folder / "manifest.json").write_text(json.dumps({"state.json": mark}))
    (run / "checkpoints" / "latest").write_text(folder.name + "\n")


def newest_in(run: Path) -> str:
    """Return the content of the newest checkpoint, asserting that all four of its files agree."""
    folder = run / "checkpoints" / (run / "checkpoints" / "latest").read_text().strip()
    [content] = {re.search(r"\d\.\d", file.read_text())[0] for file in folder.rglob("*") if file.is_file()}
    assert len([file for file in folder.rglob("*") if file.is_file()]) == 4
    return content


def copy_until_failure(mirror: RemoteCopy, changes: int) -> None:
    """Run a round in which the store fails after `changes` changes. Then make the store work again."""
    FlakyStore.changes_left = changes
    with suppress(ConnectionError):
        mirror.copy()
    FlakyStore.changes_left = 10**9


def test_restored_run_is_identical_and_is_not_uploaded_again(tmp_path: Path) -> None:
    run = make_run(tmp_path / "run")
    do_step(run, 1)
    (run / "model").mkdir()
    (run / "model" / "config.json").write_text("{}")
    write_split_record(run, with_held_out(config(run), [HeldOutPrompts("p", None, ("id",))]))
    RemoteCopy(run, Store(URL)).copy()
    back, words = fetch_run(URL, [f"run.dir={tmp_path / 'back'}"])
    assert words[0] == f"run.copy_to={URL}" and (back / "split.json").is_file()
    files = {file.relative_to(run) for file in run.rglob("*") if file.is_file()}
    assert {file.relative_to(back) for file in back.rglob("[!.]*") if file.is_file()} == files - {Path("lock")}
    assert all((back / file).read_bytes() == (run / file).read_bytes() for file in files - {Path("lock")})
    FlakyStore.changes_left = 0
    RemoteCopy(back, Store(URL)).copy()


@pytest.mark.parametrize("changes", range(16))
def test_interrupted_upload_leaves_a_complete_checkpoint_and_its_steps(tmp_path: Path, changes: int) -> None:
    run = make_run(tmp_path / "run")
    do_step(run, 1)
    mirror = RemoteCopy(run, Store(URL))
    mirror.copy()
    do_step(run, 2)
    do_step(run, 3)
    copy_until_failure(mirror, changes)
    back, _ = fetch_run(URL, [f"run.dir={tmp_path / 'back'}"])
    newest = newest_in(back)
    assert newest in ("1.0", "3.0")
    assert (back / "ledger.jsonl").read_text().splitlines()[: int(newest[0])] == ["1", "2", "3"][: int(newest[0])]
    mirror.copy()
    assert newest_in(fetch_run(URL, [f"run.dir={tmp_path / 'later'}"])[0]) == "3.0"
    assert not [name for name in Store(URL).sizes() if "step-000001" in name], "deletions are copied too"


@pytest.mark.parametrize("changes", range(16))
def test_checkpoint_rewritten_after_a_rollback_is_not_mixed_with_the_old_one(tmp_path: Path, changes: int) -> None:
    run = make_run(tmp_path / "run")
    save(run, 1)
    save(run, 2)
    mirror = RemoteCopy(run, Store(URL))
    mirror.copy()
    shutil.rmtree(run / "checkpoints" / "step-000002")
    save(run, 2, branch=1)
    copy_until_failure(mirror, changes)
    assert newest_in(fetch_run(URL, [f"run.dir={tmp_path / 'back'}"])[0]) in ("1.0", "2.0", "2.1")
    mirror.copy()
    assert newest_in(fetch_run(URL, [f"run.dir={tmp_path / 'later'}"])[0]) == "2.1"


def export_model(run: Path) -> None:
    (run / "model").mkdir()
    for name in ("config.json", "model.safetensors"):
        (run / "model" / name).write_text("model")


@pytest.mark.parametrize("is_exported_midway", [False, True])
def test_model_is_uploaded_before_the_rest_of_the_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_exported_midway: bool
) -> None:
    run, sent, put_file = make_run(tmp_path / "run"), [], FlakyStore.put_file
    do_step(run, 1)
    if not is_exported_midway:
        export_model(run)

    def record(self: FlakyStore, source: str, target: str, **options: Any) -> None:
        sent.append(target.partition("/runs/a/")[2].partition("/")[0])
        put_file(self, source, target, **options)
        if sent[-1] == "checkpoints" and not (run / "model").exists():
            export_model(run)

    monkeypatch.setattr(FlakyStore, "put_file", record)
    monkeypatch.setattr(mirror_module, "LOOK_SECONDS", -1.0)
    RemoteCopy(run, Store(URL)).copy()
    if is_exported_midway:
        assert sent[-5:] == ["checkpoints", "model", "model", *["checkpoints"] * 2]
    else:
        assert sent[:3] == ["run.json", "model", "model"]
    assert newest_in(fetch_run(URL, [f"run.dir={tmp_path / 'back'}"])[0]) == "1.0"


@pytest.mark.parametrize("changes", range(5))
def test_copy_reports_a_finished_run_only_once_it_has_the_model(tmp_path: Path, changes: int) -> None:
    run_dir = RunDir.create(config(tmp_path / "run"), "hash")
    mirror = RemoteCopy(run_dir.path, Store(URL))
    mirror.copy()
    with run_dir.recording_end():
        export_model(run_dir.path)
    copy_until_failure(mirror, changes)
    back, _ = fetch_run(URL, [f"run.dir={tmp_path / 'back'}"])
    assert read_info(back).state == "running" or (back / "model" / "config.json").exists()


def test_file_that_keeps_failing_midway_stops_counting_as_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def break_off(self: FlakyStore, source: str, target: str, callback: Any) -> None:
        callback.relative_update(7)
        raise ConnectionError("reset")

    monkeypatch.setattr(FlakyStore, "put_file", break_off)
    progress: list[int] = []
    mirror = RemoteCopy(make_run(tmp_path / "run"), Store(URL), progress.append)
    for _ in range(MAX_FAILED_UPLOADS + 2):
        with pytest.raises(ConnectionError):
            mirror.copy()
    assert progress == [7] * MAX_FAILED_UPLOADS
    mirror.forget_failures()
    with pytest.raises(ConnectionError):
        mirror.copy()
    assert len(progress) == MAX_FAILED_UPLOADS + 1


def test_file_store_reports_progress_within_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorum.orchestration.records.store._CHUNK_BYTES", 4)
    (tmp_path / "big").write_bytes(b"0123456789")
    progress: list[int] = []
    Store(f"file://{tmp_path}/store").put(tmp_path / "big", "deep/big", progress.append)
    assert progress == [4, 4, 2] and (tmp_path / "store/deep/big").read_bytes() == b"0123456789"


def test_file_store_keeps_no_folder_of_a_deleted_checkpoint(tmp_path: Path) -> None:
    run = make_run(tmp_path / "run")
    mirror = RemoteCopy(run, Store(f"file://{tmp_path / 'copy'}"))
    for step in (1, 2):
        do_step(run, step)
        mirror.copy()
    assert checkpoint_steps(tmp_path / "copy") == [2]


def test_url_with_another_run_or_other_files_is_refused(tmp_path: Path) -> None:
    check_copy_to(config(tmp_path / "new"), new_run=True)
    run = make_run(tmp_path / "run")
    RemoteCopy(run, Store(URL)).copy()
    check_copy_to(config(run), new_run=False)
    with pytest.raises(ConfigError, match=rf"holds run {read_info(run).run_id}\. Continue it with .*--resume {URL}"):
        check_copy_to(config(tmp_path / "new"), new_run=True)
    with pytest.raises(ConfigError, match="holds run"):
        check_copy_to(config(make_run(tmp_path / "other")), new_run=False)
    with pytest.raises(ConfigError, match="other files"):
        check_copy_to(config(tmp_path / "new", "goes://bucket/runs"), new_run=True)


def test_local_run_older_than_its_copy_is_refused(tmp_path: Path) -> None:
    run = make_run(tmp_path / "run")
    RemoteCopy(run, Store(URL)).copy()
    assert fetch_run(URL, [f"run.dir={run}"])[0] == run, "an existing directory is kept"
    back, _ = fetch_run(URL, [f"run.dir={tmp_path / 'back'}"])
    RunDir.resume(back, config(back)).close()
    RemoteCopy(back, Store(URL)).copy()
    with pytest.raises(ConfigError, match="continued in another directory"):
        check_copy_to(config(run), new_run=False)


def test_failed_fetch_leaves_no_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(DataError, match=f"no run at {URL}"):
        fetch_run(URL, [])
    with pytest.raises(ConfigError, match="password"):
        fetch_run("s3://me:secret@bucket/a", [])
    Store(URL).put(json.dumps({"run_id": "x", "incarnation": 0}).encode(), "run.json")
    Store(URL).put(b"step-000009\n", "checkpoints/latest")
    with pytest.raises(DataError, match="incomplete checkpoint"):
        fetch_run(URL, [])
    assert not list(tmp_path.glob("runs/*"))
    monkeypatch.setattr(FlakyStore, "cat_file", lambda self, path, **_: self._change())
    FlakyStore.changes_left = 0
    with pytest.raises(ResourceError, match="ConnectionError"):
        fetch_run(URL, [])


@pytest.mark.parametrize(
    "url, why", [("s3:/bucket/a", "Use a URL like s3://"), ("s3://", "Use a URL"), ("nosuch://b/a", "nosuch")]
)
def test_invalid_store_url_is_refused(url: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        Store(url)


def test_a_missing_package_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "s3fs", None)
    with pytest.raises(ConfigError, match="s3fs"):
        Store("s3://bucket/a")
