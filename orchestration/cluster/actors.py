"""Starts and stops the Ray actors of a run: samplers, learner ranks and voting workers.

The actors start in parallel. Learner ranks that need the GPU memory of samplers load their model once those sleep.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_EXCEPTION, Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from quorum.configs.safe_mode import with_safe_mode
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import FailureKind, QuorumError, RankFailure, ResourceError
from quorum.host.machine import gc_reduced
from quorum.learner.rank_group import LearnerRanks, checkpoint_read_timeout
from quorum.rollout.engine import NO_VERSION
from quorum.rollout.pool import SamplerPool
from quorum.rollout.supervisor import MAX_FAILED_STARTS
from quorum.types import Role
from quorum.utils.signals import StopSignals
from quorum.voting.service import VotingService

from ..records.start_times import ACTORS, MODELS, NODES, RAY, StartTimes
from .cluster import Cluster
from .diagnostics import refuse_unsupported_versions
from .downloads import fetch_models, hub_models
from .fleet import Fleet, Places, reserve_places, reserve_samplers, sampler_fleet, teacher_fleet
from .nodes import check_cluster, check_new_nodes, prepare_learner_nodes
from .resources import ResourcePlan, Teacher, make_plan
from .running_cluster import nodes_at, total_resources

_LOG = logging.getLogger(__name__)

ABANDON_SECONDS = 20.0
"""Seconds to wait for the other actors to abort their startup after one actor has failed to start."""
MAX_READING_SECONDS = 3 * 3600.0
"""The time that a start may spend on reading the model, during which the workers' own timeouts keep restarting."""
OWN_DEADLINE_MARGIN = 30.0
"""Seconds added to the timeout for starting all of a run's actors.

Samplers, learner ranks and voting workers also have separate start timeouts, with more specific error messages. The
added time lets those timeouts expire first.
"""


@dataclass(frozen=True, slots=True)
class ActorsRequest:
    """A description of the actors that one run needs."""

    config: RunConfig
    plan: ResourcePlan
    namespace: str
    """The Ray namespace for newly started actors."""
    initial_version: int | None = None
    """The number of the weight version that the samplers start with, where 0 is the base model.

    With None, the samplers wait until the learner sends weights. If the run has no learner, they use the base model.
    """
    teacher: Teacher | None = None
    """The second model whose answers provide the pseudo-labels, or None if the run uses no teacher."""
    checkpoint: Path | None = None
    """A checkpoint that the ranks load while the samplers start. None starts from the base model."""
    times: StartTimes = field(default_factory=StartTimes.over)
    """Records how long Ray and each kind of actor take to start."""
    on_connect: Callable[[], None] = lambda: None
    """Called once this process is connected to Ray, before any actor starts."""
    on_failed_start: Callable[[BaseException], None] = lambda error: None
    """Called with the error that ends the actors' start, while this process is still connected to Ray."""


