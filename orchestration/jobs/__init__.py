"""Submit runs as Ray jobs, then watch, stop and resume them by name. A job restarts its driver after a failure.

No database is needed, because Ray stores a run's name, directory and arguments as job metadata.
"""
