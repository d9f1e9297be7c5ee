"""Utilities for processes, files and the terminal, which all packages share."""
