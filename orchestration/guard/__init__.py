"""The collapse guard, which detects a collapsing policy from metrics that need no ground truth."""
