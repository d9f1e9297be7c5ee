"""Changes the number of samplers during a run, either when `quorum scale` asks or through `rollout.autoscale`.

Commands such as `quorum scale` talk to the run through the control actor, a small Ray actor on the driver's node. The
control actor passes scaling requests to the driver, and reports the run's status to the commands.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

from quorum.configs.schema import RolloutSection, RunConfig
from quorum.errors import ConfigError, ResourceError, first_line
from quorum.rollout.cost import DecodeCost
from quorum.rollout.pool import SamplerPool
from quorum.utils.deadline import run_within
from quorum.utils.inbox import Inbox
from quorum.utils.terminal import counted, shell_quote

from ..records.group_log import on_this_node
from ..records.run_dir import RunInfo, is_locked, read_info
from .actors import RunActors
from .autoscaler import Autoscaler
from .cluster import LOOPBACK, keeping_loopback
from .forecast import Forecaster, StepLoad
from .local_token import use_spare_token

REACH_SECONDS, CONNECT_SECONDS = 5.0, 30.0
"""Timeouts in seconds: REACH_SECONDS for a TCP connection to Ray's port, CONNECT_SECONDS for `ray.init`."""
RETRY_SECONDS = 0.5
ACTOR_NAME = "control"
"""The name of the Ray actor through which commands such as `quorum scale` reach a live run."""
CALL_SECONDS = 60.0
"""Seconds that a command such as `quorum scale` waits for the run to answer.

The time is long enough for the answering Ray actor to restart on a busy machine.
"""


def sampler_count(number: int) -> str:
    """Format a number of samplers, such as "1 sampler" or "2 samplers"."""
    return counted(number, "sampler")


def minimum_samplers(section: RolloutSection) -> int:
    """Return the minimum number of samplers that `rollout.min_samplers` and `rollout.autoscale` allow."""
    return max(section.min_samplers, section.autoscale.min_samplers if section.autoscale else 0)


def refusal(section: RolloutSection, num_samplers: int, *, is_colocated: bool = False) -> str | None:
    """Return why a run cannot be scaled to `num_samplers`, or None if it can."""
    if is_colocated:
        width = section.tensor_parallel_size
        return (
            "This run cannot be scaled, because its samplers share GPUs with the learner ranks (cluster.colocate). "
            f"Stop it, and resume it with cluster.colocate=false rollout.num_samplers={num_samplers}. That needs "
            f"{counted(num_samplers * width, 'GPU')} for the samplers (rollout.tensor_parallel_size={width}) and "
            f"{section.num_samplers * width} for the learner (learner.num_ranks). Separate GPUs are idle for part of "
            "each step, unless a new run sets rollout.max_off_policy_steps=1 learner.importance.mode=truncate."
        )
    least, scale = minimum_samplers(section), section.autoscale
    setting = "rollout.min_samplers" if scale is None else "rollout.min_samplers, rollout.autoscale"
    if num_samplers < least:
        return (
            f"Cannot scale to {sampler_count(num_samplers)}: the minimum is {least} ({setting}). Ask for {least} "
            "or more, or resume the run with a lower minimum."
        )
    if scale is not None and num_samplers > scale.max_samplers:
        return (
            f"Cannot scale to {num_samplers} samplers: the maximum is {scale.max_samplers} ({setting}). Ask for "
            f"{scale.max_samplers} or fewer, or resume the run with a higher rollout.autoscale.max_samplers."
        )
    return None


