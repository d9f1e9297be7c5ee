"""Detect whether this process belongs to a Ray job, such as one started by `ray job submit`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

from ..errors import ConfigError

JOB_CONFIG = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""Environment variable in which Ray's job server passes the job's runtime environment to the entry point."""
# Consecutive path components of the folder into which Ray unpacks an uploaded working directory.
_UPLOAD_FOLDERS = ("runtime_resources", "working_dir_files")


def is_ray_job() -> bool:
    """Return whether Ray's job server started this process or one of its ancestors."""
    return JOB_CONFIG in os.environ


def is_in_upload(path: Path) -> bool:
    """Return whether a path is inside Ray's temporary copy of an uploaded working directory."""
    return _UPLOAD_FOLDERS in pairwise(path.resolve().parts)


def refuse_run_dir_in_upload(run_dir: Path) -> None:
    """Raise ConfigError if the run directory is inside Ray's temporary copy of an uploaded working directory."""
    resolved = run_dir.resolve()
    if is_in_upload(resolved):
        raise ConfigError(
            f"run.dir resolves to {resolved}, inside Ray's temporary copy of the working directory. Other nodes cannot "
            "see that copy, and Ray deletes it after the job. Set run.dir to an absolute path that all nodes share, "
            f"such as run.dir=/shared/runs/{resolved.name}."
        )


@contextmanager
def without_job_config() -> Iterator[None]:
    """Hide the current Ray job's runtime environment inside the `with` block, so that a local Ray can start.

    Otherwise, `ray.init` would look for the job's uploaded packages in the new local instance, which does not have
    them.
    """
    hidden = os.environ.pop(JOB_CONFIG, None)
    try:
        yield
    finally:
        if hidden is not None:
            os.environ[JOB_CONFIG] = hidden
