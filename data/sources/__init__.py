"""Reads the rows of data sets, and finds their prompts, IDs and other columns."""
