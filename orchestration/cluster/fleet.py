"""Reserves cluster resources for learner ranks and samplers, and builds each sampler's settings."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.errors import ResourceError
from quorum.learner.rank import WeightsOf
from quorum.rollout.engine import NO_VERSION, SamplerSettings
from quorum.types import Device, WeightBackend

from .cluster import Cluster, nodes_of_cluster
from .downloads import hub_models
from .nodes import NodePreparer
from .resources import (
    NodeResources,
    ResourcePlan,
    SamplerPlan,
    Teacher,
    assign_best_fit,
    assign_to_fewest_nodes,
    bundle_of,
    shortfall,
)
from .tool_settings import tool_settings

# ---- Reservations: each sampler stays on one node, and ranks use as few nodes as possible.

RESOURCE_UPDATE_SECONDS = 3.0
"""Longest wait for Ray to report released resources as free. Nodes report every 0.1 s, or less often when busy."""
MIN_RESOURCE_AMOUNT = 1e-3
"""Amounts of a CPU or GPU below this value are treated as rounding errors."""


@dataclass(frozen=True, slots=True)
class Place:
    """The reserved location of one actor: a Ray placement group and the index of a bundle in it.

    If a tensor-parallel sampler shares GPUs with the learner, it uses several consecutive bundles. The index is then
    that of its first bundle.
    """

    group: Any
    index: int = 0


@dataclass(frozen=True, slots=True)
class Places:
    """The Ray resources that are reserved for a run's learner ranks and samplers before they start."""

    ranks: list[dict[str, Any]]
    """The Ray actor options of each learner rank."""
    samplers: dict[str, Place] = field(default_factory=dict)
    """The CPUs and GPUs reserved in advance for each policy or teacher sampler, by sampler ID.

    A sampler that is not listed here reserves its resources when it starts.
    """


def reserve_places(cluster: Cluster, plan: ResourcePlan) -> Places:
    """Reserve resources for multi-GPU samplers and for the learner ranks, and wait until the ranks have nodes.

    Multi-GPU samplers are reserved first, largest first, because each needs all its GPUs on one node. All requests are
    sent before the wait begins, so that an autoscaler can add the missing nodes at once.

    Raises:
        ResourceError: the ranks were not placed within `deadlines.start_seconds`.
    """
    wide = {name: bundle for name, bundle in _dedicated_bundles(plan).items() if bundle.get("GPU", 0) > 1}
    live = {node.node_id: node for node in _wait_for_resource_updates(cluster, plan)}
    targets, left = assign_best_fit(wide, cluster.eligible("sampler", list(live.values())))
    live |= {node.node_id: node for node in left}
    rooms = cluster.eligible(plan.rank_kind, list(live.values()))
    widest_first = sorted(wide, key=lambda name: wide[name]["GPU"], reverse=True)
    samplers = {name: Place(cluster.reserve_on(name, targets.get(name), wide[name])) for name in widest_first}

    count, kind, bundle, num_places = plan.ranks_per_block, plan.rank_kind, plan.rank_bundle, plan.num_ranks
    if plan.colocate:
        bundle = bundle_of(plan.cpus_per_shared_gpu, 1)
        num_places = plan.num_shared_gpus(plan.num_samplers)
    num_groups = num_places // count
    nodes: list[str | None] = [
        *assign_to_fewest_nodes({name: count * need for name, need in bundle.items()}, num_groups, rooms)
    ]
    nodes += [None] * (num_groups - len(nodes))
    groups = [cluster.reserve_on(f"{kind}-{i * count}", node, bundle, count) for i, node in enumerate(nodes)]
    cluster.await_placed(groups)

    places = [Place(group, index) for group in cluster.sort_by_node(groups) for index in range(count)]
    if plan.colocate:
        firsts = places[:: plan.samplers[0].tensor_parallel_size]
        samplers |= {f"sampler-{slot}": place for slot, place in enumerate(firsts)}
    ranks = [cluster.options(place.group, plan.cpus_per_rank, plan.gpus_per_rank, place.index) for place in places]
    return Places(ranks[: plan.num_ranks], samplers)


