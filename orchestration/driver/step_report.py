"""Reports each finished step: computes its metrics, raises alarms, shows progress and saves its results."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

import numpy as np

from quorum.configs.schema import RunConfig
from quorum.learner.batching import StepTable, needs_reference
from quorum.types import EndState, Role, RolloutMetadata, ScoreReceipt, UpdateStats
from quorum.voting.reward_checks import LabelCheck
from quorum.voting.split_numbers import SplitNumberWarning
from quorum.voting.tally import MAX_COMPARED

from ..cluster.actors import RunActors
from ..cluster.diagnostics import ACCELERATOR
from ..cluster.resources import ResourcePlan
from ..cluster.scaling import StepWait
from ..monitoring.metrics import GAP, MAX_GAP_LIMIT, UPDATE_LIMITS, Alarms, GapLimit, alarm_limits, vote_metrics
from ..monitoring.reward_metrics import ConstantTermWarning, with_reward_terms
from ..monitoring.trace import Span, StepSpan, Tracer
from ..monitoring.trackers.fan_out import MetricsWriter
from ..monitoring.trackers.sink import StepFacts
from ..planning.shape import count_parameters, known_device
from ..records.checkpoint import LoopState
from ..records.group_log import RECOVERED
from ..records.group_state import Group, Visit
from ..records.jsonl import Ledger, LedgerRow
from ..records.log_client import WriteAheadLog
from .adaptive import with_adaptive_estimates
from .guard_actions import GuardActions
from .rollout_manager import RolloutManager
from .run import Run
from .votes import StepVote

_LOG = logging.getLogger(__name__)

EVAL_SHOWN = (
    *("health", "average_accuracy", "majority_accuracy", "greedy_accuracy"),
    *("abstain_share", "completion_tokens_mean"),
)
"""The `eval/` metrics that appear in the log line of an evaluation."""


class StepClock:
    """Measures the wall time of each phase of a step, and of the work between steps."""

    PHASES = ("rollout", "vote", "learn", "sync")

    def __init__(self) -> None:
        self._between: dict[str, float] = {}
        self.begin()

    def begin(self) -> None:
        """Start timing a new step."""
        self.began = time.monotonic()
        self.spans: list[Span] = []
        """The step's phases, in the order in which they ended."""

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Count the time of the block towards the named phase of the current step."""
        began = time.monotonic()
        try:
            yield
        finally:
            self.spans.append(Span(name, began, time.monotonic()))

    @contextmanager
    def between(self, metric: str) -> Iterator[None]:
        """Time a block that runs between two steps. The next step reports the duration under the name `metric`."""
        began = time.monotonic()
        yield
        self._between[metric] = self._between.get(metric, 0.0) + time.monotonic() - began

    def metrics(self) -> dict[str, float]:
        """Return the `time/` metrics in seconds.

        Time outside all phases is reported as `time/wait_seconds`, so that the parts add up to the step time.
        """
        values = {f"time/{name}_seconds": 0.0 for name in self.PHASES}
        for span in self.spans:
            values[f"time/{span.name}_seconds"] += span.ended - span.began
        step, between, self._between = time.monotonic() - self.began, self._between, {}
        return {**values, "time/wait_seconds": step - sum(values.values()), "time/step_seconds": step, **between}


class StepReporter:
    """Computes, saves and displays the metrics of training steps and evaluations. A restart creates a new reporter."""

    def __init__(
        self, run: Run, state: LoopState, guard: GuardActions, rollout: RolloutManager, tracer: Tracer | None
    ) -> None:
        """Prepare to report the steps from `state` onwards.

        `guard` sees every row of metrics before it is written. `rollout` and `tracer` supply the timings for the
        timeline, which is not written if `tracer` is None.
        """
        self._run, self._config, self._guard, self._rollout, self._tracer = run, run.config, guard, rollout, tracer
        self._branch, self._incarnation = state.branch, run.run_dir.info.incarnation
        self._metrics = MetricsWriter(run.run_dir.path, run.config, run.run_dir.info.run_id)
        self._num_done = self._next_audited = state.step
        pool = run.actors.pool
        self._num_lost, self._num_requeued = (0, 0) if pool is None else (pool.supervisor.num_lost, pool.num_requeued)
        # Totals over all steps reported so far.
        self._completions = self._tokens = 0
        self._has_warned = False
        self._split_numbers = SplitNumberWarning()
        self._constant_terms = ConstantTermWarning()
        self._label_check = LabelCheck(run.config.voting)
        self._peak_seconds_per_token = peak_seconds_per_token(run.config, find_rank_accelerators(run.actors))
        limits = {**alarm_limits(run.config.voting.alarms), **UPDATE_LIMITS, GAP: MAX_GAP_LIMIT}
        self.alarms = Alarms(limits, state.alarms)
        self.gaps = GapLimit(state.first_gaps, has_usual=not run.config.rollout.max_off_policy_steps)

    def close(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Close the metrics file and the experiment trackers. If `error` is set, trackers mark the run as failed.

        The arguments are those of a context manager's `__exit__`. Only `error` is used.
        """
        self._metrics.close(is_failed=error is not None)

    def write(self, step: int, values: Mapping[str, float]) -> None:
        """Write one row of metrics for a step."""
        self._metrics.log(step, self._branch, self._incarnation, dict(values))

    def report(
        self,
        step: int,
        vote: StepVote,
        visits: Sequence[Visit],
        stats: UpdateStats,
        synced: dict[str, float],
        clock: StepClock,
    ) -> dict[str, float]:
        """Compute, write and display the metrics of a step, and return them.

        Accuracy against ground truth is computed in the background. Any new results for earlier steps are written too.

        Args:
            visits: For each prompt of the step, how its pseudo-label compares with its earlier pseudo-labels.
            synced: The metrics of the step's weight sync, or an empty dictionary if no weights were sent.
        """
        self._num_done = step + 1
        times, scoring = clock.metrics(), self._rollout.take_scoring_seconds()
        times["time/rollout_seconds"] -= scoring
        times["time/learn_seconds"] += scoring
        is_ahead = (
            self._config.rollout.max_off_policy_steps > 0
        )  # Asynchronous samplers generate during the whole step.
        generating = times["time/step_seconds" if is_ahead else "time/rollout_seconds"]
        drawn = [group.receipt for group in vote.groups if group.receipt is not None]
        values = vote_metrics(
            vote.tallies,
            vote.resolutions,
            vote.receipts,
            prompt_ids=vote.prompt_ids,
            label_flips=[visit.has_flipped for visit in visits],
            supported=[visit.is_supported for visit in visits],
        )
        values = with_reward_terms(values, vote.tallies, vote.receipts)
        values |= rollout_metrics(drawn, generating) | self._sampler_metrics(step, vote, drawn, times)
        values = with_adaptive_estimates(values, self._config, vote, visits)
        values |= learn_metrics(stats, needs_reference(self._config.learner.kl)) | times
        needed = self._peak_seconds_per_token and self._peak_seconds_per_token * trained_tokens(
            self._config, vote.receipts
        )
        values |= utilization_metrics(self._run.actors.plan, values, needed) | synced
        values |= device_throughput(self._run.actors.plan, values, generating)
        self.alarms.move_limit(GAP, self.gaps.update(values.get(GAP)))
        sentences = self.alarms.check(values)
        values["vote/num_alarms"] = float(len(sentences))
        values["vote/num_rounds"] = float(vote.num_rounds)
        values["vote/num_replicas"] = float(self._run.actors.voting.num_replicas)
        for sentence in sentences:
            _LOG.info(f"alarm: {sentence}")
        self._warn_of_many_answers(step, vote)
        self._constant_terms.check(vote.tallies)
        self._label_check.check(vote.tallies, vote.resolutions)
        self._split_numbers.check(vote.tallies, self._config.voting.equivalence.name)
        values["guard/score"] = self._guard.see(step, values)
        self.write(step, values)
        self._write_details(step, vote, tokens_per_second(drawn, generating), values.get("sync/seconds"), clock)
        self._run.display.step(step, values | self.write_audited())
        return values

    def report_evaluation(self, step: int, values: dict[str, float]) -> dict[str, float]:
        """Write and display the evaluation at `step`. Return its metrics, with any available ground-truth accuracy."""
        values["guard/score"] = self._guard.see(step, values)  # The guard must not see ground-truth scores.
        audit = self._run.audit
        found: dict[str, float] | None = {}
        if audit is not None:
            place = self._branch, self._incarnation
            found = audit.wait_for(step, Role.EVAL, self._config.deadlines.vote_seconds, place)
            if audit.failure:
                _LOG.info(audit.failure)
        values = {**(found or {}), **values}  # Prefer the driver's values, which also cover unlabeled prompts.
        self.write(step, values)
        _LOG.info(format_evaluation(step, values, found))
        return values

    def write_audited(self, seconds: float = 0.0) -> dict[str, float]:
        """Log the accuracy of finished steps against ground truth, which a background process computes.

        Each result is logged under the step that it describes. The call waits up to `seconds` for missing results.

        Returns:
            The metrics of the latest step logged by this call, or an empty dictionary if there were no new results.
        """
        newest: dict[str, float] = {}
        audit, deadline = self._run.audit, time.monotonic() + seconds
        while audit is not None and self._next_audited < self._num_done:
            left = max(0.0, deadline - time.monotonic())
            found = audit.wait_for(self._next_audited, Role.TRAIN, left, (self._branch, self._incarnation))
            if found is None:
                break
            self.write(self._next_audited, found)
            newest = found
            self._next_audited += 1
        return newest

    def _sampler_metrics(
        self, step: int, vote: StepVote, drawn: Sequence[RolloutMetadata], times: Mapping[str, float]
    ) -> dict[str, float]:
        """Return the samplers' metrics for a step, and pass the step's waiting times to the autoscaler.

        `drawn` holds the generation metadata of each prompt, and `times` holds the step's `time/` metrics.
        """
        pool, scaling = self._run.actors.pool, self._run.scaling
        if pool is None:
            return {}
        wait = StepWait(times["time/rollout_seconds"] / times["time/step_seconds"], pool.take_idle_share())
        if scaling is not None:
            scaling.after_step(step + 1, wait)
        lost, requeued = pool.supervisor.num_lost, pool.num_requeued
        values = {
            "rollout/num_samplers": float(pool.num_ready),
            "rollout/num_lost": float(lost - self._num_lost),
            "rollout/num_requeued": float(requeued - self._num_requeued),
            "rollout/num_quarantined": float(len(vote.quarantined)),
            "rollout/idle_share": wait.sampler_idle_share,
        }
        self._num_lost, self._num_requeued = lost, requeued
        if not drawn:
            return values
        ages = [group.age for group in vote.groups]
        completions, tokens = _num_completions(drawn), sum(receipt.num_tokens for receipt in drawn)
        self._completions, self._tokens = self._completions + completions, self._tokens + tokens
        return values | {
            "rollout/staleness_mean": sum(ages) / len(ages),
            "rollout/staleness_max": float(max(ages)),
            "rollout/split_versions_share": sum(len(receipt.versions) > 1 for receipt in drawn) / len(drawn),
            "rollout/length_bias_ratio": tokens / completions / (self._tokens / self._completions),
        }

    def _warn_of_many_answers(self, step: int, vote: StepVote) -> None:
        """Warn if a prompt has too many different answers (over `MAX_COMPARED`) to check them all for equivalence.

        The warning is logged only once.
        """
        num_answers = max((len(set(tally.answers)) for tally in vote.tallies), default=0)
        if num_answers > MAX_COMPARED and not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                f"A group in step {step} has {num_answers:,} different answers. Only the {MAX_COMPARED:,} most "
                "frequent are checked for equivalence. Check that voting.extractor extracts only the final answer."
            )

    def _write_details(
        self, step: int, vote: StepVote, rates: Mapping[str, float], transfer: float | None, clock: StepClock
    ) -> None:
        """Send per-sampler values to the experiment trackers, and write the step's timeline.

        `rates` holds each sampler's tokens per second. `transfer` is the seconds spent sending weights, if any were
        sent.
        """
        pool = self._run.actors.pool
        samplers = [] if pool is None else pool.samplers
        running = {sampler.sampler_id: len(sampler.calls) for sampler in samplers}
        facts = StepFacts(
            step=step,
            tokens_per_second={name: rates.get(name, 0.0) for name in running},
            devices={sampler.sampler_id: sampler.settings.device for sampler in samplers},
            queue_depth=0 if pool is None else pool.num_unfinished - sum(running.values()),
            running_groups=running,
            ages=[group.age for group in vote.groups],
            transfer_seconds=transfer,
        )
        self._metrics.observe(facts)
        if self._tracer is not None:
            span = StepSpan(step, clock.began, time.monotonic(), clock.spans, list(running))
            name = f"step-{step:06d}.b{self._branch:02d}.i{self._incarnation:02d}"
            self._tracer.end_step(name, span, self._rollout.num_on_the_way)


