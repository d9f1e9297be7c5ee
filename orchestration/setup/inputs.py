"""Loads the prompts of a run, and chooses its teacher model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.data.exported_format import with_training_format
from quorum.data.ground_truth.references import load_agreements
from quorum.data.model_files import check_model_dir, load_tokenizer
from quorum.data.prompts.loading import PromptSet, load_prompts
from quorum.data.prompts.table import FOLDER
from quorum.data.sources.voting_columns import require_columns
from quorum.errors import ConfigError, DataError
from quorum.host.caches import spare_folder
from quorum.host.scratch import is_writable
from quorum.types import Prompt
from quorum.voting.resolve import check as check_voting
from quorum.voting.resolve import needs_scores

from ..cluster.resources import Teacher, teacher_of
from ..records.guard_record import GuardRecord
from ..records.run_config import stored_config
from ..records.settings_log import has_settings
from ..records.trained_questions import inherited_questions
from .checks.model_checks import check_fit, check_round_trip, check_same_rope
from .checks.tool_checks import check_tools, prompt_tools
from .checks.weight_checks import check_no_adapter
from .evaluation_passes import evaluation_sources
from .label_table import match_rows
from .labels import check_pairs, needs_pairs
from .stored_groups import GroupSource, find_groups


def choose_teacher(config: RunConfig) -> Teacher | None:
    """Return the teacher model that supplies labels, or None if the run has no teacher.

    Raise `ConfigError` if the voting settings need samplers or a learner, but `run.mode` does not start them.
    """
    check_pairs(config)
    teacher, mode, labels = teacher_of(config), config.run.mode, config.voting.labels.name
    if mode == "train_only" and (teacher is not None or needs_pairs(config)):
        raise ConfigError(
            f"voting.labels={labels} needs answers from a teacher model or to paraphrased prompts, but "
            "run.mode=train_only has no samplers to generate them. Set voting.labels to vote, table or ground_truth."
        )
    if mode == "rollout_only" and teacher is not None and teacher.is_average:
        raise ConfigError(
            f"voting.labels={labels} needs a moving average of the policy, but run.mode=rollout_only has no learner to "
            "maintain it. Use voting.labels=teacher or vote."
        )
    if mode == "rollout_only" and needs_scores(config):
        raise ConfigError(
            "The vote needs scores from the learner (entropy or self-certainty), but run.mode=rollout_only has no "
            "learner. Use run.mode=train, or remove the setting that needs the scores. It is one of these: "
            f"voting.rule={config.voting.rule.name}, voting.train.entropy_iqr, or self_certainty in voting.rewards."
        )
    may_switch = "switch_vote" in config.guard.actions or GuardRecord(config.run_path).is_vote_switched
    return _safe_teacher(config, teacher) if may_switch else teacher


def _safe_teacher(config: RunConfig, teacher: Teacher | None) -> Teacher:
    """Return the teacher model that the collapse guard can fall back on for labels (`guard.safe_labels`).

    `teacher` is the run's regular teacher, if any. Raise `ConfigError` if the run cannot switch to the fallback.
    """
    labels, safe = config.voting.labels.name, config.guard.safe_labels.name
    if teacher is not None or needs_pairs(config):
        raise ConfigError(
            f"voting.labels={labels} already uses external votes (from a teacher model or a paraphrased prompt), so "
            "the collapse guard cannot switch to a teacher's labels. Remove switch_vote from guard.on_warning and "
            "guard.on_alarm."
        )
    after, rollout = switched(config), config.rollout
    found = teacher_of(after)
    if found is None:
        raise ConfigError(
            f"guard.safe_labels={safe} has no teacher. Use anchored, teacher, ema_teacher or momentum, because the "
            "guard's switch_vote action needs a label source with a teacher model."
        )
    k, seconds = rollout.completions_per_prompt, config.deadlines.vote_seconds
    problems = [*after.voting.problems(k, vote_seconds=seconds, stop_decided=rollout.stop_decided)]
    if problems := problems + check_voting(after.voting):
        raise ConfigError([f"After the guard's switch_vote action: {problem}" for problem in problems])
    return found


def load_training_prompts(config: RunConfig, tokenizer: Any) -> tuple[PromptSet, GroupSource | None]:
    """Return the training prompts and an index of the saved completions to train on.

    The index is None unless `run.mode` is `train_only`. In that mode, the prompts also come from the saved completions.
    """
    if config.run.mode == "train_only":
        source = find_groups(config, tokenizer)
        if has_settings(source.path):
            check_same_rope(stored_config(source.path), config, f"train on the groups of run {source.path}")
        return source.prompts, source
    train = load_run_prompts(config, config.data.train, tokenizer)
    require_columns(config.data.train, config.voting.columns, train.column("columns"))
    if needs_pairs(config):
        train.order(config.run.seed, config.data.shuffle, in_pairs=True)
    return train, None


def load_evaluation_prompts(config: RunConfig, tokenizer: Any, train: PromptSet | None) -> PromptSet:
    """Return the prompts of `evaluation.data`. They get the format that all prompts in `train` share, if it has any."""
    sources = evaluation_sources(config)
    if train is not None and train.facts is not None:
        sources = with_training_format(sources, config.data, train.facts.shared_format)
    return load_run_prompts(config, sources, tokenizer)


def count_trained_prompts(config: RunConfig, train: PromptSet | None, evaluation: PromptSet | None) -> int:
    """Count the evaluation prompts whose questions the run trains on, or a fork's ancestors have trained on.

    The evaluation is held out exactly if there are none.
    """
    if train is None or evaluation is None or not train.prompts:
        return 0
    return train.count_shared(evaluation, inherited_questions(config.run_path))


def load_run_prompts(config: RunConfig, sources: Sequence[DataSource], tokenizer: Any) -> PromptSet:
    return load_prompts(
        sources,
        config.data,
        tokenizer,
        max_prompt_tokens=config.data.max_prompt_tokens,
        stop=config.rollout.stop,
        folder=_prompt_cache(config),
        extractor=config.voting.extractor.name,
        columns=config.voting.columns,
        tools=prompt_tools(config, tokenizer),
    )


def _prompt_cache(config: RunConfig) -> Path:
    """Return the folder for tokenized prompts. The parent of a run directory that is a mount point may be read-only."""
    folder = config.run_path.absolute().parent / FOLDER
    return folder if is_writable(folder) else spare_folder("prompts")


def with_teacher_prompts(config: RunConfig, teacher: Teacher | None) -> Teacher | None:
    """Return the teacher with the training prompts attached, tokenized with the teacher's own tokenizer.

    A teacher that uses the same model as the policy is returned unchanged.
    """
    if teacher is None or teacher.model == config.model.path:
        return teacher
    section = config.model.with_path(teacher.model)
    check_fit(config.model_copy(update={"model": section}), check_model_dir(section))
    check_no_adapter(section, is_trained=False)
    tokenizer = load_tokenizer(section)
    check_tools(config, tokenizer)
    prompts = load_run_prompts(config, config.data.train, tokenizer)
    check_round_trip(prompts, section, tokenizer)
    return replace(teacher, prompts={prompt.prompt_id: prompt for prompt in prompts.prompts})


def load_base_agreements(config: RunConfig, prompts: PromptSet | Sequence[Prompt] | None = None) -> Mapping[str, float]:
    """Load how strongly the base model's answers agreed on each prompt, by prompt ID.

    The values come from the file `voting.prompts.table` and determine each prompt's weight in the loss. The result is
    empty if that setting is unset. Without `prompts`, the run's training prompts are loaded.

    Raises:
        DataError: the file cannot be read, or it contains none of the given `prompts`.
    """
    path = config.voting.prompts.table
    if path is None:
        return {}
    agreements = load_agreements(path)
    if prompts is None:
        prompts, _ = load_training_prompts(config, load_tokenizer(config.model))
    known = prompts if isinstance(prompts, PromptSet) else PromptSet(prompts)
    rows = match_rows(path, known, config)
    if not rows:
        raise DataError(
            f"voting.prompts.table={path} contains none of the training prompts. Create it by running `quorum label` "
            "on the training data."
        )
    own_ids = set(known.column("prompt_id"))
    others = {prompt_id: value for prompt_id, value in agreements.items() if prompt_id not in own_ids}
    return others | {prompt_id: agreements[row] for prompt_id, row in rows.items()}


def switched(config: RunConfig) -> RunConfig:
    """Return a copy of `config` with `voting.labels` set to the collapse guard's fallback, `guard.safe_labels`."""
    return changed(config, {"voting.labels": config.guard.safe_labels})
