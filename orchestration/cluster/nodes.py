"""Checks that the nodes of an existing cluster have what their actors need, and prepares nodes that join later."""

from __future__ import annotations

import json
import os
import pickle
import socket
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from quorum import __version__
from quorum.configs.node_labels import matches
from quorum.configs.schema import RunConfig
from quorum.errors import DataError, ResourceError, reason
from quorum.types import Device
from quorum.utils.deadline import poll

from .cluster import Cluster, nodes_of_cluster
from .diagnostics import blocking_problems
from .downloads import Downloads, Model, fetch_models, hub_models
from .resources import NodeResources, ResourcePlan, bundle_of

DEAD_NODE_SECONDS = 90.0
"""The longest wait for Ray to declare an unreachable node dead."""
CONNECT_SECONDS = 2.0
"""Timeout for a connection that tests whether a node is still reachable."""


@dataclass(frozen=True, slots=True)
class NodeRequirements:
    """The requirements that one node must meet."""

    model: str | None
    """The model directory, which must contain config.json. None if the model is given by its Hub name."""
    run: str | None
    """The run directory that the node must be able to reach, or None to skip that check.

    Only nodes that can host a learner rank need the directory, because the ranks write checkpoints to it.
    """
    run_id: str = ""
    """The run's ID, which the node must find in the file run.json of the run directory.

    If the node finds another ID, it does not share this directory with the machine that started the run.
    """
    device: Device = "cpu"
    """The device that actors use on this node."""
    without: frozenset[str] = frozenset()
    """The names of packages that need not be installed on the node, because the run does not use them."""
    is_version_only: bool = False
    """Whether to check only that the node has the same Quorum version as the driver.

    This is enough for a node that can host only voting workers.
    """


def find_node_problems(needs: NodeRequirements) -> list[str]:
    """Check this machine against `needs`, and return a short description of each problem for an error message."""
    if needs.is_version_only:  # `_start_check` has already compared the versions.
        return []
    problems = [str(check) for check in blocking_problems(needs.device, needs.without)]
    if needs.model is not None and not (Path(needs.model) / "config.json").is_file():
        problems.append(f"model.path {needs.model} is missing")
    if needs.run is not None:
        info = Path(needs.run) / "run.json"
        try:
            found = json.loads(info.read_text(encoding="utf-8")).get("run_id")
        except (OSError, ValueError):
            problems.append(f"run.dir {needs.run} is missing")
        else:
            if found != needs.run_id:
                problems.append(f"run.dir {needs.run} belongs to a different run ({found})")
            elif not os.access(needs.run, os.W_OK):
                problems.append(f"run.dir {needs.run} cannot be written by uid {os.getuid()}")
    return problems


def unneeded_packages(config: RunConfig, *, draws: bool, learns: bool) -> frozenset[str]:
    """Return the names of the packages that a run can do without, out of "vLLM", "deepspeed" and "torch".

    `draws` says whether the run generates completions, and `learns` says whether it trains a model.
    """
    draws = draws and config.rollout.uses_vllm
    needed = {"vLLM": draws, "deepspeed": learns, "torch": draws or learns}
    return frozenset(name for name, is_needed in needed.items() if not is_needed)


def needs_by_node(config: RunConfig, plan: ResourcePlan, nodes: Sequence[NodeResources]) -> dict[str, NodeRequirements]:
    """Return the requirements that each node must meet, by node ID.

    A node is omitted if it can host no actor of the run, because it is too small or lacks the required Ray labels.
    """
    model, info = Path(config.model.path), config.run_path.absolute() / "run.json"
    run_id = json.loads(info.read_text(encoding="utf-8"))["run_id"] if info.is_file() else ""
    without = unneeded_packages(config, draws=bool(plan.samplers), learns=bool(plan.num_ranks))
    found = {}
    for node in nodes:
        for_ranks = matches(plan.labels_for("rank"), node.labels)
        holds_rank = bool(plan.num_ranks) and for_ranks and node.could_hold(plan.rank_bundle)
        samplers = (
            plan.samplers if matches(plan.labels_for("pair" if plan.colocate else "sampler"), node.labels) else ()
        )
        teachers = plan.teachers if matches(plan.labels_for("teacher"), node.labels) else ()
        if holds_rank or any(node.could_hold(one.bundle) for one in {*samplers, *teachers}):
            found[node.node_id] = NodeRequirements(
                model=str(model.absolute()) if model.is_dir() else None,
                run=str(info.parent) if run_id and holds_rank else None,
                run_id=run_id,
                device="cuda" if plan.device == "cuda" and node.total.get("GPU") else "cpu",
                without=without,
            )
        elif plan.num_replicas and matches(plan.labels_for("voter"), node.labels) and node.could_hold(bundle_of(1, 0)):
            found[node.node_id] = NodeRequirements(model=None, run=None, is_version_only=True)
    return found


