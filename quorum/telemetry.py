"""Stop Quorum's dependencies from sending usage reports and from querying cloud metadata addresses."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

OPT_OUTS = {
    "HF_HUB_DISABLE_TELEMETRY": "1",  # Also covers the report that TRL sends for each trainer.
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "RAY_USAGE_STATS_ENABLED": "0",
    "WANDB_ERROR_REPORTING": "false",
}
"""Environment variables that turn off each library's reports to its makers. Samplers turn off vLLM's reports."""
RAY_START_ENVIRONMENT = {"RAY_START_HOOK": "quorum.telemetry.disable_in_ray"}
"""Makes `ray start` call `disable_in_ray`. Users' cluster files contain this name, so it must keep working."""

_DASHBOARD_LAUNCHER = """\
import os, runpy, sys
del sys.argv[0]
sys.path[0:0] = [os.path.dirname(sys.argv[0])]
async def do_nothing(*args, **kwargs): pass
try:
    from ray.dashboard.modules.usage_stats.usage_stats_head import UsageStatsHead
    UsageStatsHead.run = do_nothing
except ImportError:
    pass
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""A program that runs Ray's dashboard script, given as its first argument, with an idle usage statistics module."""


def opt_out() -> None:
    """Set the variables in `OPT_OUTS` for this process and its children. Values set by the user take precedence."""
    for name, value in OPT_OUTS.items():
        os.environ.setdefault(name, value)


def disable_in_ray(*_: object) -> None:
    """Keep the Ray head nodes that this process starts from making requests for usage statistics.

    Every head node has a dashboard process, even with `include_dashboard=False`. With usage statistics off, that
    process still queries cloud metadata addresses. After `ray start`, it also reports that the statistics are off. Ray
    has no switch for either request, so this function makes Ray start the process through `_DASHBOARD_LAUNCHER`.

    Nothing changes if the user has set RAY_USAGE_STATS_ENABLED=1. A Ray version that lacks the private names used here
    starts unchanged. The arguments, which `ray start` passes to its hook, are ignored.
    """
    from ray._private import services

    start = getattr(services, "start_ray_process", None)
    if start is None or start.__module__ == __name__:
        return

    def start_process(command: list[str], *args: Any, **kwargs: Any) -> Any:
        is_wanted = os.environ.get("RAY_USAGE_STATS_ENABLED") == "1"
        return start(command if is_wanted else _through_launcher(command), *args, **kwargs)

    services.start_ray_process = start_process


def _through_launcher(command: list[str]) -> list[str]:
    """Insert `_DASHBOARD_LAUNCHER` into a command of the form `python dashboard.py ...`. Return others unchanged."""
    if len(command) < 2 or Path(command[1]).name != "dashboard.py":
        return command
    return [command[0], "-P", "-c", _DASHBOARD_LAUNCHER, *command[1:]]
