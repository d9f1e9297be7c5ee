"""Resolves and checks a run before it starts."""
