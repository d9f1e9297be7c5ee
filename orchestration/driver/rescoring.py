"""Brings the scores and the checkpoint ranking of a resumed run up to date with its ground truth."""

from __future__ import annotations

from pathlib import Path

from quorum.configs.schema import RunConfig
from quorum.types import Role

from ..guard.selection import Candidates
from ..monitoring.audit.audit import AuditProcess
from ..monitoring.audit.protocol import FILES
from ..records.checkpoint import checkpoint_steps, replace_ranking
from ..records.group_table import closed_files
from ..records.jsonl import needs_reference


def update_scores(path: Path, config: RunConfig, held_out_hash: str) -> None:
    """Let the audit score the stored evaluations again if their answers have changed. Then rank the checkpoints."""
    if not config.report.audit or not any((path / "audit" / name).exists() for name in FILES.values()):
        return
    audit = AuditProcess.start(path, rescore=held_out_hash)
    num_evaluations = len(closed_files(path, Role.EVAL))
    audit.stop((num_evaluations + 1) * config.deadlines.vote_seconds)  # The run's own audit reports a failure.
    audit.show_warnings()
    if config.checkpoint.best_metric == "auto" or needs_reference(config.checkpoint.best_metric):
        rank_checkpoints(path, config)


def rank_checkpoints(path: Path, config: RunConfig) -> None:
    """Rank the checkpoints by their current scores. The ranking stays while no evaluation has such scores."""
    candidates = Candidates.of_run(path, config)
    if config.checkpoint.keep_best and candidates.evaluations:
        replace_ranking(path, config.checkpoint, {step: candidates.score(step) for step in checkpoint_steps(path)})