class Control:
    """A Ray actor that relays between a run's driver and commands such as `quorum scale`.

    It validates and stores scaling requests for the driver, and stores the driver's latest status for the commands.
    """

    def __init__(self, section: RolloutSection, *, is_colocated: bool = False) -> None:
        self._section, self._is_colocated = section, is_colocated
        self._request: int | None = None
        self._status: dict[str, Any] = {}
        self._posted_at: float | None = None

    def scale(self, num_samplers: int) -> tuple[bool, str]:
        """Request `num_samplers` samplers. Return whether the request is accepted, and a message for the user.

        The driver applies the request at its next poll. An autoscaling policy then continues from the new number.
        """
        if why := refusal(self._section, num_samplers, is_colocated=self._is_colocated):
            return False, why
        self._request, wanted = num_samplers, self._status.get("num_wanted")
        were = f" (previously {wanted})" if wanted is not None else ""
        advice = self._status.get("advice") if wanted is not None and num_samplers > wanted else None
        enough = self._status.get("enough_samplers")
        if enough is not None and wanted is not None and wanted < enough < num_samplers:
            advice = self._status.get("advice_at_enough")
        note = f". {advice} `quorum report` lists any faster settings that change training." if advice else ""
        return True, f"{sampler_count(num_samplers)} requested{were}{note}"

    def status(self) -> dict[str, Any]:
        """Return the run's latest status, such as its step and its number of ready samplers.

        The key `age_seconds` says how long ago the driver reported it. The result is empty before the first report.
        """
        if self._posted_at is None:
            return {}
        return self._status | {"age_seconds": time.monotonic() - self._posted_at}

    def exchange(self, status: dict[str, Any]) -> int | None:
        """Store the driver's status, and hand the driver the pending scaling request.

        Return the requested number of samplers, or None if no request has arrived since the previous call.
        """
        self._status, self._posted_at = status, time.monotonic()
        order, self._request = self._request, None
        return order


class RunControl:
    """A client through which commands scale a live run or read its status. Every call has a timeout."""

    def __init__(self, run: Path, actor: Any) -> None:
        self._run, self._actor = run, actor

    def scale(self, num_samplers: int) -> str:
        """Request `num_samplers` samplers, and return the confirmation message.

        Raises:
            ConfigError: the run does not allow this number.
            ResourceError: the run does not answer.
        """
        is_accepted, text = self._ask("scale", num_samplers)
        if not is_accepted:
            raise ConfigError(text)
        return str(text)

    def status(self) -> dict[str, Any]:
        """Return the status that the run's driver last posted. Raise ResourceError if the run does not answer.

        The status includes the run's phase, its step and the state of each sampler.
        """
        return dict(self._ask("status"))

    def _ask(self, method: str, *words: Any) -> Any:
        """Call a method of the run's `Control` actor with the arguments `words`. Retry while that actor restarts."""
        import ray

        call, deadline = getattr(self._actor, method), time.monotonic() + CALL_SECONDS
        while True:
            try:
                return ray.get(call.remote(*words), timeout=max(0.1, deadline - time.monotonic()))
            except ray.exceptions.ActorUnavailableError as exc:
                if time.monotonic() > deadline:
                    raise self._no_answer_error(exc) from exc
                time.sleep(RETRY_SECONDS)
            except ray.exceptions.RayError as exc:
                raise self._no_answer_error(exc) from exc

    def _no_answer_error(self, exc: Exception) -> ResourceError:
        return ResourceError(
            f"Run {self._run} did not answer in {CALL_SECONDS:g} s ({type(exc).__name__}): {_describe_state(self._run)}"
        )


@contextmanager
def connected(run: Path) -> Iterator[RunControl]:
    """Connect to the run in directory `run`, using Ray's authentication token if there is one.

    Raises:
        ConfigError: the run is not running.
        ResourceError: its Ray cluster or its control actor cannot be reached.
    """
    info = read_info(run)
    if info.state != "running" or not is_locked(run):
        raise ConfigError(f"Run {run} cannot be scaled: {_describe_state(run)}")
    _check_reachable(run, info)
    import ray

    try:
        try:
            run_within(CONNECT_SECONDS, lambda: _join(info), "connecting")
        except TimeoutError as exc:
            raise ResourceError(
                f"The Ray cluster of run {run} at {info.address} did not answer ({exc}). Check that the run is still "
                "running, and try again."
            ) from exc
        try:
            actor = ray.get_actor(ACTOR_NAME, namespace=info.namespace)
        except ValueError as exc:
            raise ResourceError(
                f"Run {run} cannot be scaled now, because it is still starting or about to end. Check its state with "
                f"`quorum top {shell_quote(run)} --once`, and try again in a minute."
            ) from exc
        yield RunControl(run, actor)
    finally:
        ray.shutdown()


def _describe_state(run: Path) -> str:
    """Describe a run's state and what the user can do, as a clause for an error message."""
    info = read_info(run)
    if info.state == "running" and is_locked(run):
        return "its driver is alive but slow to answer. Try again, or check its output."
    ended = f"it is {info.state}" if info.state != "running" else "its driver is gone (killed)"
    more = "" if info.state == "done" else f". Resume it with `{info.resume_command(run)} rollout.num_samplers=N`."
    return ended + more


