"""Replays a run's voting and training from a checkpoint and its stored completions, without starting samplers.

With unchanged settings on deterministic hardware, a replay must reproduce the votes, update metrics and weights bit for
bit. With changed settings, it shows what the learner would have learned from the same completions.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pyarrow as pa

from quorum.configs.aliases import canonical_name
from quorum.configs.choices import describe_choices, with_choices
from quorum.configs.identity import bit_differences, identity_differences, is_under
from quorum.configs.load import follows_other_rules
from quorum.configs.schema import RunConfig, VotingSection
from quorum.data.model_files import check_model_dir
from quorum.data.sources.declarations import DeclarationReader
from quorum.data.sources.identity import extractors_by_prompt
from quorum.data.sources.voting_columns import columns_by_prompt
from quorum.learner.rank_group import LearnerRanks
from quorum.orchestration.cluster.actors import reserve_learner_only
from quorum.orchestration.cluster.stored_address import with_reachable_cluster
from quorum.orchestration.config_loader import registries
from quorum.orchestration.driver.groups.votes import kept_states, label_history, prompt_histories
from quorum.orchestration.driver.reporting.step_metrics import learn_metrics
from quorum.orchestration.driver.settings import reduced_micro_batch
from quorum.orchestration.records.checkpoint import checkpoint_of_step, checkpoint_steps, read_labels
from quorum.orchestration.records.group_table import (
    VOTE_FIELDS,
    closed_files,
    groups_of,
    keys_of,
    read_file,
    tally_at,
    to_batch,
)
from quorum.orchestration.records.guard_record import GuardRecord
from quorum.orchestration.records.jsonl import LedgerRow, read_ledger
from quorum.orchestration.records.route_files import RouteFiles
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_reader import METRICS_FILE, RunReader
from quorum.orchestration.records.stretches import Stretch, values_before, with_values
from quorum.orchestration.setup.checks.balance_checks import check_balance
from quorum.orchestration.setup.inputs import load_base_agreements
from quorum.orchestration.setup.resume.stretch_text import stretches_in_force
from quorum.voting.api import READING, VotedGroup, Voting
from quorum.voting.resolve import PromptPast, StepContext, needs_scores
from quorum.voting.rewards.rewards import summarize_scores

from ..errors import ConfigError, DataError
from ..migration import was_stored
from ..types import EndState, GroupScores, RolloutGroup, Tally, TrainingBatch, UpdateStats
from ..utils.progress import track
from ..utils.terminal import counted
from .revote import make_step_record

# ---- Voting again on a stored step's groups and comparing the results. No ground truth is read.

_LABEL = ("label_cluster", "pseudo_label", "provenance")
_SCORES = ("entropies", "self_certainties", "similarities", "terms", "weights", "agreement", "margin")
_REWARD = ("rewards", "train_mask", "kl_mask", "is_paid", "num_unjudged", "weight", "penalty")
_ANSWERS = tuple(name for name, _ in VOTE_FIELDS if name not in (*_SCORES, *_LABEL, *_REWARD, "end_state"))
# The stored columns that are compared for each part of a vote. Rounding can change scores without changing answers.
_PARTS = {"answers": _ANSWERS, "scores": _SCORES, "labels": _LABEL, "rewards": _REWARD, "end states": ("end_state",)}


@dataclass(frozen=True, slots=True)
class StoredStep:
    """The completions and votes of one finished training step, loaded from disk.

    The fields have one entry per prompt, in the order in which the run voted on the prompts.
    """

    step: int
    branch: int
    groups: tuple[RolloutGroup, ...]
    """Each prompt's completions, with their original tokens and log-probabilities."""
    tallies: tuple[Tally, ...]
    """Each prompt's extracted answers and vote counts, as the original run computed them."""
    rows: pa.Table
    """The rows of the step's Parquet file, one per prompt."""


