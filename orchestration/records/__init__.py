"""Reads and writes the files in a run directory: stored completions, logs of training outcomes, and checkpoints."""
