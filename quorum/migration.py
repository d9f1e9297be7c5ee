"""Turns the records that earlier releases stored into today's form. No other module knows an earlier format."""

from __future__ import annotations

RULES = 9
"""The version of the rules by which prompts are rendered, answers are read and evaluations are graded.

Raise it with every change that alters one of these results. It selects no code. A run stores it as `readers` in
run.json, and a resume under another version starts a new stretch of the run.
"""