@dataclass(frozen=True, slots=True)
class VoteComparison:
    """The differences between a step's replayed vote and its stored vote."""

    num_groups: int
    num_kept: int
    """Number of prompts whose completions the replayed vote keeps for training."""
    differing: Mapping[str, int]
    """Counts the prompts on which the replay differs from the run, for example {"labels": 2, "rewards": 2, ...}.

    The keys are "tokens", "answers", "scores" (such as self-certainty or agreement), "labels", "rewards" and "end
    states" (trained on or dropped). Tokens are checked against the hash that the run logged.
    """

    @property
    def is_equal(self) -> bool:
        return not any(self.differing.values())


def read_step(run_path: Path, step: int) -> StoredStep:
    """Load a step's completions and votes. Raises DataError if the step did not finish or its file is unreadable."""
    files = closed_files(run_path)
    if step not in files:
        raise DataError(
            f"Run {run_path} has no stored groups for step {step + 1}. Choose a step that the run has completed."
        )
    rows = read_file(files[step].path)
    rows = rows.filter(rows["answers"].is_valid())
    tallies = tuple(tally for i in range(len(rows)) if (tally := tally_at(rows, i)) is not None)
    return StoredStep(step, files[step].branch, tuple(groups_of(rows)), tallies, rows)


def vote_on(
    stored: StoredStep,
    voting: Voting,
    extractors: Mapping[str, str],
    scores: Sequence[GroupScores] = (),
    pasts: Sequence[PromptPast] = (),
    *,
    keeps_answers: bool = False,
) -> list[VotedGroup]:
    """Repeat answer extraction, clustering, label selection and reward computation for a stored step.

    If the labels came from a source outside the group, such as a teacher model, the stored answers and vote counts are
    reused. Only label selection and reward computation are then repeated. The stored values of reward functions
    and of the verifier are always reused, because those functions need not be deterministic.

    Args:
        extractors: the extractor name by prompt ID, for datasets that specify one.
        scores: the policy's confidence in each group's completions, such as entropy, if the vote rule needs it.
        pasts: the voting history of each group's prompt, if the vote needs it.
        keeps_answers: whether to reuse the stored answers and vote counts in any case.
    """
    groups, tallies = list(stored.groups), list(stored.tallies)
    if voting.section.uses_own_vote and not keeps_answers:
        tallies = voting.tally(groups, extractors=[extractors.get(group.prompt_id) for group in groups])
        tallies = [replace(new, terms=old.terms) for new, old in zip(tallies, stored.tallies, strict=True)]
    if scores:
        groups = [replace(group, scores=score) for group, score in zip(groups, scores, strict=True)]
        tallies = [
            replace(tally, entropies=score.entropies, self_certainties=score.self_certainties)
            for tally, score in zip(tallies, scores, strict=True)
        ]
    short = {index for index, weight in enumerate(stored.rows["loss_weight"].to_pylist()) if weight == 0}
    rounds = stored.rows["round"].fill_null(0).to_pylist()
    return voting.decide(groups, tallies, context=StepContext(stored.step, pasts, short, rounds))


def batch_of(stored: StoredStep, votes: Sequence[VotedGroup]) -> TrainingBatch:
    """Build the learner's training batch from the groups that the replayed vote keeps."""
    weights = stored.rows["loss_weight"].fill_null(1.0).to_pylist()
    scored = [(vote.scored, weight) for vote, weight in zip(votes, weights, strict=True) if vote.scored is not None]
    return TrainingBatch(
        step=stored.step,
        branch=stored.branch,
        groups=tuple(one.group for one, _ in scored),
        receipts=tuple(replace(summarize_scores(one), loss_weight=weight) for one, weight in scored),
    )


