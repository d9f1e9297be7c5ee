"""Starts a local Ray instance or connects to a Ray cluster, and manages the run's placement groups."""

from __future__ import annotations

import inspect
import logging
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from quorum.configs.node_labels import matches
from quorum.configs.schema import RunConfig
from quorum.errors import Interrupted, ResourceError, first_line
from quorum.host.machine import KEPT_MEMORY, disable_spinning_if_busy
from quorum.rollout import watchdog
from quorum.telemetry import disable_in_ray
from quorum.utils.deadline import run_within
from quorum.utils.ray_job import without_job_config
from quorum.utils.signals import HANDLED, signals_blocked_in_children, signals_postponed

from .local_token import private_token
from .resources import Demand, NodeResources, ResourcePlan, least_used, most_used, shortfall

_LOG = logging.getLogger(__name__)

OBJECT_STORE_BYTES = 2 << 30
"""Size of a local Ray instance's object store. It is small because rollouts hold only token IDs and text."""
END_SECONDS = 5.0
"""Time that the processes of a local Ray instance get to exit after shutdown, before they are killed."""
LOCAL_SPARE_CPUS = 256
"""Extra logical CPUs that a local Ray instance declares, so that Ray can schedule samplers that are added later.

Logical CPUs are only Ray's accounting. All actors share the machine's real cores.
"""
LOOPBACK = "127.0.0.1"
ENVIRONMENT = {
    "RAY_ENABLE_AUTO_CONNECT": "0",  # A call after disconnecting must fail instead of starting a new Ray instance.
    # Calls to a retired sampler fail and their results are never read. Ray would print a traceback for each.
    "RAY_IGNORE_UNHANDLED_ERRORS": "1",
    # Ray's timing statistics for its own handlers take about 7% of the driver's time with 1,000 samplers.
    "RAY_event_stats": "0",
}
"""Default environment variables for the driver and a local Ray instance. Values set by the user take precedence."""
LOCAL_RAY_ENVIRONMENT = {
    **KEPT_MEMORY,
    # Without these, Ray, Gloo, NCCL and vLLM listen on addresses that other machines can reach.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Despite its name, the variable also applies to Linux.
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
    "VLLM_HOST_IP": LOOPBACK,
    # Ray would start one worker per core of the host, even in a container that may use only a few cores.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    # With Ray's default nice value of 15, workers get only about 5% of the CPU time on a busy machine.
    "RAY_worker_niceness": "0",
    # Ray would keep one unused worker per logical CPU, and each of them wakes up 150 times per second.
    "RAY_num_workers_soft_limit": "0",
    # Only Ray's dashboard shows task events.
    "RAY_task_events_report_interval_ms": "0",
}
"""Default environment variables that apply only to the processes of a local Ray instance."""
START_ATTEMPTS = 3
"""Number of attempts to start a local Ray instance."""
_STARTUP_TIMEOUT_TEXT = "timed out during startup"
REQUEST_SECONDS = 5.0
"""Timeout for sending a request to Ray's autoscaler, and for asking Ray which nodes are about to shut down."""
PREFERRED_NODE_ARGUMENT = "_soft_target_node_id"
"""The name of the private argument through which `ray.util.placement_group` accepts a preferred node."""
DRAIN_POLL_SECONDS = 1.0
"""Minimum interval between two queries that ask Ray which nodes are draining (about to shut down)."""
_NODE_ID_LABEL = "ray.io/node-id"


@dataclass(frozen=True, slots=True)
class _Reserved:
    name: str
    group: Any
    # ID of the preferred node, if there is one.
    target: str | None


