"""Labels prompts by a model's majority vote. A run can train on the resulting table with `voting.labels=table`."""

from __future__ import annotations

import datetime
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from quorum.configs.schema import RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.orchestration.monitoring.audit.auditor import write_pass_rates
from quorum.orchestration.records.group_table import closed_files
from quorum.orchestration.records.log_client import RecoveredGroup
from quorum.orchestration.setup.sampling import train_sampling
from quorum.voting.balance import is_balanced
from quorum.voting.resolve import needs_scores, resolve

from .. import __version__
from ..errors import ConfigError
from ..types import GroupKey, Prompt, Role
from ..utils.progress import track
from ..utils.storage import replacing, storage_errors
from . import unfinished
from .evaluate_model import ModelSession, config_for, open_session

_LOG = logging.getLogger(__name__)
GROUPS_AT_ONCE = 512
"""Number of prompts that are generated, voted on and saved as one batch."""
GROWTH_BEFORE_REWRITE = 1.25
"""The table is written again when it has grown by this factor, which keeps the time of all writes linear."""
FILE_NAME = "labels.parquet"


@dataclass(frozen=True, slots=True)
class LabelResult:
    """Summary of a finished label table."""

    path: Path
    num_prompts: int
    num_labels: int
    agreement_mean: float
    """The fraction of a prompt's votes that went to its label, averaged over labeled prompts. 0 if there are none."""
    seed: int
    pass_rates: Path | None = None
    """Path of the table that records how many completions of each prompt were correct.

    It is None if the data has no ground truth or if `report.audit` is off.
    """


def label(
    model: str,
    data: str,
    *,
    num_completions: int,
    temperature: float,
    out: str | Path,
    preset: str = "eval",
    overrides: Sequence[str] = (),
    live: bool | None = None,
) -> LabelResult:
    """Generate n completions per prompt, vote on their answers and write the labels to `labels.parquet` in `out`.

    If the data has ground-truth answers and `report.audit` is on, `audit/pass_rates.parquet` is written afterwards. It
    records how many completions of each prompt were correct.

    Args:
        model: a Hugging Face model directory or Hub name.
        data: a dataset, as a JSONL or Parquet file, a `datasets` directory or a Hub name. Labels are matched to prompts
            by their questions.
        out: the directory to create for the completions and the label table. If it holds an unfinished call with the
            same arguments, its completions are reused.
        preset: the preset or YAML file that supplies the prompt suffix, length limits, voting and sampler settings.
        overrides: settings to override, each as `section.field=value`.
        live: whether to show the live display. With None, it is shown if the output is a terminal.

    Raises:
        ConfigError, DataError, ResourceError: a check failed before anything started.
        StageError: generation or voting failed. The table keeps the labels written so far.
        Interrupted: a stop signal arrived. The table keeps the labels written so far.
    """
    words = [f"rollout.completions_per_prompt={num_completions}", f"rollout.temperature={temperature}"]
    # Labeling always uses the model's own vote over all completions, whatever the preset uses for training.
    here = ["voting.labels=vote", "voting.train={}", "rollout.stop_decided=false", "rollout.adaptive=null"]
    config = config_for(model, data, out, preset, [*words, *overrides, *here])
    refuse_secrets(config.model_dump(mode="json", include={"voting": {"verifier"}}))  # A session would drop it.
    if needs_scores(config):
        raise ConfigError(
            f"voting.rule={config.voting.rule.name} needs scores from a learner (the policy's confidence in each "
            "completion), but `quorum label` does not start a learner. Choose another rule."
        )
    if is_balanced(config.voting):
        raise ConfigError(
            f"voting.rule={config.voting.rule.name} needs shuffled batches, but `quorum label` takes the prompts in "
            "file order. Set voting.rule=majority."
        )
    with open_session(config, live, can_continue=True) as session:
        path = session.path / FILE_NAME
        _LOG.info(f"To continue after an interruption, repeat this command with --out {session.path}")
        rows = _label_all(session, path)
    rated = write_pass_rates(path.parent, config) if config.report.audit else None
    with storage_errors(path.parent):
        (path.parent / unfinished.FILE_NAME).unlink()
    agreements = [row["agreement"] for row in rows if row["label"] is not None]
    return LabelResult(
        path=path,
        num_prompts=len(rows),
        num_labels=len(agreements),
        agreement_mean=sum(agreements) / len(agreements) if agreements else 0.0,
        seed=config.run.seed,
        pass_rates=None if rated is None else rated[0],
    )