def compare_votes(
    stored: StoredStep,
    votes: Sequence[VotedGroup],
    ledger: Mapping[tuple[int, int], LedgerRow],
    kept: Sequence[EndState],
) -> VoteComparison:
    """Count the prompts whose replayed answers, label or rewards differ from those that the run stored.

    The prompts' tokens and outcomes (trained on or dropped) are compared as well.

    Args:
        votes: the replayed vote on each prompt.
        ledger: the run's log entry for each prompt, keyed by (number of rollbacks, group ID). An entry holds the
            hash of the generated tokens. A prompt without an entry counts as having different tokens.
        kept: the outcome of each prompt that passed the replayed vote's filters, in order.
    """
    ends = iter(kept)
    records = [
        make_step_record(group, vote, None if vote.end_state else next(ends))
        for group, vote in zip(stored.groups, votes, strict=True)
    ]
    again = pa.Table.from_batches([to_batch(stored.step, 0, stored.groups, records)])
    differing = {
        "tokens": sum(
            (row := ledger.get((group.branch, group.group_id))) is None or row.tokens_hash != group.content_hash()
            for group in stored.groups
        )
    }
    for part, columns in _PARTS.items():
        known = [name for name in columns if was_stored(stored.rows, name)]
        before, after = (table.select(known).to_pylist() for table in (stored.rows, again))
        differing[part] = sum(one != other for one, other in zip(before, after, strict=True))
    num_kept = sum(vote.scored is not None for vote in votes)
    return VoteComparison(len(stored.groups), num_kept, differing)


# ---- The replay

SETTABLE = ("learner", "voting", "model", "cluster", "deadlines", "rollout.temperature", "run.plugins")
"""The settings that a replay may override. Other settings have no effect, because a replay generates nothing."""


_TIMES = ("_seconds", "_per_second")
"""Name suffixes of timing metrics, which are excluded from the comparison."""


@dataclass(frozen=True, slots=True)
class StepReplay:
    """The result of replaying one step, with the original metrics for comparison."""

    step: int
    votes: VoteComparison
    stats: UpdateStats
    before: Mapping[str, float]
    """The learner metrics that the original run logged for this step. Empty if it logged none."""
    after: Mapping[str, float]
    """The learner metrics of the replayed step."""

    @property
    def differing(self) -> list[str]:
        """Names of the metrics whose original and replayed values both exist and differ."""
        return [name for name, value in self.before.items() if name in self.after and self.after[name] != value]

    @property
    def is_equal(self) -> bool:
        return self.votes.is_equal and not self.differing


@dataclass(frozen=True, slots=True)
class Replay:
    """The result of replaying a range of steps."""

    span: Span
    changed: tuple[str, ...]
    """Names of the overridden settings that can change the results, even if only by rounding."""
    steps: tuple[StepReplay, ...]
    weights_hash: str
    """Hash of all model weights after the last replayed step."""
    num_tensors: int
    differing_tensors: tuple[str, ...] | None
    """Names of the tensors that differ from the run's checkpoint after the last replayed step.

    The value is None if the weights were not compared.
    """
    seconds: float

    @property
    def is_equal(self) -> bool:
        """Whether all compared votes, metrics and weights match the original run."""
        return all(step.is_equal for step in self.steps) and not self.differing_tensors