@dataclass
class Cluster:
    """A run's connection to Ray. It reserves resources as placement groups, and tracks which nodes the run can use."""

    plan: ResourcePlan
    namespace: str
    is_local: bool
    start_seconds: float
    address: str = ""
    """The HOST:PORT address at which other clients can connect. A local Ray instance has one too."""
    mark: str = ""
    """A unique environment variable and its value, which identify the processes of the local Ray instance.

    All of those processes inherit the variable, so cleanup can find and kill them.
    """
    checked_nodes: set[str] = field(default_factory=set)
    """IDs of the nodes that were checked and have what their actors need, such as packages and the model."""
    rejected_nodes: dict[str, str] = field(default_factory=dict)
    """Maps the ID of each node that cannot host actors to the reason. New placement groups avoid these nodes."""
    downloaded: set[tuple[str, tuple[str, str | None]]] = field(default_factory=set)
    """The completed model downloads. Each entry has the form (node ID, (model name, revision))."""
    _draining: frozenset[str] = frozenset()
    _draining_polled_at: float = -math.inf
    _announced: frozenset[str] = frozenset()
    _watchdog: int | None = None
    # The run's placement groups by ID.
    _groups: dict[Any, _Reserved] = field(default_factory=dict)
    _has_requested: bool = False

    @classmethod
    def start(cls, config: RunConfig, plan: ResourcePlan, namespace: str) -> Cluster:
        """Start a local Ray instance, or connect to the cluster at `cluster.address`.

        Raises:
            ResourceError: Ray did not start or could not be reached, or this process is already connected to Ray. An
                existing connection is left untouched.
        """
        set_environment()
        import ray

        if ray.is_initialized():
            raise ResourceError(
                "This process is already connected to Ray. Call ray.shutdown() first, or start the run in a separate "
                "process, for example with `quorum train`."
            )
        is_local = config.cluster.address == "local"
        common = {"namespace": namespace, "log_to_driver": False, "logging_level": "ERROR"}
        cluster = cls(plan, namespace, is_local, config.deadlines.start_seconds)
        try:
            with (
                signals_blocked_in_children(),
                _preserve_signal_handlers(),
            ):  # Defer signals until our handlers are restored.
                if is_local:
                    cluster._start_local(common)
                else:
                    ray.init(address=config.cluster.address, **common)
                cluster.address = ray.get_runtime_context().gcs_address
            silence_death_messages()
        except BaseException as exc:
            cluster.stop()
            if isinstance(exc, Interrupted) or not isinstance(exc, Exception):
                raise
            # Ray raises a bare Exception when a node fails to start.
            where = "start Ray on this machine" if is_local else f"reach the Ray cluster at {config.cluster.address}"
            raise ResourceError(
                f"The run has no Ray connection. Could not {where}: {first_line(exc)}. Run `quorum doctor` for details."
            ) from exc
        return cluster

    @property
    def logs(self) -> Path | None:
        """The folder with the logs of actors and engines. None on an existing cluster, where each node has its own."""
        node = _own_node() if self.is_local else None
        return None if node is None else Path(node.get_logs_dir_path())

    def _start_local(self, common: dict[str, Any]) -> None:
        """Start a local Ray instance, and a watchdog that kills its processes if the driver dies.

        `common` holds keyword arguments for `ray.init`.
        """
        self.mark = watchdog.new_mark("run")
        self._watchdog = watchdog.start(self.mark)
        start_ray(
            self.mark,
            num_cpus=self.plan.total_cpus + LOCAL_SPARE_CPUS,
            num_gpus=self.plan.local_gpus,
            object_store_memory=OBJECT_STORE_BYTES,
            **common,
        )

    def reserve(self, name: str, bundle: Mapping[str, float]) -> Any:
        """Request a placement group of one bundle, choose a preferred node for it, and return without waiting.

        The group stays pending until a node has room. If its node dies, Ray places the group on another node.

        Args:
            name: the kind of actor and a number, such as "sampler-3". If the configuration restricts that kind of
                actor to nodes with certain Ray labels, only those nodes are used.
            bundle: the resources to reserve.
        """
        if self.is_local:
            return self.reserve_on(name, None, bundle)
        # An autoscaler releases only empty nodes, so pack samplers there. On a fixed cluster, spread them.
        choose = most_used if self.plan.can_grow else least_used
        target = choose(bundle, self.eligible(_kind(name), nodes_of_cluster()), self.count_groups_by_node(_kind(name)))
        return self.reserve_on(name, None if target is None else target.node_id, bundle)

    def reserve_on(self, name: str, node_id: str | None, bundle: Mapping[str, float], count: int = 1) -> Any:
        """Request a placement group of `count` equal bundles on a single node, and return without waiting.

        Ray prefers the node `node_id` if it has room. `name` is the kind of actor and a number, such as "sampler-3".
        """
        import ray

        # Only this hint is soft. A selector for the node's ID would tie the group to that node even after it left.
        can_hint = (
            node_id
            and not self.is_local
            and PREFERRED_NODE_ARGUMENT in inspect.signature(ray.util.placement_group).parameters
        )
        group = ray.util.placement_group(
            [dict(bundle)] * count,
            strategy="STRICT_PACK",
            name=f"{self.namespace}-{name}",
            bundle_label_selector=[selector] * count if (selector := self._selector(_kind(name))) else None,
            **({PREFERRED_NODE_ARGUMENT: node_id} if can_hint else {}),
        )
        self._groups[group.id] = _Reserved(name, group, node_id)
        return group

    def _selector(self, kind: str) -> dict[str, str]:
        """Return the Ray label selector that limits which nodes a kind of actor, such as "sampler", may use.

        A node must have the Ray labels that are configured for that kind. Nodes in `rejected_nodes` are excluded.
        """
        avoided = {_NODE_ID_LABEL: f"!in({','.join(sorted(self.rejected_nodes))})"} if self.rejected_nodes else {}
        return avoided | dict(self.plan.labels_for(kind))

    def eligible(self, kind: str, nodes: Sequence[NodeResources]) -> list[NodeResources]:
        """Return the nodes on which a kind of actor, such as "sampler" or "rank", may be placed.

        A node qualifies if it has the required Ray labels, has not failed its checks, and is not about to shut down.
        """
        selector, draining = self._selector(kind), self.draining_nodes()
        return [node for node in nodes if matches(selector, node.labels) and node.node_id not in draining]

    def node_of(self, group: Any) -> str | None:
        """Return the ID of the node that holds a placement group, or None while the group is pending."""
        import ray

        seen = ray.util.placement_group_table(group)
        return str(seen["bundles_to_node_id"][0]) if seen.get("state") == "CREATED" else None

    def groups_of(self, kind: str) -> list[Any]:
        """Return the placement groups that this run has requested for one kind of actor, such as "sampler"."""
        return [reserved.group for reserved in list(self._groups.values()) if _kind(reserved.name) == kind]

    def draining_nodes(self) -> frozenset[str]:
        """Return the IDs of nodes that are about to shut down, for example after a preemption notice.

        The result is cached for `DRAIN_POLL_SECONDS`. If Ray does not answer, the previous result is returned.
        """
        if self.is_local or time.monotonic() - self._draining_polled_at < DRAIN_POLL_SECONDS:
            return self._draining
        from ray._private.state import state  # Ray has no public API for draining nodes.

        with suppress(TimeoutError):
            self._draining = frozenset(run_within(REQUEST_SECONDS, state.get_draining_nodes, "listing draining nodes"))
        self._draining_polled_at = time.monotonic()
        return self._draining

    def is_learner_draining(self) -> bool:
        """Return whether a node that holds a learner rank or the driver is draining (about to shut down).

        A notice is logged once for each such node.
        """
        import ray

        if not (draining := self.draining_nodes()):
            return False
        affected = draining & {*self.count_groups_by_node(self.plan.rank_kind), ray.get_runtime_context().get_node_id()}
        for node_id in sorted(affected - self._announced):
            _LOG.info(
                f"Node {node_id[:8]} is draining and holds a learner rank or the driver. "
                "The run saves a checkpoint after every step until the node is gone."
            )
        self._announced |= affected
        return bool(affected)

    def nodes_in_other_use(self, kind: str) -> set[str]:
        """Return the IDs of the nodes that would stay in use without this run's actors of `kind`, such as "sampler".

        These nodes hold the driver, a voting worker or another placement group. An autoscaler cannot shut them down.
        """
        if self.is_local:
            return set()
        import ray
        from ray._private.state import actors  # The public state API would need the dashboard.

        own = {group.id.hex() for group in self.groups_of(kind)}
        nodes = {ray.get_runtime_context().get_node_id()}
        for group_id, group in ray.util.placement_group_table().items():
            if group["state"] == "CREATED" and group_id not in own:
                nodes.update(group["bundles_to_node_id"].values())
        alive = actors(actor_state_name="ALIVE").values()
        return nodes | {actor["Address"]["NodeID"] for actor in alive if actor["Name"].startswith("voter-")}

    def count_groups_by_node(self, kind: str) -> Counter[str]:
        """Count the placement groups that each node holds for one kind of actor, such as "sampler".

        The result is keyed by node ID and covers only this run. A pending placement group is counted on its preferred
        node.
        """
        import ray

        table = ray.util.placement_group_table()
        used: Counter[str] = Counter()
        for reserved in list(self._groups.values()):
            seen = table.get(reserved.group.id.hex(), {})
            node_id = seen["bundles_to_node_id"][0] if seen.get("state") == "CREATED" else reserved.target
            if node_id and _kind(reserved.name) == kind:
                used[node_id] += 1
        return used

    def taken(self) -> defaultdict[str, Counter[str]]:
        """Return the resources that placement groups reserve on each node, as in {node ID: {"GPU": 2}}.

        The placement groups of other runs on the cluster are included.
        """
        import ray

        held: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for group in ray.util.placement_group_table().values():
            if group["state"] == "CREATED":
                for index, node_id in group["bundles_to_node_id"].items():
                    held[node_id].update(group["bundles"][index])
        return held

    def await_placed(self, groups: Sequence[Any]) -> None:
        """Wait until all the given placement groups are placed, for at most `deadlines.start_seconds` in total.

        Raises:
            ResourceError: a group was not placed in time. That group is released.
        """
        deadline = time.monotonic() + self.start_seconds
        for group in groups:
            if group.wait(timeout_seconds=max(0.1, deadline - time.monotonic())):
                continue
            name = self._groups[group.id].name
            bundle = {kind: need * len(group.bundle_specs) for kind, need in group.bundle_specs[0].items()}
            why = shortfall(bundle, nodes_of_cluster(), self._selector(_kind(name)))
            self.release(group)
            raise ResourceError(
                f"The actor {name} could not be placed within {self.start_seconds:.0f} s: {why}. Free resources, "
                "add a node, or lower rollout.num_samplers, rollout.tensor_parallel_size, learner.num_ranks or "
                "cluster.cpus_per_sampler."
            )

    def release(self, group: Any) -> None:
        """Remove a placement group, which kills the actors in it. A second call has no effect."""
        import ray

        if self._groups.pop(group.id, None) is not None:
            ray.util.remove_placement_group(group)

    def request_nodes(self, demands: Sequence[Demand]) -> str:
        """Ask Ray's autoscaler to keep enough nodes for `demands`.

        `demands` is the run's total need, including the resources that it already uses. The request lasts until `stop`
        withdraws it, or until any run on the cluster makes a new request. Without an autoscaler, it has no effect.

        Returns:
            A message for the log if the request failed, otherwise an empty string.
        """
        if self.is_local:
            return ""
        from ray.autoscaler.sdk import request_resources

        self._has_requested = True
        bundles, selectors = [demand.bundle for demand in demands], [dict(demand.labels) for demand in demands]
        request = partial(request_resources, bundles=bundles, bundle_label_selectors=selectors)
        try:
            run_within(REQUEST_SECONDS, request, "asking Ray for nodes")
        except Exception as exc:  # noqa: BLE001 - a failed request must not end the run
            return f"Could not request nodes from Ray's autoscaler: {first_line(exc)}"
        return ""

    def sort_by_node(self, groups: Sequence[Any]) -> list[Any]:
        """Return the Ray placement groups reordered so that those on the same node are adjacent. All must be placed."""
        import ray

        table = ray.util.placement_group_table()
        nodes = [next(iter(table[group.id.hex()]["bundles_to_node_id"].values())) for group in groups]
        return [group for _, group in sorted(zip(nodes, groups, strict=True), key=lambda one: nodes.index(one[0]))]

    def options(self, group: Any, cpus: float, gpus: float, index: int = 0) -> dict[str, Any]:
        """Return the Ray options that run an actor in bundle `index` of a placement group."""
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        strategy = PlacementGroupSchedulingStrategy(placement_group=group, placement_group_bundle_index=index)
        return {"num_cpus": cpus, "num_gpus": gpus, "scheduling_strategy": strategy}

    def inherit_request(self) -> None:
        """Make `stop` also cancel any request for nodes that this run sent to Ray's autoscaler before it was resumed.

        This is needed because a killed process cannot cancel its own request.
        """
        self._has_requested = True

    def stop(self) -> None:
        """Release the run's placement groups and disconnect from Ray. If the run started Ray itself, shut Ray down.

        Calling this method twice is safe.
        """
        import ray

        if ray.is_initialized():
            if not self.is_local:
                for reserved in list(self._groups.values()):
                    self.release(reserved.group)
                if self._has_requested:
                    self.request_nodes([])
            ray.shutdown()
        if self._watchdog is not None:
            watchdog.end_marked(self.mark, END_SECONDS)
            watchdog.dismiss(self._watchdog)
            self._watchdog = None


