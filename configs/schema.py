"""Defines the typed, immutable configuration of a run.

Values that follow from other settings are properties. This module imports neither the training code nor any heavy
library, so it validates only the settings themselves. The model, the data and the cluster are checked when a run
starts.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated, Literal, get_args

from pydantic import (
    Field,
    ValidationInfo,
    field_validator,
    model_validator,
)

from quorum.registry import built_in_name

from .data_sections import ColumnNames as ColumnNames
from .data_sections import DataSection as DataSection
from .data_sections import DataSource as DataSource
from .implied import Fix, possible_fixes
from .learner_sections import LearnerSection
from .node_labels import LabelSelector
from .rollout_sections import RolloutSection
from .run_sections import RunSection, SafePart
from .sections import (
    EvalTemperature,
    GroupSize,
    MinP,
    NonNegativeInt,
    Plugin,
    PositiveFloat,
    PositiveInt,
    Section,
    StepInterval,
    TopK,
    UserPath,
    WorkerCount,
    changed,
    given_settings,
)
from .voting_sections import VotingSection

ALLOWS_CONFLICTS = "allows_conflicts"
"""The key in pydantic's validation context that skips the check for conflicts between settings."""


def is_commit(revision: object) -> bool:
    """Return whether a revision on the Hub is a full commit hash, as opposed to a branch or a tag."""
    return isinstance(revision, str) and re.fullmatch(r"[0-9a-f]{40}", revision) is not None


class ModelSection(Section):
    """The base model, which is a Hugging Face causal language model."""

    path: UserPath
    """Local directory or Hugging Face Hub name of the model and its tokenizer."""
    revision: str | None = None
    """Branch, tag or commit on the Hub. None uses the default branch. A run stores the commit that it found."""
    trust_remote_code: bool = False
    """Whether to run custom Python code that ships with the model."""

    def with_path(self, path: str) -> ModelSection:
        """Return the settings for another model of the same run, such as its teacher."""
        return ModelSection(path=path, trust_remote_code=self.trust_remote_code)


class SyncSection(Section):
    """Weight sync from the learner to the samplers. The section can also be written as `weight_sync`."""

    backend: Literal["auto", "gloo", "nccl", "ipc"] = "auto"
    """Transport for the weights. `auto` uses gloo for CPU samplers, CUDA IPC for samplers that are colocated with the
    learner, and NCCL otherwise.
    """
    bucket_mib: PositiveInt = 256
    """Size in MiB of the chunks (buckets) in which weights are sent. On CPUs it is capped at 32, so that samplers can
    load one chunk while the next is being sent.
    """
    port: Annotated[int, Field(ge=0, le=65535)] = 0
    """First port that the learner opens for weight sync. 0 picks free ports. For any other value P, allow ports P and
    P+1: the learner switches between them on each reconnection, because the previous port may still be busy. If
    `rollout.fleet` includes CPU samplers, they use P+2 and P+3.
    """
    verify_every: NonNegativeInt = 1
    """Compare the learner's and the samplers' weight checksums every N syncs, starting with the first, which takes
    about 0.1 s per GB on one core. Both sides also score a fixed text at the start, at the end, and every N steps but
    at most every 5. The run stops if a sampler's scores show that it has other weights. 0 disables both checks.
    """
    kv_cache: Literal["recompute", "keep"] = "recompute"
    """In asynchronous training, how to treat the KV cache of completions that are running during a weight update.
    `recompute` rebuilds it with the new weights. `keep` reuses it, so later tokens follow neither the old nor the new
    policy exactly.
    """
    lora: Literal["merged", "adapters"] = "merged"
    """Weights to send in LoRA training. `merged` sends full weights with the adapters merged in. `adapters` sends only
    the low-rank matrices, which is far less data. At each sync, the samplers then read the base weights from disk and
    merge the adapters themselves. Both options give identical weights.
    """
    join_seconds: PositiveFloat = 30
    """Timeout for all participants to connect to the weight sync process group."""


