"""How many samplers a live run has: by order of `quorum scale`, through a small actor beside the driver that also tells
how the run stands, and by the autoscaling policy."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from quorum.configs.rollout_sections import AutoscaleSection
from quorum.configs.schema import RolloutSection, RunConfig
from quorum.deadline import run_within
from quorum.errors import ConfigError, ResourceError, first_line
from quorum.orchestration.cluster.stack import Stack
from quorum.orchestration.records.group_log import on_this_node
from quorum.orchestration.records.run_dir import RunInfo, is_driven, read_info
from quorum.rollout.inbox import Inbox
from quorum.rollout.pool import SamplerPool
from quorum.terminal import as_word

REACH_SECONDS, CONNECT_SECONDS = 5.0, 30.0
"""For the port to be open, and for Ray to let the client in."""
RETRY_SECONDS = 0.5
ACTOR_NAME = "control"
"""Of the actor, in the namespace of the run's driver."""
CALL_SECONDS = 60.0
"""For the actor to answer, which may just be starting again on a busy machine."""


def sampler_count(number: int) -> str:
    """ "1 sampler", "2 samplers"."""
    return f"{number} sampler{'' if number == 1 else 's'}"


def fewest(section: RolloutSection) -> int:
    """Samplers that a live run keeps at least, by rollout.min_samplers and the autoscaling policy if there is one."""
    return max(section.min_samplers, section.autoscale.min_samplers if section.autoscale else 0)


def refusal(section: RolloutSection, num_samplers: int, *, is_colocated: bool = False) -> str | None:
    """Why a live run may not be told to have so many samplers, and what it may have; None where it may."""
    if is_colocated:
        return (
            "the number of samplers cannot change in a live run: every sampler shares its GPU with a learner rank "
            "(cluster.colocate); resume it with another"
        )
    least, scale = fewest(section), section.autoscale
    setting = "rollout.min_samplers" if scale is None else "rollout.min_samplers, rollout.autoscale"
    if num_samplers < least:
        return (
            f"{sampler_count(num_samplers)} would be fewer than the run may have, {least} ({setting}); ask for {least} "
            "or more, or resume the run with lower limits"
        )
    if scale is not None and num_samplers > scale.max_samplers:
        return (
            f"{num_samplers} samplers are more than the run's policy allows, {scale.max_samplers} ({setting}); ask for "
            f"{scale.max_samplers} or fewer, or resume the run with rollout.autoscale.max_samplers raised"
        )
    return None


class Control:
    """The actor between a run's driver and whoever asks. It decides nothing but whether a number is allowed."""

    def __init__(self, section: RolloutSection, *, is_colocated: bool = False) -> None:
        self._section, self._is_colocated = section, is_colocated
        self._order: int | None = None
        self._status: dict[str, Any] = {}
        self._posted_at: float | None = None

    def scale(self, num_samplers: int) -> tuple[bool, str]:
        """Order so many samplers; whether they may be had, and what became of the order in words.

        The driver takes it within moments, between two looks at its samplers; an autoscaling policy goes on from there.
        """
        if why := refusal(self._section, num_samplers, is_colocated=self._is_colocated):
            return False, why
        self._order, wanted = num_samplers, self._status.get("num_wanted")
        were = f", were {wanted}" if wanted is not None else ""
        return True, f"{sampler_count(num_samplers)} ordered{were}"

    def status(self) -> dict[str, Any]:
        """What the driver posted last, and `age_seconds` since then; empty before the first time."""
        if self._posted_at is None:
            return {}
        return self._status | {"age_seconds": time.monotonic() - self._posted_at}

    def exchange(self, status: dict[str, Any]) -> int | None:
        """The driver's call: how the run stands, for the last order since the call before."""
        self._status, self._posted_at = status, time.monotonic()
        order, self._order = self._order, None
        return order


