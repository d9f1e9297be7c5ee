"""Submit runs as Ray jobs, then watch, stop and resume them by name. A job restarts its driver after a failure."""
