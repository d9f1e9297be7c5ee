"""A test plug-in that kills a sampler or a learner rank with SIGKILL in a chosen phase of a weight transfer.

The environment variable `SABOTAGE` names a directory. A file WHO-PHASE in it kills the first matching process that
finds it. WHO is sampler, rank0 or rank1. PHASE is init (joining the transfer group), start, update (sending the
weights) or finish.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch.distributed as dist

from quorum.learner.rank import Rank
from quorum.learner.sync.export import Part
from quorum.learner.sync.transfer import Connection, GlooTrainer
from quorum.rollout.engines.vllm import VllmEngine
from tests.support.integration.saboteur import VARIABLE

_SAMPLER_PHASES = {"join": "init", "start": "start", "update": "update", "finish": "finish"}
"""Maps the first word of the engine's phase name to the PHASE in the file name."""


def hit(who: str, phase: str, seconds: float = 0.0, pid: int | None = None) -> None:
    """Kill this process, or `pid`, after `seconds` if the sabotage directory has a file for `who` and `phase`."""
    folder, name = Path(os.environ[VARIABLE]), f"{who}-{phase}"
    try:
        (folder / name).rename(folder / f"taken-{name}")
    except FileNotFoundError:
        return
    threading.Timer(seconds, os.kill, (pid or os.getpid(), signal.SIGKILL)).start()
    if not seconds:
        signal.pause()


def _before(owner: type, method: str, strike: Callable[[Any], None]) -> None:
    original = getattr(owner, method)

    def wrapped(self: Any, *args: Any, **kwargs: Any) -> Any:
        strike(self)
        return original(self, *args, **kwargs)

    setattr(owner, method, wrapped)


def _after(owner: type, method: str, strike: Callable[[Any], None]) -> None:
    original = getattr(owner, method)

    def wrapped(self: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(self, *args, **kwargs)
        strike(self)
        return result

    setattr(owner, method, wrapped)


def _patch_sampler() -> None:
    original = VllmEngine._phase

    async def phase(self: Any, name: str, call: Any, limit: float) -> Any:
        ours = _SAMPLER_PHASES.get(name.split()[0])
        if ours is not None:
            # This code runs in the engine's host. During the update, kill its parent, the sampler's actor, instead.
            is_update = ours == "update"
            hit("sampler", ours, 0.02 * is_update, os.getppid() if is_update and self._forks else None)
        return await original(self, name, call, limit)

    VllmEngine._phase = phase  # type: ignore[method-assign]


def _rank(self: Any) -> str:
    return f"rank{self.settings.rank}"


_before(Connection, "_connect", lambda connection: hit("rank0", "init") if not connection._rank else None)
# Rank 1 does not join the transfer group, so it is killed while rank 0 waits for the samplers to join.
_after(Rank, "describe_version", lambda rank: hit("rank1", "init", 0.05) if rank.settings.rank == 1 else None)
_before(Rank, "send", lambda rank: hit(_rank(rank), "start"))
_before(GlooTrainer, "_finish", lambda engine: hit("rank0", "update"))
_before(Part, "read", lambda part: hit("rank1", "update") if dist.get_rank() else None)
_after(Rank, "send", lambda rank: hit(_rank(rank), "finish"))
_patch_sampler()
