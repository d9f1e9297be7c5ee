"""Computes rewards from votes and reward functions, and chooses the completions to train on."""
