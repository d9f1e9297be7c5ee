"""The files and the messages through which the audit process and the driver communicate."""

from __future__ import annotations

from quorum.types import Role

FILES = {Role.TRAIN: "labels.jsonl", Role.EVAL: "eval.jsonl"}
"""The names of the files under `audit/` that hold the ground-truth scores of training and of evaluation.

Each file has one row per training step or per evaluation.
"""
PROMPTS_FILE = "prompts.jsonl"
THRESHOLDS_FILE = "thresholds.jsonl"
ANSWERS_HASH = "answers_hash"
"""The field of a row in `FILES` that identifies the ground truth against which the row was scored."""
GRADING = "grading"
"""The field of such a row with the first attempt that has graded in the same way. It is omitted if that is 0."""
FINISH = b"finish\n"
WAKE = b"."
"""Makes the audit look for new steps immediately, because the driver is waiting for a score."""
