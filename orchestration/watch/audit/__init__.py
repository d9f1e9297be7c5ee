"""The audit: scores a run's groups against ground truth in a separate process."""

from quorum.old_names import also

__getattr__ = also(f"{__name__}.audit")
