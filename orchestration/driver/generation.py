"""Compatibility module: the names that earlier releases offered at this path. Quorum itself does not import it."""

from quorum.orchestration.driver.buffer import Buffer
from quorum.orchestration.driver.rollout_manager import RolloutManager as RolloutPhase

__all__ = ["Buffer", "RolloutPhase"]