def check_cluster(config: RunConfig, cluster: Cluster) -> None:
    """Check that the nodes of an existing cluster can run this run's actors, before anything is reserved.

    Raises:
        ResourceError: too few nodes have the Ray labels that the configuration requires, or a node lacks something
            that its actors need.
    """
    nodes = nodes_of_cluster()
    if not cluster.plan.can_grow:
        cluster.plan.check_labels(nodes)
    draining = cluster.draining_nodes()  # Ray starts no actor on these nodes.
    check_nodes(config, cluster.plan, [node for node in nodes if node.node_id not in draining])
    cluster.checked_nodes |= {node.node_id for node in nodes}


def check_new_nodes(config: RunConfig, cluster: Cluster, kinds: Sequence[str]) -> None:
    """Check the new nodes on which actors of the given kinds, such as "sampler", are about to start.

    A node is new if it joined the cluster after the run's first check of all nodes.

    Raises:
        ResourceError: a node lacks something that its actors need.
    """
    if cluster.is_local:
        return
    if new := {node_id for kind in kinds for node_id in cluster.count_groups_by_node(kind)} - cluster.checked_nodes:
        check_nodes(config, cluster.plan, [node for node in nodes_of_cluster() if node.node_id in new])
        cluster.checked_nodes |= new


def prepare_learner_nodes(config: RunConfig, cluster: Cluster) -> None:
    """Prepare the nodes on which the learner ranks will restart.

    Wait until every rank has a node. Then check each new node and download the models to it.

    Raises:
        ResourceError: the ranks find no node in time, or a new node fails the check or has too little disk space.
        DataError: a download failed.
    """
    if cluster.is_local:
        return
    kind = cluster.plan.rank_kind
    # Ranks fail some seconds before Ray declares their node dead and moves their placement groups.
    with suppress(TimeoutError):
        poll(
            partial(_are_reachable_or_dead, cluster.count_groups_by_node(kind)),
            DEAD_NODE_SECONDS,
            "detecting dead nodes",
            every=1.0,
        )
    cluster.await_placed(cluster.groups_of(kind))
    check_new_nodes(config, cluster, [kind])
    fetch_models({kind: hub_models(config, None)[kind]}, cluster)


def _are_reachable_or_dead(node_ids: Collection[str]) -> bool:
    """Return whether each of these nodes either accepts a connection or is already known to Ray as dead.

    False suggests that a node has just died and Ray has not noticed yet.
    """
    import ray

    try:
        for node in ray.nodes():
            if node["Alive"] and node["NodeID"] in node_ids:
                address = node["NodeManagerAddress"], node["NodeManagerPort"]
                socket.create_connection(address, timeout=CONNECT_SECONDS).close()
    except OSError:
        return False
    return True


def check_nodes(config: RunConfig, plan: ResourcePlan, nodes: Sequence[NodeResources]) -> None:
    """Check the Quorum version, packages, model and run directory on each node that could host a sampler or a rank.

    On a node that could host only voting workers, check only the Quorum version.

    Raises:
        ResourceError: a node has a problem or did not answer in time. The message lists all such nodes.
    """
    answers = _ask(needs_by_node(config, plan, nodes), config.deadlines.start_seconds)
    names = {node.node_id: node.name for node in nodes}
    failed = {node_id: found for node_id, found in answers.items() if found}
    if not failed:
        return
    lines = [f"  - node {names[node_id]}: {'; '.join(found)}" for node_id, found in sorted(failed.items())]
    if any(clause.startswith(("run.dir", "model.path")) for found in failed.values() for clause in found):
        lines.append(
            "Put run.dir and model.path on storage that is mounted at the same path on all nodes, such as NFS, Lustre "
            "or a ReadWriteMany volume. The user that runs Ray needs write access. The model can also be a Hub name."
        )
    raise ResourceError(
        f"{len(failed)} of {len(answers)} nodes do not have what their actors need:\n" + "\n".join(lines)
    )


def _ask(wanted: Mapping[str, NodeRequirements], seconds: float) -> dict[str, list[str]]:
    """Check each node against its requirements, and return the problems found, by node ID."""
    import ray

    checks = {node_id: _start_check(node_id, needs) for node_id, needs in wanted.items()}
    late = ray.wait(list(checks.values()), num_returns=len(checks), timeout=seconds)[1] if checks else []
    for check in late:
        ray.cancel(check, force=True)
    silent = [_late_check(seconds)]
    return {node_id: silent if check in late else _read_check(check, seconds) for node_id, check in checks.items()}