def _label_all(session: ModelSession, path: Path) -> list[dict[str, Any]]:
    """Label every prompt, and return the rows. The table at `path` holds the labels so far, even after an error."""
    batches = [session.prompts[at : at + GROUPS_AT_ONCE] for at in range(0, len(session.prompts), GROUPS_AT_ONCE)]
    stored = session.log.recover(0, [Role.LABEL], 0)
    if stored:
        _LOG.info(f"Reusing the stored completions of {len(stored):,} prompts.")
    closed = closed_files(session.path, Role.LABEL)
    rows: list[dict[str, Any]] = []
    with storage_errors(path):
        num_written = pq.read_metadata(path).num_rows if path.exists() else 0
    try:
        for step, prompts in enumerate(track(batches, "batches", len)):
            start = step * GROUPS_AT_ONCE
            session.display.phase("label", f"{start}/{len(session.prompts)} prompts")
            rows += _label_batch(session, prompts, step, start, stored, is_closed=step in closed)
            if len(rows) >= GROWTH_BEFORE_REWRITE * num_written:
                write_labels(path, rows, _provenance(session.config))
                num_written = len(rows)
    finally:
        if len(rows) > num_written:
            write_labels(path, rows, _provenance(session.config))
    return rows


def _label_batch(
    session: ModelSession,
    prompts: Sequence[Prompt],
    step: int,
    first_id: int,
    stored: Mapping[GroupKey, RecoveredGroup | None],
    *,
    is_closed: bool,
) -> list[dict[str, Any]]:
    """Generate and save completions for `prompts`, vote on them, and return one row of the label table per prompt.

    `step` is the number of this batch, and `first_id` is the position of its first prompt in the data. A prompt gets no
    row if its generation fails repeatedly or the samplers reject it. The `stored` groups are not generated again.
    `is_closed` says that an earlier attempt has written the batch's Parquet file.
    """
    config = session.config
    rollout, sampling = session.rollout, train_sampling(config)
    requests = [
        rollout.request(GroupKey(0, Role.LABEL, first_id + place), prompt, sampling, version=0)
        for place, prompt in enumerate(prompts)
    ]
    groups, rows = rollout.run(requests, step, stored), []
    for group, resolution in zip(groups, resolve([one.collected_tally for one in groups], config.voting), strict=True):
        group.set_label(resolution)
        rows.append(
            {
                "prompt_id": group.prompt.prompt_id,
                "data_source": group.prompt.data_source,
                "prompt_text": group.prompt.text,
                "label": resolution.pseudo_label,
                "agreement": resolution.agreement,
                "margin": resolution.margin,
                "num_completions": len(group.collected_tally.answers),
                "num_distinct_answers": len(group.collected_tally.sizes),
                "question_hash": group.prompt.question_hash,
            }
        )
    has_new_groups = any(request.key not in stored for request in requests)
    if has_new_groups or not is_closed:
        session.log.close_step(step, 0, Role.LABEL, groups)
        session.log.flush()
    return rows


def _provenance(config: RunConfig) -> dict[str, str]:
    return {
        "model": config.model.path,
        "num_completions": str(config.rollout.completions_per_prompt),
        "temperature": str(config.rollout.temperature),
        "rule": config.voting.rule.model_dump_json(),
        "equivalence": config.voting.equivalence.model_dump_json(),
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "quorum": __version__,
    }


def write_labels(path: Path, rows: Sequence[dict[str, Any]], provenance: dict[str, str]) -> Path:
    """Atomically write a table of pseudo-labels, one row per prompt (see docs/reference/formats.md).

    `provenance` describes how the labels were made, and is stored as Parquet metadata.

    Raises:
        StorageError: the write failed.
    """
    metadata = {f"quorum.labels.{name}": value for name, value in provenance.items()}
    table = pa.Table.from_pylist(list(rows)).replace_schema_metadata(metadata)
    with replacing(path) as beside:
        pq.write_table(table, beside, compression="zstd")
    return path