def set_environment() -> None:
    """Apply the default environment variables in `ENVIRONMENT` to this process.

    If the machine is busy, also make idle compute threads sleep instead of spinning.
    """
    for name, value in ENVIRONMENT.items():
        os.environ.setdefault(name, value)
    disable_spinning_if_busy(os.environ)


def start_ray(mark: str, **options: Any) -> None:
    """Start a local Ray instance for this process, with up to `START_ATTEMPTS` attempts.

    Retries are needed because Ray gives its processes a fixed 30 seconds to start, which a busy machine can exceed.

    The instance listens on loopback only. Other users of this machine need the user's authentication token to connect.

    Args:
        mark: a unique environment variable, with its value, by which the instance's processes can be found.
        options: arguments for `ray.init`.

    Raises:
        Exception: whatever `ray.init` raised.
    """
    import ray

    disable_in_ray()
    for attempt in range(1, START_ATTEMPTS + 1):
        try:
            environment = watchdog.marking(mark, defaults=LOCAL_RAY_ENVIRONMENT)
            with environment, signals_blocked_in_children(), private_token(), without_job_config(), keeping_loopback():
                ray.init(address="local", _node_ip_address=LOOPBACK, include_dashboard=False, **options)
            _kill_on_shutdown(mark)
            _stop_unused_services()
            return
        except Exception as error:
            if _STARTUP_TIMEOUT_TEXT not in str(error) or attempt == START_ATTEMPTS:
                raise
        ray.shutdown()
        watchdog.end_marked(mark)