def _late_check(seconds: float) -> str:
    return f"the node's requirements check did not finish within {seconds:g} s (raise deadlines.start_seconds)"


def _start_check(node_id: str, needs: NodeRequirements) -> Any:
    """Start a Ray task that checks one node against `needs`, and return the reference to the task's result."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    # Ray sends a nested function by value, so the version comparison also works on a node with another Quorum
    # version. Everything that depends on that node's code stays pickled until the versions are known to match.
    def check(version: str, pickled: bytes) -> list[str]:
        import quorum

        if quorum.__version__ != version:
            return [f"it has Quorum {quorum.__version__}, but the driver has {version} (install the same version)"]
        return list(pickle.loads(pickled)())

    strategy = NodeAffinitySchedulingStrategy(node_id=node_id, soft=False)
    task = ray.remote(num_cpus=0, max_retries=0, scheduling_strategy=strategy)(check)
    return task.remote(__version__, pickle.dumps(partial(find_node_problems, needs)))


def _read_check(check: Any, seconds: float) -> list[str]:
    import ray

    try:
        return list(ray.get(check, timeout=seconds))
    except ray.exceptions.RayError as exc:
        return [f"the check could not run ({reason(exc)[:200]})"]


class NodePreparer:
    """Prepares nodes for samplers that start during a run: it checks each new node, then downloads the model to it.

    All methods return without waiting. Samplers on the same node share one check and one download.
    """

    def __init__(self, config: RunConfig, cluster: Cluster, models: Sequence[Model]) -> None:
        """Create a preparer that downloads `models`, the Hugging Face Hub models that the samplers load."""
        self._config, self._cluster, self._models = config, cluster, models
        # The running check of each node and its start time, by node ID.
        self._checks: dict[str, tuple[Any, float]] = {}
        self._downloads: dict[str, Downloads] = {}

    def poll(self, node_id: str) -> bool:
        """Check a node and download the model to it, without blocking. Call repeatedly until it returns True (ready).

        Raises:
            ResourceError: the check or the download failed. A node that is unsuitable, for example because it lacks
                a package, is added to `Cluster.rejected_nodes`. After a timeout or a download error, the next call
                tries again.
        """
        try:
            if node_id in self._cluster.rejected_nodes:
                raise ResourceError(self._cluster.rejected_nodes[node_id])
            return self._poll_check(node_id) and self._poll_download(node_id)
        except (ResourceError, DataError, TimeoutError) as error:
            self.cancel(node_id)
            is_rejected = isinstance(error, ResourceError)
            if is_rejected:
                self._cluster.rejected_nodes[node_id] = str(error)
            name = next((node.name for node in nodes_of_cluster() if node.node_id == node_id), node_id[:8])
            outcome = "is excluded from the run" if is_rejected else "could not be prepared"
            raise ResourceError(f"node {name} {outcome}: {error}") from error

    def cancel(self, node_id: str) -> None:
        """Cancel the check and the download on a node, if they are running."""
        import ray

        if (check := self._checks.pop(node_id, None)) is not None:
            ray.cancel(check[0], force=True)
        if (downloads := self._downloads.pop(node_id, None)) is not None:
            downloads.cancel()

    def _poll_check(self, node_id: str) -> bool:
        import ray

        if node_id in self._cluster.checked_nodes:
            return True
        if node_id not in self._checks:
            needs = needs_by_node(self._config, self._cluster.plan, nodes_of_cluster()).get(node_id)
            if needs is None:  # The node has just died, and the sampler's start will report that.
                return True
            self._checks[node_id] = _start_check(node_id, needs), time.monotonic()
        check, began = self._checks[node_id]
        seconds = self._config.deadlines.start_seconds
        if not ray.wait([check], timeout=0)[0]:
            if time.monotonic() - began > seconds:
                raise TimeoutError(_late_check(seconds))
            return False
        del self._checks[node_id]
        if problems := _read_check(check, seconds):
            raise ResourceError("; ".join(problems))
        self._cluster.checked_nodes.add(node_id)
        return True

    def _poll_download(self, node_id: str) -> bool:
        jobs = {(node_id, model) for model in self._models} - self._cluster.downloaded
        if jobs and node_id not in self._downloads:
            self._downloads[node_id] = Downloads.start(jobs)
        if jobs and not self._downloads[node_id].poll():
            return False
        self.cancel(node_id)
        self._cluster.downloaded |= jobs
        return True
