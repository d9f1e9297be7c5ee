"""A run's persistent records: its directory, stored rollout groups, group outcome log (ledger) and checkpoints."""
