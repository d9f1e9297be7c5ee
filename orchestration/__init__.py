"""Orchestration runs a training job: it starts the actors, drives the stages and records the results."""

import quorum  # noqa: F401  # Needed if a program imports this folder as a top-level package.
