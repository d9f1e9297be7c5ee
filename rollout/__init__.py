"""Rollout: samplers with an engine each, the pool that keeps them busy, and the weights that they receive."""

import quorum  # noqa: F401  # Needed if a program imports this folder as a top-level package.