class EvaluationSection(Section):
    """Evaluation on held-out prompts during training. Evaluation completions are never trained on."""

    data: tuple[DataSource, ...] = ()
    """Held-out data sets. Accuracy is reported for those that have ground-truth answers. If unset, a run with about
    100 prompts or more holds out a tenth of them, and at most 200 per data set. A smaller run watches its training
    prompts. `[]` disables evaluation.
    """
    every_steps: StepInterval = 0
    """Evaluate every N steps, as well as before the first step and after the last. N can have a fraction: 2.5 evaluates
    after steps 3, 5, 8, 10 and so on. If the setting is unset, Quorum chooses `doubling_from`. A run of 50 steps or
    more then also gets up to ten even intervals, as far as its evaluations would stay under a tenth of its tokens with
    4 completions per prompt.
    """
    doubling_from: StepInterval = 0
    """Also evaluate after N steps, then after 2N, 4N and so on. 0 disables these evaluations."""
    max_prompts: NonNegativeInt = 0
    """During training, evaluate a fixed random sample of at most this many prompts of each data set. 0 uses all. If
    unset, Quorum limits a large set so that evaluations take at most a quarter of the run.
    """
    skip_prompts: NonNegativeInt = 0
    """During training, skip the N prompts of each data set that `max_prompts=N` would select. `max_prompts` then
    applies to the rest. This leaves the prompts that an earlier run has not used, if it rendered them in the same way.
    """
    on_warning: bool = False
    """Whether to run extra evaluations when a collapse may be starting, to notice a drop in accuracy early. They run
    while the collapse guard warns, and after a step in which the KL rose sharply. They are at least
    `guard.patience_steps` steps apart.
    """
    completions_per_prompt: GroupSize = 16
    """Number of completions per evaluation prompt, which is the n in avg@n and maj@n. If unset, training uses 4.
    With fewer than 200 held-out prompts, it uses up to 64, as far as evaluations stay within a quarter of the run.
    """
    max_completion_tokens: PositiveInt | None = None
    """Maximum length of an evaluation completion in tokens. None uses `rollout.max_completion_tokens`."""
    temperature: EvalTemperature = 1.0
    """Sampling temperature for evaluation. 0 is greedy decoding. The label-free accuracy estimate `eval/health` needs
    sampled answers. If `checkpoint.keep_best` or the collapse guard uses that estimate, a greedy evaluation therefore
    also samples 8 completions per prompt.
    """
    top_p: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Top-p (nucleus) sampling threshold for evaluation. 1 disables it."""
    top_k: TopK = 0
    """In evaluation, sample only from this many most likely tokens. 0 or -1 disables it."""
    min_p: MinP = 0.0
    """In evaluation, sample only from tokens whose probability is at least this fraction of the most likely token's. 0
    disables it.
    """
    second_temperature: EvalTemperature | None = None
    """Repeat each evaluation at this temperature to compute `eval/consistency_share`, the fraction of prompts with the
    same majority answer at both temperatures. None evaluates once.
    """
    greedy: Literal["first_and_last", "always", "never"] = "first_and_last"
    """The evaluations that also generate one greedy completion per prompt, for `eval/greedy_accuracy` and the summary.
    If the run selects its model or may stop early, any evaluation can decide, so `first_and_last` acts like
    `always`. With `temperature: 0`, the evaluation is already greedy and this setting has no effect. With `never`,
    sampled accuracy decides the verdict. If unset, it is `never` for a thinking model.
    """

    def num_scheduled(self, num_steps: int) -> int:
        """Return how many of the first `num_steps` steps are followed by a scheduled evaluation."""
        doubling = set(doubling_steps(self.doubling_from, num_steps))
        between = [step for step in doubling if self._num_even(step) == self._num_even(step - 1)]
        return self._num_even(num_steps) + len(between)

    def _num_even(self, num_steps: int) -> int:
        return int(round(num_steps / self.every_steps, 9)) if self.every_steps else 0


def doubling_steps(first: float, last_step: int) -> list[int]:
    """Return the steps up to `last_step` that follow from `evaluation.doubling_from=first`.

    Example:
        >>> doubling_steps(3.125, 100)
        [4, 7, 13, 25, 50, 100]
    """
    steps = []
    while 0 < first <= last_step:
        steps.append(math.ceil(first))
        first *= 2
    return steps


class CheckpointSection(Section):
    """Checkpoints for resuming a run and for keeping the best model."""

    every_steps: NonNegativeInt = 50
    """Save a checkpoint every N steps. 0 saves only at the end and when the run is stopped by a signal. If unset, a
    run of fewer than 100 steps saves halfway, but not before step 10.
    """
    every_minutes: Annotated[float, Field(ge=0, le=1_000_000)] = 60.0
    """Also save a checkpoint whenever the last one would be older than this after the next step. The guard never rolls
    back to such a checkpoint. 0 turns this off. If it is unset and `every_steps` is set, it is 0.
    """
    keep: PositiveInt = 2
    """Number of most recent checkpoints to keep. If it is unset and the disk has no space for two, one is kept."""
    keep_best: NonNegativeInt = 0
    """Number of best checkpoints to keep, ranked by `best_metric`, in addition to the most recent ones. Whenever an
    evaluation result is among the best, a checkpoint is saved immediately. If unset, a run that selects keeps 1.
    """
    max_models_gb: Annotated[float, Field(ge=0, le=1_000_000)] = 100.0
    """Disk space for `models/`, which has each evaluated model as a Hugging Face directory. Beyond it, the oldest are
    deleted, but the best and the last always remain. If it is unset and the disk has too little space, it is 0.
    """
    best_metric: Literal[
        "auto",
        "eval/health",
        "eval/agreement_mean",
        "eval/average_accuracy",
        "eval/majority_accuracy",
        "eval/pass_accuracy",
    ] = "eval/health"
    """Metric that ranks checkpoints for `keep_best`. `eval/health` is an estimate of accuracy that needs no labels.
    `eval/agreement_mean`, the majority's mean fraction of the votes, needs none either, but it is risky because it is
    highest after a collapse. The accuracy metrics need ground-truth answers and `report.audit=true`. `auto` uses
    accuracy if there are answers and `eval/health` otherwise, and rules out models that show a sign of harm. If
    unset, a self-rewarded run takes `auto`, and any other run `eval/average_accuracy`.
    """
    export: Literal["last", "best"] = "last"
    """The model that the run writes to `model/`. `best` ranks the base model and the evaluated models by
    `best_metric`. With `best`, the guard's `stop` action also exports the model, and the run ends with exit code 0. If
    unset, a run with at least 10 held-out prompts takes `best`. Set `last` to neither stop nor select.
    """


GuardAction = Literal["lower_lr", "raise_kl", "switch_vote", "rollback", "stop"]
"""An action that the collapse guard can take in addition to logging a warning or alarm."""


class GuardSection(Section):
    """The collapse guard, which detects training collapse without labels. Its alarms are always logged."""

    detectors: tuple[Plugin, ...] = ()
    """Collapse detectors to run, with their options. Empty runs the built-in detectors with default options.
    `diversity` is then active only with `checkpoint.best_metric=auto`. If unset, Quorum chooses the detectors that suit
    the source of the labels.
    """
    warn_at: Annotated[float, Field(gt=0, le=1)] = 0.5
    """The guard warns when the combined score of its collapse detectors, from 0 to 1, reaches this value."""
    alarm_at: Annotated[float, Field(gt=0, le=1)] = 1.0
    """The guard raises an alarm when the combined score of its collapse detectors, from 0 to 1, reaches this value.
    Each detector counts as either strong or weak evidence. A score of 1 takes one strong detector, or two weak
    detectors that watch different metrics.
    """
    on_warning: tuple[GuardAction, ...] = ()
    """Actions to take on a warning. Several can be combined. `lower_lr` multiplies the learning rate by
    `learning_rate_factor` for the rest of the run. `raise_kl` multiplies the KL coefficient by `kl_factor` for the rest
    of the run. `rollback` resumes with new seeds from the checkpoint with the best estimated accuracy. `switch_vote`
    takes the pseudo-labels from `safe_labels` instead, and requires `rollback`. `stop` ends the run with exit code 6.
    """
    on_alarm: tuple[GuardAction, ...] = ()
    """Actions to take when the guard raises an alarm. The choices are those of `on_warning`. If empty, the alarm is
    only logged. If unset, a self-rewarded run that selects its model takes `[stop]`.
    """
    patience_steps: PositiveInt = 20
    """Interval, in steps, at which the guard repeats its actions while a warning or alarm stays active. If unset, it
    is a fifth of a run of fewer than 100 steps, but at least 5.
    """
    max_rollbacks: NonNegativeInt = 2
    """Maximum number of rollbacks in the whole run. Rolling back does not reset the count."""
    when_spent: Literal["stop", "log"] = "stop"
    """What to do if the guard needs a rollback but has already made `max_rollbacks` of them. `stop` ends the run, and
    `log` logs a message and keeps training.
    """
    learning_rate_factor: Annotated[float, Field(gt=0, lt=1)] = 0.5
    """Factor by which each `lower_lr` action multiplies the learning rate."""
    safe_labels: Plugin = Plugin(name="anchored")
    """Source of the pseudo-labels after the guard takes its `switch_vote` action. The value must be a choice of
    `voting.labels` that uses a teacher model. The teacher's samplers start with the run and stay idle until then.
    """
    kl_factor: Annotated[float, Field(gt=1)] = 2.0
    """Factor by which each `raise_kl` action multiplies the KL coefficient."""

    @property
    def actions(self) -> frozenset[str]:
        """All actions that are configured for warnings or alarms."""
        return frozenset((*self.on_warning, *self.on_alarm))


class ClusterSection(Section):
    """The Ray cluster, and the placement and resources of the actors."""

    address: str = "local"
    """`local` starts Ray on this machine. `auto` or `HOST:PORT` connects to an existing Ray cluster. Inside a Ray job,
    the default is `auto`."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device to train and generate on. `auto` uses CUDA if the cluster has GPUs."""
    num_gpus: WorkerCount | None = None
    """Number of GPUs that the run starts on. The option `--gpus` sets it. Quorum divides these GPUs between samplers
    and learner ranks. If you set either of those numbers yourself, this is only an upper limit. With null, an automatic
    layout takes all available GPUs, up to 8.
    """
    cpus_per_sampler: WorkerCount = 1
    """Logical CPUs reserved for each tensor-parallel worker of a sampler. In a CPU run, this is also the worker's
    thread count. If unset, a synchronous run on one machine lets the samplers use all cores, because the learner is
    idle during generation.
    """
    cpus_per_rank: WorkerCount = 1
    """Logical CPUs reserved for each learner rank. In a CPU run, this is also the rank's thread count. If unset in a
    local, synchronous run, the ranks share all cores, because the samplers are idle while the ranks train.
    """
    colocate: bool = False
    """Whether samplers and learner ranks share the same GPUs, alternating between generation and training. Weights are
    synced by CUDA IPC. `learner.num_ranks` must equal the number of GPUs that all samplers use together. If unset,
    Quorum chooses the value, as described for `rollout.num_samplers`.
    """
    can_grow: bool = False
    """Set this for an autoscaling cluster. The run then waits up to `deadlines.start_seconds` for missing resources
    instead of failing. `device` must be set explicitly.
    """
    sampler_labels: LabelSelector = {}
    """Run samplers, including those of teacher models, only on Ray nodes with these labels, for example `{quorum-role:
    sampler}`. Each value has the form `VALUE`, `"!VALUE"`, `"in(A,B)"` or `"!in(A,B)"`. Empty allows every node. The
    setting is ignored if `address` is `local`.
    """
    learner_labels: LabelSelector = {}
    """Run learner ranks only on Ray nodes with these labels. The syntax is that of `sampler_labels`. With `colocate`,
    the labels also apply to the samplers, which share the learner's GPUs.
    """
    voter_labels: LabelSelector = {}
    """Run voting workers only on Ray nodes with these labels. The syntax is that of `sampler_labels`."""
    kv_cache_gib: PositiveFloat = 1.0
    """KV cache size in GiB for each sampler that runs on CPUs."""