@dataclass
class RunActors:
    """The running Ray actors of one run: its samplers, voting workers and learner ranks.

    `pool` holds the policy's samplers, and is None if the run generates nothing. `learner` is None if the run trains
    nothing.
    """

    plan: ResourcePlan
    cluster: Cluster
    pool: SamplerPool | None
    voting: VotingService
    learner: LearnerRanks | None
    teachers: SamplerPool | None
    start_learner: Callable[[RunConfig, str, Path | None], LearnerRanks]
    """Starts the learner ranks on their reserved resources, given a configuration, a Ray namespace and a checkpoint."""
    stop_seconds: float
    learner_failure: RankFailure | None = None
    """The error of the learner's first start, if new ranks may succeed. `learner` is then None."""

    @classmethod
    @gc_reduced()
    def start(cls, request: ActorsRequest) -> RunActors:
        """Start Ray, then all actors in parallel.

        Raises:
            QuorumError: the error of the first component that failed. All actors have been stopped. See
                `learner_failure` for the errors that are not raised.
        """
        config, plan, teacher, times = with_absolute_model(request.config), request.plan, request.teacher, request.times
        if note := plan.unused_gpus_note():
            _LOG.info(note)
        cluster = Cluster.start(config, plan, request.namespace)
        times.mark(RAY)
        parts: dict[str, Future[Any]] = {}
        executor = ThreadPoolExecutor(max_workers=4, thread_name_prefix="start")
        cancelled = threading.Event()
        start_pool = partial(_start_pool, config, cluster, cancelled)
        try:
            request.on_connect()
            if not cluster.is_local:
                check_cluster(config, cluster)
                times.mark(NODES)
            places, began = _reserve(config, plan, cluster, teacher, times), time.monotonic()
            keeps_average = teacher is not None and teacher.is_average
            start_learner = partial(_start_learner, plan, places.ranks, keeps_average)
            if plan.samplers:
                version = request.initial_version
                if version is None:
                    version = NO_VERSION if plan.num_ranks else 0
                fleet = sampler_fleet(config, plan, cluster, version, places)
                parts["samplers"] = executor.submit(start_pool, fleet, plan.num_samplers)
            if plan.teachers and teacher is not None:
                fleet, count = teacher_fleet(config, plan, cluster, teacher, places), len(plan.teachers)
                parts["teachers"] = executor.submit(start_pool, fleet, count, min_samplers=1)
            parts["voting"] = executor.submit(_start_voting, config, plan, request.namespace)
            if plan.num_ranks:
                wait_for_gpus = partial(_wait_for_gpus, plan, parts.get("samplers"), _start_timeout(request))
                first_start = partial(start_learner, config, request.namespace, request.checkpoint, wait_for_gpus)
                parts["learner"] = executor.submit(_learner_or_failure, first_start, cluster)
            for name, future in parts.items():
                future.add_done_callback(partial(_record_seconds, times.parts, name, began))
            started = _all_or_first_error(parts, _start_timeout(request))
        except BaseException as error:
            cancelled.set()
            request.on_failed_start(error)
            if isinstance(error, QuorumError) and parts:
                _name_logs(error, cluster)
            _abort_startup(list(parts.values()))
            cluster.stop()
            raise
        finally:
            executor.shutdown(wait=False, cancel_futures=True)
        times.mark(ACTORS)
        times.steps |= _steps(started, times.parts)
        failure = started.pop("learner") if isinstance(started.get("learner"), RankFailure) else None
        return cls(
            plan=plan,
            cluster=cluster,
            pool=started.get("samplers"),
            voting=started["voting"],
            learner=started.get("learner"),
            teachers=started.get("teachers"),
            start_learner=start_learner,
            stop_seconds=config.deadlines.stop_seconds,
            learner_failure=failure,
        )

    def update_voting(self, config: RunConfig, namespace: str) -> None:
        """Replace all voting workers if `config.voting` differs from their settings.

        `namespace` is the Ray namespace for the new workers. It must not have held voting workers before.

        Raises:
            ResourceError: the new workers did not start.
        """
        if config.voting != self.voting.section:
            self.voting.stop(self.stop_seconds)
            self.voting = _start_voting(config, self.plan, namespace)

    def kill_learner(self) -> None:
        """Kill all learner ranks, and wait until their processes have exited and their memory is free."""
        if self.learner is not None:
            self.learner.kill()
            self.learner.stop()
            self.learner = None

    def replace_learner(self, config: RunConfig, namespace: str, checkpoint: Path | None) -> None:
        """Start new learner ranks in the reserved placement, after `kill_learner`.

        Args:
            config: the configuration. Only learner settings that do not change the results may differ from before.
            namespace: a Ray namespace that has had no ranks before.
            checkpoint: the checkpoint to load, or None for the base model.

        Raises:
            ResourceError, DataError, LearnerError: see `LearnerRanks.start` and `load`.
        """
        prepare_learner_nodes(config, self.cluster)
        self.learner = self.start_learner(with_absolute_model(config), namespace, checkpoint)

    @property
    def pools(self) -> list[SamplerPool]:
        """The policy's sampler pool, followed by the teacher's. A pool that the run does not have is omitted."""
        return [pool for pool in (self.pool, self.teachers) if pool is not None]

    def pool_of(self, role: Role) -> SamplerPool:
        """Return the samplers that generate one kind of completions (`role`), such as those for training or evaluation.

        The teacher's samplers handle `Role.TEACHER`, if the run has any. The policy's samplers handle everything else.
        """
        pool = self.teachers if role is Role.TEACHER and self.teachers is not None else self.pool
        assert pool is not None, f"A {role.value} group was requested, but the run has no samplers."
        return pool

    def stop(self) -> None:
        """Stop all actors within `deadlines.stop_seconds`, then disconnect from Ray.

        If the run started a local Ray instance, all processes of that instance are killed.
        """
        deadline = self.stop_seconds
        executor = ThreadPoolExecutor(max_workers=4, thread_name_prefix="stop")
        parts = [part for part in (*self.pools, self.voting, self.learner) if part is not None]
        done, _ = wait([executor.submit(part.stop, deadline) for part in parts], timeout=deadline + 5)
        executor.shutdown(wait=False)
        self.cluster.stop()
        for future in done:
            future.result(timeout=0)


