"""Runs all pre-run checks, and reports their errors together."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal, ParamSpec, TypeVar

from quorum.configs.safe_mode import with_safe_mode
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.configs.setting_names import default_of
from quorum.data.ground_truth.fallback_answers import with_fallback_answers
from quorum.data.ground_truth.references import Dispenser
from quorum.data.model_files import ModelFacts, check_model_dir, load_tokenizer
from quorum.data.prompts.loading import PromptSet
from quorum.data.prompts.preview import PromptSample, preview_first_prompt
from quorum.errors import ConfigError, DataError, QuorumError, ResourceError
from quorum.voting.resolve import check as check_voting
from quorum.voting.rewards.reward_functions import load_functions
from quorum.voting.rewards.subset import stop_problems

from ..cluster.diagnostics import blocking_problems, detect_device
from ..cluster.gpus import Gpu
from ..cluster.nodes import unneeded_packages
from ..cluster.resources import ResourcePlan, Teacher
from ..guard.guard import make_detectors
from ..monitoring.trackers.registry import SINKS, temporary_store_problems
from ..planning.capacity import (
    check_gpu_dtypes,
    check_memory,
    supported_dtypes,
    with_gpu_budget,
)
from ..planning.disk import check_disk_space
from ..records.checkpoint import checkpoint_steps
from ..records.run_config import stored_config
from ..records.run_dir import already_exists_error, cannot_create_error, is_vacant
from .checks.adaptive_checks import adaptive_problems
from .checks.balance_checks import check_balance
from .checks.database_checks import check_databases, sql_notes
from .checks.engine_checks import check_sampling, early_stop_notes
from .checks.hub_checks import check_cached_models
from .checks.lora_checks import check_lora
from .checks.model_checks import (
    check_fit,
    check_round_trip,
    check_sampler_parity,
    check_sequence_parallel,
    check_tokens,
    check_torchvision,
    check_weights,
)
from .checks.notes import answer_notes, setting_notes, size_notes
from .checks.prompt_notes import check_formats, prompt_notes
from .checks.reward_trial import reward_notes
from .checks.routing_checks import check_routing
from .checks.source_advice import with_full_names
from .checks.tool_checks import check_tools, tool_notes
from .choosers.token_limits import thinking_notes
from .evaluation_data import check_splits
from .evaluation_passes import evaluated_prompts
from .inputs import (
    choose_teacher,
    count_trained_prompts,
    load_base_agreements,
    load_evaluation_prompts,
    load_training_prompts,
    with_teacher_prompts,
)
from .labels import make_label_provider
from .resolve import ResolvedRun
from .stored_groups import GroupSource

P = ParamSpec("P")
T = TypeVar("T")
Purpose = Literal["train", "evaluate", "preview", "simulate"]
"""The use of a run, which decides the checks that apply.

