"""Reports each finished step: collects and writes its metrics, raises alarms and shows progress."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence

from quorum.learner.batching import needs_reference
from quorum.types import Role, RolloutMetadata, UpdateStats
from quorum.utils.terminal import counted
from quorum.voting.answers.split_numbers import SplitNumberWarning
from quorum.voting.rewards.reward_checks import LabelCheck
from quorum.voting.tally import MAX_COMPARED

from ...cluster.forecast import StepLoad
from ...monitoring.alarms import GAP, GapLimit, RunAlarms
from ...monitoring.reward_metrics import ConstantTermWarning, with_reward_terms
from ...monitoring.tool_metrics import failure_examples, tool_metrics
from ...monitoring.trace import Span, StepSpan, Tracer
from ...monitoring.trackers.fan_out import MetricsWriter
from ...monitoring.trackers.sink import StepFacts
from ...monitoring.vote_metrics import vote_metrics
from ...records.checkpoint import LoopState
from ...records.copy_lag import lag_metrics
from ...records.label_history import Visit
from ..groups.rollout_manager import RolloutManager
from ..groups.votes import StepVote
from ..guard_actions import GuardActions
from ..run import Run
from . import utilization
from .gpu_metrics import collect_samples, gpu_metrics
from .step_metrics import (
    HOST_WAIT,
    StepClock,
    count_completions,
    learn_metrics,
    rank_seconds,
    rollout_metrics,
    tokens_per_second,
)

_LOG = logging.getLogger(__name__)

EVAL_SHOWN = (
    *("health", "average_accuracy", "majority_accuracy", "greedy_accuracy"),
    *("abstain_share", "completion_tokens_mean"),
)
"""The `eval/` metrics that appear in the log line of an evaluation."""


class StepReporter:
    """Computes, saves and displays the metrics of training steps and evaluations. A restart creates a new reporter."""

    def __init__(
        self, run: Run, state: LoopState, guard: GuardActions, rollout: RolloutManager, tracer: Tracer | None
    ) -> None:
        """Prepare to report the steps from `state` onwards.

        `guard` sees every row of metrics before it is written. `rollout` and `tracer` supply the timings for the
        timeline, which is not written if `tracer` is None.
        """
        self._run = run
        self._config = run.config
        self._guard = guard
        self._rollout = rollout
        self._tracer = tracer
        self._branch = state.branch
        self._incarnation = run.run_dir.info.incarnation
        info = run.run_dir.info
        self._metrics = MetricsWriter(run.run_dir.path, run.config, info.copy_id or info.run_id)
        self._num_done = self._next_audited = state.step
        pool = run.actors.pool
        self._num_lost, self._num_requeued = (0, 0) if pool is None else (pool.supervisor.num_lost, pool.num_requeued)
        # Totals over all steps reported so far.
        self._completions = self._tokens = 0
        self._has_warned = False
        self._split_numbers = SplitNumberWarning()
        self._constant_terms = ConstantTermWarning()
        self._label_check = LabelCheck(run.config.voting)
        accelerators = utilization.find_rank_accelerators(run.actors)
        self._peak_speed = utilization.PeakSpeed.of(run.config, accelerators)
        collect_samples(run.actors)  # This starts the sampling.
        self.alarms = RunAlarms(run.config, state.alarms)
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
        times = self._phase_times(clock, stats)
        self._charge_step(clock.began, times)
        is_ahead = self._config.rollout.max_off_policy_steps > 0  # The samplers then generate during the whole step.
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
        values |= rollout_metrics(drawn, generating) | self._sampler_metrics(step, vote, drawn, times, clock.began)
        values |= tool_metrics("rollout", drawn) if self._config.rollout.tools else {}
        values = self._rollout.adaptive.with_estimates(values, vote, visits)
        values |= learn_metrics(stats, needs_reference(self._config.learner.kl)) | times
        needed = None if self._peak_speed is None else self._peak_speed.seconds(stats)
        values |= utilization.utilization_metrics(self._run.actors.plan, values, needed) | synced
        values |= utilization.device_throughput(self._run.actors.plan, values, generating)
        values |= gpu_metrics(collect_samples(self._run.actors), (*clock.before, *clock.spans))
        values |= lag_metrics(self._run.run_dir.path) if self._config.run.copy_to else {}
        between_phases = times["time/vote_seconds"] + times["time/wait_seconds"]
        in_phases = self._rollout.host_seconds + stats.host_seconds + synced.get(HOST_WAIT, 0.0)
        values[HOST_WAIT] = between_phases + in_phases
        self.alarms.move_limit(GAP, self.gaps.update(values.get(GAP)))
        sentences = self.alarms.check(values, failure_examples(drawn))
        values["vote/num_alarms"] = float(len(sentences))
        values["vote/num_rounds"] = float(vote.num_rounds)
        values["vote/num_replicas"] = float(self._run.actors.voting.num_replicas)
        for sentence in sentences:
            _LOG.warning(f"alarm: {sentence}")
        self._warn_of_many_answers(step, vote)
        self._constant_terms.check(vote.tallies)
        self._label_check.check(vote.tallies, vote.resolutions)
        self._split_numbers.check(vote.tallies, self._config.voting.equivalence.name)
        values["guard/score"] = self._guard.see(step, values)
        self.write(step, values)
        self._write_details(step, vote, tokens_per_second(drawn, generating), values.get("sync/seconds"))
        self._write_timeline(step, clock, stats)
        self._run.display.step(step, values | self.write_audited())
        return values

    def _phase_times(self, clock: StepClock, stats: UpdateStats) -> dict[str, float]:
        """Return the step's `time/` metrics. Work that ran inside another phase counts towards its own."""
        times = clock.metrics()
        scoring = self._rollout.take_scoring_seconds()
        restoring = max(rank_seconds(stats, "restore"))
        times["time/rollout_seconds"] -= scoring
        times["time/learn_seconds"] += scoring - restoring
        times["time/offload_seconds"] += restoring
        return times

    def _charge_step(self, began: float, times: Mapping[str, float]) -> None:
        """Add a step to the run's account, with the GPUs that the run holds now."""
        actors = self._run.actors
        plan = actors.plan
        if actors.pool is not None:
            plan = utilization.with_samplers(plan, len(actors.pool.samplers))
        is_async = self._config.rollout.max_off_policy_steps > 0 and not plan.colocate
        num_async_gpus = round(sum(sampler.gpus for sampler in plan.samplers)) if is_async else 0
        self._run.accountant.num_gpus = plan.total_gpus
        self._run.accountant.add_step(began, times, num_async_gpus)

    def report_evaluation(self, step: int, values: Mapping[str, float]) -> dict[str, float]:
        """Wait for the audit's scores of the evaluation at `step`. Write, display and return them with `values`."""
        merged = with_audit_scores(self._run, step, self._branch, values)
        self.write(step, merged)
        return merged

    def write_audited(self, seconds: float = 0.0) -> dict[str, float]:
        """Log the accuracy of finished steps against ground truth, which a background process computes.

        Each result is logged under the step that it describes. The call waits up to `seconds` for missing results.

        Returns:
            The metrics of the latest step logged by this call, or an empty dictionary if there were no new results.
        """
        newest: dict[str, float] = {}
        audit = self._run.audit
        deadline = time.monotonic() + seconds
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
        self, step: int, vote: StepVote, drawn: Sequence[RolloutMetadata], times: Mapping[str, float], began: float
    ) -> dict[str, float]:
        """Return the samplers' metrics for a step, and pass the step's measurements to the autoscaler.

        `drawn` holds the generation metadata of each prompt, and `times` holds the step's `time/` metrics. `began` is
        the monotonic time at which the step began.
        """
        pool = self._run.actors.pool
        scaling = self._run.scaling
        if pool is None:
            return {}
        idle_share = pool.take_idle_share()
        timings = {one: one.take_timings(began) for one in pool.alive}
        load = StepLoad(
            lengths=[receipt.lengths for receipt in drawn],
            timings=[timing for of_sampler in timings.values() for timing in of_sampler],
            seconds=times["time/step_seconds"],
            wait_seconds=times["time/rollout_seconds"],
            sync_seconds=times["time/sync_seconds"],
            prompt_tokens=sum(receipt.num_prompt_tokens for receipt in drawn) / max(1, len(drawn)),
        )
        if scaling is not None:
            scaling.after_step(step + 1, load)
        lost = pool.supervisor.num_lost
        requeued = pool.num_requeued
        values = {
            "rollout/num_samplers": float(pool.num_ready),
            "rollout/num_lost": float(lost - self._num_lost),
            "rollout/num_requeued": float(requeued - self._num_requeued),
            "rollout/num_quarantined": float(len(vote.quarantined)),
            "rollout/idle_share": idle_share,
            **pool.cache.take_metrics(),
            **utilization.batch_metrics(self._config, timings),
            **utilization.cost_metrics(load, None if scaling is None else scaling.cost),
        }
        self._num_lost = lost
        self._num_requeued = requeued
        if not drawn:
            return values
        ages = [group.age for group in vote.groups]
        completions = count_completions(drawn)
        tokens = sum(receipt.num_tokens for receipt in drawn)
        self._completions = self._completions + completions
        self._tokens = self._tokens + tokens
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
                f"A group in step {step + 1} has {num_answers:,} different answers. Only the {MAX_COMPARED:,} most "
                "frequent are checked for equivalence. Check that voting.extractor extracts only the final answer."
            )

    def _write_details(self, step: int, vote: StepVote, rates: Mapping[str, float], transfer: float | None) -> None:
        """Send per-sampler values to the experiment trackers.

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

    def _write_timeline(self, step: int, clock: StepClock, stats: UpdateStats) -> None:
        if self._tracer is None:
            return
        pool = self._run.actors.pool
        samplers = [] if pool is None else [sampler.sampler_id for sampler in pool.samplers]
        origin = stats.dispatched_at
        ranks = [[Span(one.name, origin + one.began, origin + one.ended) for one in own] for own in stats.rank_spans]
        span = StepSpan(step, clock.began, time.monotonic(), tuple(clock.spans), samplers, ranks)
        name = f"step-{step:06d}.b{self._branch:02d}.i{self._incarnation:02d}"
        self._tracer.end_step(name, span, self._rollout.num_on_the_way)


def with_audit_scores(run: Run, step: int, branch: int, values: Mapping[str, float]) -> dict[str, float]:
    """Add the audit's scores to the metrics of the evaluation that this attempt has just stored, and log them."""
    found: dict[str, float] | None = {}
    if run.audit is not None:
        place = branch, run.run_dir.info.incarnation
        found = run.audit.wait_for(step, Role.EVAL, run.config.deadlines.vote_seconds, place)
        if run.audit.failure:
            _LOG.warning(run.audit.failure)
    merged = {**(found or {}), **values}  # Prefer the driver's values, which also cover unlabeled prompts.
    _LOG.info(format_evaluation(step, merged, found))
    return merged


def format_evaluation(step: int, values: Mapping[str, float], scores: Mapping[str, float] | None) -> str:
    """Format the log line of an evaluation.

    `scores` holds the metrics that need ground truth, such as accuracy. It is None if they are not computed yet.
    """
    shown = [f"{name} {values[f'eval/{name}']:.3f}" for name in EVAL_SHOWN if f"eval/{name}" in values]
    if scores is None:
        shown.append("scoring exceeded deadlines.vote_seconds (the scores will be in audit/eval.jsonl)")
    elif not scores:
        shown.append("not scored against ground truth")
    return f"evaluation after {counted(step, 'step')}: {', '.join(shown)}"