class RunControl:
    """A client's side of a live run. Every call is bounded."""

    def __init__(self, run: Path, actor: Any) -> None:
        self._run, self._actor = run, actor

    def scale(self, num_samplers: int) -> str:
        """Order so many samplers; see `Control.scale`.

        Raises:
            ConfigError: the run may not have so many.
            ResourceError: it does not answer.
        """
        is_accepted, text = self._ask("scale", num_samplers)
        if not is_accepted:
            raise ConfigError(text)
        return str(text)

    def status(self) -> dict[str, Any]:
        """See `Control.status`. Raises ResourceError when the run does not answer."""
        return dict(self._ask("status"))

    def _ask(self, method: str, *words: Any) -> Any:
        """The actor's answer; it is asked again when it is just being restarted."""
        import ray

        call, deadline = getattr(self._actor, method), time.monotonic() + CALL_SECONDS
        while True:
            try:
                return ray.get(call.remote(*words), timeout=max(0.1, deadline - time.monotonic()))
            except ray.exceptions.ActorUnavailableError as exc:
                if time.monotonic() > deadline:
                    raise self._silent(exc) from exc
                time.sleep(RETRY_SECONDS)
            except ray.exceptions.RayError as exc:
                raise self._silent(exc) from exc

    def _silent(self, exc: Exception) -> ResourceError:
        return ResourceError(
            f"run {self._run} did not answer in {CALL_SECONDS:g} s ({type(exc).__name__}): {_how_it_stands(self._run)}"
        )


@contextmanager
def connected(run: Path) -> Iterator[RunControl]:
    """Connect to the live run in a directory, with Ray's token where there is one.

    Raises:
        ConfigError: the run is not running; says how it stands.
        ResourceError: its Ray or its control actor is not reached; says what to do.
    """
    info = read_info(run)
    if info.state != "running" or not is_driven(run):
        raise ConfigError(f"run {run} cannot be changed: {_how_it_stands(run)}")
    _reach(run, info)
    use_token()
    import ray

    try:
        try:
            run_within(CONNECT_SECONDS, lambda: _join(info), "connecting")
        except TimeoutError as exc:
            raise ResourceError(f"Ray of run {run} at {info.address} did not answer: {exc}") from exc
        try:
            actor = ray.get_actor(ACTOR_NAME, namespace=info.namespace)
        except ValueError as exc:
            raise ResourceError(
                f"run {run} takes no orders now: it is still starting, or about to end (step and state: `quorum top "
                f"{as_word(run)} --once`); if it goes on, try again in a minute"
            ) from exc
        yield RunControl(run, actor)
    finally:
        ray.shutdown()


def _how_it_stands(run: Path) -> str:
    info = read_info(run)
    if info.state == "running" and is_driven(run):
        return "its driver is alive but slow to answer: try again, or look at its output"
    ended = f"it is {info.state}" if info.state != "running" else "its driver is gone (killed)"
    more = "" if info.state == "done" else f"; `{info.way_on(run)}` goes on, with rollout.num_samplers=N if wanted"
    return ended + more


def _reach(run: Path, info: RunInfo) -> None:
    """Whether anybody listens: Ray itself would try for a long time."""
    host, _, port = info.address.rpartition(":")
    if not port.isdigit():
        raise ResourceError(
            f"run {run} is still starting: the address of its Ray is not known yet ({info.address}); try again in a "
            "minute"
        )
    try:
        socket.create_connection((host, int(port)), timeout=REACH_SECONDS).close()
    except OSError as exc:
        raise ResourceError(
            f"Ray of run {run} is not reached at {info.address} ({exc}); call from a machine that reaches that port, "
            "or from the driver's own"
        ) from exc


def use_token() -> None:
    """Ray asks for its token by default, but a client sends it only when told to."""
    paths = [os.environ.get("RAY_AUTH_TOKEN_PATH"), Path.home() / ".ray" / "auth_token"]
    if os.environ.get("RAY_AUTH_TOKEN") or any(path and Path(path).is_file() for path in paths):
        os.environ.setdefault("RAY_AUTH_MODE", "token")