class DeadlineSection(Section):
    """Timeouts in seconds. For long operations, a timeout limits the time without progress, not the total time.

    The section can also be written as `timeouts`.
    """

    start_seconds: PositiveFloat = 600
    """Timeout for an actor to be scheduled and for its inference engine or learner rank to start. It counts
    from the last progress, such as reading weights or checking one of the learner's kernels. It also limits the check
    of a cluster's nodes."""
    rollout_seconds: PositiveFloat = 300
    """Timeout for a busy sampler to produce a new token. After it, the sampler counts as hung and is replaced."""
    probe_seconds: PositiveFloat = 15
    """Timeout for an idle sampler's engine to answer a health check. It is also the interval between checks."""
    vote_seconds: PositiveFloat = 120
    """Timeout for voting on one prompt's completions and computing their rewards. It also limits the time for scoring
    an evaluation against the ground truth.
    """
    learn_seconds: PositiveFloat = 1800
    """Timeout for the learner to finish one micro-batch."""
    sync_seconds: PositiveFloat = 300
    """Timeout for sending one chunk of weights to the samplers. It also limits the time that a sampler may take to
    sleep or wake up when it shares a GPU with the learner.
    """
    save_seconds: PositiveFloat = 600
    """Timeout for saving one prompt's completions to disk. A checkpoint, a model export or the final upload to
    `run.copy_to` also fails if it makes no progress for this long.
    """
    stop_seconds: PositiveFloat = 30
    """Timeout for actors to shut down at the end of the run. After it, they are killed."""


