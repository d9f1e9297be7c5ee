"""Reads the tool calls that a model writes, runs them, and encodes their output as tokens."""