def replay(
    path: Path,
    config: RunConfig,
    changed: Sequence[str],
    span: Span,
    *,
    say: Callable[[str], None] = lambda text: None,
) -> Replay:
    """Repeat voting and training for the steps in `span` and compare the results. The run is not modified.

    `changed` names the overridden settings that can affect the results. If there are any, the weights are not compared.

    Args:
        config: the run's configuration with the user's overrides applied.

    Raises:
        DataError, ResourceError: a check failed before anything started.
        LearnerError, VotingError: training or voting failed.
    """
    began = time.monotonic()
    check_model_dir(config.model)
    check_steps(path, span)
    if config.learner.replay_routing:
        check_routes(path, span)
    if not config.voting.uses_own_vote:
        name = config.voting.labels.name
        say(
            f"The labels came from external votes (voting.labels={name}). Label selection and rewards are recomputed "
            "from the stored tallies, but answers are not extracted or compared again."
        )
    reads_anew = any(is_under(name, tuple(f"voting.{one}" for one in READING)) for name in changed)
    keeps_answers = not reads_anew and _had_other_rules(path, span.first)
    if keeps_answers:
        say(
            "Other rules or plug-in code read these steps' answers. The replay trains on them, and does not check them."
        )
    reduced = reduced_micro_batch(config, path)
    for learned in describe_choices(reduced):
        say(f"{learned} Earlier steps were packed differently, so their replay can differ by rounding.")
    # Weight checksums use the samplers' precision. Set it to float32, so that the comparison covers every bit.
    exact = config.model_copy(update={"rollout": config.rollout.model_copy(update={"dtype": "float32"})})
    with reserve_learner_only(with_choices(exact, reduced), "replay") as open_learner:
        expected: dict[str, str] | None = None
        if span.has_end and not changed and not span.first:
            with open_learner() as learner:  # Use a separate learner, because only a fresh one holds the base model.
                expected = _checkpoint_checksums(path, learner, span.last, say)
        with open_learner() as learner:
            if span.first:
                if span.has_end and not changed:
                    expected = _checkpoint_checksums(path, learner, span.last, say)
                learner.load(str(checkpoint_of_step(path, span.first)[0]))
            steps = tuple(_replay_steps(path, config, learner, span, say, keeps_answers))
            found = _checksums(learner, span.last)
    names = sorted({*(expected or {}), *found})
    listing = "".join(f"{name}={found[name]}\n" for name in sorted(found)).encode()
    return Replay(
        span=span,
        changed=tuple(changed),
        steps=steps,
        weights_hash=hashlib.blake2b(listing, digest_size=8).hexdigest(),
        num_tensors=len(found),
        differing_tensors=(
            None if expected is None else tuple(name for name in names if expected.get(name) != found.get(name))
        ),
        seconds=time.monotonic() - began,
    )


def _stretches_after(path: Path, step: int) -> list[Stretch]:
    """Return the stretches that began after the run had trained `step`."""
    return [stretch for stretch in stretches_in_force(path) if stretch.step > step]


def _had_other_rules(path: Path, step: int) -> bool:
    later = _stretches_after(path, step)
    return follows_other_rules(path) or any(stretch.earlier_rules is not None or stretch.code for stretch in later)


def _replay_steps(
    path: Path, config: RunConfig, learner: LearnerRanks, span: Span, say: Callable[[str], None], keeps_answers: bool
) -> Iterator[StepReplay]:
    import ray

    steps = range(span.first, span.last)
    ledger = {(row.branch, row.group_id): row for row in read_ledger(path, steps)}
    logged = RunReader(path).rows(METRICS_FILE, steps=steps)
    extractors = extractors_by_prompt(config) if config.voting.uses_own_vote else {}
    held_labels = read_labels(checkpoint_of_step(path, span.first)[0]) if span.first else {}
    history = label_history(config.voting, held_labels)
    base, columns = load_base_agreements(config), columns_by_prompt(config)
    declarations = DeclarationReader.of_run(config)

    def with_prompt_data(group: RolloutGroup) -> RolloutGroup:
        return replace(group, columns=columns.get(group.prompt_id, {}), declared=declarations.get(group.prompt_id))

    with Voting(config.voting, plugins=config.run.plugins) as voting:
        for step in track(steps, "steps"):
            held = read_step(path, step)
            held = replace(held, groups=tuple(map(with_prompt_data, held.groups)))
            if config.learner.replay_routing:
                held = replace(held, groups=tuple(map(RouteFiles(path).attach_to, held.groups)))
            num_tokens = sum(len(one.token_ids) for group in held.groups for one in group.completions)
            say(f"Replaying step {step + 1}: {len(held.groups)} groups, {num_tokens:,} tokens")
            scores = learner.score([ray.put(group) for group in held.groups]) if needs_scores(config) else ()
            prompt_ids = [group.prompt_id for group in held.groups]
            pasts = prompt_histories(prompt_ids, config.voting, history, base)
            votes = vote_on(held, voting, extractors, scores, pasts, keeps_answers=keeps_answers)
            history.visit_groups(prompt_ids, [vote.tally for vote in votes], [vote.resolution for vote in votes])
            batch = batch_of(held, votes)
            stats = learner.update(batch)
            kept = kept_states(config, batch.receipts, has_learner=True, left_out=stats.left_out)
            after = _comparable_metrics(learn_metrics(stats, has_kl=True))
            known = {name: value for row in logged.get(step, ()) for name, value in row.items() if name in after}
            yield StepReplay(step, compare_votes(held, votes, ledger, kept), stats, known, after)


