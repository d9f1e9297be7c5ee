"""A fake of the client for Ray's job server."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any


class FakeRay:
    """Records submissions and gives each one the state that the test has chosen."""

    def __init__(self) -> None:
        self.sent: list[dict[str, Any]] = []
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


def details(**known: Any) -> SimpleNamespace:
    """Build Ray's description of a job, with None for the fields that are not given."""
    names = ("metadata", "message", "error_type", "driver_exit_code", "start_time", "end_time", "driver_node_id")
    return SimpleNamespace(**dict.fromkeys((*names, "runtime_env")) | known)
