"""Ray: the local machine or an existing cluster, and where each actor is placed. One placement group per sampler."""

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
from quorum.deadline import run_within
from quorum.errors import Interrupted, ResourceError, first_line
from quorum.machine import KEPT_MEMORY, sleep_where_busy
from quorum.orchestration.cluster.plan import Demand, NodeRoom, ResourcePlan, least_used, most_used, shortfall
from quorum.ray_job import without_job_config
from quorum.rollout import watchdog
from quorum.signals import HANDLED, deaf_children, held_back

_LOG = logging.getLogger(__name__)

OBJECT_STORE_BYTES = 2 << 30
"""Object store of a Ray started here: a step's groups are token ids and texts, not activations."""
END_SECONDS = 5.0
"""For the processes of a Ray started here to end by themselves after it was shut down."""
LOCAL_SPARE_CPUS = 256
"""Logical CPUs of a Ray started here beyond the plan's, for samplers that join later: they share the cores anyhow."""
ENVIRONMENT = {
    "RAY_ENABLE_AUTO_CONNECT": "0",  # a call after Ray was left is an error, and starts no other Ray
    "RAY_USAGE_STATS_ENABLED": "0",
    # A call that a leaving sampler gives up ends with an error that nobody asks for; Ray would print its traceback.
    "RAY_IGNORE_UNHANDLED_ERRORS": "1",
    # Times of Ray's own handlers, for its logs: a fifteenth of what a thousand samplers cost the driver.
    "RAY_event_stats": "0",
}
"""Of this process and the Ray that it starts, unless its user says otherwise."""
OF_A_LOCAL_RAY = KEPT_MEMORY | {"RAY_worker_niceness": "0"}
"""Besides, of a Ray started here. Ray's own niceness for workers is 15: beside
programs that keep all cores busy they would get a twentieth of the machine."""
START_ATTEMPTS = 3
"""Of a Ray on this machine."""
_TOO_SLOW = "timed out during startup"
REQUEST_SECONDS = 5.0
"""For Ray to note a request for nodes."""
HINT = "_soft_target_node_id"
"""Ray's own name, private, for a node that a placement group would best be on."""
DRAIN_POLL_SECONDS = 1.0
"""Minimum interval between two queries for draining nodes."""
_NODE_ID_LABEL = "ray.io/node-id"
"""The label in which Ray stores each node's ID."""


@dataclass(frozen=True, slots=True)
class _Reserved:
    """A placement group of this run."""

    name: str
    group: Any
    target: str | None
    """Id of the node it was hinted to."""


