"""The configuration of a run: strict, frozen, typed. Imports no stage and no heavy library.

Each fact stands once; what follows from others is a property. Checks that need the model, the data or the cluster are
in `orchestration.driver.checks`.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from quorum.configs import learner_sections, rollout_sections, sections, voting_sections
from quorum.configs.learner_sections import LearnerSection
from quorum.configs.node_labels import LabelSelector
from quorum.configs.rollout_sections import RolloutSection
from quorum.configs.sections import (
    EvalTemperature,
    NonNegativeInt,
    Plugin,
    PositiveFloat,
    PositiveInt,
    Section,
    UserPath,
)
from quorum.configs.voting_sections import VotingSection


class RunSection(Section):
    """The run itself."""

    dir: UserPath
    """Run directory: a local path. Must not exist unless the run is resumed."""
    mode: Literal["train", "rollout_only", "train_only"] = "train"
    """rollout_only: samplers and voting without a learner: the weights never change, groups end as dropped:vote_only.
    train_only: the learner without samplers: votes again on the stored groups of `data.groups` and learns from them."""
    seed: NonNegativeInt = 0
    """Seeds prompt order and every sampled token."""
    num_steps: PositiveInt = 100
    """Steps to train; one step is one batch of groups and one published policy version."""
    plugins: tuple[str, ...] = ()
    """Python modules imported in driver, samplers, voters, ranks and audit before plug-ins are looked up."""
    max_empty_steps: PositiveInt = 5
    """Steps in a row without any trainable group before the run ends with an error; above num_steps it never does."""
    copy_to: str = ""
    """URL in an object store, `s3://BUCKET/PREFIX`, to which the run directory is copied while the run goes on;
    `quorum train --resume URL` continues from there. Empty: nowhere."""


class ModelSection(Section):
    """The base model: any Hugging Face causal language model."""

    path: UserPath
    """Directory or hub name, with weights and tokenizer."""
    revision: str | None = None
    """Hub revision; None takes the default branch."""
    trust_remote_code: bool = False
    """Run code that ships with the model."""


class ColumnNames(Section):
    """Which columns of the data hold what. Dots reach into nested records (`reward_model.ground_truth`)."""

    prompt: str = "prompt"
    """A string, or a list of chat messages with role and content. Where there is no column `prompt`, one of `problem`,
    `question`, `messages`, `conversations`, `query`, `instruction` or `text`."""
    answer: str | None = None
    """Reference answer for evaluation and audit; None tries `answer`, `reward_model.ground_truth`,
    `ground_truth` and `solution`. Of a worked solution the answer in the box, or after a last "####", is taken."""
    paraphrase: str | None = None
    """The same question in other words: each row then gives two prompts, for `voting.labels: cross_view`."""
    id: str | None = None
    """Stable row key; None uses the row's index."""
    data_source: str | None = None
    """Column naming the data set; None tries `data_source`, then the path's name."""


class DataSource(Section):
    """One data set of prompts."""

    path: UserPath
    """JSON, CSV or Parquet file or glob, `datasets` directory, hub name, or `reasoning_gym:TASK`."""
    format: Literal["auto", "jsonl", "csv", "parquet", "datasets", "hub", "reasoning_gym"] = "auto"
    """auto goes by the path. jsonl is JSON in any layout."""
    share: Annotated[float, Field(gt=0, le=1)] | None = None
    """Share of the training prompts that are drawn from here; None: as much as the source is large."""
    split: str = "train"
    """Split of a `datasets` directory or hub name."""
    columns: ColumnNames = ColumnNames()
    """Column names."""
    references: UserPath | None = None
    """File with the reference answers, apart from the prompts (Parquet or JSONL, joined by the id column). None: the
    file that the prompts name, as those of `quorum data` do, else the prompts' own answer column."""
    task_options: dict[str, Any] = {}
    """Parameters of a reasoning-gym task (its own names)."""
    size: PositiveInt | None = None
    """Rows to take from the front, or to generate for reasoning_gym (needed there)."""
    seed: NonNegativeInt = 0
    """Seed of a generated task."""
    extractor: str | None = None
    """Answer extractor for these prompts; None uses voting.extractor."""