@contextmanager
def keeping_loopback() -> Iterator[None]:
    """Keep `ray.init` from replacing a loopback address with the machine's network address inside the `with` block.

    Ray reads the environment variable for this on import, and the user's program may have imported Ray already.
    """
    from ray._private import ray_constants

    usual, ray_constants.ENABLE_RAY_CLUSTER = ray_constants.ENABLE_RAY_CLUSTER, False
    try:
        yield
    finally:
        ray_constants.ENABLE_RAY_CLUSTER = usual


def _own_node() -> Any:
    import ray._private.worker

    return ray._private.worker._global_node  # Ray has no public API for this.


def _stop_unused_services() -> None:
    """Stop the processes that `ray.init` always starts, although a local run does not use them.

    These serve the autoscaler, the dashboard and the forwarding of logs to the driver. Each polls, and so interrupts an
    engine that computes on all cores.
    """
    if (node := _own_node()) is not None:
        node.kill_monitor(check_alive=False)
        node.kill_dashboard(check_alive=False)
        node.kill_log_monitor(check_alive=False)


def _kill_on_shutdown(mark: str) -> None:
    """Make `ray.shutdown` kill the local Ray processes, which are identified by the environment variable `mark`.

    By default, Ray sends them SIGTERM. That has no effect, because Quorum starts them with SIGTERM blocked.
    """
    if (node := _own_node()) is not None:
        kill = node.kill_all_processes

        def end(**_: object) -> None:
            kill(check_alive=False, allow_graceful=False)
            watchdog.end_marked(mark)  # The node's agents would notice its death only after a delay.

        node.kill_all_processes = end


