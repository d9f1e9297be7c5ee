"""`quorum bench run --tune`: search for the fastest settings within a time budget, and confirm their gain.

A *trial* is a short training run. The search gives each candidate one trial. The fastest of many trials is probably a
lucky one, so it is left out of the result. New trials of that candidate alternate with the user's configuration.
"""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, count
from pathlib import Path
from typing import Any

from quorum.configs.choices import Choice
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.orchestration.cluster.running_cluster import nodes_at
from quorum.orchestration.planning.capacity import memory_limit
from quorum.orchestration.planning.shape import read_shape
from quorum.orchestration.records.run_dir import cannot_create_error
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.choosers.draft import COMPLETION

from ..errors import Interrupted, StageError
from ..stats import Interval
from ..utils.progress import format_duration
from ..utils.signals import StopSignals
from ..utils.terminal import format_table
from .harness import report_progress, tensor_parallel_advice
from .results import Figures
from .run import provisional_choices, refuse_train_only, scratch_folder, step_choices
from .tune_candidates import SearchSpace, as_overrides
from .tune_speedup import GENERATED, STEP, Timing, seconds_for, speedup_interval
from .tune_trial import TrialRequest, run_trial

MIN_SPEEDUP = 1.03
"""A smaller speedup is not worth a change of settings."""
CLEAR_SPEEDUP = 1.5
"""If the search measures at least this speedup, `MIN_REPEATS` trials of each side are used to confirm it."""
MIN_REPEATS, MAX_REPEATS = 2, 4
HANG_FACTOR = 3.0
"""A trial is stopped once it has taken this many times as long as the first trial."""
TIME_MARGIN = 1.1
"""A repeated trial is expected to take at most this many times as long as before."""
GPU_WARM_UP = 2
"""A learner on GPUs starts to keep activations in its spare memory after this many steps."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The outcome of one short run."""

    config: RunConfig
    purpose: str
    """One of "baseline", "search" and "confirm"."""
    seconds: float
    """The whole duration, including startup and shutdown."""
    timing: Timing
    """Empty if the run failed."""
    failure: str = ""


