"""The audit, a separate process that scores a run's completions against ground truth for monitoring."""
