"""Advantage estimators and policy losses. They are pure functions that know nothing of ranks or micro-batches."""

from .advantages import ALGORITHMS, Algorithm
from .losses import LOSSES, LossInputs, TokenLosses

__all__ = ["ALGORITHMS", "LOSSES", "Algorithm", "LossInputs", "TokenLosses"]
