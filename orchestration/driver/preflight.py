"""Pre-run checks. They report all detectable errors together, warn about unusual settings and format the run plan."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from quorum.configs.legacy import LATEX_REPAIR_VERSION
from quorum.configs.schema import DataSource, ModelSection, RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.configs.sections import changed
from quorum.data.columns import ANSWER_COLUMNS, describe, fold, top_level
from quorum.data.fallback_answers import with_fallback_answers
from quorum.data.identity import resolved
from quorum.data.json_escapes import latex_repair
from quorum.data.model_files import ModelFacts, check_model_dir, check_trainable, load_tokenizer
from quorum.data.prompts import (
    FOLDER,
    PromptSample,
    PromptSet,
    describe_requested_format,
    format_stop_conditions,
    format_tokens,
    load_prompts,
    preview_first_prompt,
)
from quorum.data.references import Dispenser
from quorum.data.rows import read_rows
from quorum.data.voting_columns import require_columns
from quorum.errors import ConfigError, DataError, QuorumError, ResourceError
from quorum.learner.batching import needs_reference
from quorum.learner.lora_lag import rounding_warning
from quorum.terminal import escape_control_characters
from quorum.voting.resolve import check as check_voting
from quorum.voting.resolve import needs_scores
from quorum.voting.reward_functions import load_functions
from quorum.voting.subset import stop_problems

from ..cluster.diagnostics import Gpu, blocking_problems, cluster_gpus, cuda_devices, detect_device
from ..cluster.nodes import unneeded_packages
from ..cluster.resources import ResourcePlan, Teacher, make_plan, teacher_of
from ..cluster.running_cluster import nodes_at, total_resources
from ..guard.guard import make_detectors
from ..monitoring.trackers.registry import SINKS, temporary_store_problems
from ..planning.capacity import (
    check_disk_space,
    check_gpu_dtypes,
    check_memory,
    disk_lines,
    fits_in_memory,
    with_gpu_budget,
)
from ..planning.fit_suggestions import CHECKPOINTING_NOTE, checkpointing_to_fit
from ..planning.lora_checks import check_lora
from ..records.guard_record import GuardRecord
from ..records.run_dir import already_exists_error, cannot_create_error, readers_of, suffix_reader
from .adaptive import adaptive_problems
from .database_checks import check_databases, sql_notes
from .engine_checks import check_sampling, early_stop_notes
from .evaluation_passes import evaluation_sources, health_notes
from .guard_actions import switched
from .labels import check_pairs, make_label_provider, needs_pairs
from .prompt_notes import check_formats, instruction_notes, prompt_notes
from .reward_trial import reward_notes, trial_notes
from .stored_groups import GroupSource, find_groups
from .vision_check import check_torchvision
from .votes import load_base_agreements

# ---- Checks that the models support the settings


def check_weights(config: RunConfig, mode: str) -> None:
    """Raise `DataError` if a model that the learner must load is quantized. Only samplers can load such models.

    `mode` is the run mode. Nothing is checked for "rollout_only", which has no learner.
    """
    if mode == "rollout_only":
        return
    check_trainable(config.model)
    learner = config.learner
    for path in (learner.kl.reference if needs_reference(learner.kl) else None, learner.critic.model):
        if path not in (None, "base", "average"):
            check_trainable(ModelSection(path=path, trust_remote_code=config.model.trust_remote_code))


def check_tokens(sets: Sequence[PromptSet | None], model: ModelFacts, tokenizer: Any) -> None:
    """Raise `DataError` if a prompt contains a token without an embedding, which would crash the engine."""
    found = next((one for prompts in sets if prompts and (one := prompts.first_token_from(model.vocab_size))), None)
    if found is not None:
        place, token = found
        raise DataError(
            f"Prompt {place} contains token {token:,} ({tokenizer.convert_ids_to_tokens(token)!r}), but {model.path} "
            f"has embeddings for only {model.vocab_size:,} tokens. Call `resize_token_embeddings` on the model and "
            "save it again."
        )


def check_fit(config: RunConfig, model: ModelFacts) -> None:
    """Raise `ConfigError` if the settings do not suit the model's architecture.

    The tensor and sequence parallel sizes must divide the number of attention heads. A prompt and its completion must
    fit in the model's context length.
    """
    sizes = {
        "rollout.tensor_parallel_size": config.rollout.tensor_parallel_size,
        "learner.sequence_parallel_size": config.learner.sequence_parallel_size,
        **{
            f"rollout.fleet.{i}.tensor_parallel_size": k.tensor_parallel_size
            for i, k in enumerate(config.rollout.fleet)
        },
    }
    for name, size in sizes.items():
        if model.num_attention_heads is not None and model.num_attention_heads % size:
            raise ConfigError(
                f"{name} {size} does not divide the model's {model.num_attention_heads} attention heads "
                f"({config.model.path}). Choose a divisor of {model.num_attention_heads}."
            )
    if model.max_positions is None or config.max_model_len <= model.max_positions:
        return
    prompt, (setting, completion) = config.data.max_prompt_tokens, config.longest_completion
    if config.rollout.max_model_len is not None:
        what = f"rollout.max_model_len {config.rollout.max_model_len:,} exceeds"
    else:
        what = f"{prompt:,} prompt tokens plus {completion:,} completion tokens exceed"
    room = model.max_positions - prompt
    half = model.max_positions // 2
    fix = f"Set {setting} to at most {room:,}"
    if room <= 0:
        fix = f"For example, set data.max_prompt_tokens={half} {setting}={half}"
    raise ConfigError(
        f"The model's context length is too short for these settings: {what} its limit of {model.max_positions:,} "
        f"tokens (model.path={config.model.path}). {fix}."
    )


# ---- All checks

_LITERAL_BREAK = re.compile(r"\\n(?![a-z])")
"""Matches a literal backslash-n that was probably meant as a newline, but not a LaTeX command that starts with n."""
HIGH_RATE = 0.1
"""Learning rates at or above this value are assumed to be typing mistakes."""
P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Preflight:
    """The results of the pre-run checks: the resource plan, the loaded prompts and warnings for the user."""

    plan: ResourcePlan
    model: ModelFacts
    train: PromptSet
    evaluation: PromptSet | None
    dispenser: Dispenser | None = None
    """Looks up a prompt's training label in the ground truth or a label file. None if the run uses neither."""
    teacher: Teacher | None = None
    source: GroupSource | None = None
    """The completions of another run to train on, if `run.mode` is `train_only`. Otherwise None."""
    base_agreements: Mapping[str, float] = field(default_factory=dict)
    """Maps each prompt ID to the fraction of the base model's answers that agreed with their majority.

    The values come from the file `voting.prompts.table`. Prompts with lower agreement get a lower weight in the loss.
    """
    notes: tuple[str, ...] = ()
    """Warnings for the user that do not prevent the run."""
    memory: tuple[str, ...] = ()
    """Lines that describe each component's estimated GPU or host memory. Empty if there is no estimate."""
    sample: PromptSample | None = None
    """The first prompt, exactly as the model receives it."""
    gpus: Sequence[Gpu] = ()
    """The GPUs that the run can use."""
    overrides: Mapping[str, Any] = field(default_factory=dict)
    """The settings that the checks changed to make the run fit in memory. Apply them before the run starts."""

    @property
    def prompts_hash(self) -> str:
        """The hash of the training prompts, which must be unchanged when the run is resumed."""
        return self.train.content_hash() if self.source is None else self.source.content_hash