class DataSection(Section):
    """Prompts to train on, and how they are rendered."""

    train: tuple[DataSource, ...] = Field(min_length=1)
    """Data sets, concatenated."""
    groups: UserPath | None = None
    """Run (directory, or name under runs/) whose stored groups `run.mode: train_only` trains on, in their order."""
    shuffle: bool = True
    """Shuffle each epoch by the run's seed; otherwise file order."""
    chat_template: str = "auto"
    """auto uses the tokenizer's chat template when it has one; never renders without. Otherwise a Jinja template, as
    text or as a file. auto_1 and never_1 render as the first release did."""
    chat_template_kwargs: dict[str, Any] = {}
    """Arguments of the chat template, such as {enable_thinking: false}."""
    system_prompt: str = ""
    """First turn of every chat that brings no system turn of its own."""
    prompt_suffix: str = ""
    """Appended to the last user turn, such as " Let's think step by step and output the final answer within
    \\\\boxed{}.": never twice, and without a request for a form of answer where the prompt makes one itself."""
    max_prompt_tokens: PositiveInt = 1024
    """Longer prompts are handled by on_long_prompt."""
    on_long_prompt: Literal["drop", "error"] = "drop"
    """drop leaves the prompt out and counts it; error refuses the data."""

    @property
    def is_template_named(self) -> bool:
        """Whether `chat_template` is a word, and no template."""
        return self.chat_template in ("auto", "never", "auto_1", "never_1")

    @property
    def renders_as_first(self) -> bool:
        """Whether prompts are rendered, and answers end, as in the first release."""
        return self.is_template_named and self.chat_template.endswith("_1")

    @field_validator("chat_template_kwargs")
    @classmethod
    def _check_arguments(cls, arguments: dict[str, Any]) -> dict[str, Any]:
        for name, value in arguments.items():
            if isinstance(value, str) and value.lower() in ("on", "off", "yes", "no", "true", "false"):
                raise ValueError(f"{name}: {value!r} is a text, which a template takes for true; write true or false")
        return arguments

    @model_validator(mode="after")
    def _check_shares(self) -> DataSection:
        shares = [source.share for source in self.train]
        total = sum(share or 0.0 for share in shares)
        if None not in shares and abs(total - 1) > 1e-6:
            raise ValueError(f"the shares of data.train add up to {total:g}, not 1; leave one source's out")
        if None in shares and total >= 1:
            raise ValueError(
                f"the shares of data.train add up to {total:g}, which leaves nothing for the other sources"
            )
        return self


class SyncSection(Section):
    """Weight transfer from learner to samplers."""

    backend: Literal["auto", "gloo", "nccl", "ipc"] = "auto"
    """auto: gloo to samplers on CPUs, ipc to those that share their GPU with the learner, else nccl."""
    bucket_mib: PositiveInt = 256
    """Size of one packed bucket in MiB; on CPUs at most 32, so that sending overlaps with loading."""
    port: Annotated[int, Field(ge=0, le=65535)] = 0
    """Port the learner listens on for samplers to join, in turn with the next one; with `rollout.fleet` samplers on
    CPUs join at the two after these. 0 takes any free ones."""
    verify_every: NonNegativeInt = 1
    """Compare checksums of learner and samplers every N published versions, the first among them; 0 never. They take
    0.1 s per GB on a core."""
    kv_cache: Literal["recompute", "keep"] = "recompute"
    """What becomes of the KV cache of completions that run while weights are swapped. recompute: it is computed again
    with the new weights. keep: old keys and values stay, and what follows is neither policy's distribution."""
    lora: Literal["merged", "adapters"] = "merged"
    """What travels with `learner.lora`. merged: whole weights. adapters: the low-rank matrices alone; samplers add them
    to base weights that they read from the model directory each time. The same bits, far fewer bytes on the wire."""
    join_seconds: PositiveFloat = 30
    """For all members of a transfer to connect."""