@dataclass
class Tuner:
    """Decides which trials to run, and reports whether a candidate is faster."""

    space: SearchSpace
    measure: Callable[[RunConfig, float], Timing]
    """Times a configuration within the given seconds, or raises StageError or TimeoutError."""
    seconds_left: Callable[[], float]
    trials: list[Trial] = field(default_factory=list)
    leaders: list[Trial] = field(default_factory=list)
    """The search's trials that beat all earlier ones."""

    def run(self) -> Figures:
        """Return the result of the search. Raise StageError if the user's configuration cannot be measured."""
        if failure := self._try(self.space.base, "baseline").failure:
            fix = "Raise --budget or lower --steps." if self.seconds_left() <= 0 else "--keep DIR keeps the run's log."
            fix = f"{fix} {tensor_parallel_advice(self.space.base)}".rstrip()
            raise StageError(f"Your configuration could not be measured. {failure.rstrip('.')}. {fix}")
        is_complete = self._search()
        speedup = self._confirm()
        if speedup is None:
            verdict = "unconfirmed" if self.leaders else "no gain"
        else:
            verdict = "faster" if speedup.low > 1 and speedup.value >= MIN_SPEEDUP else "no gain"
        return {
            "verdict": verdict,
            "speedup": speedup.value if speedup and verdict == "faster" else 1.0,
            "speedup_interval": speedup and [round(speedup.low, 4), round(speedup.high, 4)],
            "best_overrides": [] if verdict == "no gain" else self.space.overrides(self.leaders[-1].config),
            "notes": list(self._notes(verdict, is_complete)),
            "trials": [self._describe(trial) for trial in self.trials],
        }

    def _search(self) -> bool:
        """Try the first guesses, then the neighbors of the best trial so far. Return False if time ran out."""
        best = self.trials[0]
        guesses = self.space.first_guesses(best.timing["rollout/completion_tokens_mean"])
        while True:
            is_learner_slower = best.timing["time/learn_seconds"] > best.timing["time/rollout_seconds"]
            candidates = chain(guesses, self.space.neighbors(best.config, is_learner_slower=is_learner_slower))
            tried = [self.space.changes(trial.config) for trial in self.trials]
            if (config := next((one for one in candidates if self.space.changes(one) not in tried), None)) is None:
                return True
            reserve = self._confirmation_seconds(best, MIN_REPEATS) if self.leaders else 0.0
            # The first guess gets any time that is left, because it may be much faster than the first trial.
            if self.seconds_left() - reserve <= (best.seconds if len(self.trials) > 1 else 0.0):
                return False
            trial = self._try(config, "search", reserve)
            if trial.timing and self._speedup(trial) >= MIN_SPEEDUP * self._speedup(best):
                self.leaders.append(best := trial)

    def _confirm(self) -> Interval | None:
        """Measure the speedup of the last leader that does not fail. Return None if there are too few trials for it.

        The number of trials is fixed in advance. Repeating them until the gain is significant would favor chance.
        """
        if not self.leaders:
            return None
        leader = self.leaders[-1]
        repeats = MIN_REPEATS if self._speedup(leader) >= CLEAR_SPEEDUP else MAX_REPEATS
        while repeats > MIN_REPEATS and self._confirmation_seconds(leader, repeats) > self.seconds_left():
            repeats -= 1
        timings = [self.trials[0].timing]
        for config in ([self.space.base, leader.config] * repeats)[1:]:
            if self.seconds_left() <= 0:
                break
            trial = self._try(config, "confirm" if config is leader.config else "baseline")
            if trial.failure and config is leader.config and self.seconds_left() > 0:
                self.leaders.pop()
                return self._confirm()
            if trial.failure:
                break
            timings.append(trial.timing)
        before, after = timings[:-1:2], timings[1::2]
        return speedup_interval(before, after) if len(after) >= MIN_REPEATS else None

    def _confirmation_seconds(self, leader: Trial, repeats: int) -> float:
        return TIME_MARGIN * (repeats * leader.seconds + (repeats - 1) * self.trials[0].seconds)

    def _try(self, config: RunConfig, purpose: str, reserve: float = 0.0) -> Trial:
        """Run and record one trial, and leave at least `reserve` seconds of the budget."""
        name, left = f"trial {len(self.trials) + 1}", self.seconds_left()
        limit = min(left - reserve, HANG_FACTOR * self.trials[0].seconds if self.trials else math.inf)
        settings = " ".join(as_overrides(self.space.changes(config))) or "your configuration"
        report_progress(f"{name} ({purpose}, {format_duration(left)} of the budget left): {settings}")
        try:
            timing, failure = self.measure(config, max(0.0, limit)), ""
        except (StageError, TimeoutError) as error:
            timing, failure = {}, str(error)
        self.trials.append(Trial(config, purpose, left - self.seconds_left(), timing, failure))
        report_progress(f"{name} failed: {failure}" if failure else f"{name}: {timing[STEP]:.2f} s per step")
        return self.trials[-1]

    def _speedup(self, trial: Trial) -> float:
        baseline = self.trials[0].timing
        return baseline[STEP] / seconds_for(trial.timing, baseline)

    def _describe(self, trial: Trial) -> dict[str, object]:
        changes = as_overrides(self.space.changes(trial.config))
        values: dict[str, object] = {"purpose": trial.purpose, "changes": changes, "seconds": round(trial.seconds, 1)}
        if trial.failure:
            return values | {"failure": trial.failure}
        found = {"step_seconds": trial.timing[STEP], "tokens": trial.timing[GENERATED], "speedup": self._speedup(trial)}
        return values | {name: round(value, 4) for name, value in found.items()}

    def _notes(self, verdict: str, is_complete: bool) -> Iterator[str]:
        if not is_complete or self.seconds_left() <= 0:
            yield (
                f"The budget did not cover all trials. The first one took {format_duration(self.trials[0].seconds)}. "
                "Raise --budget or lower --steps."
            )
        if note := self.space.plan.unused_gpus_note():
            yield note
        if verdict != "no gain" and not self.space.knows_memory:
            yield "The memory was not checked. These settings may not fit if the completions become longer."
        rollout = self.space.base.rollout
        if verdict != "no gain" and (rollout.max_off_policy_steps or rollout.stop_decided):
            yield (
                "With rollout.max_off_policy_steps or rollout.stop_decided, the completions depend on timing. "
                "Any change in speed can affect them."
            )


