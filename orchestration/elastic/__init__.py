"""Scaling the number of samplers during a run."""