- `evaluate` starts samplers but no learner, regardless of `run.mode`.
- `preview` starts nothing, so the run's directory may exist.
- `simulate` has a simulated learner, which can also train with the fake engine.
"""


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
    num_shared: int = 0
    """The number of evaluation prompts that the run or its ancestors train on. Without any, they are held out."""

    @property
    def prompts_hash(self) -> str:
        """The hash of the training prompts, which must be unchanged when the run is resumed."""
        return self.train.content_hash() if self.source is None else self.source.content_hash


@dataclass
class _Problems:
    """Collects the errors of all checks, so that they can be reported together."""

    machine: list[QuorumError] = field(default_factory=list)
    others: list[QuorumError] = field(default_factory=list)

    def raise_any(self, config: RunConfig) -> None:
        """Raise one error that lists all problems, if there are any."""
        if found := self.machine + self.others:
            raise _combine_errors([_with_full_names(error, config) for error in found])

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


def preflight(run: ResolvedRun, purpose: Purpose = "train") -> Preflight:
    """Check the configuration, model, data and resources before any actor starts.

    Raises:
        ConfigError, DataError, ResourceError: one error that lists all problems. Its type is the first of these three
            that occurred.
    """
    config = with_safe_mode(run.config)
    problems = _Problems()
    attempt = problems.attempt
    with_learner = purpose != "evaluate"
    mode = config.run.mode if with_learner else "rollout_only"
    gpus = run.machine.gpus if run.machine else ()

    plan = _check_settings_and_machine(run, mode, purpose, problems)
    teacher = attempt(choose_teacher, config) if with_learner else None
    model = attempt(check_model_dir, config.model)
    if plan is not None:
        attempt(check_gpu_dtypes, config, plan, gpus, model.model_type if model else "")
    if model is not None:
        _check_model(run, model, teacher, mode, purpose, problems)
    tokenizer = attempt(_checked_tokenizer, config, problems) if model is not None else None
    train, evaluation, dispenser, source = PromptSet((), 0), None, None, None
    base: Mapping[str, float] = {}
    if model is not None and tokenizer is not None:
        if with_learner:
            train, source = attempt(load_training_prompts, config, tokenizer) or (train, None)
            attempt(check_balance, config, source)
            teacher = attempt(with_teacher_prompts, config, teacher)
        if train.prompts:
            dispenser = attempt(make_label_provider, config, train)
            base = attempt(load_base_agreements, config, train) or {}
        if config.evaluation.data and mode != "train_only":
            evaluation = attempt(load_evaluation_prompts, config, tokenizer, train)
        attempt(check_databases, config.voting, [train, evaluation])
        attempt(check_tokens, [train, evaluation], model, tokenizer)
    num_evaluated = len(attempt(evaluated_prompts, config, evaluation) or ())
    num_shared = attempt(count_trained_prompts, config, train, evaluation) or 0
    notes = _run_notes(config, train, evaluation, num_evaluated, num_shared)
    for prompts in (None if source else train, evaluation):
        notes += attempt(check_round_trip, prompts, config.model, tokenizer) or []
    notes += thinking_notes(config, train, tokenizer) + (attempt(_check_sources, run, mode, purpose) or [])
    notes += _check_learner(run, None if mode == "rollout_only" else model, plan, problems)
    if with_learner and model is not None:
        notes += attempt(check_disk_space, of_known_length(config), model, num_evaluated) or []
    memory: list[str] = []
    if plan is not None and model is not None:
        longest = train.longest or (evaluation.longest if evaluation else 0) or config.data.max_prompt_tokens
        # Another check refuses unsupported data types. The advice on memory must hold once they are corrected.
        corrected = changed(config, supported_dtypes(config, plan, gpus, model.model_type))
        memory, memory_notes = attempt(check_memory, corrected, plan, model, longest, gpus) or ([], [])
        notes += memory_notes
    problems.raise_any(config)
    assert plan is not None and model is not None
    plan = with_gpu_budget(config, plan, gpus)
    sample, unread = _sample(config, train, evaluation, tokenizer)
    notes += [*unread, *reward_notes(config.voting), *tool_notes(config, tokenizer, [train, evaluation])]
    told = tuple(with_full_names(note, config) for note in notes)
    return Preflight(
        plan, model, train, evaluation, dispenser, teacher, source, base, told, tuple(memory), sample, gpus, num_shared
    )


def _check_settings_and_machine(
    run: ResolvedRun, mode: str, purpose: Purpose, problems: _Problems
) -> ResourcePlan | None:
    """Run the checks that need neither the model nor the data. Return the run's actors if the machine can hold them."""
    config = with_safe_mode(run.config)
    if conflicts := config.problems(is_final=run.error is None):
        raise ConfigError(conflicts)
    if run.resumed is None and purpose != "preview":
        problems.attempt(_check_run_dir, config)
    for check in (_check_port, _check_sinks, _check_voting):
        problems.attempt(check, config)
    problems.attempt(make_detectors, config.guard.detectors)
    plan = problems.attempt(run.machine.plan, config, with_learner=purpose != "evaluate") if run.machine else None
    stored_gpus = stored_config(run.resumed).cluster.num_gpus if run.resumed and config.cluster.num_gpus else None
    # A stored number is not checked, so that the run can be resumed or evaluated on other hardware.
    if run.machine and config.cluster.num_gpus != stored_gpus and purpose != "evaluate":
        problems.attempt(run.machine.check_num_gpus, config)
    problems.machine += _find_machine_problems(config, plan, mode)
    problems.attempt(run.require_complete)
    problems.attempt(_check_engine, config, plan)
    problems.attempt(check_sampling, config, syncs_weights=mode == "train" and purpose != "simulate")
    return plan


def of_known_length(config: RunConfig) -> RunConfig:
    """Give a run that only its time limit ends the default number of further steps, for the estimate of its files."""
    if not config.run.is_open_ended:
        return config
    num_steps = max(checkpoint_steps(config.run_path), default=0) + default_of("run.num_steps")
    return changed(config, {"run.num_steps": num_steps})


def _run_notes(
    config: RunConfig, train: PromptSet, evaluation: PromptSet | None, num_evaluated: int, num_shared: int
) -> list[str]:
    """Return the warnings about the prompts and the settings."""
    notes = prompt_notes(train, evaluation, num_shared) + setting_notes(config, len(train.prompts)) + sql_notes(config)
    return notes + size_notes(config, len(train.prompts), num_evaluated, num_shared)


