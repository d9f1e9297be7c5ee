"""Loads and parses ground-truth answers, separately from the prompts."""