class ReportSection(Section):
    """Logging, experiment trackers and progress output."""

    tensorboard: bool = True
    """Whether to write TensorBoard event files in the run directory."""
    sinks: tuple[Plugin, ...] = ()
    """Additional experiment trackers that receive the metrics: `wandb`, `mlflow`, `prometheus`, or `tensorboard` with a
    custom directory. A failing tracker never stops the run; it is retried and receives the metrics it missed. Alias:
    `trackers`.
    """
    prometheus_in_jobs: bool = True
    """Whether a run that is a Ray job exports to Prometheus even if `sinks` does not list `prometheus`."""
    trace: NonNegativeInt = 0
    """Write a Perfetto timeline of every Nth step to `trace/` for profiling. 0 disables tracing."""
    profile_steps: tuple[NonNegativeInt, ...] = ()
    """Steps, such as `[2, 50]`, in which the learner ranks and the samplers write PyTorch profiles to `profile/`.
    The first step is 0.
    """
    audit: bool = True
    """Whether to score pseudo-labels and evaluations against the ground truth, if the data has it. The scoring runs in
    a separate process. If false, evaluations still run but report no accuracy.
    """
    tracked_prompts: NonNegativeInt = 0
    """Number of prompts of each evaluation that TensorBoard, W&B and MLflow receive, with up to 4 completions each and
    their votes. The default sends no text, because prompts may be private.
    """
    live: Literal["auto", "never"] = "auto"
    """`auto` shows a live progress display in a terminal and plain log lines elsewhere. `never` always prints plain
    lines.
    """
    num_sample_prompts: NonNegativeInt = 3
    """Number of example prompts shown in the report and the final summary, with completions from before and after
    training.
    """