@dataclass
class _Problems:
    """Collects the errors of all checks, so that they can be reported together."""

    machine: list[QuorumError] = field(default_factory=list)
    others: list[QuorumError] = field(default_factory=list)

    def attempt(self, check: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T | None:
        """Run a check and return its result. If it raises a `QuorumError`, record the error and return None.

        If an earlier check found a problem with this machine, an `ImportError` is ignored too. The missing package has
        then most likely been reported already.
        """
        try:
            return check(*args, **kwargs)
        except QuorumError as exc:
            self.others.append(exc)
        except ImportError:
            if not self.machine:  # Otherwise the missing package is already reported.
                raise
        return None


def preflight(config: RunConfig, *, new_run: bool, with_learner: bool = True, is_simulated: bool = False) -> Preflight:
    """Check the configuration, model, data and resources before any actor starts.

    Args:
        new_run: whether this is a new run, whose directory must not exist yet.
        with_learner: False for a standalone evaluation, which has samplers but no learner regardless of `run.mode`.
        is_simulated: True for a benchmark with a simulated learner, which can also train with the fake engine.

    Raises:
        ConfigError, DataError, ResourceError: one error that lists all problems. Its type is the first of these three
            that occurred.
    """
    problems = _Problems()
    attempt = problems.attempt
    mode = config.run.mode if with_learner else "rollout_only"

    _check_settings(config, problems, new_run=new_run)
    attempt(make_detectors, config.guard.detectors)
    teacher = attempt(_teacher, config) if with_learner else None
    plan, gpus = attempt(_plan, config, mode, teacher.num_samplers if teacher else 0) or (None, [])
    problems.machine += _find_machine_problems(config, plan, mode)
    attempt(_check_engine, config, plan)
    attempt(check_sampling, config, syncs_weights=mode == "train" and not is_simulated)
    if plan is not None:
        attempt(check_gpu_dtypes, config, plan, gpus)
    model = attempt(check_model_dir, config.model)
    if model is not None:
        attempt(check_fit, config, model)
        attempt(check_weights, config, mode)
        if mode != "train_only":
            attempt(check_torchvision, config, model)
    tokenizer = attempt(load_tokenizer, config.model) if model is not None else None
    train, evaluation, dispenser, source = PromptSet((), 0), None, None, None
    base: Mapping[str, float] = {}
    if model is not None and tokenizer is not None:
        if with_learner:
            train, source = attempt(_training_prompts, config, tokenizer) or (train, None)
            teacher = attempt(_with_teacher_prompts, config, teacher)
        if train.prompts:
            dispenser = attempt(make_label_provider, config, train)
            base = attempt(load_base_agreements, config, train) or {}
        if config.evaluation.data and mode != "train_only":
            evaluation = attempt(_load, config, evaluation_sources(config), tokenizer)
        attempt(check_databases, config.voting, [train, evaluation])
        attempt(check_tokens, [train, evaluation], model, tokenizer)
    notes = prompt_notes(train, evaluation) + setting_notes(config, len(train.prompts)) + sql_notes(config)
    evaluated = with_fallback_answers(config.evaluation.data, config.voting.columns)
    notes += attempt(answer_notes, config.data.train, evaluated) or []
    notes += attempt(_check_learner, config, None if mode == "rollout_only" else model, new_run) or []
    memory: list[str] = []
    overrides: dict[str, Any] = {}
    if plan is not None and model is not None:
        prompts = train if train.prompts else evaluation
        longest = (prompts.longest if prompts else 0) or config.data.max_prompt_tokens
        overrides, memory, memory_notes = attempt(_fit_in_memory, config, plan, model, longest, gpus) or ({}, [], [])
        notes += memory_notes
    if found := problems.machine + problems.others:
        raise _combine_errors(found)
    assert plan is not None and model is not None
    plan = with_gpu_budget(changed(config, overrides), plan, gpus)
    sample, unread = _sample(config, train, evaluation, tokenizer)
    told = (*notes, *unread, *reward_notes(config.voting))
    return Preflight(
        plan, model, train, evaluation, dispenser, teacher, source, base, told, tuple(memory), sample, gpus, overrides
    )


def _fit_in_memory(
    config: RunConfig, plan: ResourcePlan, model: ModelFacts, longest_prompt: int, gpus: Sequence[Gpu]
) -> tuple[dict[str, Any], list[str], list[str]]:
    """Check that the run fits in memory, with gradient checkpointing if it needs that.

    Returns:
        The overrides that make the run fit, lines that describe its memory, and notes for the user.
    """
    overrides = checkpointing_to_fit(config, lambda one: fits_in_memory(one, plan, model, longest_prompt, gpus))
    lines, notes = check_memory(changed(config, overrides), plan, model, longest_prompt, gpus)
    return overrides, lines, [CHECKPOINTING_NOTE, *notes] if overrides else notes


def _check_learner(config: RunConfig, model: ModelFacts | None, new_run: bool) -> list[str]:
    """Check the LoRA settings and the disk space for checkpoints, and return warnings for the user.

    `model` is None if the run has no learner or the model could not be read. Nothing is checked then.
    """
    if model is None:
        return []
    return check_lora(config, is_resumed=not new_run and config.run_path.exists()) + check_disk_space(config, model)


def _check_settings(config: RunConfig, problems: _Problems, *, new_run: bool) -> None:
    """Run the checks that need neither the model nor the data, and add their errors to `problems`."""
    if new_run:
        problems.attempt(_check_run_dir, config)
    problems.attempt(refuse_secrets, config.model_dump(mode="json"))
    for check in (_check_port, _check_sinks, _check_voting):
        problems.attempt(check, config)


def _sample(
    config: RunConfig, train: PromptSet, evaluation: PromptSet | None, tokenizer: Any
) -> tuple[PromptSample | None, list[str]]:
    """Return a preview of the first prompt, and a warning for each data source whose answers cannot be extracted."""
    sample, notes = None, []
    for name, prompts, sources in (
        ("data.train", train, config.data.train),
        ("evaluation.data", evaluation, config.evaluation.data),
    ):
        if prompts is None or not prompts.prompts:
            continue
        checks = check_formats(config, prompts, sources, name)
        notes += [check.note for check in checks if check.note]
        notes += [note for check in checks for note in early_stop_notes(config.rollout.stop, check.prompt)]
        if sample is None:
            sample = preview_first_prompt(prompts, sources, config.model, tokenizer, config.rollout.stop)
            first = checks[0]
            sample = replace(sample, asks_for=first.formats, is_read=first.is_read, extractor_setting=first.setting)
    return sample, list(dict.fromkeys(notes))


def _combine_errors(problems: list[QuorumError]) -> QuorumError:
    """Merge errors into one error that lists all their messages.

    The result is a `ConfigError` if any of the errors is one. The next choices are `DataError`, then `ResourceError`.
    """
    for kind in (ConfigError, DataError, ResourceError):
        if any(isinstance(problem, kind) for problem in problems):
            break
    if len(problems) == 1:
        return problems[0]
    lines: list[str] = []
    for problem in problems:
        lines += problem.problems if isinstance(problem, ConfigError) else [str(problem)]
    if kind is ConfigError:
        return ConfigError(lines)
    return kind(f"{len(lines)} problems:\n" + "\n".join(f"  - {line}" for line in lines))


def _find_machine_problems(config: RunConfig, plan: ResourcePlan | None, mode: str) -> list[QuorumError]:
    """Return an error for each requirement of a local run that this machine does not meet.

    The nodes of a Ray cluster are not checked here.
    """
    if config.cluster.address != "local":
        return []
    without = unneeded_packages(config, draws=mode != "train_only", learns=mode != "rollout_only")
    found = blocking_problems(detect_device() if plan is None else plan.device, without)
    return [ResourceError(f"This machine cannot run this configuration: {check}") for check in found]


def _check_run_dir(config: RunConfig) -> None:
    if "://" in config.run.dir:
        raise ConfigError(
            f"run.dir={config.run.dir} is a URL, but a run needs file locks and renames, which object stores lack. "
            "Use a file system path. On a cluster, it must be mounted on all nodes."
        )
    path = config.run_path.absolute()
    if path.exists():
        raise already_exists_error(path)
    if path.parent.is_dir() and not os.access(path.parent, os.W_OK | os.X_OK):
        raise cannot_create_error(path, f"{path.parent} is not writable")


def _plan(config: RunConfig, mode: str, num_teachers: int) -> tuple[ResourcePlan, list[Gpu]]:
    nodes = nodes_at(config.cluster.address)
    plan = make_plan(
        config,
        with_learner=mode != "rollout_only",
        with_samplers=mode != "train_only",
        cluster=total_resources(nodes),
        num_teachers=num_teachers,
    )
    if nodes is not None and not config.cluster.can_grow:
        plan.check_nodes(nodes)
    if nodes is None or plan.device == "cpu":
        return plan, list(cuda_devices()[: plan.local_gpus])
    return plan, cluster_gpus(config.cluster.address, nodes)


def _teacher(config: RunConfig) -> Teacher | None:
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


def _training_prompts(config: RunConfig, tokenizer: Any) -> tuple[PromptSet, GroupSource | None]:
    """Return the training prompts and an index of the saved completions to train on.

    The index is None unless `run.mode` is `train_only`. In that mode, the prompts also come from the saved completions.
    """
    if config.run.mode == "train_only":
        source = find_groups(config, tokenizer)
        return source.prompts, source
    train = _load(config, config.data.train, tokenizer)
    require_columns(config.data.train, config.voting.columns, train.column("columns"))
    if needs_pairs(config):
        train.order(config.run.seed, config.data.shuffle, in_pairs=True)
    return train, None


def _load(config: RunConfig, sources: Sequence[DataSource], tokenizer: Any) -> PromptSet:
    with latex_repair(enabled=readers_of(config.run_path) >= LATEX_REPAIR_VERSION):
        return load_prompts(
            sources,
            config.data,
            tokenizer,
            max_prompt_tokens=config.data.max_prompt_tokens,
            stop=config.rollout.stop,
            folder=config.run_path.absolute().parent / FOLDER,
            extractor=suffix_reader(config),
            columns=config.voting.columns,
        )


def _with_teacher_prompts(config: RunConfig, teacher: Teacher | None) -> Teacher | None:
    """Return the teacher with the training prompts attached, tokenized with the teacher's own tokenizer.

    A teacher that uses the same model as the policy is returned unchanged.
    """
    if teacher is None or teacher.model == config.model.path:
        return teacher
    section = ModelSection(path=teacher.model, trust_remote_code=config.model.trust_remote_code)
    check_fit(config.model_copy(update={"model": section}), check_model_dir(section))
    prompts = _load(config, config.data.train, load_tokenizer(section))
    return replace(teacher, prompts={prompt.prompt_id: prompt for prompt in prompts.prompts})


def _check_engine(config: RunConfig, plan: ResourcePlan | None) -> None:
    """Validate the user's vLLM options. Without such options, the check is skipped to avoid importing vLLM."""
    if config.rollout.engine.name != "vllm" or not config.rollout.engine.options:
        return
    from quorum.rollout.engines.vllm_options import validate_engine_options

    devices: list[str | None] = [None]  # The device is unknown if planning failed.
    if plan is not None:
        devices = [sampler.device for sampler in plan.samplers] or [plan.device]
    options, length = config.rollout.engine.options, config.max_model_len
    problems: list[str] = []
    for device in dict.fromkeys(devices):
        problems += validate_engine_options(options, device=device, max_model_len=length)
    if problems:
        raise ConfigError(list(dict.fromkeys(problems)))


def _check_sinks(config: RunConfig) -> None:
    needed = [getattr(SINKS[sink.name].target, "package", None) for sink in config.report.sinks]
    missing = [package for package in needed if package and not find_spec(package)]
    problems = [
        f"report.sinks: {name} is not installed. Run `pip install {name}` or remove the sink." for name in missing
    ]
    if problems := problems + temporary_store_problems(config.report.sinks, Path.cwd()):
        raise ConfigError(problems)


def _check_voting(config: RunConfig) -> None:
    problems = check_voting(config.voting)
    if config.rollout.stop_decided:
        problems += stop_problems(config.voting)
    if problems := problems or adaptive_problems(config):
        raise ConfigError(problems)
    load_functions(config.voting)


def _check_port(config: RunConfig) -> None:
    if not config.sync.port or config.cluster.address != "local":
        return
    for port in range(config.sync.port, config.sync.port + (4 if config.rollout.fleet else 2)):  # see `WeightSync`
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # Like the learner, accept a just-closed port.
            try:
                probe.bind(("127.0.0.1", port))
            except (OSError, OverflowError) as exc:
                what = "" if port == config.sync.port else f" also needs port {port} for additional transfers, which"
                raise ResourceError(
                    f"sync.port {config.sync.port}{what} cannot be used on 127.0.0.1 "
                    f"({getattr(exc, 'strerror', None) or exc}). Choose another port, or 0 for any free port."
                ) from exc


def setting_notes(config: RunConfig, num_prompts: int) -> list[str]:
    """Return warnings about settings that are probably mistakes.

    Examples are a huge learning rate, or more prompts per step than the data contains. There are no warnings if
    `num_prompts` is 0, as in a standalone evaluation.
    """
    if not num_prompts:
        return []
    rate, wanted = config.learner.learning_rate, config.rollout.prompts_per_step
    notes = health_notes(config)
    is_trained = config.run.mode != "rollout_only"
    if is_trained and rate >= HIGH_RATE:
        notes.append(f"learner.learning_rate {rate:g} is likely to destroy the model. Use 1e-6 to 1e-3.")
    if (warning := rounding_warning(config)) is not None:
        notes.append(warning)
    notes += _text_notes(config) + instruction_notes(config)
    if config.rollout.adaptive and config.run.mode != "train_only":
        notes.append(
            "Adaptive sampling is on. The planned numbers of completions and tokens assume that every prompt gets all "
            "its completions. The run generates fewer, but its steps are not always faster."
        )
    if num_prompts < wanted:
        notes.append(
            f"Each step takes {wanted:,} prompts, but the data has only {num_prompts:,}. Some repeat within a step."
        )
    updates = config.learner.updates_per_step // config.learner.epochs_per_step
    if is_trained and updates > wanted:
        notes.append(
            f"learner.updates_per_step asks for {updates:,} updates per epoch, but {wanted:,} prompts allow at most "
            f"{wanted:,}, because a prompt's completions stay in one update."
        )
    return notes


def _text_notes(config: RunConfig) -> list[str]:
    """Return warnings about prompt suffixes and stop strings that were probably quoted wrongly."""
    suffixes = {"data.prompt_suffix": config.data.prompt_suffix}
    for section, sources in (("data.train", config.data.train), ("evaluation.data", config.evaluation.data)):
        suffixes |= {f"{section}.{index}.prompt_suffix": one.prompt_suffix or "" for index, one in enumerate(sources)}
    notes = [
        f"{name}: {text!r} contains a backslash followed by n, not a line break. For a line break, put the value in "
        "double quotes in YAML."
        for name, text in (*suffixes.items(), *(("rollout.stop", stop) for stop in config.rollout.stop))
        if _LITERAL_BREAK.search(text)
    ]
    return notes + [
        f"{name} does not begin with a space, and Quorum inserts none between the question and the suffix. To add a "
        f"space, write {name}='\" ...\"'"
        for name, text in suffixes.items()
        if text[:1].isalnum()
    ]


def answer_notes(trained: Iterable[DataSource], evaluated: Iterable[DataSource] = ()) -> list[str]:
    """Return a warning for each data source that lacks the ground-truth column needed to measure accuracy.

    Only the first row of each source is checked. Ground truth is optional for training, so a training source is checked
    only if the user has set its `columns.answer`.
    """
    notes = []
    for given, is_evaluated in [*((one, False) for one in trained), *((one, True) for one in evaluated)]:
        source = resolved(given)
        name = source.columns.answer
        if source.references is not None or (name is None and not is_evaluated):
            continue
        first = next(iter(read_rows(changed(source, {"part": "all"}), frozenset())), None)
        wanted = set(map(fold, top_level([name] if name else ANSWER_COLUMNS)))
        if first is None or wanted & set(map(fold, first.columns)):
            continue
        if name is not None:
            notes.append(f"{first.where}: no column {name!r} (setting columns.answer); {describe(first.columns, name)}")
        else:
            notes.append(
                f"{first.where}: no ground-truth answers were found, so accuracy cannot be measured on this data. "
                f"Set columns.answer to the column that holds them ({describe(first.columns, 'answer')}), or judge "
                "the trained model with `quorum review`."
            )
    return notes


def plan_lines(config: RunConfig, checked: Preflight) -> Iterator[str]:
    """Yield the lines of the `--dry-run` plan: actors, memory, disk, prompts, step size and notes."""
    yield from checked.plan.describe()
    for index, line in enumerate(checked.memory):
        yield f"{'' if index else 'memory':<16} {line}"
    for line in disk_lines(config, checked.model):
        yield f"disk             {line}"
    yield f"prompts          {len(checked.train.prompts):,} to train on"
    if checked.sample is not None:
        yield from sample_lines(checked.sample, config.rollout.max_completion_tokens)
    prompts, k = config.rollout.prompts_per_step, config.rollout.completions_per_prompt
    most = prompts * k * config.rollout.max_completion_tokens
    yield f"per step         {prompts} prompts x {k} = {prompts * k:,} completions, at most {most:,} tokens"
    steps, num_prompts = config.run.num_steps, len(checked.train.prompts)
    times = steps * prompts / max(1, num_prompts)
    often = f"{times:,.0f}" if times >= 10 else f"{times:.3g}"
    seen = f"each prompt is seen {often} times" if times >= 1 else f"{times:.0%} of the prompts are seen once"
    if any(source.share is not None for source in config.data.train):
        seen = f"a prompt is seen {often} times on average"
    yield f"total            {steps:,} steps; {seen}"
    for note in (*checked.notes, *trial_notes(config.voting, checked.train.prompts)):
        yield f"note             {note}"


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
