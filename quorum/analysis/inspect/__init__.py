"""The web viewer of `quorum inspect`, which shows a run's prompts, completions and votes."""
