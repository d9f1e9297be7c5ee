"""A fake of the client for Ray's job server."""

from __future__ import annotations

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from zipfile import ZipFile


class FakeRay:
    """Records submissions and gives each one the state that the test has chosen."""

    def __init__(self) -> None:
        self.sent: list[dict[str, Any]] = []
        self.packed: list[set[str]] = []
        """The files of each submission's working directory and Python packages, as Ray's own code packs them."""
        self.jobs: dict[str, SimpleNamespace] = {}
        self.ends: list[tuple[str, str | None, int | None]] = []
        """The status, error type and exit code for each of the next submissions."""
        self.failures: list[tuple[str, Exception]] = []
        """Pairs of a method name and the error that its next call raises."""

    def fail(self, call: str) -> None:
        """Raise the next error that is queued for this call, if there is one."""
        for failure in [failure for failure in self.failures if failure[0] == call][:1]:
            self.failures.remove(failure)
            raise failure[1]

    def submit_job(self, **sent: Any) -> str:
        self.fail("submit_job")
        if sent["submission_id"] in self.jobs:
            raise RuntimeError("Request failed: Job with submission_id already exists.")
        self.sent.append(sent)
        self.packed.append(pack(sent["runtime_env"]))
        status, error, code = self.ends.pop(0) if self.ends else ("RUNNING", None, None)
        self.jobs[sent["submission_id"]] = details(
            submission_id=sent["submission_id"],
            metadata=sent["metadata"],
            status=SimpleNamespace(value=status),
            error_type=error,
            driver_exit_code=code,
            start_time=1000 * len(self.sent),
            driver_node_id="n1",
            runtime_env=sent["runtime_env"],
        )
        self.fail("answer")
        return str(sent["submission_id"])

    def list_jobs(self) -> list[SimpleNamespace]:
        stranger = details(submission_id="raysubmit_x", status=SimpleNamespace(value="RUNNING"))  # Not a Quorum run.
        return [*self.jobs.values(), stranger]

    def get_job_info(self, job_id: str) -> SimpleNamespace:
        self.fail("get_job_info")
        return self.jobs[job_id]

    def get_job_logs(self, job_id: str) -> str:
        return f"log of {job_id}\n"

    def end(self, job_id: str, status: str) -> None:
        self.jobs[job_id].status = SimpleNamespace(value=status)


def pack(runtime_env: dict[str, Any]) -> set[str]:
    """Return the files that Ray would upload, and replace the local folders with URIs as Ray does."""
    from ray._private.runtime_env.packaging import create_package

    names: set[str] = set()
    modules = runtime_env.get("py_modules", [])
    for folder in filter(os.path.isdir, [runtime_env.get("working_dir", ""), *modules]):
        with TemporaryDirectory() as scratch:
            package = Path(scratch, "package.zip")
            options = {"include_parent_dir": folder in modules, "excludes": runtime_env.get("excludes")}
            create_package(folder, package, include_gitignore=True, **options)
            with ZipFile(package) as archive:
                names.update(name for name in archive.namelist() if not name.endswith("/"))
    if "working_dir" in runtime_env:
        runtime_env["working_dir"] = "gcs://package.zip"
    return names


def details(**known: Any) -> SimpleNamespace:
    """Build Ray's description of a job, with None for the fields that are not given."""
    names = ("metadata", "message", "error_type", "driver_exit_code", "start_time", "end_time", "driver_node_id")
    return SimpleNamespace(**dict.fromkeys((*names, "runtime_env")) | known)
