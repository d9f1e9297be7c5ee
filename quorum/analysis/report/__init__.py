"""Reports on a run: report.html and a plain-text summary."""
