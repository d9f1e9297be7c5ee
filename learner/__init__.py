"""Learner: DeepSpeed ranks that turn voted groups into the next weights."""

import quorum  # noqa: F401  # Needed if a program imports this folder as a top-level package.
