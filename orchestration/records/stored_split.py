"""Finds the split of a stored run: in its `split.json`, or else in its evaluations."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from quorum.configs.data_sections import HeldOutPrompts
from quorum.configs.load import follows_other_rules
from quorum.configs.schema import RunConfig
from quorum.data.sources.identity import resolved, source_identities
from quorum.errors import QuorumError
from quorum.types import Role

from .group_table import GroupFile, closed_files, read_file
from .split_record import held_out_parts, read_split_record, with_held_out, with_recorded_split


def with_stored_split(config: RunConfig, run_path: Path) -> RunConfig:
    """Return a configuration whose data is divided as in the run. Nothing is downloaded, and no prompt is rendered."""
    if record := read_split_record(run_path):
        return with_recorded_split(config, record)
    with suppress(QuorumError):  # A run can be read without its data.
        if may_split_differently(config, run_path):
            on_disk = [file for file in closed_files(run_path, Role.EVAL).values() if file.path.is_file()]
            return with_evaluated_split(config, on_disk)
    return config


def may_split_differently(config: RunConfig, run_path: Path) -> bool:
    """Return whether today's rules may hold out other prompts than the run did."""
    is_divided = any(held_out_parts(config, source) for source in config.data.train)
    return is_divided and follows_other_rules(run_path)


def with_evaluated_split(config: RunConfig, evaluations: Iterable[GroupFile]) -> RunConfig:
    """Return a configuration that holds out the prompts of these evaluations."""
    by_attempt = {file.incarnation: file for file in evaluations}  # An attempt always evaluates the same prompts.
    evaluated: set[str] = set()
    for file in by_attempt.values():
        evaluated.update(read_file(file.path, ["prompt_id"])["prompt_id"].to_pylist())
    names = source_identities(config.evaluation.data)
    held_out = []
    for source in config.data.train:
        prompts = HeldOutPrompts()
        if parts := held_out_parts(config, source):
            id_column = resolved(config.evaluation.data[parts[0]]).columns.id
            prompts = HeldOutPrompts(names[parts[0]], id_column, tuple(sorted(evaluated)), excludes_variants=True)
        held_out.append(prompts)
    return with_held_out(config, held_out)