def _join(info: RunInfo) -> None:
    import ray

    try:
        ray.init(address=info.address, namespace=info.namespace, log_to_driver=False, logging_level="ERROR")
    except (ConnectionError, RuntimeError, ray.exceptions.RayError) as exc:
        raise ResourceError(
            f"Ray at {info.address} does not let this process in: {first_line(exc)}; with token authentication set "
            "RAY_AUTH_TOKEN_PATH or RAY_AUTH_TOKEN to the driver's (by default ~/.ray/auth_token of its user)"
        ) from exc


# ---- The driver's side

_LOG = logging.getLogger(__name__)

LOOK_SECONDS = 0.5
"""At most so often the driver looks for orders and hands over how it stands."""
FULL_SECONDS = 3600.0
"""For which the policy asks for no more samplers than found room."""


class Scaling:
    """Changes the number of samplers while the run goes on.

    consumes: orders, and the waits of finished steps.  waits for: nothing.  unblocked by: nothing.
    produces: samplers that start or leave, and the status that `quorum scale` reads.
    """

    def __init__(
        self,
        stack: Stack,
        pool: SamplerPool,
        control: Any,
        phase: Callable[[], str] = lambda: "",
        policy: Autoscaler | None = None,
    ) -> None:
        """`pool` has the policy's samplers, `control` is the actor that takes orders, `phase` says what the driver
        does."""
        self._stack, self._pool, self.control, self._phase, self._policy = stack, pool, control, phase, policy
        self.step = 0
        self._inbox, self._next_look, self._is_asking = Inbox(), 0.0, False
        self._room = 0, 0.0
        """Samplers that found room when others did not, and when the policy may ask for more again."""

    @classmethod
    def open(cls, config: RunConfig, stack: Stack, namespace: str, phase: Callable[[], str]) -> Scaling | None:
        """Have a run take orders; None for one without samplers."""
        if stack.pool is None:
            return None
        import ray

        section, policy = config.rollout.autoscale, None
        if section is not None:  # with fewer samplers than the limit the next death would end the run
            policy = Autoscaler(section.model_copy(update={"min_samplers": fewest(config.rollout)}))
        beside = {"num_cpus": 0, "max_restarts": -1, "scheduling_strategy": on_this_node()}
        control = ray.remote(Control).options(name=ACTOR_NAME, namespace=namespace, **beside)
        return cls(stack, stack.pool, control.remote(config.rollout, is_colocated=stack.plan.colocate), phase, policy)

    def attend(self) -> None:
        """Take orders and say how the run stands; called again and again, and mostly too early. While the actor is gone
        or being restarted there are no orders: `quorum scale` says so."""
        if (now := time.monotonic()) < self._next_look:
            return
        self._next_look = now + LOOK_SECONDS
        self._inbox.take_in(0.0)
        if not self._is_asking:
            self._is_asking = True
            self._inbox.expect(self.control.exchange.remote(self._status()), self._take_order)

    def _take_order(self, num_samplers: int | None, error: BaseException | None) -> None:
        self._is_asking = False
        if num_samplers is not None:
            self._resize(num_samplers, "ordered")

    def _status(self) -> dict[str, Any]:
        """For `quorum scale` and `quorum top`."""
        pool, roster = self._pool, self._pool.roster
        return {
            "phase": self._phase(),
            "step": self.step,
            "num_wanted": roster.num_wanted,
            "num_ready": pool.num_ready,
            "num_lost": roster.num_lost,
            "num_requeued": pool.num_requeued,
            "samplers": {one.sampler_id: one.state.value for one in pool.samplers},
            "details": {
                one.sampler_id: {
                    "version": one.version,
                    "groups": len(one.calls),
                    "tokens_per_second": one.num_completions / one.seconds_per_token if one.seconds_per_token else None,
                }
                for one in pool.samplers
            },
            "events": list(roster.history),
        }

    def after_step(self, step: int, wait: StepWait) -> None:
        """Let the policy decide after `step` steps, by what the last one waited."""
        self.step = step
        if self._policy is None:
            return
        wanted, num_stranded, now = self._pool.roster.num_wanted, self._pool.roster.num_stranded, time.monotonic()
        if num_stranded:
            self._room = wanted - num_stranded, now + FULL_SECONDS
            self._resize(wanted - num_stranded, "no node has room for more")
            return
        num = self._policy.observe(wait, num_wanted=wanted, num_ready=self._pool.num_ready)
        if now < self._room[1]:
            num = min(num, max(wanted, self._room[0]))
        waits = f"the learner waited {wait.learner_wait_share:.0%}, samplers idled {wait.sampler_idle_share:.0%}"
        self._resize(num, f"{waits} of the last step")

    def close(self) -> None:
        """Take no more orders."""
        import ray

        ray.kill(self.control)

    def _resize(self, num_samplers: int, why: str) -> None:
        before = self._pool.roster.num_wanted
        if num_samplers == before:
            return
        if trouble := self._stack.cluster.request_nodes(self._stack.plan.demands(num_samplers)):
            _LOG.info(trouble)
        try:
            self._pool.resize(num_samplers)
        except ResourceError as exc:
            _LOG.info(f"{num_samplers} samplers {why}, but {exc}")
        else:
            _LOG.info(f"{num_samplers} samplers from now on, were {before} ({why})")