@contextmanager
def reserve_learner_only(
    config: RunConfig, purpose: str, *, trains: bool = True
) -> Iterator[Callable[[], AbstractContextManager[LearnerRanks]]]:
    """Start Ray and reserve resources for learner ranks, without samplers or voting workers.

    Args:
        config: the run's configuration.
        purpose: a word that becomes part of the Ray namespace's name, "quorum-PURPOSE-ID".
        trains: whether the ranks will make updates, and must therefore check their gradient.

    Yields:
        A function whose context manager starts a new learner and stops it on exit. Use one learner at a time.

    Raises:
        ResourceError: the installed DeepSpeed is not supported, or the ranks cannot be scheduled.
    """
    if config.cluster.address == "local":  # The nodes of a cluster are checked when they are reserved.
        refuse_unsupported_versions(without={"vLLM"})
    config = with_absolute_model(with_safe_mode(config))
    plan = make_plan(
        config, with_samplers=False, with_voters=False, cluster=total_resources(nodes_at(config.cluster.address))
    )
    cluster = Cluster.start(config, plan, f"quorum-{purpose}-{uuid.uuid4().hex[:12]}")
    try:
        options = _reserve(config, plan, cluster, None, StartTimes.over()).ranks

        @contextmanager
        def open_learner() -> Iterator[LearnerRanks]:
            learner = LearnerRanks.start(config, device=plan.device, actor_options=options, checks_gradient=trains)
            try:
                yield learner
            finally:
                learner.stop()

        yield open_learner
    finally:
        cluster.stop()


def _reserve(
    config: RunConfig, plan: ResourcePlan, cluster: Cluster, teacher: Teacher | None, times: StartTimes
) -> Places:
    """Reserve resources for all actors, and make sure that their nodes have the models."""
    places, models = reserve_places(cluster, plan), hub_models(config, teacher)
    if any(models.values()) or not cluster.is_local:
        reserve_samplers(cluster, plan, places)
        check_new_nodes(config, cluster, list(models))
    if any(models.values()):
        fetch_models(models, cluster)
        times.mark(MODELS)
    return places


def _start_timeout(request: ActorsRequest) -> float:
    """Return the seconds within which all actors must have started and the ranks must have loaded any checkpoint."""
    deadlines, plan = request.config.deadlines, request.plan
    # A sampler, each of its replacements and then colocated ranks may each take deadlines.start_seconds.
    turns = 1 + MAX_FAILED_STARTS + (1 if plan.colocate and plan.num_ranks else 0)
    loading = deadlines.save_seconds + checkpoint_read_timeout(request.checkpoint) if request.checkpoint else 0.0
    return turns * deadlines.start_seconds + loading + MAX_READING_SECONDS


def _start_pool(
    config: RunConfig, cluster: Cluster, cancelled: threading.Event, fleet: Fleet, num_samplers: int, **section: int
) -> SamplerPool:
    return SamplerPool.start(
        fleet,
        num_samplers=num_samplers,
        section=config.rollout.model_copy(update=section),
        deadlines=config.deadlines,
        namespace=cluster.namespace,
        is_cancelled=cancelled.is_set,
    )


def _start_voting(config: RunConfig, plan: ResourcePlan, namespace: str) -> VotingService:
    return VotingService(
        config.voting,
        plugins=config.run.plugins,
        deadlines=config.deadlines,
        actor_options={"num_cpus": 1, "label_selector": dict(plan.labels_for("voter"))},
        namespace=namespace,
    )


def _wait_for_gpus(plan: ResourcePlan, samplers: Future[SamplerPool] | None, seconds: float) -> None:
    """Wait until the ranks may use the GPUs that they share with the starting `samplers`.

    Without a given cache size, vLLM measures the GPU's free memory while it starts. A loading rank would disturb that.
    """
    if samplers is None or not plan.colocate:
        return
    if plan.engines_sleep:
        samplers.result(timeout=seconds + OWN_DEADLINE_MARGIN).sleep_after_start()
    elif plan.samplers[0].kv_cache_bytes is None:
        samplers.result(timeout=seconds + OWN_DEADLINE_MARGIN)