def _comparable_metrics(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Select the deterministic learner metrics, leaving out timings."""
    return {
        name: value
        for name, value in metrics.items()
        if (name.startswith("learn/") or name == "sync/logprob_gap_mean") and not name.endswith(_TIMES)
    }


def _checkpoint_checksums(path: Path, learner: LearnerRanks, last: int, say: Callable[[str], None]) -> dict[str, str]:
    say(f"Hashing the weights of the checkpoint after {counted(last, 'step')}")
    learner.load(str(checkpoint_of_step(path, last)[0]))
    return _checksums(learner, last)


def _checksums(learner: LearnerRanks, version: int) -> dict[str, str]:
    learner.describe_version(version, 0)
    return learner.checksums(version)


@dataclass(frozen=True, slots=True)
class Span:
    """The range of steps to replay, from `first` up to but not including `last`."""

    first: int
    """The first step to replay. The replay starts from the checkpoint at this step, or from the base model for 0."""
    last: int
    """Number of completed steps at the end of the replay."""
    has_end: bool
    """Whether the run saved a checkpoint at the end of this range, to which the replayed weights can be compared."""


def replay_config(path: Path, overrides: Sequence[str], step: int = 0) -> tuple[RunConfig, tuple[str, ...]]:
    """Return the run's settings at `step` with `overrides` applied, and the changed ones that can affect results.

    Raises:
        ConfigError: an override is invalid or does not apply to a replay, or the run has no learner.
    """
    earlier = values_before(_stretches_after(path, step))
    old = with_values(stored_config(path), earlier)
    if old.run.mode == "rollout_only":
        raise ConfigError(
            f"Run {path} did not train (run.mode=rollout_only), so it has no updates to replay. Use `quorum vote` "
            "to repeat its votes."
        )
    names = {text: f"{canonical_name(text.partition('=')[0].strip())}." for text in overrides}
    unsupported = [text for text, name in names.items() if not name.startswith(tuple(f"{root}." for root in SETTABLE))]
    if unsupported:
        raise ConfigError(
            f"A replay only votes and trains, so it cannot apply {', '.join(unsupported)}. It can override only these "
            f"settings: {', '.join(SETTABLE)}."
        )
    given = tuple(name.removesuffix(".") for name in names.values())
    kept = {name: value for name, value in earlier.items() if not any(is_under(one, (name,)) for one in given)}
    new = with_values(stored_config(path, overrides, registries()), kept)
    _check_votes(old.voting, new.voting)
    check_balance(new)
    if new.cluster.device != "auto":  # Otherwise, the device could change unnoticed, and with it the weights.
        new = with_reachable_cluster(new, overrides)
    return new, tuple(sorted({*identity_differences(old, new), *bit_differences(old, new)}))


def _check_votes(old: VotingSection, new: VotingSection) -> None:
    """Raise ConfigError if a replay cannot switch from the run's voting settings (`old`) to `new`.

    A replay cannot query an external source of labels, such as a teacher model. It can only reuse what the run stored.
    It therefore rejects a new external source. With the run's own external source, it also rejects changes to how
    answers are extracted or compared.
    """
    if new.labels.name != old.labels.name and not new.uses_own_vote:
        raise ConfigError(
            f"A replay cannot switch to voting.labels={new.labels.name}, because the run did not store labels from "
            "that source. Remove the override, or set voting.labels=vote to use each group's own majority."
        )
    read = [name for name in READING if getattr(old, name) != getattr(new, name)]
    if read and not new.uses_own_vote:
        raise ConfigError(
            f"A replay cannot change voting.{read[0]} with voting.labels={new.labels.name}. With that label source, "
            "the replay reuses the stored answers instead of extracting them again. Remove the override, or also "
            "set voting.labels=vote."
        )


def find_span(path: Path, first: int, last: int | None) -> Span:
    """Determine the range of steps to replay from the run's available checkpoints.

    Args:
        first: the first step to replay. Unless it is 0, the run must have a checkpoint at exactly this step.
        last: the step to stop before. With None, the replay ends at the next checkpoint, or after the last completed
            step if there is none.

    Raises:
        ConfigError: there is no checkpoint to start from, or the range is empty.
    """
    held = checkpoint_steps(path)
    if first and first not in held:
        starts = ", ".join(map(str, [0, *held]))
        before = max((step for step in held if step <= first), default=0)
        raise ConfigError(
            f"The replay cannot start after step {first}, because {path}/checkpoints has no checkpoint of that step. A "
            f"replay can start after these steps: {starts} (0 is the base model). To replay step {first + 1}, start "
            f"earlier with `--steps {before}..{first + 1}`. To keep more checkpoints in future runs, set "
            "checkpoint.keep and checkpoint.every_steps."
        )
    changes = [stretch.step for stretch in _stretches_after(path, first)]
    if last is not None and changes and min(changes) < last:
        raise ConfigError(
            f"A replay uses one set of settings, but the run changed after step {min(changes)}. Replay up to there "
            f"with `--steps {first}..{min(changes)}`."
        )
    if last is None:
        last = min((step for step in (*held, *changes) if step > first), default=None)
    if last is None:
        last = max((step + 1 for step in closed_files(path)), default=first)
    if last <= first:
        raise ConfigError(
            f"There is nothing to replay: run {path} has no steps in the range {first}..{last}. Choose earlier steps."
        )
    return Span(first, last, last in held)


def check_routes(path: Path, span: Span) -> None:
    """Raise DataError if the run lacks the routes that routing replay needs for a step in `span`."""
    files, routes = closed_files(path), RouteFiles(path)
    for step in range(span.first, span.last):
        keys = keys_of(read_file(files[step].path, ("branch", "role", "group_id")))
        if not all(map(routes.has, keys)):
            raise DataError(
                f"Run {path} lacks the routes of step {step + 1}, which learner.replay_routing=true needs. A run keeps "
                "routes only until its next checkpoint. Add `--set learner.replay_routing=false` to replay with the "
                "learner's own routes, which can give other weights."
            )


def check_steps(path: Path, span: Span) -> None:
    """Raise DataError if the steps in `span` cannot be replayed.

    A replay is impossible in three cases:

    - The groups of a step are missing.
    - A checkpoint that the replay needs is damaged.
    - The collapse guard changed a training setting, such as the learning rate, before the end of the span.
    """
    changes = {"lower_lr", "raise_kl", "switch_vote"}
    since = [
        row.step if row.rollback_to is None else row.rollback_to
        for row in GuardRecord(path).standing
        if changes.intersection(row.actions)
    ]
    if since and min(since) < span.last:
        raise DataError(
            f"The collapse guard changed the training settings of {path} after step {min(since)}, and a replay cannot "
            f"reproduce that change. Replay only earlier steps (--steps 0..{min(since)})."
        )
    missing = sorted(step + 1 for step in set(range(span.first, span.last)) - closed_files(path).keys())
    if missing:
        raise DataError(
            f"Run {path} has no stored groups for step {', '.join(map(str, missing[:8]))}. Choose steps that the run "
            "has completed."
        )
    for step in (span.first, *([span.last] if span.has_end else [])):
        if step:
            checkpoint_of_step(path, step)  # Raises DataError if the checkpoint is damaged.