class EvaluationSection(Section):
    """Evaluation on held-out prompts while training; its answers never reach the vote."""

    data: tuple[DataSource, ...] = ()
    """Held-out prompts; reference answers are optional and add accuracy. Empty turns evaluation off."""
    every_steps: NonNegativeInt = 0
    """Evaluate every N steps; 0 only before the first and after the last step."""
    on_warning: bool = False
    """Evaluate also while the guard warns, or after a step whose KL jumped (`learner.kl`), at most every
    guard.patience_steps: so that a decline which training's own metrics hint at is seen before the next turn."""
    completions_per_prompt: PositiveInt = 16
    """n of avg@n and maj@n."""
    temperature: EvalTemperature = 1.0
    """0 is greedy."""
    top_p: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Nucleus sampling."""
    second_temperature: EvalTemperature | None = None
    """Draw the prompts again at this temperature while training, for eval/consistency_share: whether the majority is
    the same at both. None draws once."""


class CheckpointSection(Section):
    """What is saved to resume from."""

    every_steps: NonNegativeInt = 50
    """Save every N steps; 0 only at the end and on signals."""
    keep: PositiveInt = 2
    """Newest checkpoints kept."""
    keep_best: NonNegativeInt = 0
    """Checkpoints kept besides for doing best in evaluation; one that is among the best N is saved at once."""
    best_metric: Literal[
        "eval/health", "eval/agreement_mean", "eval/average_accuracy", "eval/majority_accuracy", "eval/pass_accuracy"
    ] = "eval/health"
    """What tells the best. eval/health and eval/agreement_mean use no label, but agreement is best in a collapse; the
    others choose by reference answers, through the audit."""


GuardAction = Literal["lower_lr", "raise_kl", "switch_vote", "rollback", "stop"]
"""What the guard may do besides saying what it sees."""


class GuardSection(Section):
    """Watches a run for collapse without any label (docs/guard.md). Its alarms are always logged."""

    detectors: tuple[Plugin, ...] = ()
    """Which detectors watch, with options of your own; empty: all of them, as they ship."""
    warn_at: Annotated[float, Field(gt=0, le=1)] = 0.5
    """Score from which it warns."""
    alarm_at: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Score from which it raises an alarm: one strong detector, or two weak ones that watch different metrics."""
    on_warning: tuple[GuardAction, ...] = ()
    """What a warning does. lower_lr: learning rate times learning_rate_factor; raise_kl: weight of the KL penalty times
    kl_factor, both for the rest of the run; switch_vote: labels come from safe_labels after the rollback that goes with
    it; rollback: go on from the healthiest checkpoint on a new branch, with other
    seeds; stop: end with exit code 6. Several are done together."""
    on_alarm: tuple[GuardAction, ...] = ()
    """What an alarm does; it only speaks where this is empty."""
    patience_steps: PositiveInt = 20
    """Steps after which a warning or alarm that still stands acts again."""
    max_rollbacks: NonNegativeInt = 2
    """Rollbacks of the whole run, counted outside its checkpoints."""
    when_spent: Literal["stop", "log"] = "stop"
    """What a rollback does instead when none is left."""
    learning_rate_factor: Annotated[float, Field(gt=0, lt=1)] = 0.5
    """Of lower_lr, each time."""
    safe_labels: Plugin = Plugin(name="anchored")
    """Whose answers make the label after switch_vote: an entry of voting.labels with a teacher. Its samplers start with
    the run and wait."""
    kl_factor: Annotated[float, Field(gt=1)] = 2.0
    """Of raise_kl, each time."""

    @property
    def actions(self) -> frozenset[str]:
        """Everything that it may do."""
        return frozenset((*self.on_warning, *self.on_alarm))