def reserve_samplers(cluster: Cluster, plan: ResourcePlan, places: Places) -> None:
    """Reserve resources for each sampler that is not in `places` yet, and add the reservations to `places`.

    The call returns when every sampler has a node.

    Raises:
        ResourceError: a sampler was not placed within `deadlines.start_seconds`.
    """
    for name, bundle in _dedicated_bundles(plan).items():
        if name not in places.samplers:
            places.samplers[name] = Place(cluster.reserve(name, bundle))
    cluster.await_placed([place.group for place in places.samplers.values()])


def _dedicated_bundles(plan: ResourcePlan) -> dict[str, dict[str, float]]:
    """Return the CPUs and GPUs that each sampler needs, by sampler ID. Samplers on the learner's GPUs are omitted."""
    own = {} if plan.colocate else {f"sampler-{slot}": one.bundle for slot, one in enumerate(plan.samplers)}
    return own | {f"teacher-{slot}": one.bundle for slot, one in enumerate(plan.teachers)}


def _wait_for_resource_updates(cluster: Cluster, plan: ResourcePlan) -> list[NodeResources]:
    """Wait until Ray's report of free resources is up to date, then return the live nodes.

    Resources that an earlier run released can appear as used for a few seconds. The learner ranks would then be spread
    over more nodes than necessary.

    The report is considered up to date when every used resource belongs to a placement group. Other programs may use
    resources without a placement group, so the wait ends after `RESOURCE_UPDATE_SECONDS` in any case.
    """
    kind, began = "GPU" if plan.total_gpus else "CPU", time.monotonic()
    while True:
        rooms, taken = nodes_of_cluster(), cluster.taken()
        missing = (node.total.get(kind, 0) - node.free.get(kind, 0) - taken[node.node_id][kind] for node in rooms)
        if max(missing, default=0) < MIN_RESOURCE_AMOUNT or time.monotonic() - began > RESOURCE_UPDATE_SECONDS:
            return rooms
        time.sleep(0.05)


# ---- Samplers


