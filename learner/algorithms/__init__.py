"""Advantage estimators and policy losses. They are pure functions that know nothing of ranks or micro-batches."""

from quorum.learner.algorithms.advantages import ALGORITHMS, Algorithm
from quorum.learner.algorithms.losses import LOSSES, LossInputs, TokenLosses

__all__ = ["ALGORITHMS", "LOSSES", "Algorithm", "LossInputs", "TokenLosses"]
