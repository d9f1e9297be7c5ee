"""Rollout: the samplers (rollout workers), their engines, the pool that schedules them, and weight receivers."""

import quorum  # noqa: F401  # Needed if a program imports this folder as a top-level package.