@dataclass
class Cluster:
    """A connected Ray cluster and the placement groups of one run."""

    plan: ResourcePlan
    namespace: str
    is_local: bool
    start_seconds: float
    address: str = ""
    """HOST:PORT at which further clients reach this Ray, a local one too."""
    mark: str = ""
    """Carried by every process of a Ray started here, and by no other."""
    checked_nodes: set[str] = field(default_factory=set)
    """IDs of the nodes that passed the node check."""
    rejected_nodes: dict[str, str] = field(default_factory=dict)
    """Why each node that cannot host actors was rejected, by node ID. New placement groups avoid these nodes."""
    downloaded: set[tuple[str, tuple[str, str | None]]] = field(default_factory=set)
    """The (node ID, (model name, revision)) pairs whose download is complete."""
    _draining: frozenset[str] = frozenset()
    _draining_polled_at: float = -math.inf
    _announced: frozenset[str] = frozenset()
    _watchdog: int | None = None
    _groups: dict[Any, _Reserved] = field(default_factory=dict)
    """By the placement group's id."""
    _has_requested: bool = False

    @classmethod
    def start(cls, config: RunConfig, plan: ResourcePlan, namespace: str) -> Cluster:
        """Start Ray on this machine, or connect to `cluster.address`.

        Raises:
            ResourceError: it cannot be had, or this process uses a Ray of its own, which is left as it is.
        """
        set_environment()
        import ray

        if ray.is_initialized():
            raise ResourceError(
                "this process is connected to Ray already, and keeps it: call ray.shutdown() first, or start the run "
                "in a process of its own, e.g. with `quorum train`"
            )
        is_local = config.cluster.address == "local"
        common = {"namespace": namespace, "log_to_driver": False, "logging_level": "ERROR"}
        cluster = cls(plan, namespace, is_local, config.deadlines.start_seconds)
        try:
            with deaf_children(), _own_signal_handlers():  # a signal waits until its handler is there again
                if is_local:
                    cluster._start_here(common)
                else:
                    ray.init(address=config.cluster.address, **common)
                cluster.address = ray.get_runtime_context().gcs_address
            hush()
        except BaseException as exc:
            cluster.stop()
            if isinstance(exc, Interrupted) or not isinstance(exc, Exception):
                raise
            # Ray raises bare Exception when a node does not come up.
            where = "on this machine" if is_local else f"at {config.cluster.address}"
            raise ResourceError(f"no Ray cluster {where}: {first_line(exc)}; see `quorum doctor`") from exc
        return cluster

    @property
    def logs(self) -> Path | None:
        """Folder of what actors and their engines print; None on a cluster of others', where each node has its own."""
        node = _own_node() if self.is_local else None
        return None if node is None else Path(node.get_logs_dir_path())

    def _start_here(self, common: dict[str, Any]) -> None:
        """Start Ray on this machine, all its processes marked, and a watchdog that outlives the driver."""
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
        """Ask for one placement group of one bundle, if possible on a node with few of its kind ("sampler-3" is of the
        kind "sampler"). Does not wait: the group may stay pending, and is placed once a node has room, one that joins
        later too; when its node leaves, Ray places it anew."""
        if self.is_local:
            return self.reserve_on(name, None, bundle)
        # An autoscaler releases only empty nodes, so pack samplers there. On a fixed cluster, spread them.
        choose = most_used if self.plan.can_grow else least_used
        target = choose(bundle, self.eligible(_kind(name), nodes_of_cluster()), self.used_by(_kind(name)))
        return self.reserve_on(name, None if target is None else target.node_id, bundle)

    def reserve_on(self, name: str, node_id: str | None, bundle: Mapping[str, float], count: int = 1) -> Any:
        """Ask for one placement group of `count` equal bundles, whole on one node: this one if it has room. Does not
        wait either."""
        import ray

        # Only this hint is soft. A selector for the node's ID would tie the group to that node even after it left.
        can_hint = node_id and not self.is_local and HINT in inspect.signature(ray.util.placement_group).parameters
        group = ray.util.placement_group(
            [dict(bundle)] * count,
            strategy="STRICT_PACK",
            name=f"{self.namespace}-{name}",
            bundle_label_selector=[selector] * count if (selector := self._selector(_kind(name))) else None,
            **({HINT: node_id} if can_hint else {}),
        )
        self._groups[group.id] = _Reserved(name, group, node_id)
        return group

    def _selector(self, kind: str) -> dict[str, str]:
        """Return the label selector for a new placement group: the labels of its role, minus rejected nodes."""
        avoided = {_NODE_ID_LABEL: f"!in({','.join(sorted(self.rejected_nodes))})"} if self.rejected_nodes else {}
        return avoided | dict(self.plan.labels_for(kind))

    def eligible(self, kind: str, nodes: Sequence[NodeRoom]) -> list[NodeRoom]:
        """Return the nodes that may receive a new placement group of this kind, such as "sampler" or "rank"."""
        selector, draining = self._selector(kind), self.draining_nodes()
        return [node for node in nodes if matches(selector, node.labels) and node.node_id not in draining]

    def node_of(self, group: Any) -> str | None:
        """Return the ID of the node that holds a placement group, or None while the group is pending."""
        import ray

        seen = ray.util.placement_group_table(group)
        return str(seen["bundles_to_node_id"][0]) if seen.get("state") == "CREATED" else None

    def groups_of(self, kind: str) -> list[Any]:
        """Return this run's placement groups of one kind, such as "rank"."""
        return [reserved.group for reserved in list(self._groups.values()) if _kind(reserved.name) == kind]

    def draining_nodes(self) -> frozenset[str]:
        """Return the IDs of nodes that are about to shut down, for example after a preemption notice.

        The answer is cached for `DRAIN_POLL_SECONDS`. If Ray does not answer, the previous answer stands.
        """
        if self.is_local or time.monotonic() - self._draining_polled_at < DRAIN_POLL_SECONDS:
            return self._draining
        from ray._private.state import state  # Ray has no public API for draining nodes.

        with suppress(TimeoutError):
            self._draining = frozenset(run_within(REQUEST_SECONDS, state.get_draining_nodes, "listing draining nodes"))
        self._draining_polled_at = time.monotonic()
        return self._draining

    def is_learner_draining(self) -> bool:
        """Return whether a draining node holds a learner rank or the driver. Log a notice once for each such node."""
        import ray

        if not (draining := self.draining_nodes()):
            return False
        affected = draining & {*self.used_by(self.plan.rank_kind), ray.get_runtime_context().get_node_id()}
        for node_id in sorted(affected - self._announced):
            _LOG.info(
                f"Node {node_id[:8]} is draining and holds a learner rank or the driver. "
                "The run saves a checkpoint after every step until the node is gone."
            )
        self._announced |= affected
        return bool(affected)

    def nodes_in_other_use(self, kind: str) -> set[str]:
        """Return the IDs of nodes that would stay busy even without this run's placement groups of one kind.

        These nodes hold the driver, a voter or another placement group of any run.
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

    def used_by(self, kind: str) -> Counter[str]:
        """Placement groups of a kind by node id; those without a place count where they were hinted to."""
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
        """By node id: what placement groups hold, of any run."""
        import ray

        held: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for group in ray.util.placement_group_table().values():
            if group["state"] == "CREATED":
                for index, node_id in group["bundles_to_node_id"].items():
                    held[node_id].update(group["bundles"][index])
        return held

    def await_placed(self, groups: Sequence[Any]) -> None:
        """Wait until reserved groups have their places, all within the start deadline.

        Raises:
            ResourceError: one has none in time, and is released; says what it needs and what the largest free bundle
                is.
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
                f"{name} could not be placed within {self.start_seconds:.0f} s: {why}; free resources or add a node, "
                "or lower rollout.num_samplers, rollout.tensor_parallel_size, learner.num_ranks or "
                "cluster.cpus_per_sampler"
            )

    def release(self, group: Any) -> None:
        """Give a group's resources back; what still runs in it is killed. Idempotent."""
        import ray

        if self._groups.pop(group.id, None) is not None:
            ray.util.remove_placement_group(group)

    def request_nodes(self, demands: Sequence[Demand]) -> str:
        """Have Ray's autoscaler keep enough nodes for all these bundles, those in use among them.

        A hint: without an autoscaler, or on a Ray started here, nothing happens. It holds until the next one, of
        whichever run on the cluster, and is withdrawn at `stop`.

        Returns:
            Why it could not be given, for the operator; empty when it was, or where it has no use.
        """
        if self.is_local:
            return ""
        from ray.autoscaler.sdk import request_resources

        self._has_requested = True
        bundles, selectors = [demand.bundle for demand in demands], [dict(demand.labels) for demand in demands]
        request = partial(request_resources, bundles=bundles, bundle_label_selectors=selectors)
        try:
            run_within(REQUEST_SECONDS, request, "asking Ray for nodes")
        except Exception as exc:  # noqa: BLE001 - whatever Ray raises here ends no run
            return f"Ray's autoscaler was not asked for nodes: {first_line(exc)}"
        return ""

    def in_order(self, groups: Sequence[Any]) -> list[Any]:
        """Reserved groups that have their places, those of one node after another."""
        import ray

        table = ray.util.placement_group_table()
        nodes = [next(iter(table[group.id.hex()]["bundles_to_node_id"].values())) for group in groups]
        return [group for _, group in sorted(zip(nodes, groups, strict=True), key=lambda one: nodes.index(one[0]))]

    def options(self, group: Any, cpus: float, gpus: float, index: int = 0) -> dict[str, Any]:
        """Ray options of an actor inside a reserved group's bundle `index`."""
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        strategy = PlacementGroupSchedulingStrategy(placement_group=group, placement_group_bundle_index=index)
        return {"num_cpus": cpus, "num_gpus": gpus, "scheduling_strategy": strategy}

    def inherit_request(self) -> None:
        """An earlier driver of the run may have asked for nodes and been killed: withdraw it at `stop`."""
        self._has_requested = True

    def stop(self) -> None:
        """Give the placement groups back and disconnect; a Ray started here ends with all its processes. Idempotent."""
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
    """See ENVIRONMENT."""
    for name, value in ENVIRONMENT.items():
        os.environ.setdefault(name, value)
    sleep_where_busy(os.environ)