def silence_death_messages() -> None:
    """Suppress Ray's long message for each dead worker. The run logs such failures and their recovery itself."""
    import ray._private.worker

    if hasattr(ray._private.worker, "print_to_stdstream"):
        ray._private.worker.print_to_stdstream = lambda *args, **kwargs: None


@contextmanager
def _preserve_signal_handlers() -> Iterator[None]:
    """Protect Quorum's signal handlers while Ray starts inside the `with` block.

    Ray's startup replaces the SIGTERM handler and can swallow exceptions from handlers. Quorum's handlers are therefore
    restored after the block, and signals are postponed until then. If Ray's handler catches a signal anyway, the
    resulting `SystemExit` is converted to `Interrupted`.
    """
    try:
        with signals_postponed():
            yield
    except SystemExit as exc:
        if exc.code not in HANDLED:
            raise
        raise Interrupted(int(exc.code)) from exc


def _kind(name: str) -> str:
    return name.rpartition("-")[0]


def nodes_of_cluster() -> list[NodeResources]:
    """Return the live nodes of the connected cluster, with their total and free resources and their labels."""
    import ray
    from ray._private.state import available_resources_per_node  # Ray has no public API for this.

    free = available_resources_per_node()
    return [
        NodeResources(
            node["NodeID"], node["NodeManagerAddress"], node["Resources"], free[node["NodeID"]], node["Labels"]
        )
        for node in ray.nodes()
        if node["Alive"] and node["NodeID"] in free
    ]