class RunConfig(Section):
    """The complete configuration of a run."""

    run: RunSection
    model: ModelSection
    data: DataSection
    rollout: RolloutSection = RolloutSection()
    voting: VotingSection = VotingSection()
    learner: LearnerSection = LearnerSection()
    sync: SyncSection = SyncSection()
    evaluation: EvaluationSection = EvaluationSection()
    checkpoint: CheckpointSection = CheckpointSection()
    guard: GuardSection = GuardSection()
    cluster: ClusterSection = ClusterSection()
    deadlines: DeadlineSection = DeadlineSection()
    report: ReportSection = ReportSection()

    @field_validator("voting")
    @classmethod
    def _pass_rollout_settings(cls, voting: VotingSection, info: ValidationInfo) -> VotingSection:
        rollout = info.data.get("rollout")
        return voting if rollout is None else voting.hiding_stop(rollout.stop).with_tools(bool(rollout.tools))

    @model_validator(mode="after")
    def _pass_voting_columns(self) -> RunConfig:
        # A validator cannot return a copy, so the sections are replaced in this new object.
        vars(self).update(self.with_sources(lambda source: source.hiding(self.voting.columns)))
        extractors = (source.extractor for source in (*self.data.train, *self.evaluation.data))
        vars(self).update(voting=self.voting.with_source_extractors(extractors))
        return self

    def with_sources(self, convert: Callable[[DataSource], DataSource]) -> RunConfig:
        """Return this configuration with `convert` applied to each training and evaluation source."""
        lists = {"data.train": self.data.train, "evaluation.data": self.evaluation.data}
        return changed(self, {name: tuple(map(convert, sources)) for name, sources in lists.items() if sources})

    @property
    def max_model_len(self) -> int:
        """Context length in tokens with which the inference engine is started."""
        return self.rollout.max_model_len or self.data.max_prompt_tokens + self.longest_completion[1]

    @property
    def max_training_len(self) -> int:
        """Context length in tokens for training alone. `max_model_len` is larger if evaluation needs more."""
        return self.rollout.max_model_len or self.data.max_prompt_tokens + self.rollout.max_completion_tokens

    @property
    def selects_model(self) -> bool:
        """Whether the run exports its best evaluated model instead of its last one."""
        return self.checkpoint.export == "best" and self.run.mode == "train" and bool(self.evaluation.data)

    @property
    def evaluation_completion_tokens(self) -> int:
        """Maximum length of an evaluation completion in tokens."""
        return self.evaluation.max_completion_tokens or self.rollout.max_completion_tokens

    @property
    def longest_completion(self) -> tuple[str, int]:
        """The larger of the completion length limits for training and evaluation, as (setting name, tokens)."""
        is_evaluated = self.evaluation.data and self.run.mode != "train_only"
        if is_evaluated and self.evaluation_completion_tokens > self.rollout.max_completion_tokens:
            return "evaluation.max_completion_tokens", self.evaluation_completion_tokens
        return "rollout.max_completion_tokens", self.rollout.max_completion_tokens

    @property
    def has_policy_pass(self) -> bool:
        """Whether the learner computes log-probabilities in an extra forward pass before a step's updates.

        `learner.old_logprobs=recompute` always needs this pass. A KL penalty in the reward needs it too, unless the
        samplers already report the same log-probabilities. They do so in on-policy training without top-p, top-k or
        min-p sampling.
        """
        learner, rollout = self.learner, self.rollout
        is_truncated = rollout.top_p < 1 or rollout.top_k or rollout.min_p
        samplers_know = not is_truncated and self.run.mode == "train" and not any(rollout.off_policy_reasons())
        return learner.old_source == "recompute" or (learner.kl.is_in_reward and not samplers_know)

    @property
    def is_safe(self) -> bool:
        """Whether the run uses any part of safe mode."""
        return bool(self.safe_parts)

    @property
    def safe_parts(self) -> tuple[SafePart, ...]:
        """The parts of safe mode that the run uses."""
        mode = self.run.safe_mode
        if mode == "always":
            return get_args(SafePart)
        return () if isinstance(mode, str) else mode

    @property
    def run_path(self) -> Path:
        return Path(self.run.dir)

    @model_validator(mode="after")
    def _check_arithmetic(self, info: ValidationInfo) -> RunConfig:
        if info.context and info.context.get(ALLOWS_CONFLICTS):
            return self
        if problems := self.unfixable_problems():
            raise ValueError("\n".join(problems))
        return self

    def implied_settings(self) -> list[Fix]:
        """Return the values of unset settings that each remove a conflict and add none."""
        config = self
        problems = set(self.problems())
        fixes = []
        for values, reason in possible_fixes(self.learner, self.run.num_steps) if problems else ():
            fixed = changed(config, values)
            remaining = set(fixed.problems())
            if remaining < problems and given_settings(config).isdisjoint(values):
                fixes.append((values, reason))
                config = fixed
                problems = remaining
        return fixes

    def unfixable_problems(self) -> list[str]:
        """Return the `problems` that `implied_settings` leaves."""
        implied = {name: value for values, _ in self.implied_settings() for name, value in values.items()}
        return changed(self, implied).problems()

    def problems(self, *, is_final: bool = False) -> list[str]:
        """Return an error message for each conflict between settings.

        Quorum chooses some unset settings automatically at startup. Conflicts that involve those settings are reported
        only with `is_final`, which says that all choices have been made.
        """
        rollout, vote_seconds = self.rollout, self.deadlines.vote_seconds
        return [
            *self._length_problems(is_final),
            *self._split_problems(),
            *self._transfer_problems(),
            *self._dither_problems(is_final),
            *rollout.problems(is_final=is_final),
            *self._tool_problems(),
            *self._correction_problems(),
            *self._overlap_problems(),
            *self._checkpoint_problems(is_final),
            *self._guard_problems(is_final),
            *self._mode_problems(),
            *self._epoch_problems(),
            *self.voting.problems(
                rollout.completions_per_prompt, vote_seconds=vote_seconds, stop_decided=rollout.stop_decided
            ),
            *self.learner.problems(
                top_p=rollout.top_p,
                top_k=rollout.top_k,
                min_p=rollout.min_p,
                num_steps=self.run.num_steps if is_final or self.run.num_epochs is None else 0,
                is_final=is_final,
            ),
        ]

    def _split_problems(self) -> Iterator[str]:
        for index, source in enumerate(self.evaluation.data):
            trained = [one for one in self.data.train if (one.path, one.part) == (source.path, "train")]
            if source.part == "held_out" and any(one.prompt_template != source.prompt_template for one in trained):
                yield (
                    f"evaluation.data.{index}.prompt_template is {source.prompt_template!r}, but the training part of "
                    f"{source.path} has another one, so the parts would overlap. Give both the same template."
                )

    def _length_problems(self, is_final: bool) -> Iterator[str]:
        if (k := self.rollout.completions_per_prompt) < 2:
            yield (
                f"rollout.completions_per_prompt is {k}: a vote needs at least 2 completions per prompt "
                "(with one, every answer agrees with itself); set it to 2 or more"
            )
        setting, completion = self.longest_completion
        needed = self.data.max_prompt_tokens + completion
        given = self.data.model_fields_set | self.rollout.model_fields_set
        is_decided = is_final or {"max_prompt_tokens", "max_completion_tokens"} <= given
        if is_decided and self.rollout.max_model_len is not None and self.rollout.max_model_len < needed:
            yield (
                f"the context length is too short: prompt {self.data.max_prompt_tokens:,} + completion "
                f"{completion:,} tokens = {needed:,} exceed rollout.max_model_len "
                f"{self.rollout.max_model_len:,}. Raise rollout.max_model_len, or lower data.max_prompt_tokens or "
                f"{setting}."
            )

    @property
    def dithers_masters(self) -> bool:
        """Whether `learner.dither` applies to the master weights, which holds for full training in bfloat16."""
        return self.learner.dither and self.learner.precision == "bfloat16" and not self.learner.lora.rank

    @property
    def computes_in_16_bits(self) -> bool:
        """Whether the samplers or the learner compute in a 16-bit data type."""
        return self.rollout.dtype != "float32" or self.learner.precision != "float32"

    @property
    def replays_routing(self) -> bool:
        """Whether `learner.replay_routing` applies, which needs both samplers and a learner."""
        return self.learner.replay_routing and self.run.mode == "train"

    @property
    def dithers_merges(self) -> bool:
        """Whether `learner.dither` applies to the merge of LoRA adapters, which holds if samplers use bfloat16."""
        return self.learner.dither and self.rollout.dtype == "bfloat16" and bool(self.learner.lora.rank)

    @property
    def exports_dither(self) -> bool:
        """Whether the offsets of `learner.dither` would reach the samplers and the exported model."""
        return self.dithers_masters and self.learner.stage < 2 and self.rollout.dtype != "bfloat16"

    def _dither_problems(self, is_final: bool) -> Iterator[str]:
        is_decided = is_final or {"precision", "dither"} <= self.learner.model_fields_set
        if self.exports_dither and is_decided:
            yield (
                f"learner.dither=true at learner.zero_stage={self.learner.stage} would leave random offsets in the "
                f"{self.rollout.dtype} weights of the samplers and the exported model; set rollout.dtype=bfloat16, or "
                "learner.zero_stage to 2 or 3"
            )

    def _transfer_problems(self) -> Iterator[str]:
        """Yield an error message for each invalid combination of the `cluster` and `sync` settings."""
        cluster, sync = self.cluster, self.sync
        if cluster.can_grow and cluster.device == "auto":
            yield (
                "cluster.can_grow needs an explicit device, because nodes that do not exist yet cannot be inspected; "
                "set cluster.device to cuda or cpu"
            )
        if cluster.colocate and sync.backend == "nccl":
            yield (
                "cluster.colocate puts a sampler and a rank on one GPU, which nccl does not support; set "
                "sync.backend to auto or ipc"
            )
        if sync.backend == "ipc" and not cluster.colocate:
            yield (
                "sync.backend=ipc needs samplers that are colocated with the learner; set sync.backend=auto or "
                "cluster.colocate=true"
            )
        if sync.backend in ("nccl", "ipc") and cluster.device == "cpu":
            yield f"sync.backend={sync.backend} needs GPUs, but cluster.device is cpu; set sync.backend=auto"
        if sync.lora == "adapters" and not self.learner.lora.rank:
            yield "sync.lora=adapters needs LoRA, which is off; set learner.lora.rank, or set sync.lora=merged"

    def _tool_problems(self) -> Iterator[str]:
        if not self.rollout.tools:
            return
        if self.rollout.autoscale is not None:
            yield (
                "rollout.autoscale does not support rollout.tools, because it cannot tell a slow tool from a slow "
                "sampler; remove rollout.autoscale and use `quorum scale`"
            )
        for source in (*self.data.train, *self.evaluation.data):
            if source.columns.tools is not None:
                yield (
                    f"{source.path}: columns.tools={source.columns.tools} would offer the model tools that it cannot "
                    "run, because only the functions in rollout.tools are executed; remove one of the two settings"
                )

    def _correction_problems(self) -> Iterator[str]:
        rollout, learner = self.rollout, self.learner
        if self.run.mode == "rollout_only" or learner.importance.mode != "off":
            return
        # A ratio to the sampling policy is itself a correction. It would clip a quantized sampler's rounding noise,
        # so such a run relies on it only at the user's request.
        has_ratio = built_in_name("loss", learner.loss.name) != "policy_gradient"
        is_turned_off = "mode" in learner.importance.model_fields_set
        needs_request = bool(rollout.quantizing_options) and not is_turned_off
        old_source = learner.old_logprobs if needs_request else learner.old_source
        if has_ratio and old_source == "rollout":
            return
        can_be_off = not any(rollout.off_policy_reasons(with_cache=False))
        waiver = ". To train without a correction, set learner.importance.mode=off" if can_be_off else ""
        reasons = list(rollout.off_policy_reasons(with_cache=not is_turned_off))
        if self.run.mode == "train_only":
            reasons = [] if is_turned_off else ["run.mode=train_only trains on tokens that another run has sampled"]
        for why in reasons:
            yield (
                f"{why}, but no off-policy correction is enabled; set learner.importance.mode=truncate (or mask), or "
                f"learner.old_logprobs=rollout with a loss that uses a probability ratio{waiver}"
            )

    def _overlap_problems(self) -> Iterator[str]:
        rollout = self.rollout
        if rollout.max_off_policy_steps and self.run.mode != "train":
            yield (
                f"run.mode={self.run.mode} does not support asynchronous training; set rollout.max_off_policy_steps=0"
            )
        if rollout.carried_groups and built_in_name("labels", self.voting.labels.name) == "cross_view":
            yield (
                f"voting.labels={self.voting.labels.name} needs a prompt and its paraphrase in the same step, but "
                "rollout.carried_groups can defer one of them; set rollout.carried_groups=0"
            )
        if rollout.max_off_policy_steps and self.cluster.colocate:
            yield (
                "cluster.colocate alternates samplers and learner on the same GPUs, so training cannot be "
                "asynchronous; set rollout.max_off_policy_steps=0 or cluster.colocate=false"
            )

    def _checkpoint_problems(self, is_final: bool) -> Iterator[str]:
        section = self.checkpoint
        evaluation = self.evaluation
        if not section.keep_best or self.run.mode != "train":  # the other modes run no evaluation
            return
        is_open = {name: not is_final and name not in evaluation.model_fields_set for name in ("data", "every_steps")}
        has_data = evaluation.data or is_open["data"]
        has_schedule = evaluation.every_steps or evaluation.doubling_from or is_open["every_steps"]
        if not (has_data and has_schedule):
            yield (
                "checkpoint.keep_best needs evaluations during training; set evaluation.data and "
                "evaluation.every_steps, or set checkpoint.keep_best=0"
            )
        if section.best_metric not in ("auto", "eval/agreement_mean", "eval/health") and not self.report.audit:
            yield (
                f"checkpoint.best_metric {section.best_metric} needs scoring against the ground truth, which is off; "
                "set report.audit=true or checkpoint.best_metric=eval/health"
            )

    def _guard_problems(self, is_final: bool) -> Iterator[str]:
        guard, actions, kl = self.guard, self.guard.actions, self.learner.kl
        for name, own in (("on_warning", guard.on_warning), ("on_alarm", guard.on_alarm)):
            if "switch_vote" in own and "rollback" not in own:
                yield (
                    f"guard.{name}: switch_vote without rollback would keep training the collapsed policy; add "
                    "rollback to the list"
                )
        is_healthy_kept = self.checkpoint.keep_best and self.checkpoint.best_metric in ("auto", "eval/health")
        is_chosen_later = not is_final and "keep_best" not in self.checkpoint.model_fields_set
        if "rollback" in actions and not (is_healthy_kept or is_chosen_later):
            yield (
                "the guard's rollback action needs checkpoints ranked by estimated accuracy; set "
                "checkpoint.keep_best=2 and checkpoint.best_metric=eval/health, or remove rollback"
            )
        if "raise_kl" in actions and not kl.coefficient:
            yield (
                "the guard's raise_kl multiplies learner.kl.coefficient, which is 0; set it above 0, or remove raise_kl"
            )
        if "raise_kl" in actions and kl.target is not None:
            yield (
                "the guard's raise_kl would be undone by learner.kl.target, which lowers the coefficient again; "
                "remove one of them"
            )
        if actions - {"stop"} and self.run.mode != "train":
            yield (
                f"the guard's actions other than stop need run.mode=train, got run.mode={self.run.mode}; remove them "
                "from guard.on_alarm and guard.on_warning"
            )

    def _mode_problems(self) -> Iterator[str]:
        mode, groups = self.run.mode, self.data.groups
        if mode == "train_only" and groups is None:
            yield "run.mode=train_only trains on stored groups; set data.groups to the run that holds them"
        if mode != "train_only" and groups is not None:
            yield (
                f"data.groups={groups} is used only with run.mode=train_only, got run.mode={mode}; change the mode or "
                "remove data.groups"
            )

    def _epoch_problems(self) -> Iterator[str]:
        if self.run.num_epochs is not None and self.run.mode == "train_only":
            yield (
                f"run.num_epochs={self.run.num_epochs:g} counts passes over prompts, but run.mode=train_only uses each "
                "stored group once; set run.num_steps instead"
            )
