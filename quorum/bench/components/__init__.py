"""The modes of `quorum bench` that measure a fixed workload."""