def tune(
    config: str | None, overrides: Sequence[str], steps: int, warm_up: int, budget: float, keep: Path | None = None
) -> Figures:
    """Tune a configuration for at most `budget` minutes. The other arguments are those of `run.measure`.

    Raises:
        ConfigError, DataError, ResourceError, StageError: The user's configuration cannot run.
        Interrupted: A signal arrived. The error's note names the fastest settings so far.
    """
    deadline, numbers = time.monotonic() + 60 * budget, count(1)
    report_progress("checking the configuration, model and data")
    space, choices = _search_space(config, overrides)
    chosen = [*overrides, *(choice.override for choice in step_choices(choices))]
    if space.plan.device == "cuda":
        warm_up = max(warm_up, GPU_WARM_UP)
    if staleness := space.base.rollout.max_off_policy_steps:
        warm_up += staleness + 1
    with StopSignals(), scratch_folder(space.base.run_path, keep) as root:
        try:
            root.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise cannot_create_error(root, str(error.strerror)) from error

        if provisional := provisional_choices(choices):
            pilot = TrialRequest(config, chosen, root / "pilot", steps, warm_up, provisional)
            limit = _pilot_limit(pilot, deadline - time.monotonic())
            space = replace(space, base=changed(space.base, {COMPLETION: limit}))
            chosen.append(f"{COMPLETION}={limit}")

        def measure(candidate: RunConfig, seconds: float) -> Timing:
            words = [*chosen, *space.overrides(candidate)]
            return run_trial(TrialRequest(config, words, root / f"trial-{next(numbers)}", steps, warm_up), seconds)

        tuner = Tuner(space, measure, lambda: deadline - time.monotonic())
        try:
            return tuner.run()
        except Interrupted as stop:
            if tuner.leaders:
                best = shlex.join(space.overrides(tuner.leaders[-1].config))
                stop.add_note(f"The fastest settings so far, which are not confirmed, are {best}")
            raise


def _pilot_limit(request: TrialRequest, seconds: float) -> int:
    """Run the pilot once for all trials, and return the completion limit with which training would run."""
    report_progress("running the pilot, which chooses the completion limit")
    try:
        return int(run_trial(request, seconds)[COMPLETION])
    except TimeoutError as error:
        raise StageError(f"The pilot did not finish. {error} Raise --budget, or set {COMPLETION}.") from error


def _search_space(source: str | None, overrides: Sequence[str]) -> tuple[SearchSpace, Sequence[Choice]]:
    """Check the configuration. Return its search space and its automatic choices."""
    refuse_train_only(source, overrides)
    run = check_run(source, overrides, purpose="preview", with_pilot=True)
    base, checked = run.config, run.checked
    limit = memory_limit(base, checked.plan, checked.model, checked.train.longest, checked.gpus)
    shape, hardware = (limit.shape, limit.hardware) if limit else (read_shape(base.model), None)
    space = SearchSpace(base, checked.plan, shape, checked.train.longest, hardware, nodes_at(base.cluster.address))
    return space, run.choices


def format_tuning(figures: Mapping[str, Any]) -> str:
    """Return a table of the trials, followed by the verdict and the overrides to use."""
    rows, changes, failures = [["trial", "step s", "tokens", "speedup"]], ["changes"], []
    for number, trial in enumerate(figures["trials"], 1):
        if "failure" in trial:
            cells = ["failed", "-", "-"]
            failures.append(f"Trial {number} failed: {trial['failure']}")
        else:
            cells = [f"{trial['step_seconds']:.2f}", f"{trial['tokens']:,.0f}", f"{trial['speedup']:.2f}"]
        rows.append([f"{number} {trial['purpose']}", *cells])
        changes.append(" ".join(trial["changes"]) or "none")
    table = map("  ".join, zip(format_table(rows, of_numbers=True).splitlines(), changes, strict=True))
    return "\n".join([*table, "", *failures, *figures["notes"], _describe_verdict(figures)])


def _describe_verdict(figures: Mapping[str, Any]) -> str:
    overrides = shlex.join(figures["best_overrides"])
    if figures["verdict"] == "unconfirmed":
        return f"No confirmed gain, because too few trials finished. The fastest overrides were:\n  {overrides}"
    if figures["speedup_interval"] is None:
        return "No gain. No measured candidate was reliably faster, so keep your settings."
    interval = "95% interval: {:.2f} to {:.2f}".format(*figures["speedup_interval"])
    if figures["verdict"] == "no gain":
        return f"No gain. The best speedup is negligible or within the noise ({interval}), so keep your settings."
    return f"A step is {figures['speedup']:.2f} times as fast ({interval}) if you add these overrides:\n  {overrides}"
