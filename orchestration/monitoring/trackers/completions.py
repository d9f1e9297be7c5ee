"""Reads a few completions of an evaluation, with their votes, for experiment trackers."""

from __future__ import annotations

from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from quorum.types import Role

from ...records.group_table import file_stem, row_groups
from ...records.jsonl import Row
from ...records.remote_groups import has_group_file

COMPLETIONS_PER_PROMPT = 4
TABLE_NAME = "completions"
_COLUMNS = ("prompt_text", "completions.text", "answers", "cluster", "sizes")


class VotedCompletion(NamedTuple):
    """One row of a tracker's table. It holds no ground truth."""

    step: int
    prompt: str
    completion: str
    answer: str
    """The extracted answer, or "" if there is none."""
    votes: int
    """The number of the prompt's completions with an equivalent answer, including this one."""
    is_majority: bool
    """Whether no other answer has more votes."""


def read_completions(run_path: Path, metrics: Row, num_prompts: int) -> list[VotedCompletion]:
    """Return completions for the first `num_prompts` prompts of the evaluation that has logged the row `metrics`."""
    step = metrics["step"]
    stem = file_stem(step, metrics.get("branch", 0), metrics.get("incarnation", 0), Role.EVAL)
    path = run_path / "groups" / f"{stem}.parquet"
    if not has_group_file(path):
        return []
    groups = chain.from_iterable(part.to_pylist() for part in row_groups(path, _COLUMNS))
    rows = []
    for group in islice(groups, num_prompts):
        sizes = group["sizes"]
        voted = zip(group["completions"], group["answers"], group["cluster"], strict=True)
        for completion, answer, cluster in islice(voted, COMPLETIONS_PER_PROMPT):
            votes = sizes[cluster] if cluster >= 0 else 0
            is_majority = votes > 0 and votes == max(sizes)
            rows.append(
                VotedCompletion(step, group["prompt_text"], completion["text"], answer or "", votes, is_majority)
            )
    return rows