def _check_model(
    run: ResolvedRun, model: ModelFacts, teacher: Teacher | None, mode: str, purpose: Purpose, problems: _Problems
) -> None:
    """Check that the learner and the samplers support the model, and add the errors to `problems`."""
    config = with_safe_mode(run.config)
    problems.attempt(check_fit, config, model)
    if purpose != "preview":
        problems.attempt(check_cached_models, config, teacher, with_learner=mode != "rollout_only")
    has_checkpoint = bool(run.resumed and checkpoint_steps(run.resumed))
    problems.attempt(check_weights, config, mode, has_checkpoint=has_checkpoint)
    if mode != "rollout_only":
        problems.attempt(check_sequence_parallel, config)
    if mode != "train_only":
        problems.attempt(check_torchvision, config, model)
        problems.attempt(check_sampler_parity, config)


def _checked_tokenizer(config: RunConfig, problems: _Problems) -> Any:
    """Load the tokenizer, and add an error to `problems` if the run's tools cannot be called with it."""
    tokenizer = load_tokenizer(config.model)
    problems.attempt(check_tools, config, tokenizer)
    return tokenizer


def _check_sources(run: ResolvedRun, mode: str, purpose: Purpose) -> list[str]:
    """Refuse a data source whose split is unclear. Return warnings about those that lack their ground-truth column."""
    config = run.config
    if mode == "train_only":  # This mode trains on stored groups, so the data files may be absent.
        return []
    check_splits(config, with_training=purpose != "evaluate" and run.resumed is None)
    return answer_notes(config.data.train, with_fallback_answers(config.evaluation.data, config.voting.columns))


def _check_learner(
    run: ResolvedRun, model: ModelFacts | None, plan: ResourcePlan | None, problems: _Problems
) -> list[str]:
    """Check LoRA and routing replay, add the errors to `problems`, and return warnings for the user.

    `model` is None if the run has no learner or the model could not be read. Nothing is checked then.
    """
    if model is None:
        return []
    config = with_safe_mode(run.config)
    is_resumed = run.resumed is not None and config.run_path.exists()
    notes = problems.attempt(check_lora, config, is_resumed=is_resumed) or []
    devices = {sampler.device for sampler in plan.samplers} if plan else set()
    return notes + (problems.attempt(check_routing, config, devices) or [])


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


def _with_full_names(error: QuorumError, config: RunConfig) -> QuorumError:
    if type(error) is DataError:
        error.args = (with_full_names(str(error), config),)
    return error


def _combine_errors(problems: list[QuorumError]) -> QuorumError:
    """Merge errors into one error that lists all their messages.

    The result is a `ConfigError` if any of the errors is one. The next choices are `DataError`, then `ResourceError`.
    """
    problems = list({str(problem): problem for problem in problems}.values())  # Several checks load the tools.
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
    """Return the requirements of a local run that this machine does not meet, as one error for each fix.

    The nodes of a Ray cluster are not checked here.
    """
    if config.cluster.address != "local":
        return []
    without = unneeded_packages(config, draws=mode != "train_only", learns=mode != "rollout_only")
    found = blocking_problems(detect_device() if plan is None else plan.device, without)
    by_fix: dict[str, list[str]] = {}
    for check in found:
        by_fix.setdefault(f"; fix: {check.fix}" if check.fix else "", []).append(f"{check.name}: {check.detail}")
    return [
        ResourceError(f"This machine cannot run this configuration: {', '.join(faults)}{fix}")
        for fix, faults in by_fix.items()
    ]


def _check_run_dir(config: RunConfig) -> None:
    if "://" in config.run.dir:
        raise ConfigError(
            f"run.dir={config.run.dir} is a URL, but a run needs file locks and renames, which object stores lack. "
            "Use a file system path. On a cluster, it must be mounted on all nodes."
        )
    path = config.run_path.absolute()
    if not is_vacant(path):
        raise already_exists_error(path)
    folder = path if path.is_dir() else path.parent
    if folder.is_dir() and not os.access(folder, os.W_OK | os.X_OK):
        raise cannot_create_error(path, f"{folder} is not writable")


def _check_engine(config: RunConfig, plan: ResourcePlan | None) -> None:
    """Validate the user's vLLM options. Without such options, the check is skipped to avoid importing vLLM."""
    if not config.rollout.uses_vllm or not config.rollout.engine.options:
        return
    from quorum.rollout.engines.vllm_options import validate_engine_options

    devices: list[str | None] = [None]  # The device is unknown if planning failed.
    if plan is not None:
        devices = [sampler.device for sampler in plan.samplers] or [plan.device]
    options = config.rollout.engine.options
    problems: list[str] = []
    for device in dict.fromkeys(devices):
        problems += validate_engine_options(options, device=device)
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
