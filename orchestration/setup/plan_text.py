"""Formats the plan that a run prints before it starts."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

from quorum.configs.schema import RunConfig, is_commit
from quorum.data.prompts.preview import PromptSample, describe_requested_format, format_stop_conditions, format_tokens
from quorum.utils.terminal import counted, escape_control_characters

from ..planning.disk import disk_lines
from .checks.reward_trial import trial_notes
from .choosers.draft import Progress
from .data_summary import data_lines
from .evaluation_passes import evaluated_prompts
from .preflight import Preflight, of_known_length
from .reward_text import describe_run


def plan_lines(config: RunConfig, checked: Preflight) -> Iterator[str]:
    """Yield the lines of the `--dry-run` plan: actors, memory, disk, prompts and step size."""
    yield from checked.plan.describe()
    for index, line in enumerate(checked.memory):
        yield f"{'' if index else 'memory':<16} {line}"
    for line in disk_lines(of_known_length(config), checked.model, len(evaluated_prompts(config, checked.evaluation))):
        yield f"disk             {line}"
    yield f"prompts          {len(checked.train.prompts):,} to train on"
    if checked.sample is not None:
        yield from sample_lines(checked.sample, config.rollout.max_completion_tokens)
    prompts, k = config.rollout.prompts_per_step, config.rollout.completions_per_prompt
    most = prompts * k * config.rollout.max_completion_tokens
    yield f"per step         {prompts} prompts x {k} = {prompts * k:,} completions, at most {most:,} tokens"
    if not config.run.is_open_ended:
        steps = config.run.num_steps
        yield f"total            {counted(steps, 'step')}, or {_passes(steps * prompts, checked)} over the data"
    if config.learner.max_update_kl is not None and config.run.mode != "rollout_only":
        yield (
            f"learning rate    {config.learner.learning_rate:g} is an upper limit. The rate starts at a quarter of it, "
            f"and falls while updates exceed learner.max_update_kl={config.learner.max_update_kl:g}."
        )


def summary_lines(config: RunConfig, checked: Preflight, progress: Progress | None = None) -> Iterator[str]:
    """Yield the few facts that both a run and its dry run show: the model, the data, the reward and the batch."""
    rollout, terms = config.rollout, config.voting.rewards
    lora = f", with LoRA of rank {config.learner.lora.rank}" if config.learner.lora.rank else ""
    yield f"run directory    {config.run.dir}"
    is_pinned = is_commit(config.model.revision) and not Path(config.model.path).is_dir()
    commit = f" at commit {config.model.revision}" if is_pinned else ""
    yield f"model            {config.model.path}{commit}, on {checked.plan.device}{lora}"
    yield from (f"data             {line}" for line in data_lines(config, checked))
    if config.run.mode != "rollout_only":
        yield f"learning         {describe_run(config.run_path, config)}"
    if terms:
        yield f"reward           {' + '.join(f'{term.weight:g} x {term.key}' for term in terms)}"
    learner = config.learner
    steps = counted(config.run.num_steps, "step")
    updates = counted(config.run.num_steps * learner.updates_per_step, "update")
    if config.run.is_open_ended:
        steps, updates = "steps", f"each with {counted(learner.updates_per_step, 'update')}"
    rate = f"learning rate {learner.learning_rate:g}"
    if learner.max_update_kl is not None:
        rate = f"a learning rate of at most {learner.learning_rate:g}"
    yield (
        f"training         {steps} of {rollout.prompts_per_step} prompts x "
        f"{rollout.completions_per_prompt} completions, {updates} at {rate}"
    )
    yield f"length           {_describe_length(config, checked, progress or Progress())}"


def _describe_length(config: RunConfig, checked: Preflight, progress: Progress) -> str:
    """Say what share of its training prompts the run will see, and give its time limit."""
    section, per_step = config.run, config.rollout.prompts_per_step
    num_prompts = max(1, len(checked.train.prompts))
    if section.is_open_ended:
        steps = counted(math.ceil(num_prompts / per_step), "step")
        return f"{section.max_hours:g} hours; one pass over the {num_prompts:,} training prompts takes {steps}"
    num_used = progress.num_prompts + (section.num_steps - progress.num_steps) * per_step
    num_seen = checked.train.order(config.run.seed, shuffle=False).num_distinct(num_used)
    share = f"{num_seen:,} of the {num_prompts:,} training prompts ({num_seen * 100 // num_prompts}%)"
    passes = f", in {_passes(num_used, checked)}" if num_used >= num_prompts else ""
    limit = "" if section.max_hours is None else f", unless it reaches its limit of {section.max_hours:g} hours"
    return f"the run sees {share}{passes}{limit}"


def _passes(num_used: int, checked: Preflight) -> str:
    times = num_used / max(1, len(checked.train.prompts))
    often = f"{times:,.0f}" if times >= 10 else f"{times:.3g}"
    return "1 pass" if often == "1" else f"{often} passes"


def note_lines(config: RunConfig, checked: Preflight) -> Iterator[str]:
    """Yield the warnings of the checks and of a trial call of each reward function."""
    for note in (*checked.notes, *trial_notes(config.voting, checked.train.prompts)):
        yield f"warning          {note}"


def sample_lines(sample: PromptSample, most_tokens: int) -> Iterator[str]:
    """Yield the `--dry-run` lines that show the data sources, the first prompt and when generation stops.

    `most_tokens` is the maximum completion length.
    """
    if len(sample.sources) > 1:
        yield "by source        " + ", ".join(
            f"{count:,} from {escape_control_characters(path)}" for path, count in sample.sources
        )
    yield f"first prompt     {sample.num_tokens:,} tokens, exactly as the model receives them:"
    yield from (f"  | {line}" for line in escape_control_characters(sample.text).split("\n"))
    yield f"answer format    {describe_requested_format(sample)}"
    yield f"last tokens      {format_tokens(sample.last_tokens)}"
    yield f"generation stops with {format_stop_conditions(sample)}, or after {most_tokens:,} tokens"


def dtype_notes(config: RunConfig, device: str, *, has_units: bool) -> list[str]:
    """Return a note if the samplers use bfloat16 on a CPU that has to emulate it, which is slow.

    `has_units` says whether the CPU has native bfloat16 instructions.
    """
    if device != "cpu" or config.rollout.dtype != "bfloat16" or has_units:
        return []
    return ["This CPU has to emulate bfloat16. Set rollout.dtype=float32 for faster generation."]


def mode_notes(config: RunConfig, checked: Preflight) -> list[str]:
    """Return notes that tell the user which parts of training the `rollout_only` or `train_only` mode skips."""
    if config.run.mode == "rollout_only":
        return ["run.mode=rollout_only: the run does not train, so all groups come from the base model."]
    if checked.source is None:
        return []
    notes = [
        f"run.mode=train_only: training on {len(checked.source.places):,} stored groups from {checked.source.path}, "
        "without generating new ones."
    ]
    if config.learner.old_source == "current" and config.learner.importance.mode == "off":
        notes.append(
            "All stored groups are treated as on-policy (importance ratio 1). After the first step, that holds only "
            "when repeating the original run. Set learner.old_logprobs=rollout to use the stored log-probabilities."
        )
    if config.evaluation.data:
        notes.append("Evaluation is skipped because the run has no samplers. Run `quorum eval RUN/model` afterwards.")
    return notes
