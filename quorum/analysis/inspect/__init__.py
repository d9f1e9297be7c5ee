"""The web viewer of `quorum inspect`, which shows a run's groups and votes."""
