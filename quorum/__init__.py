"""Quorum trains language models on unlabeled prompts by majority vote: `from quorum import train, evaluate, vote`.

The stages are `data`, `rollout`, `voting` and `learner`. `orchestration` drives them, and `configs` describes a run.
All of them share `types`, `errors`, `host`, `text` and `utils`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .host.caches import move_unwritable_caches as _move_unwritable_caches
from .host.scratch import repair_temporary_directories as _repair_temporary_directories
from .telemetry import opt_out as _opt_out

if TYPE_CHECKING:
    from quorum.orchestration.config_loader import load_run_config as load_config
    from quorum.orchestration.monitoring.metrics import read_metrics
    from quorum.orchestration.records.group_table import read_groups
    from quorum.orchestration.records.jsonl import read_ledger
    from quorum.voting.api import vote

    from .api import train
    from .offline.evaluate_model import evaluate
    from .offline.review import review

__all__ = ["evaluate", "load_config", "read_groups", "read_ledger", "read_metrics", "review", "train", "vote"]
__version__ = "0.10.0"

_HOMES = {
    "evaluate": "offline.evaluate_model:evaluate",
    "load_config": "orchestration.config_loader:load_run_config",
    "read_groups": "orchestration.records.group_table:read_groups",
    "read_ledger": "orchestration.records.jsonl:read_ledger",
    "read_metrics": "orchestration.monitoring.metrics:read_metrics",
    "review": "offline.review:review",
    "train": "api:train",
    "vote": "voting.api:vote",
}
# These calls set environment variables that libraries read when they are imported, in the driver and in every worker.
_opt_out()
_repair_temporary_directories()
_move_unwritable_caches()


def __getattr__(name: str) -> Any:
    """Import an exported name on first use, so that `import quorum` stays fast."""
    if name in _HOMES:
        from importlib import import_module

        module, _, attribute = _HOMES[name].partition(":")
        return getattr(import_module(f"quorum.{module}"), attribute)
    raise AttributeError(f"module 'quorum' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
