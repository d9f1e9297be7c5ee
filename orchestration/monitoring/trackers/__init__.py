"""Experiment trackers, which receive a run's metrics after every step."""