def start_ray(mark: str, **options: Any) -> None:
    """Start a Ray of this process alone; again where the machine was too busy for it.

    Ray gives its own processes half a minute to come up, which no setting changes. It listens on every interface, also
    where it is told to use loopback, and lets in who has the user's token.

    Args:
        mark: that its processes get, and nobody else has.
        options: of `ray.init`.

    Raises:
        Exception: Ray's own.
    """
    import ray

    for attempt in range(1, START_ATTEMPTS + 1):
        try:
            environment = watchdog.marking(mark, defaults=OF_A_LOCAL_RAY)
            with environment, deaf_children(), _private_token(), without_job_config():
                ray.init(address="local", _node_ip_address="127.0.0.1", include_dashboard=False, **options)
            _end_by_force(mark)
            return
        except Exception as error:
            if _TOO_SLOW not in str(error) or attempt == START_ATTEMPTS:
                raise
        ray.shutdown()
        watchdog.end_marked(mark)


@contextmanager
def _private_token() -> Iterator[None]:
    """If Ray makes the user's token inside, nobody else can read it; a token that was there is left as it is."""
    token = Path.home() / ".ray" / "auth_token"
    was_there = token.exists()
    try:
        yield
    finally:
        if not was_there and token.is_file():
            token.chmod(0o600)


