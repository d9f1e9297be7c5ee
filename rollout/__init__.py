"""Rollout: the samplers (rollout workers), their inference engines and their side of weight transfers.

This package also contains the pool that distributes prompts to the samplers.
"""

import quorum  # noqa: F401  # Needed if a program imports this folder as a top-level package.
