"""Advantage estimators and policy losses, written as pure functions that do not depend on ranks or micro-batches."""

from .advantages import ALGORITHMS, Algorithm
from .losses import LOSSES, LossInputs, TokenLosses

__all__ = ["ALGORITHMS", "LOSSES", "Algorithm", "LossInputs", "TokenLosses"]
