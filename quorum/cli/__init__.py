"""The `quorum` command and its subcommands."""