class ClusterSection(Section):
    """Where the actors run."""

    address: str = "local"
    """local starts Ray on this machine; otherwise an existing cluster ("auto", "HOST:PORT")."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """auto takes cuda when the cluster has GPUs."""
    cpus_per_sampler: PositiveInt = 1
    """Logical CPUs of a sampler per tensor-parallel worker; on CPU also its threads. Left out, samplers that take turns
    with the learner on this machine share all its cores."""
    cpus_per_rank: PositiveInt = 1
    """Logical CPUs of a learner rank; on CPU also its threads. Left out, as for samplers."""
    colocate: bool = False
    """Samplers and ranks take turns on the same GPUs (weights go by CUDA IPC): as many ranks as samplers have workers.
    Left out: see `rollout.num_samplers`."""
    can_grow: bool = False
    """Whether an existing cluster adds nodes when they are asked for: what it lacks is then waited for, up to
    `deadlines.start_seconds`, and not refused. `device` must be named."""
    sampler_labels: LabelSelector = {}
    """Ray node labels that a node needs to host samplers or teachers, for example `{quorum-role: sampler}`. A condition
    is `VALUE`, `"!VALUE"`, `"in(A,B)"` or `"!in(A,B)"`. Empty allows every node. Ignored when `address` is local."""
    learner_labels: LabelSelector = {}
    """Ray node labels that a node needs to host learner ranks, written like `sampler_labels`. With `colocate`, samplers
    run on the ranks' GPUs, so these labels apply to them too."""
    voter_labels: LabelSelector = {}
    """Ray node labels that a node needs to host voting workers, written like `sampler_labels`."""
    kv_cache_gib: PositiveFloat = 1.0
    """KV cache per CPU sampler in GiB."""


class DeadlineSection(Section):
    """Every wait ends. Seconds without progress before a wait is given up."""

    start_seconds: PositiveFloat = 600
    """Until an actor is placed and its engine or rank is ready."""
    rollout_seconds: PositiveFloat = 300
    """Without a new token from a busy sampler; then it counts as hung and is replaced."""
    probe_seconds: PositiveFloat = 15
    """For the engine process of an idle sampler to answer; asked as often."""
    vote_seconds: PositiveFloat = 120
    """For the tallies and rewards of one group, and for the audit to score an evaluation."""
    learn_seconds: PositiveFloat = 1800
    """Without a finished micro-batch in an update."""
    sync_seconds: PositiveFloat = 300
    """For one weight transfer."""
    save_seconds: PositiveFloat = 600
    """For each record of the group log; for a checkpoint or an export, in which it does not grow."""
    stop_seconds: PositiveFloat = 30
    """For actors to end after the run; then they are killed."""


class ReportSection(Section):
    """What is shown and written beside the groups."""

    tensorboard: bool = True
    """Write TensorBoard events."""
    sinks: tuple[Plugin, ...] = ()
    """Where metrics go besides: wandb, mlflow, prometheus, tensorboard (in a directory of your own). One that fails
    is tried again and gets what it missed; the run goes on."""
    trace: NonNegativeInt = 0
    """Write a timeline of every Nth step to trace/, for Perfetto; 0 writes none."""
    audit: bool = True
    """Score pseudo-labels and evaluations against reference answers, where the data has them, in a process of its own;
    false draws evaluations without scoring them."""
    live: Literal["auto", "never"] = "auto"
    """auto shows a live display in a terminal and plain lines elsewhere."""
    num_sample_prompts: NonNegativeInt = 3
    """Prompts shown in the report and at the end, each with its group before and after."""


