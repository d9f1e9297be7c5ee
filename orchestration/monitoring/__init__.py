"""Monitoring of a live run: metrics, alarms, the progress display, ground-truth scoring and experiment trackers."""