def _start_learner(
    plan: ResourcePlan,
    options: list[dict[str, Any]],
    keeps_average: bool,
    config: RunConfig,
    namespace: str,
    checkpoint: Path | None,
    wait_for_devices: Callable[[], None] = lambda: None,
) -> LearnerRanks:
    learner = LearnerRanks.start(
        config,
        device=plan.device,
        gpu_share=plan.rank_gpu_share,
        actor_options=options,
        namespace=namespace,
        keeps_average=keeps_average,
        wait_for_devices=wait_for_devices,
    )
    if checkpoint is not None:
        try:
            learner.load(str(checkpoint))
        except QuorumError:
            learner.stop()  # New ranks may follow, and they need the memory of these.
            raise
    return learner


def _learner_or_failure(start: Callable[[], LearnerRanks], cluster: Cluster) -> LearnerRanks | RankFailure:
    """Start the learner. Return its error if new ranks may succeed, so that the other actors keep starting."""
    try:
        return start()
    except RankFailure as error:
        if error.kind is FailureKind.OTHER:
            raise
        _name_logs(error, cluster)
        return error


def _name_logs(error: QuorumError, cluster: Cluster) -> None:
    if cluster.logs:
        error.add_note(f"The workers' logs are in {cluster.logs}")


def with_absolute_model(config: RunConfig) -> RunConfig:
    """Make a local model path absolute, because actors on an existing cluster have another working directory."""
    if not Path(config.model.path).is_dir():
        return config
    return changed(config, {"model.path": str(Path(config.model.path).absolute())})


def _abort_startup(parts: list[Future[Any]]) -> None:
    """Kill the run's actors after a failed startup.

    Each future in `parts` starts one kind of actor. Ray cannot be shut down until all these futures have finished, so
    new actors are killed as they appear. The function gives up after `ABANDON_SECONDS`.
    """
    import ray

    pending = set(parts)
    deadline = time.monotonic() + ABANDON_SECONDS
    while pending and time.monotonic() < deadline:
        for name in ray.util.list_named_actors():
            with suppress(ValueError, ray.exceptions.RayError):  # The actor has already exited.
                ray.kill(ray.get_actor(name))
        _, pending = wait(pending, timeout=0.5)


def _record_seconds(seconds: dict[str, float], name: str, began: float, _: Future[Any]) -> None:
    seconds[name] = time.monotonic() - began


def _steps(started: dict[str, Any], parts: Mapping[str, float]) -> dict[str, dict[str, float]]:
    """Return how many seconds each startup phase took, as in {"samplers": {"process": 5.0, "engine": 30.0}}.

    `started` holds the started components by name, and `parts` holds their total startup times. If a component has
    several actors, the slowest one is reported.
    """
    steps = {}
    for name, part in started.items():
        if isinstance(part, SamplerPool):
            engine = max((s.info.start_seconds for s in part.samplers if s.info is not None), default=0.0)
            steps[name] = {"process": parts.get(name, engine) - engine, "engine": engine}
        if isinstance(part, LearnerRanks):
            steps[name] = part.start_seconds
    return steps


def _all_or_first_error(parts: dict[str, Future[Any]], deadline: float) -> dict[str, Any]:
    done, pending = wait(parts.values(), timeout=deadline + OWN_DEADLINE_MARGIN, return_when=FIRST_EXCEPTION)
    for future in done:
        future.result(timeout=0)
    if pending:
        late = [name for name, future in parts.items() if future in pending]
        raise ResourceError(
            f"Some of the run's actors ({', '.join(late)}) did not start within {deadline:.0f} s. "
            "Raise deadlines.start_seconds if the model loads slowly."
        ).of_kind(FailureKind.START_TIMEOUT)
    return {name: future.result(timeout=0) for name, future in parts.items()}


OpenActors = Callable[[ActorsRequest, StopSignals], AbstractContextManager[RunActors]]
"""The type of a function that supplies a run's actors, such as `open_run_actors`.

The function returns a context manager, which yields the actors and releases them on exit.
"""


@contextmanager
def open_run_actors(request: ActorsRequest, signals: StopSignals) -> Iterator[RunActors]:
    """Start a run's actors for the duration of a `with` block, and stop them when the block ends.

    Stop signals, such as Ctrl-C, are ignored while the actors stop. If the block raises an error and stopping fails
    too, the block's error is the one that propagates.
    """
    actors = RunActors.start(request)
    try:
        yield actors
    except BaseException:
        with signals.ignored():
            try:
                actors.stop()
            except QuorumError as exc:
                sys.stderr.write(f"quorum: while stopping: {exc}\n")
        raise
    with signals.ignored():
        actors.stop()