class RunConfig(Section):
    """A whole run."""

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

    @property
    def max_model_len(self) -> int:
        """Context the engine is started with, in tokens."""
        return self.rollout.max_model_len or self.data.max_prompt_tokens + self.rollout.max_completion_tokens

    @property
    def has_policy_pass(self) -> bool:
        """Whether the policy goes over the drawn completions once before a step's updates. A KL in the reward needs its
        log-probabilities: the samplers' will do where they are whole, and of the policy that learns."""
        learner, rollout = self.learner, self.rollout
        samplers_know = rollout.top_p == 1 and self.run.mode == "train" and not any(rollout.others_tokens())
        return learner.old_source == "recompute" or (learner.kl.is_in_reward and not samplers_know)

    @property
    def run_path(self) -> Path:
        return Path(self.run.dir)

    @model_validator(mode="before")
    @classmethod
    def _correct_for_coarse_weights(cls, given: Any) -> Any:
        """Samplers with quantized weights draw from another policy than the one that learns: truncated weights correct
        for it, unless the configuration says what does."""
        match given:
            case {"rollout": {"engine": {"options": {"quantization": str()}}}, **others}:
                learner = others.get("learner") or {}
                if isinstance(learner, dict) and not {"importance", "old_logprobs"} & learner.keys():
                    return {**given, "learner": {**learner, "importance": {"mode": "truncate"}}}
        return given

    @model_validator(mode="after")
    def _check_arithmetic(self) -> RunConfig:
        if problems := self.problems():
            raise ValueError("\n".join(problems))
        return self

    def problems(self) -> list[str]:
        """What contradicts what, in sentences that say what to do. Numbers that are left open contradict nothing."""
        rollout, vote_seconds = self.rollout, self.deadlines.vote_seconds
        return [
            *self._length_problems(),
            *self._transfer_problems(),
            *rollout.problems(),
            *self._overlap_problems(),
            *self._checkpoint_problems(),
            *self._guard_problems(),
            *self._mode_problems(),
            *self.voting.problems(
                rollout.completions_per_prompt, vote_seconds=vote_seconds, stop_decided=rollout.stop_decided
            ),
            *self.learner.problems(top_p=rollout.top_p, num_steps=self.run.num_steps),
        ]

    def _length_problems(self) -> Iterator[str]:
        if (k := self.rollout.completions_per_prompt) < 2:
            yield (
                f"rollout.completions_per_prompt is {k}: a vote needs at least 2 completions per prompt "
                "(with one, every answer agrees with itself); set it to 2 or more"
            )
        needed = self.data.max_prompt_tokens + self.rollout.max_completion_tokens
        if self.rollout.max_model_len is not None and self.rollout.max_model_len < needed:
            yield (
                f"prompt {self.data.max_prompt_tokens:,} + completion {self.rollout.max_completion_tokens:,} tokens = "
                f"{needed:,} exceed rollout.max_model_len {self.rollout.max_model_len:,}: raise it, or lower "
                "data.max_prompt_tokens or rollout.max_completion_tokens"
            )

    def _transfer_problems(self) -> Iterator[str]:
        """What learner and samplers stand on, and how weights go from one to the others."""
        cluster, sync = self.cluster, self.sync
        if cluster.can_grow and cluster.device == "auto":
            yield (
                "cluster.can_grow: what nodes will have cannot be seen before they are there; set cluster.device to "
                "cuda or cpu"
            )
        if cluster.colocate and sync.backend == "nccl":
            yield "cluster.colocate shares one GPU, which nccl cannot; set sync.backend to auto or ipc"
        if sync.backend == "ipc" and not cluster.colocate:
            yield (
                "sync.backend=ipc hands weights over on a GPU that samplers and learner share, and these have their "
                "own; set sync.backend=auto, or cluster.colocate=true"
            )
        if sync.backend in ("nccl", "ipc") and cluster.device == "cpu":
            yield f"sync.backend={sync.backend} needs GPUs, and cluster.device is cpu; set it to auto"
        if sync.lora == "adapters" and not self.learner.lora.rank:
            yield "sync.lora=adapters sends adapters, and there are none: set learner.lora.rank, or sync.lora to merged"

    def _overlap_problems(self) -> Iterator[str]:
        """What the overlapped schedule and carried-over groups cannot be combined with."""
        rollout, learner = self.rollout, self.learner
        has_ratio = learner.loss.name != "policy_gradient"  # a ratio to the policy that drew them corrects
        is_corrected = learner.importance.mode != "off" or (has_ratio and learner.old_source == "rollout")
        for why in rollout.others_tokens() if self.run.mode == "train" and not is_corrected else ():
            yield (
                f"{why}, and nothing corrects for them; set learner.importance.mode=truncate (or mask), or "
                "learner.old_logprobs=rollout with a loss that has a ratio"
            )
        if rollout.max_off_policy_steps and self.run.mode != "train":
            yield f"run.mode={self.run.mode} has nothing to overlap; set rollout.max_off_policy_steps to 0"
        if rollout.carried_groups and self.voting.labels.name == "cross_view":
            yield (
                "voting.labels=cross_view needs both views of a prompt in one step, and rollout.carried_groups takes "
                "groups as they finish; set it to 0"
            )
        if rollout.max_off_policy_steps and self.cluster.colocate:
            yield (
                "cluster.colocate has samplers and learner take turns on shared GPUs, so nothing can overlap; set "
                "rollout.max_off_policy_steps to 0, or cluster.colocate=false"
            )

    def _checkpoint_problems(self) -> Iterator[str]:
        section = self.checkpoint
        if not section.keep_best or self.run.mode != "train":  # the other modes evaluate nothing
            return
        if not (self.evaluation.data and self.evaluation.every_steps):
            yield (
                "checkpoint.keep_best keeps what does best in evaluation, and none is made while training: set "
                "evaluation.data and evaluation.every_steps, or keep_best to 0"
            )
        if section.best_metric not in ("eval/agreement_mean", "eval/health") and not self.report.audit:
            yield (
                f"checkpoint.best_metric {section.best_metric} is measured by the audit, which is off; set "
                "report.audit=true, or use eval/health"
            )

    def _guard_problems(self) -> Iterator[str]:
        guard, actions, kl = self.guard, self.guard.actions, self.learner.kl
        for name, own in (("on_warning", guard.on_warning), ("on_alarm", guard.on_alarm)):
            if "switch_vote" in own and "rollback" not in own:
                yield (
                    f"guard.{name}: switch_vote without rollback would go on with a policy that its own vote led "
                    "astray; put rollback beside it"
                )
        is_healthy_kept = self.checkpoint.keep_best and self.checkpoint.best_metric == "eval/health"
        if "rollback" in actions and not is_healthy_kept:
            yield (
                "the guard's rollback goes back to a checkpoint that evaluations call healthy, and none is kept for "
                "that: set checkpoint.keep_best=2 and checkpoint.best_metric=eval/health, or leave rollback out"
            )
        if "raise_kl" in actions and not kl.coefficient:
            yield "the guard's raise_kl multiplies learner.kl.coefficient, which is 0: set one, or leave raise_kl out"
        if "raise_kl" in actions and kl.target is not None:
            yield (
                "the guard's raise_kl would be undone by learner.kl.target, which lowers the coefficient again: leave "
                "one of them out"
            )
        if actions - {"stop"} and self.run.mode != "train":
            yield f"the guard acts on training, and this is run.mode={self.run.mode}: empty guard.on_alarm"

    def _mode_problems(self) -> Iterator[str]:
        mode, groups = self.run.mode, self.data.groups
        if mode == "train_only" and groups is None:
            yield "run.mode=train_only trains on stored groups: name the run that holds them in data.groups"
        if mode != "train_only" and groups is not None:
            yield f"data.groups={groups} is read by run.mode=train_only alone; this is run.mode={mode}"


def __getattr__(name: str) -> Any:
    """Every section is found here, whatever file it stands in."""
    for module in (learner_sections, rollout_sections, voting_sections, sections):
        if hasattr(module, name) and not name.startswith("_"):
            return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