class Fleet:
    """Reserves cluster resources for a set of samplers, and provides the settings that each sampler starts with.

    Each sampler has an index, called its slot, and one Ray placement group. If a sampler fails, its replacement takes
    over both. The class implements `rollout.supervisor.Placements`.
    """

    def __init__(
        self,
        kind: str,
        cluster: Cluster,
        places: Places,
        settings: Callable[[int, SamplerPlan], SamplerSettings],
        sizes: Callable[[int], SamplerPlan],
        preparer: NodePreparer,
        *,
        is_shared: bool = False,
    ) -> None:
        """Prepare to place a set of samplers on the cluster. This call reserves no resources.

        Args:
            kind: "sampler" or "teacher".
            cluster: the connected cluster.
            places: the placement groups that were reserved at startup.
            settings: returns a sampler's settings, given its index in the pool and its resources.
            sizes: returns a sampler's resources, given its index in the pool.
            preparer: checks new nodes and downloads the model to them, for samplers that start later.
            is_shared: whether samplers share GPUs with learner ranks. If so, nothing beyond `places` can be reserved.
        """
        self._kind, self._cluster, self._places, self._is_shared = kind, cluster, places.samplers, is_shared
        self._settings, self._sizes, self._preparer = settings, sizes, preparer
        # Maps the slot (pool index) of each replacement sampler to the resources of the sampler that it replaces.
        self._inherited: dict[int, SamplerPlan] = {}
        # Maps the slot (pool index) of each waiting sampler to the ID of the node that is being prepared for it.
        self._preparing: dict[int, str] = {}
        self.needs_preparation = not cluster.is_local

    def settings(self, slot: int) -> SamplerSettings:
        return self._settings(slot, self._size(slot))

    def options(self, slot: int) -> Mapping[str, Any]:
        name, size = self._name(slot), self._size(slot)
        if name not in self._places:
            if self._is_shared:
                raise ResourceError(
                    "the number of samplers is fixed while they share GPUs with learner ranks (cluster.colocate). "
                    "Scaling needs a run with cluster.colocate=false."
                )
            self._places[name] = Place(self._cluster.reserve(name, size.bundle))
        place, width = self._places[name], size.tensor_parallel_size if self._is_shared else 1
        # A colocated sampler has one bundle per worker, and the actor itself takes only the first.
        return self._cluster.options(place.group, size.cpus // width, size.gpus / width, place.index)

    def release(self, slot: int) -> None:
        self._stop_preparing(slot)
        place = self._places.pop(self._name(slot), None)
        if place is not None and not self._is_shared:
            self._cluster.release(place.group)

    def why_unplaced(self, slot: int) -> str:
        nodes = [node for node in nodes_of_cluster() if node.node_id not in self._cluster.rejected_nodes]
        labels = self._cluster.plan.labels_for("pair" if self._is_shared else self._kind)
        return shortfall(self._size(slot).bundle, nodes, labels)

    def prepare(self, slot: int) -> bool:
        node_id = self.node_of(slot)
        if node_id != self._preparing.get(slot):
            self._stop_preparing(slot)
        if node_id is None:  # The node has just died, and the sampler's start will report that.
            return True
        self._preparing[slot] = node_id
        try:
            return self._preparer.poll(node_id)
        except ResourceError:
            if node_id in self._cluster.rejected_nodes and not self._is_shared:
                self.release(slot)  # The replacement reserves a new group, which avoids this node.
            raise

    def node_of(self, slot: int) -> str | None:
        place = self._places.get(self._name(slot))
        return None if place is None else self._cluster.node_of(place.group)

    def nodes_in_other_use(self) -> set[str]:
        return self._cluster.nodes_in_other_use(self._kind)

    def draining_nodes(self) -> frozenset[str]:
        # A colocated sampler can move only together with its ranks.
        return frozenset() if self._is_shared else self._cluster.draining_nodes()

    def inherit(self, slot: int, predecessor: int) -> None:
        self._inherited[slot] = self._size(predecessor)

    def _name(self, slot: int) -> str:
        return f"{self._kind}-{slot}"

    def _size(self, slot: int) -> SamplerPlan:
        return self._inherited.get(slot) or self._sizes(slot)

    def _stop_preparing(self, slot: int) -> None:
        """Stop checking the node of sampler number `slot`, and stop downloading the model to that node.

        Both continue if another sampler is waiting for the same node.
        """
        node_id = self._preparing.pop(slot, None)
        if node_id is not None and node_id not in self._preparing.values():
            self._preparer.cancel(node_id)


def sampler_fleet(
    config: RunConfig, plan: ResourcePlan, cluster: Cluster, initial_version: int, places: Places
) -> Fleet:
    """Return the object that reserves resources for the policy's samplers and provides their settings.

    `initial_version` is the number of the weight version that the samplers start with. `places` holds the resources
    that are already reserved.
    """

    def settings(slot: int, size: SamplerPlan) -> SamplerSettings:
        made = _sampler_settings(config, size, slot, initial_version)
        made = replace(made, returns_routes=config.replays_routing and plan.num_ranks > 0)
        if plan.colocate and (place := places.samplers.get(made.sampler_id)) is not None:
            bundles = tuple(range(place.index, place.index + made.tensor_parallel_size))
            return replace(made, shares_device=True, gpu_bundles=bundles)
        return made

    preparer = NodePreparer(config, cluster, hub_models(config, None)["sampler"])
    return Fleet("sampler", cluster, places, settings, plan.sampler, preparer, is_shared=plan.colocate)


def teacher_fleet(config: RunConfig, plan: ResourcePlan, cluster: Cluster, teacher: Teacher, places: Places) -> Fleet:
    """Return the object that reserves resources for the teacher model's samplers and provides their settings.

    `places` holds the resources that are already reserved.
    """
    model, is_own = teacher.model, teacher.model == config.model.path
    version = NO_VERSION if teacher.is_average else 0

    def settings(slot: int, size: SamplerPlan) -> SamplerSettings:
        return replace(
            _sampler_settings(config, size, plan.num_samplers + slot, version),
            sampler_id=f"teacher-{slot}",
            model=str(Path(model).absolute()) if Path(model).is_dir() else model,
            revision=config.model.revision if is_own else None,
            weight_backend=resolve_backend(config, size.device, "average"),
        )

    preparer = NodePreparer(config, cluster, hub_models(config, teacher)["teacher"])
    return Fleet("teacher", cluster, places, settings, lambda slot: plan.teachers[0], preparer)


def _sampler_settings(config: RunConfig, size: SamplerPlan, slot: int, initial_version: int) -> SamplerSettings:
    is_bound = size.device == "cpu" and config.cluster.address == "local"
    return SamplerSettings(
        sampler_id=f"sampler-{slot}",
        seed=config.run.seed,
        model=config.model.path,
        revision=config.model.revision,
        trust_remote_code=config.model.trust_remote_code,
        dtype=config.rollout.dtype,
        max_model_len=config.max_model_len,
        tensor_parallel_size=size.tensor_parallel_size,
        device=size.device,
        plugins=config.run.plugins,
        engine=config.rollout.engine.name,
        engine_options=config.rollout.engine.options,
        num_threads=config.cluster.cpus_per_sampler,
        cpu_binding=_cpu_binding(config, slot, size.tensor_parallel_size) if is_bound else None,
        kv_cache_gib=config.cluster.kv_cache_gib,
        gpu_share=size.gpu_share,
        max_sequences=size.max_sequences,
        kv_cache_bytes=size.kv_cache_bytes,
        sleeps=size.sleeps,
        weight_backend=resolve_backend(config, size.device),
        initial_version=initial_version,
        stop_seconds=config.deadlines.stop_seconds,
        is_batch_invariant=os.environ.get("VLLM_BATCH_INVARIANT") == "1",
        is_safe="engine" in config.safe_parts,
        tools=tool_settings(config),
        uses_top_k_or_p=any(one.top_k or one.top_p < 1 for one in (config.rollout, config.evaluation)),
    )


def _cpu_binding(config: RunConfig, slot: int, workers: int) -> str:
    """Return the CPU cores to bind a sampler's tensor-parallel workers to, such as "0,1|2,3" for two workers.

    `slot` is the sampler's index, and `workers` is its number of tensor-parallel workers.

    Only cores that this process may use are assigned. If there are too few, several workers share a core.
    """
    cores = sorted(os.sched_getaffinity(0))
    threads = min(config.cluster.cpus_per_sampler, len(cores))
    numbers = range(slot * workers * threads, (slot + 1) * workers * threads)
    own = [str(cores[number % len(cores)]) for number in numbers]
    return "|".join(",".join(own[start : start + threads]) for start in range(0, len(own), threads))


def resolve_backend(config: RunConfig, device: Device, of: WeightsOf = "policy") -> WeightBackend:
    """Choose the backend that transfers weights from the learner to samplers on `device`.

    CPU samplers always use gloo. GPU samplers use the setting `sync.backend`. If that setting is "auto", they use CUDA
    IPC when they share GPUs with the learner, and NCCL otherwise.

    Pass `of="average"` if the samplers belong to a teacher that receives a moving average of the policy's weights. A
    teacher never shares GPUs with the learner, so it uses NCCL in place of CUDA IPC.
    """
    if device == "cpu":
        return "gloo"
    named = config.sync.backend
    if named != "auto" and not (named == "ipc" and of == "average"):
        return named
    return "ipc" if config.cluster.colocate and of == "policy" else "nccl"
