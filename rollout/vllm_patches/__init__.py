"""Replaces code of vLLM. The replacements hold only for the series that Quorum requires.

ARCHITECTURE.md lists them. An engine in safe mode keeps only those without which it would fail or compute wrongly.
"""