def _num_completions(drawn: Iterable[RolloutMetadata]) -> int:
    return sum(sum(receipt.finish_counts.values()) for receipt in drawn)


def rollout_metrics(drawn: Sequence[RolloutMetadata], seconds: float) -> dict[str, float]:
    """Compute the `rollout/` metrics of a step.

    `drawn` holds the generation metadata of each prompt, even if a filter dropped it. `seconds` is the generation time.
    """
    if not drawn:
        return {"rollout/num_groups": 0.0, "rollout/num_generated_tokens": 0.0}
    num_completions, num_tokens = _num_completions(drawn), sum(receipt.num_tokens for receipt in drawn)
    recovered = [receipt for receipt in drawn if receipt.sampler_id == RECOVERED]
    fresh = num_tokens - sum(receipt.num_tokens for receipt in recovered)
    return {
        "rollout/completion_tokens_mean": num_tokens / num_completions,
        "rollout/truncated_share": sum(r.finish_counts.get("length", 0) for r in drawn) / num_completions,
        "rollout/num_groups": float(len(drawn)),
        "rollout/num_generated_tokens": float(num_tokens),
        "rollout/num_recovered": float(len(recovered)),
        "rollout/prefilled_ratio": sum(r.num_prefilled_tokens for r in drawn) / sum(r.num_prompt_tokens for r in drawn),
        **({"rollout/tokens_per_second": fresh / seconds} if fresh and seconds > 0 else {}),
    }