def _check_reachable(run: Path, info: RunInfo) -> None:
    """Raise ResourceError unless the run's Ray port accepts connections.

    This fails quickly, whereas Ray's own client would keep retrying for a long time.
    """
    host, _, port = info.address.rpartition(":")
    if not port.isdigit():
        raise ResourceError(
            f"Run {run} is still starting and has no Ray address yet ({info.address}). Try again in a minute."
        )
    try:
        socket.create_connection((host, int(port)), timeout=REACH_SECONDS).close()
    except OSError as exc:
        raise ResourceError(
            f"Cannot reach the Ray cluster of run {run} at {info.address} ({exc}). Run this command on the driver's "
            "machine, or on one that can reach that port."
        ) from exc


def _join(info: RunInfo) -> None:
    import ray

    use_spare_token()
    is_local = info.address.startswith(f"{LOOPBACK}:")
    try:
        with keeping_loopback() if is_local else nullcontext():
            ray.init(address=info.address, namespace=info.namespace, log_to_driver=False, logging_level="ERROR")
    except (ConnectionError, RuntimeError, ray.exceptions.RayError) as exc:
        raise ResourceError(
            f"Ray at {info.address} refused the connection: {first_line(exc)}. If it uses token authentication, set "
            "RAY_AUTH_TOKEN_PATH or RAY_AUTH_TOKEN to the driver's token. By default, that token is in "
            "~/.ray/auth_token of the user who started the run. If the cluster runs without authentication, set "
            "RAY_AUTH_MODE=disabled instead."
        ) from exc


# ---- The driver's side

_LOG = logging.getLogger(__name__)

POLL_SECONDS = 2.0
"""The interval at which the driver posts its status and fetches scaling requests during a step."""
CLUSTER_FULL_SECONDS = 3600.0
"""Seconds to wait before autoscaling tries again to add samplers to a cluster that was full."""