class StepWait(NamedTuple):
    """What one step spent waiting, as shares of its wall time in [0, 1]."""

    learner_wait_share: float
    """The learner waited for groups."""
    sampler_idle_share: float
    """Samplers had nothing to draw; mean over the samplers."""


class Autoscaler:
    """The policy of `rollout.autoscale`: it averages the waits of the steps since the number last changed."""

    def __init__(self, section: AutoscaleSection) -> None:
        self._section = section
        self._waits: list[StepWait] = []
        self._measured = 0
        """Samplers during those steps."""

    def observe(self, wait: StepWait, *, num_wanted: int, num_ready: int) -> int:
        """Take in one finished step.

        A step during which samplers were missing (still starting, lost, draining) says nothing about how many are
        needed and is left out; a number that somebody else changed starts a new average.

        Args:
            wait: of the step.
            num_wanted: samplers that the run should have.
            num_ready: of these, at work at the end of the step.

        Returns:
            The number to have from now on, within [min_samplers, max_samplers] and at most `step_samplers` away unless
            that range demands more; `num_wanted` to leave it.
        """
        if num_wanted != self._measured:
            self._waits.clear()
            self._measured = num_wanted
        if num_ready != num_wanted:
            return num_wanted
        self._waits.append(wait)
        section, recent = self._section, self._waits[-self._section.interval_steps :]
        lowest, highest = section.min_samplers, section.max_samplers
        here = min(max(num_wanted, lowest), highest)
        if here != num_wanted or len(recent) < section.interval_steps:
            return here
        waited = sum(one.learner_wait_share for one in recent) / len(recent)
        idle = sum(one.sampler_idle_share for one in recent) / len(recent)
        if waited > section.target_wait_ratio:
            return min(num_wanted + section.step_samplers, highest)
        fewer = max(num_wanted - section.step_samplers, lowest)
        if idle > section.target_wait_ratio and waited < section.target_wait_ratio / 2:
            if wait_with(fewer, num_wanted, idle) < section.target_wait_ratio / 2:
                return fewer
        return num_wanted


def wait_with(num_fewer: int, num_samplers: int, idle: float) -> float:
    """Share of a step that the learner would wait if `num_fewer` of `num_samplers` did the same work.

    The work that kept each of n samplers busy for (1 - idle) of a step keeps each of m busy for (1 - idle) * n / m of
    it; what exceeds the step is waited for.
    """
    busy = (1 - idle) * num_samplers / num_fewer
    return max(0.0, 1 - 1 / busy) if busy > 0 else 0.0
