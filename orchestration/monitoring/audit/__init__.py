"""The audit: scores a run's groups against ground truth in a separate process."""