class Scaling:
    """Changes the number of samplers from within the driver, and publishes the run's status for `quorum top`.

    Changes come from `quorum scale` requests and from `rollout.autoscale`. No method waits for another actor.
    """

    def __init__(
        self,
        actors: RunActors,
        pool: SamplerPool,
        control: Any,
        section: RolloutSection,
        phase: Callable[[], str] = lambda: "",
        on_scaled: Callable[[int, int], None] = lambda num_samplers, step: None,
    ) -> None:
        """Prepare to scale `pool`, the samplers of the model in training.

        Args:
            actors: the run's actors.
            pool: the samplers to scale.
            control: the Ray actor that receives `quorum scale` requests.
            section: the run's rollout settings.
            phase: returns a description of what the driver is doing, for the run's status.
            on_scaled: gets the number of samplers and the step, once as many are ready as `quorum scale` has asked for.
        """
        self._on_scaled = on_scaled
        self._requested: int | None = None
        self._actors, self._pool, self.control, self._phase = actors, pool, control, phase
        self._forecaster = Forecaster(section)
        self._policy: Autoscaler | None = None
        if section.autoscale is not None:  # Below rollout.min_samplers, the next sampler failure would end the run.
            limits = section.autoscale.model_copy(update={"min_samplers": minimum_samplers(section)})
            self._policy = Autoscaler(limits, self._forecaster)
        self.cost: DecodeCost | None = None
        """The samplers' measured speed, or None while the measurements do not determine it."""
        self._advice: dict[str, Any] = {}
        self.step = 0
        self._inbox, self._next_look, self._is_asking = Inbox(), 0.0, False
        # The number of samplers that fit when the cluster was last full, and the time at which that limit expires.
        self._capacity = 0, 0.0

    @classmethod
    def open(
        cls,
        config: RunConfig,
        actors: RunActors,
        namespace: str,
        phase: Callable[[], str],
        on_scaled: Callable[[int, int], None],
    ) -> Scaling | None:
        """Start the actor that receives `quorum scale` requests, and return a `Scaling` for the run.

        `phase` returns a description of what the run is currently doing, which `quorum top` displays.

        Return None if the run has no samplers.
        """
        if actors.pool is None:
            return None
        import ray

        beside = {"num_cpus": 0, "max_restarts": -1, "scheduling_strategy": on_this_node()}
        control = ray.remote(Control).options(name=ACTOR_NAME, namespace=namespace, **beside)
        actor = control.remote(config.rollout, is_colocated=actors.plan.colocate)
        return cls(actors, actors.pool, actor, config.rollout, phase, on_scaled)

    def poll(self) -> None:
        """Apply any pending `quorum scale` request, and publish the run's status for `quorum top`.

        The driver calls this method whenever it waits. It asks once per step, and every `POLL_SECONDS` in between. No
        requests arrive while the Ray actor that relays them is down.
        """
        if self._is_asking:
            self._inbox.process_replies(0.0)
        if self._requested is not None and self._pool.num_ready >= self._requested:
            self._on_scaled(self._requested, self.step)
            self._requested = None
        now = time.monotonic()
        if now >= self._next_look and not self._is_asking:
            self._next_look = now + POLL_SECONDS
            self._is_asking = True
            self._inbox.expect(self.control.exchange.remote(self._status()), self._apply_request)

    def _apply_request(self, num_samplers: int | None, error: BaseException | None) -> None:
        self._is_asking = False
        if num_samplers is not None:
            self._requested = num_samplers
            self._resize(num_samplers, "requested")

    def _status(self) -> dict[str, Any]:
        """Return the status that `quorum scale` and `quorum top` show."""
        pool, supervisor = self._pool, self._pool.supervisor
        return {
            "phase": self._phase(),
            "step": self.step,
            "num_wanted": supervisor.num_wanted,
            "num_ready": pool.num_ready,
            "num_lost": supervisor.num_lost,
            "num_requeued": pool.num_requeued,
            "samplers": {one.sampler_id: one.state.value for one in pool.samplers},
            "details": {
                one.sampler_id: {
                    "phase": one.start_phase,
                    "version": one.version,
                    "groups": len(one.calls),
                    "tokens_per_second": one.tokens_per_second(),
                }
                for one in pool.samplers
            },
            "events": list(supervisor.history),
            **self._advice,
        }

    def after_step(self, step: int, load: StepLoad) -> None:
        """Record a finished step, and adjust the number of samplers if autoscaling is on.

        `step` is the number of completed steps. `load` holds the step's work and times.
        """
        self.step = step
        self._next_look = 0.0
        self._update_forecast(load)
        if self._policy is None:
            return
        wanted, num_unschedulable, now = (
            self._pool.supervisor.num_wanted,
            self._pool.supervisor.num_unschedulable,
            time.monotonic(),
        )
        if num_unschedulable:
            self._capacity = wanted - num_unschedulable, now + CLUSTER_FULL_SECONDS
            self._resize(wanted - num_unschedulable, "no node has room for more")
            return
        num = self._policy.observe(load, num_wanted=wanted, num_ready=self._pool.num_ready)
        if now < self._capacity[1]:
            num = min(num, max(wanted, self._capacity[0]))
        self._resize(num, self._policy.reason)

    def _update_forecast(self, load: StepLoad) -> None:
        """Refit the cost model, and prepare the advice that `quorum scale` gives on a request for more samplers."""
        count, on_gpus = max(1, self._pool.num_ready), self._actors.plan.device == "cuda"
        self._forecaster.record(load, count)
        self.cost = self._forecaster.fit(count)
        if not self._forecaster.has_data:
            return
        # Without a fit, the best case for more samplers still shows when they would get no work.
        forecast = self._forecaster.forecast(self.cost or self._forecaster.assume(scales=True))
        enough = forecast.enough_samplers()
        self._advice = {
            "advice": forecast.advice(count, on_gpus=on_gpus),
            "enough_samplers": enough,
            "advice_at_enough": forecast.advice(enough, on_gpus=on_gpus),
        }

    def close(self) -> None:
        """Stop the Ray actor that receives `quorum scale` requests."""
        import ray

        ray.kill(self.control)

    def _resize(self, num_samplers: int, why: str) -> None:
        before = self._pool.supervisor.num_wanted
        if num_samplers == before:
            return
        if trouble := self._actors.cluster.request_nodes(self._actors.plan.demands(num_samplers)):
            _LOG.info(trouble)
        try:
            self._pool.resize(num_samplers)
        except ResourceError as exc:
            _LOG.info(f"Cannot scale to {num_samplers} samplers ({why}): {exc}.")
        else:
            _LOG.info(f"Scaling from {before} to {num_samplers} samplers ({why}).")
