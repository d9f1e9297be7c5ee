"""Estimates a run's memory and speed from its configuration and the model's config.json alone."""
