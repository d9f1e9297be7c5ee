"""Monitoring of a live run: metrics, alarms, the progress display, the audit and experiment trackers."""