def _own_node() -> Any:
    """The node that this process started; None where there is none."""
    import ray._private.worker

    return ray._private.worker._global_node  # Ray has no public name for it


def _end_by_force(mark: str) -> None:
    """Have Ray's processes end with `ray.shutdown`: it asks them to, one after another, and these do not hear it."""
    if (node := _own_node()) is not None:
        kill = node.kill_all_processes

        def end(**_: object) -> None:
            kill(check_alive=False, allow_graceful=False)
            watchdog.end_marked(mark)  # agents of the node, which only look for it now and then

        node.kill_all_processes = end


def hush() -> None:
    """Keep Ray from printing its ten lines on every death: the run tells what died, and what became of it."""
    import ray._private.worker

    if hasattr(ray._private.worker, "print_to_stdstream"):
        ray._private.worker.print_to_stdstream = lambda *args, **kwargs: None


@contextmanager
def _own_signal_handlers() -> Iterator[None]:
    """Ray replaces the handler of SIGTERM, in Python and below it, when it starts: ours come back afterwards.

    A signal that comes meanwhile waits until then: parts of Ray's start would log and drop what our handlers raise.
    Ray's own handler exits with the signal's number; that one is ours all the same.
    """
    try:
        with held_back():
            yield
    except SystemExit as exc:
        if exc.code not in HANDLED:
            raise
        raise Interrupted(int(exc.code)) from exc


def _kind(name: str) -> str:
    return name.rpartition("-")[0]


def nodes_of_cluster() -> list[NodeRoom]:
    """Living nodes of the connected cluster with what is free on each."""
    import ray
    from ray._private.state import available_resources_per_node  # Ray has no public name for it

    free = available_resources_per_node()
    return [
        NodeRoom(node["NodeID"], node["NodeManagerAddress"], node["Resources"], free[node["NodeID"]], node["Labels"])
        for node in ray.nodes()
        if node["Alive"] and node["NodeID"] in free
    ]
