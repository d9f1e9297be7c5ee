"""Reports on a run: report.html and a plain-text summary."""

from quorum.old_names import also

__getattr__ = also(f"{__name__}.report")