def tokens_per_second(drawn: Iterable[RolloutMetadata], seconds: float) -> dict[str, float]:
    """Return each sampler's completion tokens per second, by sampler ID.

    `drawn` holds the generation metadata of each prompt of a step, and `seconds` is the step's generation time.
    """
    tokens: Counter[str] = Counter()
    for receipt in drawn:
        names = receipt.sampler_id.split("+")  # Samplers that shared a group are credited with equal parts of it.
        tokens.update(dict.fromkeys(names, receipt.num_tokens // len(names)))
    return {name: count / seconds for name, count in tokens.items()} if seconds > 0 else {}


def learn_metrics(stats: UpdateStats, has_kl: bool) -> dict[str, float]:
    """Convert the statistics of a policy update to named metrics. The KL divergence is included only if `has_kl`."""
    if not stats.num_updates:
        skipped = stats.extra.get("learn/num_skipped_updates", 0.0)
        return {"learn/num_updates": 0.0, "learn/num_tokens": 0.0, "learn/num_skipped_updates": skipped}
    return {
        "learn/loss": stats.loss,
        "learn/grad_norm": stats.grad_norm,
        **({"learn/kl_mean": stats.kl} if has_kl else {}),
        "learn/clip_share": stats.clip_share,
        "learn/entropy_mean": stats.entropy,
        "learn/num_updates": float(stats.num_updates),
        "learn/num_tokens": float(stats.num_tokens),
        "sync/logprob_gap_mean": stats.logprob_gap,
        **stats.extra,
    }


def format_evaluation(step: int, values: Mapping[str, float], scores: Mapping[str, float] | None) -> str:
    """Format the log line of an evaluation.

    `scores` holds the metrics that need ground truth, such as accuracy. It is None if they are not computed yet.
    """
    shown = [f"{name} {values[f'eval/{name}']:.3f}" for name in EVAL_SHOWN if f"eval/{name}" in values]
    if scores is None:
        shown.append("scoring exceeded deadlines.vote_seconds (the scores will be in audit/eval.jsonl)")
    elif not scores:
        shown.append("not scored against ground truth")
    return f"evaluation after {step} steps: {', '.join(shown)}"


# ---- Hardware utilization: idle time, device counts and MFU

PEAK_FLOPS = {"B200": 2250e12, "L40S": 362e12, "L4": 121e12, "A10G": 70e12}
"""The peak dense bfloat16 FLOP/s of GPU types, by Ray's name for the type, for computing FLOPs utilization.

More types are listed in `planning.shape.DEVICES`.
"""
FORWARD_FLOPS = 2
"""FLOP per parameter and token of a forward pass."""
NODE_QUERY_SECONDS = 60.0
"""The seconds to wait for the learner ranks to report which cluster nodes they run on."""


def training_flops(config: RunConfig) -> int:
    """Return the FLOP that a forward and backward pass cost together, per parameter and token.

    The forward pass, the activation gradients and the weight gradients cost 2 FLOP each, for a total of 6. LoRA
    computes no gradients for the frozen base weights, so its total is 4. The adapters are small and are not counted.
    """
    return FORWARD_FLOPS * (2 if config.learner.lora.rank else 3)


def find_rank_accelerators(actors: RunActors) -> list[str]:
    """Return the GPU type of each learner rank, as Ray names it.

    The list is empty on CPUs, or if a rank does not reply in time.
    """
    if actors.plan.device != "cuda" or actors.learner is None:
        return []
    import ray

    calls = [
        actor.__ray_call__.remote(lambda _: ray.get_runtime_context().get_node_id()) for actor in actors.learner.actors
    ]
    try:
        node_ids = ray.get(calls, timeout=NODE_QUERY_SECONDS)
    except ray.exceptions.RayError:  # The next update reports a failed rank and restarts it.
        return []
    kinds = {
        node["NodeID"]: name.removeprefix(ACCELERATOR)
        for node in ray.nodes()
        for name in node["Resources"]
        if name.startswith(ACCELERATOR)
    }
    return [kinds.get(node_id, "") for node_id in node_ids]


def peak_seconds_per_token(config: RunConfig, accelerators: Sequence[str]) -> float | None:
    """Return the seconds that training on one token would take at the peak FLOP/s of the learner's GPUs.

    `accelerators` holds the GPU type of each rank. The result is None if a GPU's peak or the model's size is unknown.
    """
    peaks = [device.flops if (device := known_device(kind)) else PEAK_FLOPS.get(kind, 0.0) for kind in accelerators]
    if not peaks or not all(peaks) or (num_parameters := count_parameters(config.model)) is None:
        return None
    return training_flops(config) * num_parameters * config.learner.epochs_per_step / sum(peaks)


def count_devices(plan: ResourcePlan, num_samplers: int) -> int:
    """Count the GPUs that a run uses with `num_samplers` samplers. A GPU shared by a sampler and a rank counts once.

    On CPUs, each tensor-parallel worker of a sampler or teacher and each learner rank counts as one device.
    """
    samplers = tuple(plan.sampler(index) for index in range(max(1, num_samplers)))
    num_workers = sum(sampler.tensor_parallel_size for sampler in (*samplers, *plan.teachers))
    return replace(plan, samplers=samplers).total_gpus or num_workers + plan.num_ranks


def device_throughput(plan: ResourcePlan, values: Mapping[str, float], generating_seconds: float) -> dict[str, float]:
    """Compute the completion tokens per second per device, averaged over the whole step.

    `values` holds the step's metrics, in which `rollout/tokens_per_second` is an average over `generating_seconds`
    only. This function spreads the same tokens over the full step time. The result is empty if no tokens were
    generated.
    """
    if not plan.samplers or "rollout/tokens_per_second" not in values:
        return {}
    num_tokens = values["rollout/tokens_per_second"] * generating_seconds
    num_devices = count_devices(plan, int(values["rollout/num_samplers"]))
    return {"time/tokens_per_second_per_device": num_tokens / values["time/step_seconds"] / num_devices}


def utilization_metrics(plan: ResourcePlan, values: Mapping[str, float], needed: float | None) -> dict[str, float]:
    """Compute the idle fractions of the learner and of all devices, and the model FLOPs utilization (MFU).

    A metric that cannot be measured is omitted. `values` holds the step's `time/`, `rollout/` and `learn/` metrics.
    `needed` is the seconds that the update would take at the peak FLOP/s of the ranks' GPUs, or None if unknown.
    """
    if not plan.num_ranks:
        return {}
    seconds = values["time/learn_seconds"]
    idle = max(0.0, 1 - (seconds + values["time/sync_seconds"]) / values["time/step_seconds"])
    found = {"learn/idle_share": idle}
    sampler_idle, num_samplers = values.get("rollout/idle_share"), values.get("rollout/num_samplers", 0.0)
    if sampler_idle is not None and num_samplers and not plan.colocate:
        all_idle = num_samplers * sampler_idle + plan.num_ranks * idle
        found["time/bubble_share"] = all_idle / (num_samplers + plan.num_ranks)
    if needed is not None and values.get("learn/num_updates"):
        found["learn/mfu_share"] = needed / seconds
    return found


def trained_tokens(config: RunConfig, receipts: Sequence[ScoreReceipt]) -> float:
    """Count the tokens of an update, for computing the model FLOPs utilization (MFU).

    The prompt's tokens are counted once per completion. With `learner.skip`, identical completions count once, and
    completions without a gradient do not count. Otherwise, a completion without a gradient needs only a forward pass,
    so each of its tokens counts as one third of a token, or one half with LoRA.
    """
    table = StepTable.of(receipts, config.learner.overlong, config.rollout.max_completion_tokens)
    rows, has_gradient = table.rows(table.trained_groups()), table.has_gradient(config.learner)
    if config.learner.skip.enabled:
        rows = table.merge_copies(row for row in rows if has_gradient[row.key])
    shares = np.where(has_gradient, 1.0, FORWARD_FLOPS / training_flops(config))
    return float(sum(shares[row.key] * row.num_tokens for row in rows))


# ---- The records of a finished step on disk


def write_step(log: WriteAheadLog, ledger: Ledger, state: LoopState, vote: StepVote, kept: Iterable[EndState]) -> None:
    """Save a step's completions and votes, and record in `ledger.jsonl` whether each prompt was trained on or dropped.

    The completions are written in the background. Their files are complete once `log` has been flushed.

    Args:
        state: The state of the loop before the step.
        kept: The outcome, such as trained or too long, of each prompt that passed filtering.
    """
    log.flush()
    for group, end in zip(vote.kept, kept, strict=True):
        group.end_state = end
    ended = sorted(vote.groups + vote.quarantined + vote.skipped, key=lambda group: group.key.group_id)
    ledger.append([_ledger_row(state.step, group) for group in ended])
    log.close_step(state.step, state.branch, Role.TRAIN, vote.groups)
    if vote.teachers:
        log.close_step(state.step, state.branch, Role.TEACHER, vote.teachers)


def _ledger_row(step: int, group: Group) -> LedgerRow:
    return LedgerRow(
        branch=group.key.branch,
        group_id=group.key.group_id,
        step=step,
        end_state=group.end_state or EndState.QUARANTINED,
        versions=group.receipt.versions if group.receipt else (),
        tokens_hash=group.receipt.content_hash if group.receipt else "",
        reward_hash=group.rewards.reward_hash if group.rewards else "",
        prompt_id=group.prompt.prompt_id,
    )
