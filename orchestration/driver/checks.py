"""Everything that can be known to be wrong before anything starts, reported at once; what is odd; and the plan."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from quorum.configs.schema import DataSource, ModelSection, RunConfig, VotingSection
from quorum.configs.secrets import refuse_secrets
from quorum.data.answer_forms import ANY_FORM, AskedForm, asked_forms
from quorum.data.columns import ANSWER_COLUMNS, describe, fold, top_level
from quorum.data.identity import resolved
from quorum.data.model_files import ModelFacts, check_model_dir, check_trainable, load_tokenizer
from quorum.data.prompts import (
    FOLDER,
    PromptSample,
    PromptSet,
    asked_shown,
    ends_shown,
    load_prompts,
    sample_of,
    tokens_shown,
)
from quorum.data.references import Dispenser
from quorum.data.render import Remark
from quorum.data.rows import read_rows
from quorum.errors import ConfigError, DataError, QuorumError, ResourceError
from quorum.learner.plan import needs_reference
from quorum.orchestration.cluster.machine import Gpu, cluster_gpus, cuda_devices, device_here, what_stops
from quorum.orchestration.cluster.nodes import needless
from quorum.orchestration.cluster.plan import ResourcePlan, Teacher, make_plan, teacher_of
from quorum.orchestration.cluster.running_cluster import in_all, nodes_at
from quorum.orchestration.driver.guarding import switched
from quorum.orchestration.driver.labels import check_pairs, make_dispenser, needs_pairs, needs_scores
from quorum.orchestration.driver.stored_groups import GroupSource, find_groups
from quorum.orchestration.driver.votes import load_base_agreements
from quorum.orchestration.planning.room import check_gpu_dtypes, check_memory, check_room, disk_lines, with_gpu_budget
from quorum.orchestration.records.guard_record import GuardRecord
from quorum.orchestration.records.run_dir import cannot_be_made, is_taken, suffix_reader
from quorum.orchestration.watch.guard.guard import make_detectors
from quorum.orchestration.watch.trackers.registry import SINKS, lost_stores
from quorum.terminal import inert
from quorum.types import Tally
from quorum.voting.library import Voting
from quorum.voting.resolve import check as check_voting
from quorum.voting.subset import stop_problems

# ---- Whether the models of a run can do what its settings ask of them.


def check_weights(config: RunConfig, mode: str) -> None:
    """Raises DataError where learner ranks would load a quantized model; samplers alone can do with one."""
    if mode == "rollout_only":
        return
    check_trainable(config.model)
    learner = config.learner
    for path in (learner.kl.reference if needs_reference(learner.kl) else None, learner.critic.model):
        if path not in (None, "base", "average"):
            check_trainable(ModelSection(path=path, trust_remote_code=config.model.trust_remote_code))


def check_tokens(sets: Sequence[PromptSet | None], model: ModelFacts, tokenizer: Any) -> None:
    """An engine dies of a token that the model has no embedding for."""
    found = next((one for prompts in sets if prompts and (one := prompts.first_token_from(model.vocab_size))), None)
    if found is not None:
        place, token = found
        raise DataError(
            f"prompt {place} has token {token:,} ({tokenizer.convert_ids_to_tokens(token)!r}), and {model.path} has "
            f"embeddings for {model.vocab_size:,} tokens: resize them (`resize_token_embeddings`) and save it again"
        )


def check_fit(config: RunConfig, model: ModelFacts) -> None:
    """Raises ConfigError where its heads or its context do not allow what the run wants."""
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
                f"({config.model.path})"
            )
    if model.max_positions is None or config.max_model_len <= model.max_positions:
        return
    prompt, completion = config.data.max_prompt_tokens, config.rollout.max_completion_tokens
    if config.rollout.max_model_len is not None:
        what = f"rollout.max_model_len {config.rollout.max_model_len:,} exceeds"
    else:
        what = f"prompt {prompt:,} + completion {completion:,} tokens exceed"
    room = model.max_positions - prompt
    half = model.max_positions // 2
    fix = f"set rollout.max_completion_tokens to at most {room:,}"
    if room <= 0:
        fix = f"set data.max_prompt_tokens={half} rollout.max_completion_tokens={half}, say"
    raise ConfigError(f"{what} the model's {model.max_positions:,} positions ({config.model.path}): {fix}")


# ---- Whether the vote reads what a run's prompts ask for: tried on examples, before anything is drawn.

_REASONING = "3 + 4"
"""Of the examples; no answer has it."""
_FREE = AskedForm("", f"{_REASONING} = 7.", "7")
"""What a model may answer that is asked for no form."""


def asked_answers(
    config: RunConfig, prompts: PromptSet, sources: Sequence[DataSource], section: str
) -> tuple[tuple[str, ...], bool, list[str]]:
    """What the first prompt of each source asks for, and whether the vote would read it. `section` is the setting that
    lists the sources.

    Returns:
        Forms of answer that the very first prompt asks for, none where it leaves that to the model; whether the vote
        reads one; and a note for each source whose answers it would not read.
    """
    parts = prompts.facts.parts if prompts.facts is not None else ()
    firsts = [(index, part.start) for index, part in enumerate(parts) if part.stop > part.start] or [(0, 0)]
    found, notes = [], []
    with Voting(VotingSection(extractor=config.voting.extractor), plugins=config.run.plugins) as voting:
        for index, place in firsts:
            forms, own = asked_forms(prompts.prompts[place].text), sources[index].extractor
            setting = f"{section}.{index}.extractor" if own else "voting.extractor"
            examples = forms or (_FREE,)
            tallies = voting.tally([[form.example] for form in examples], extractors=[own] * len(examples))
            is_read = any(_is_read(form, tally) for form, tally in zip(examples, tallies, strict=True))
            names = tuple(form.name for form in forms)
            found.append((names, is_read))
            if names and not is_read:
                notes.append(
                    f"prompts ask for an answer as {' or '.join(names)}, which "
                    f"{setting}={own or config.voting.extractor.name} does not read: set "
                    f"{setting}={ANY_FORM}"
                )
    return *found[0], notes


def _is_read(form: AskedForm, tally: Tally) -> bool:
    answer = tally.answers[0]
    return answer is not None and form.answer in answer and _REASONING not in answer


# ---- All checks

MOST_DISTINCT = 0.8
"""Share of different texts up to which equal ones are told of."""
_TOLD = {
    Remark.CARRIES_TEMPLATE: "training prompts carry the chat template already: they are left as they are, but for "
    "data.prompt_suffix",
    Remark.CARRIES_ANOTHER: "training prompts look as if another model's chat template were in them",
    Remark.NO_HEADER: "training prompts end without the header of an answer: the model may go on with the question",
    Remark.ENDED: "training prompts end with a token that ends texts; does the tokenizer append one?",
    Remark.PARTS_APART: "training prompts have choices, a context, a history or tools in other columns, which the "
    "model is not shown",
    Remark.ANSWER_LEFT_OUT: "training prompts are conversations with their answer, which is left out",
    Remark.ASKED_ALREADY: "training prompts ask for a form of answer themselves: what data.prompt_suffix asks for is "
    "left out there",
}
_LITERAL_BREAK = re.compile(r"\\n(?![a-z])")
"""LaTeX has commands that begin with n."""
HIGH_RATE = 0.1
"""A learning rate from here on has trained no language model."""
P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Preflight:
    """What the checks produced on their way."""

    plan: ResourcePlan
    model: ModelFacts
    train: PromptSet
    evaluation: PromptSet | None
    dispenser: Dispenser | None = None
    """Of labels that the configuration reveals."""
    teacher: Teacher | None = None
    source: GroupSource | None = None
    """Of the groups of a run without samplers."""
    base_agreements: Mapping[str, float] = field(default_factory=dict)
    """By prompt id, of the table that weighs prompts."""
    notes: tuple[str, ...] = ()
    """What is no error and should be known."""
    memory: tuple[str, ...] = ()
    """Who will hold how much of the GPUs' memory, or of this machine's; empty where nobody knows."""
    sample: PromptSample | None = None
    """The first prompt as the model gets it."""

    @property
    def prompts_hash(self) -> str:
        """What a resumed run must find again."""
        return self.train.content_hash() if self.source is None else self.source.content_hash


@dataclass
class _Problems:
    """Of one run, so that all are said at once."""

    of_machine: list[QuorumError] = field(default_factory=list)
    others: list[QuorumError] = field(default_factory=list)

    def attempt(self, check: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T | None:
        """What the check returns; None where it found a problem, or cannot be made on this machine."""
        try:
            return check(*args, **kwargs)
        except QuorumError as exc:
            self.others.append(exc)
        except ImportError:
            if not self.of_machine:  # else it is among these
                raise
        return None


def preflight(config: RunConfig, *, new_run: bool, with_learner: bool = True) -> Preflight:
    """Check configuration, model, data and resources together.

    Args:
        new_run: whether its directory must not exist yet.
        with_learner: False for an evaluation, which has samplers and no learner whatever `run.mode` says.

    Raises:
        ConfigError, DataError, ResourceError: the first kind that was found, in this order, naming all problems.
    """
    problems = _Problems()
    attempt = problems.attempt
    mode = config.run.mode if with_learner else "rollout_only"

    if new_run:
        attempt(_check_run_dir, config)
    attempt(refuse_secrets, config.model_dump(mode="json"))
    attempt(_check_port, config)
    attempt(_check_sinks, config)
    attempt(_check_voting, config)
    attempt(make_detectors, config.guard.detectors)
    teacher = attempt(_teacher, config) if with_learner else None
    plan, gpus = attempt(_plan, config, mode, teacher.num_samplers if teacher else 0) or (None, [])
    problems.of_machine += _what_stops(config, plan, mode)
    attempt(_check_engine, config, plan)
    if plan is not None:
        attempt(check_gpu_dtypes, config, plan, gpus)
    model = attempt(check_model_dir, config.model)
    if model is not None:
        attempt(check_fit, config, model)
        attempt(check_weights, config, mode)
    tokenizer = attempt(load_tokenizer, config.model) if model is not None else None
    train, evaluation, dispenser, source = PromptSet((), 0), None, None, None
    base: Mapping[str, float] = {}
    if model is not None and tokenizer is not None:
        if with_learner:
            train, source = attempt(_training_prompts, config, tokenizer) or (train, None)
            teacher = attempt(_with_prompts, config, teacher)
        if train.prompts:
            dispenser = attempt(make_dispenser, config, train)
            base = attempt(load_base_agreements, config, train) or {}
        if config.evaluation.data and mode != "train_only":
            evaluation = attempt(_load, config, config.evaluation.data, tokenizer)
        attempt(check_tokens, [train, evaluation], model, tokenizer)
    notes = prompt_notes(train, evaluation) + setting_notes(config, len(train.prompts))
    notes += attempt(answer_notes, config.data.train, config.evaluation.data) or []
    notes += attempt(check_room, config, None if mode == "rollout_only" else model) or []
    memory: list[str] = []
    if plan is not None and model is not None:
        prompts = train if train.prompts else evaluation
        longest = (prompts.longest if prompts else 0) or config.data.max_prompt_tokens
        memory, told = attempt(check_memory, config, plan, model, longest, gpus) or ([], [])
        notes += told
    if found := problems.of_machine + problems.others:
        raise _combined(found)
    assert plan is not None and model is not None
    plan = with_gpu_budget(config, plan, gpus)
    sample, unread = _sample(config, train, evaluation, tokenizer)
    notes += unread
    return Preflight(
        plan, model, train, evaluation, dispenser, teacher, source, base, tuple(notes), tuple(memory), sample
    )


def _sample(
    config: RunConfig, train: PromptSet, evaluation: PromptSet | None, tokenizer: Any
) -> tuple[PromptSample | None, list[str]]:
    """The first prompt, and a note for each source whose prompts ask for answers that the vote does not read."""
    for name, prompts, sources in (
        ("data.train", train, config.data.train),
        ("evaluation.data", evaluation, config.evaluation.data),
    ):
        if prompts is not None and prompts.prompts:
            sample = sample_of(prompts, sources, config.model, tokenizer, config.rollout.stop)
            forms, is_read, notes = asked_answers(config, prompts, sources, name)
            return replace(sample, asks_for=forms, is_read=is_read), notes
    return None, []


def _combined(problems: list[QuorumError]) -> QuorumError:
    """One error of the most basic kind, with every problem in it."""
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


def _what_stops(config: RunConfig, plan: ResourcePlan | None, mode: str) -> list[QuorumError]:
    """What this machine lacks for the run; the nodes of a cluster are asked before an actor starts there."""
    if config.cluster.address != "local":
        return []
    without = needless(config, draws=mode != "train_only", learns=mode != "rollout_only")
    found = what_stops(device_here() if plan is None else plan.device, without)
    return [ResourceError(f"this machine cannot run it: {check}") for check in found]


def _check_run_dir(config: RunConfig) -> None:
    if "://" in config.run.dir:
        raise ConfigError(
            f"run.dir is {config.run.dir}: a run needs locks and renames, which object stores lack; give a path, on a "
            "cluster one that is mounted on all nodes"
        )
    path = config.run_path.absolute()
    if path.exists():
        raise is_taken(path)
    if path.parent.is_dir() and not os.access(path.parent, os.W_OK | os.X_OK):
        raise cannot_be_made(path, f"{path.parent} is not writable")


def _plan(config: RunConfig, mode: str, num_teachers: int) -> tuple[ResourcePlan, list[Gpu]]:
    nodes = nodes_at(config.cluster.address)
    plan = make_plan(
        config,
        with_learner=mode != "rollout_only",
        with_samplers=mode != "train_only",
        cluster=in_all(nodes),
        num_teachers=num_teachers,
    )
    if nodes is not None and not config.cluster.can_grow:
        plan.check_nodes(nodes)
    if nodes is None or plan.device == "cpu":
        return plan, list(cuda_devices()[: plan.local_gpus])
    return plan, cluster_gpus(config.cluster.address, nodes)


def _teacher(config: RunConfig) -> Teacher | None:
    """The teacher, if any; refuses who votes, or by what, where the mode has no such stage."""
    check_pairs(config)
    teacher, mode, labels = teacher_of(config), config.run.mode, config.voting.labels.name
    if mode == "train_only" and (teacher is not None or needs_pairs(config)):
        raise ConfigError(
            f"voting.labels={labels} asks others that answer too, and run.mode=train_only has no samplers to ask; use "
            "voting.labels=vote, table or ground_truth"
        )
    if mode == "rollout_only" and teacher is not None and teacher.is_average:
        raise ConfigError(
            f"voting.labels={labels} asks the policy's moving average, which run.mode=rollout_only has no learner to "
            "keep; use voting.labels=teacher or vote"
        )
    if mode == "rollout_only" and needs_scores(config):
        raise ConfigError(
            f"voting.rule={config.voting.rule.name} or voting.train.entropy_iqr votes by scores that the learner "
            "makes, and run.mode=rollout_only has none; leave them out, and use them when training"
        )
    may_switch = "switch_vote" in config.guard.actions or GuardRecord(config.run_path).is_vote_switched
    return _safe_teacher(config, teacher) if may_switch else teacher


def _safe_teacher(config: RunConfig, teacher: Teacher | None) -> Teacher:
    """Whom the guard may switch the vote to, or has; the vote must fit there too."""
    labels, safe = config.voting.labels.name, config.guard.safe_labels.name
    if teacher is not None or needs_pairs(config):
        raise ConfigError(f"guard: voting.labels={labels} asks others already; leave switch_vote out")
    after, rollout = switched(config), config.rollout
    found = teacher_of(after)
    if found is None:
        raise ConfigError(f"guard.safe_labels={safe} asks no teacher; use anchored, teacher, ema_teacher or momentum")
    k, seconds = rollout.completions_per_prompt, config.deadlines.vote_seconds
    problems = [*after.voting.problems(k, vote_seconds=seconds, stop_decided=rollout.stop_decided)]
    if problems := problems + check_voting(after.voting):
        raise ConfigError([f"after guard's switch_vote: {problem}" for problem in problems])
    return found


def _training_prompts(config: RunConfig, tokenizer: Any) -> tuple[PromptSet, GroupSource | None]:
    """Prompts of the data, or those of the stored groups that a run without samplers trains on."""
    if config.run.mode == "train_only":
        source = find_groups(config, tokenizer)
        return source.prompts, source
    train = _load(config, config.data.train, tokenizer)
    if needs_pairs(config):
        train.order(config.run.seed, config.data.shuffle, in_pairs=True)
    return train, None


def _load(config: RunConfig, sources: Sequence[DataSource], tokenizer: Any) -> PromptSet:
    return load_prompts(
        sources,
        config.data,
        tokenizer,
        max_prompt_tokens=config.data.max_prompt_tokens,
        stop=config.rollout.stop,
        folder=config.run_path.absolute().parent / FOLDER,
        extractor=suffix_reader(config),
    )


def _with_prompts(config: RunConfig, teacher: Teacher | None) -> Teacher | None:
    """A teacher of another model reads the prompts with its own tokenizer."""
    if teacher is None or teacher.model == config.model.path:
        return teacher
    section = ModelSection(path=teacher.model, trust_remote_code=config.model.trust_remote_code)
    check_fit(config.model_copy(update={"model": section}), check_model_dir(section))
    prompts = _load(config, config.data.train, load_tokenizer(section))
    return replace(teacher, prompts={prompt.prompt_id: prompt for prompt in prompts.prompts})


def _check_engine(config: RunConfig, plan: ResourcePlan | None) -> None:
    """Engine arguments are checked only where there are some: the check imports vLLM."""
    if config.rollout.engine.name != "vllm" or not config.rollout.engine.options:
        return
    from quorum.rollout.engines.vllm_options import validate_engine_options

    devices: list[str | None] = [None]  # not known: the plan could not be made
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
    problems = [f"report.sinks: {name} is not installed: `pip install {name}`, or leave it out" for name in missing]
    if problems := problems + lost_stores(config.report.sinks, Path.cwd()):
        raise ConfigError(problems)


def _check_voting(config: RunConfig) -> None:
    problems = check_voting(config.voting)
    if config.rollout.stop_decided:
        problems += stop_problems(config.voting)
    if problems:
        raise ConfigError(problems)


def _check_port(config: RunConfig) -> None:
    if not config.sync.port or config.cluster.address != "local":
        return
    for port in range(config.sync.port, config.sync.port + (4 if config.rollout.fleet else 2)):  # see `WeightSync`
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the learner: a run may just have left it
            try:
                probe.bind(("127.0.0.1", port))
            except (OSError, OverflowError) as exc:
                what = "" if port == config.sync.port else f": port {port}, for transfers beside the first,"
                raise ResourceError(
                    f"sync.port {config.sync.port}{what} cannot be used on 127.0.0.1 "
                    f"({getattr(exc, 'strerror', None) or exc}); choose another, or 0 for any free one"
                ) from exc


def prompt_notes(train: PromptSet, evaluation: PromptSet | None) -> list[str]:
    """A line each for prompts that were too long, and for those that are trained on and measured on."""
    notes = [
        f"{prompts.num_dropped_too_long:,} {kind} prompts are longer than data.max_prompt_tokens and left out"
        for kind, prompts in {"training": train, "evaluation": evaluation}.items()
        if prompts is not None and prompts.num_dropped_too_long
    ]
    notes += _remarks(train) + _repeats(train, "training")
    notes += _repeats(evaluation, "evaluation") if evaluation is not None else []
    measured = [prompt.text for prompt in evaluation.prompts] if evaluation is not None else []
    trained = train.texts_among(measured)
    if num_shared := sum(text in trained for text in measured):
        notes.append(
            f"{num_shared:,} of {len(measured):,} evaluation prompts are trained on too: what is measured on them is "
            "no held-out accuracy"
        )
    return notes


def _remarks(train: PromptSet) -> list[str]:
    """What was odd about the training prompts while they were rendered."""
    facts, count = train.facts, len(train.prompts)
    if facts is None:
        return []
    notes = [
        f"{facts.remarks[remark]:,} of {count:,} {text}" for remark, text in _TOLD.items() if remark in facts.remarks
    ]
    return notes + list(facts.template_notes)


def _repeats(prompts: PromptSet, kind: str) -> list[str]:
    """A line where many prompts are the same text."""
    facts, count = prompts.facts, len(prompts.prompts)
    if facts is None or not count or facts.num_distinct > MOST_DISTINCT * count:
        return []
    return [f"{count:,} {kind} prompts, different texts among them: {facts.num_distinct:,}; equal ones are asked again"]


def setting_notes(config: RunConfig, num_prompts: int) -> list[str]:
    """A line for a learning rate that must be a slip, and for steps that take more prompts or updates than there are;
    none for an evaluation, which has no prompts to train on."""
    if not num_prompts:
        return []
    rate, wanted = config.learner.learning_rate, config.rollout.prompts_per_step
    notes = []
    if rate >= HIGH_RATE:
        notes.append(f"learner.learning_rate {rate:g} destroys a language model in one step; 1e-6 to 1e-3 are usual")
    for name, text in (
        ("data.prompt_suffix", config.data.prompt_suffix),
        *(("rollout.stop", s) for s in config.rollout.stop),
    ):
        if _LITERAL_BREAK.search(text):
            notes.append(f'{name}: {text!r} has a backslash and an n, no line break; YAML reads "\\n" in double quotes')
    if config.data.prompt_suffix[:1].isalnum():
        notes.append(
            "data.prompt_suffix begins without a blank, and so right behind the question's last word; to have "
            "one, write data.prompt_suffix='\" ...\"'"
        )
    if num_prompts < wanted:
        notes.append(f"a step takes {wanted:,} prompts and there are {num_prompts:,}: some are in it more than once")
    updates = config.learner.updates_per_step // config.learner.epochs_per_step
    if updates > wanted:
        notes.append(
            f"learner.updates_per_step: an epoch over {wanted:,} prompts takes {wanted:,} updates at most, not "
            f"{updates:,}: the completions of a prompt stay together"
        )
    return notes


def answer_notes(trained: Iterable[DataSource], evaluated: Iterable[DataSource] = ()) -> list[str]:
    """A line for each source whose first row lacks the column of answers: nothing could be measured on it.

    Without `columns.answer` that is told of evaluation data alone: prompts to train on need none.
    """
    notes = []
    for given, is_evaluated in [*((one, False) for one in trained), *((one, True) for one in evaluated)]:
        source = resolved(given)
        name = source.columns.answer
        if source.references is not None or (name is None and not is_evaluated):
            continue
        first = next(iter(read_rows(source, frozenset())), None)
        if first is None or top_level([name] if name else ANSWER_COLUMNS) & {*first.columns, *map(fold, first.columns)}:
            continue
        if name is not None:
            notes.append(f"{first.where}: no column {name!r} (setting columns.answer); {describe(first.columns, name)}")
        else:
            notes.append(
                f"{first.where}: no reference answers found, so no accuracy is measured on it; columns.answer names "
                f"their column ({describe(first.columns, 'answer')})"
            )
    return notes


def plan_lines(config: RunConfig, checked: Preflight) -> Iterator[str]:
    """Actors, memory, disk, what a step draws, and what should be known."""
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
    steps, there_are = config.run.num_steps, len(checked.train.prompts)
    times = steps * prompts / max(1, there_are)
    often = f"{times:,.0f}" if times >= 10 else f"{times:.3g}"
    seen = f"each prompt is seen {often} times" if times >= 1 else f"{times:.0%} of the prompts are seen once"
    yield f"in all           {steps:,} steps; {seen}"
    for note in checked.notes:
        yield f"note             {note}"


def sample_lines(sample: PromptSample, most_tokens: int) -> Iterator[str]:
    """The first prompt, its sources and what ends an answer, as text for a terminal."""
    if len(sample.sources) > 1:
        yield "by source        " + ", ".join(f"{count:,} from {inert(path)}" for path, count in sample.sources)
    yield f"first prompt     {sample.num_tokens:,} tokens, as the model gets them:"
    yield from (f"  | {line}" for line in inert(sample.text).split("\n"))
    yield f"it asks for      {asked_shown(sample)}"
    yield f"its last tokens  {tokens_shown(sample.last_tokens)}"
    yield f"an answer ends   with {ends_shown(sample)}, or after {most_tokens:,} tokens"
