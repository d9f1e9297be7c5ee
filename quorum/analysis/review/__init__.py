"""Compares a run's checkpoints with its base model, from a few judged answers (`quorum review`)."""
