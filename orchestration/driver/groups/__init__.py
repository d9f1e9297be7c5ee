"""Takes each group from its prompt to its vote."""
