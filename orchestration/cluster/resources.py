"""Computes the resources that a run needs, checks them before anything starts, and chooses nodes for actors."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, NamedTuple

from quorum.configs.node_labels import describe_selector, matches
from quorum.configs.rollout_sections import FleetSection
from quorum.configs.schema import Plugin, RunConfig
from quorum.errors import ResourceError
from quorum.types import Device, Prompt, SamplingSettings
from quorum.utils.terminal import counted
from quorum.voting.sources import AverageTeacherOptions, TeacherOptions, make_source

_FEWER_ACTORS_ADVICE = (
    "Lower rollout.num_samplers, rollout.tensor_parallel_size (both per entry if you use rollout.fleet) or "
    "learner.num_ranks"
)
_COLOCATE_ADVICE = ", or set cluster.colocate=true to share each GPU between a sampler and a rank"
_CAN_GROW = 'To wait for an autoscaler to add nodes, set cluster.can_grow=true and cluster.device="cuda" (or "cpu").'
# Maps each kind of actor to the setting that selects its nodes by label. A "pair" is a learner rank and a sampler
# worker that share one GPU. A "voter" is a voting worker.
_LABEL_SETTINGS = {
    "sampler": "cluster.sampler_labels",
    "teacher": "cluster.sampler_labels",
    "rank": "cluster.learner_labels",
    "pair": "cluster.learner_labels",
    "voter": "cluster.voter_labels",
}


def bundle_of(cpus: float, gpus: float) -> dict[str, float]:
    """Return a Ray resource bundle with these amounts. It has no GPU entry if `gpus` is zero."""
    return {"CPU": cpus} | ({"GPU": gpus} if gpus else {})


class Demand(NamedTuple):
    """A request for resources on a single node, with the Ray labels that the node must have."""

    bundle: dict[str, float]
    labels: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class SamplerPlan:
    """The device and resources of one sampler."""

    device: Device
    tensor_parallel_size: int
    cpus: int
    """The total number of logical CPUs for the sampler's tensor-parallel workers."""
    gpus: float
    gpu_share: float | None = None
    """The largest fraction of each GPU's memory that vLLM may use. None if the GPU's or model's size is unknown."""
    kv_cache_bytes: int | None = None
    """The size of the KV cache on each GPU, in bytes. With None, the cache takes the rest of vLLM's GPU memory."""
    sleeps: bool = True
    """Whether a colocated engine frees its GPU memory while the learner works."""
    wake_bytes: float = 0.0
    """The bytes that a colocated engine allocates on each GPU when it wakes, or 0 if they are unknown."""
    max_sequences: int | None = None
    """The most sequences that an engine on GPUs runs concurrently. None keeps the default."""

    @property
    def bundle(self) -> dict[str, float]:
        return bundle_of(self.cpus, self.gpus)

    def split(self) -> list[SamplerPlan]:
        """Return one sampler for each tensor-parallel worker, without a memory budget."""
        width = self.tensor_parallel_size
        return [SamplerPlan(self.device, 1, self.cpus // width, self.gpus / width)] * width

    def describe(self) -> str:
        workers = f", {self.tensor_parallel_size} workers" if self.tensor_parallel_size > 1 else ""
        return f"({self.cpus} CPU, {self.gpus:g} GPU{workers})"


@dataclass(frozen=True, slots=True)
class ResourcePlan:
    """Lists how many samplers, learner ranks and voting workers a run has, and the CPUs and GPUs that each needs."""

    device: Device
    samplers: tuple[SamplerPlan, ...]
    """The policy samplers that the run starts with."""
    teachers: tuple[SamplerPlan, ...]
    """The resources of each sampler of the teacher model. All entries are equal."""
    num_ranks: int
    cpus_per_rank: int
    gpus_per_rank: float
    num_replicas: int
    """Number of voting workers. Each takes one CPU."""
    colocate: bool
    """Whether samplers and ranks share the same GPUs and use them alternately."""
    local_gpus: int
    """Number of GPUs to declare to Ray if the run starts its own local Ray instance."""
    offloads_learner: bool = True
    """Whether colocated ranks move their optimizer state to host memory while the samplers generate."""
    rank_gpu_share: float | None = None
    """The fraction of its GPU that a rank may allocate, if a colocated engine stays awake. Otherwise None."""
    sequence_parallel_size: int = 1
    """Number of consecutive ranks in a sequence-parallel group, which must stay on one node."""
    selectors: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The Ray labels that nodes must have, keyed by the setting that requires them, such as `cluster.sampler_labels`.

    The mapping is empty if the run starts its own local Ray instance.
    """
    can_grow: bool = False
    """Whether the cluster has an autoscaler that adds and removes nodes."""
    requested_gpus: int | None = None
    """The value of `--gpus`, if it was given."""
    available_gpus: int = 0
    """Number of GPUs in the machine or cluster when the plan was made."""

    def labels_for(self, kind: str) -> Mapping[str, str]:
        """Return the Ray labels that a node must have to host this kind of actor.

        `kind` is "sampler", "teacher", "rank", "voter" (a voting worker) or "pair" (a rank and a sampler on one GPU).
        """
        return self.selectors.get(_LABEL_SETTINGS[kind], {})

    @property
    def engines_sleep(self) -> bool:
        """Whether the engines must sleep while the ranks use their devices."""
        return self.colocate and self.num_ranks > 0 and any(sampler.sleeps for sampler in self.samplers)

    @property
    def rank_kind(self) -> str:
        """The name prefix of the learner's placement groups: "pair" if samplers share its GPUs, else "rank"."""
        return "pair" if self.colocate else "rank"

    @property
    def num_samplers(self) -> int:
        return len(self.samplers)

    def sampler(self, index: int) -> SamplerPlan:
        """Return the resources of sampler number `index`. Samplers added during the run get the same as sampler 0."""
        return self.samplers[index if index < len(self.samplers) else 0]

    @property
    def rank_bundle(self) -> dict[str, float]:
        return bundle_of(self.cpus_per_rank, self.gpus_per_rank)

    @property
    def ranks_per_block(self) -> int:
        """The number of consecutive learner ranks that must be placed together on one node.

        The ranks of a sequence-parallel group must share a node. So must the ranks whose GPUs are also used by one
        tensor-parallel sampler. The result is the least common multiple of the two group sizes.
        """
        return math.lcm(self.sequence_parallel_size, self.samplers[0].tensor_parallel_size if self.colocate else 1)

    @property
    def cpus_per_shared_gpu(self) -> int:
        """The logical CPUs to reserve with each GPU when samplers and learner share GPUs.

        This is the sum of the CPUs for one tensor-parallel sampler worker and for one learner rank.
        """
        return self.samplers[0].cpus // self.samplers[0].tensor_parallel_size + self.cpus_per_rank

    def num_shared_gpus(self, num_samplers: int) -> int:
        """Return the number of GPUs needed when the learner ranks share their GPUs with `num_samplers` samplers."""
        return max(num_samplers * self.samplers[0].tensor_parallel_size, self.num_ranks)

    def demands(self, num_samplers: int | None = None) -> list[Demand]:
        """List the run's resource demands, each of which must fit on a single node.

        There is one demand for each sampler, teacher sampler and voting worker, and one for each set of learner ranks
        that must share a node.

        Args:
            num_samplers: the number of samplers to plan for. None means the initial number.
        """
        wanted, count = self.num_samplers if num_samplers is None else num_samplers, self.ranks_per_block
        if self.colocate:
            shared = bundle_of(count * self.cpus_per_shared_gpu, count)
            needs = [("pair", shared)] * (self.num_shared_gpus(wanted) // count)
        else:
            ranks = bundle_of(count * self.cpus_per_rank, count * self.gpus_per_rank)
            needs = [("sampler", self.sampler(index).bundle) for index in range(wanted)]
            needs += [("rank", ranks)] * (self.num_ranks // count)
        needs += [("teacher", one.bundle) for one in self.teachers] + [("voter", bundle_of(1, 0))] * self.num_replicas
        return [Demand(bundle, self.labels_for(kind)) for kind, bundle in needs]

    def bundles(self, num_samplers: int | None = None) -> list[dict[str, float]]:
        """List the run's Ray resource bundles. Each bundle must fit on a single node.

        `num_samplers` is the number of samplers to plan for. None means the initial number.
        """
        return [demand.bundle for demand in self.demands(num_samplers)]

    @property
    def total_cpus(self) -> int:
        """The total number of logical CPUs that the run's actors reserve. It may exceed the number of real cores."""
        samplers = sum(sampler.cpus for sampler in (*self.samplers, *self.teachers))
        return samplers + self.num_ranks * self.cpus_per_rank + self.num_replicas

    @property
    def total_gpus(self) -> int:
        teachers = sum(teacher.gpus for teacher in self.teachers)
        if self.colocate:
            return self.num_shared_gpus(self.num_samplers) + round(teachers)
        return round(sum(sampler.gpus for sampler in self.samplers) + self.num_ranks * self.gpus_per_rank + teachers)

    def check_total(self, there: Mapping[str, float], where: str, advice: str = "") -> None:
        """Raise ResourceError if the run needs more CPUs or GPUs than are available in total.

        Args:
            there: the available amounts of "CPU" and "GPU".
            where: how the message refers to the machine or cluster.
            advice: a sentence to append to the message.
        """
        actors = [("sampler", one.bundle) for one in self.samplers] + [("rank", self.rank_bundle)] * self.num_ranks
        actors += [("teacher", one.bundle) for one in self.teachers]
        actors += [("voting replica", bundle_of(1, 0))] * self.num_replicas
        may_share = bool(self.num_ranks) and not self.colocate and len(set(self.samplers)) == 1
        for kind, total, fix in (
            ("GPU", self.total_gpus, _FEWER_ACTORS_ADVICE + (_COLOCATE_ADVICE if may_share else "")),
            ("CPU", self.total_cpus, "Lower these numbers, or run locally with cluster.address=local"),
        ):
            if (have := there.get(kind, 0)) < total:
                counts = Counter((name, bundle.get(kind, 0)) for name, bundle in actors)
                terms = [f"{counted(n, name)} of {counted(size, kind)}" for (name, size), n in counts.items() if size]
                problem = f"{' + '.join(terms)} need {counted(total, kind)}, but {where} has {have:g}"
                raise ResourceError(f"{problem}. {fix}. {advice}".rstrip())

    def check_nodes(self, nodes: Sequence[Mapping[str, float]]) -> None:
        """Raise ResourceError if the actors cannot be distributed over the nodes so that each actor fits on one node.

        Args:
            nodes: the total resources of each node.
        """
        kind = "GPU" if self.total_gpus else "CPU"
        pieces = [bundle[kind] for bundle in self.bundles() if kind in bundle]
        sizes = [node.get(kind, 0) for node in nodes if node.get(kind, 0)]
        if never_fits(pieces, sizes):
            wanted, have = (
                " + ".join(f"{n} x {size:g}" for size, n in sorted(Counter(amounts).items(), reverse=True)) or "none"
                for amounts in (pieces, sizes)
            )
            raise ResourceError(
                f"The run's actors do not fit on the nodes, because an actor cannot be split across nodes. "
                f"The run needs {wanted} {kind}s (number of actors x size of each). Learner ranks that must "
                f"share a node count as one actor. The cluster has {have} (number of nodes x size of each). "
                f"Lower rollout.tensor_parallel_size, rollout.num_samplers or learner.num_ranks. {_CAN_GROW}"
            )

    def check_labels(self, nodes: Sequence[NodeResources]) -> None:
        """Raise ResourceError if the actors do not fit on the nodes that have the required Ray labels.

        Settings such as `cluster.sampler_labels` define which labels are required.
        """
        for setting, selector in self.selectors.items():
            matching = [node for node in nodes if matches(selector, node.labels)]
            bundles = [demand.bundle for demand in self.demands() if demand.labels == selector]
            for kind in reversed(KINDS):
                pieces, sizes = [one.get(kind, 0) for one in bundles], [node.total.get(kind, 0) for node in matching]
                if never_fits([piece for piece in pieces if piece], sizes):
                    raise ResourceError(
                        f"The nodes that {setting} allows ({describe_selector(selector)}) cannot hold their actors. "
                        f"These actors need {sum(pieces):g} {kind}s in total, and the largest needs {max(pieces):g} on "
                        f"a single node. {len(matching)} of {len(nodes)} nodes have the required Ray labels. "
                        f"Together they have {sum(sizes):g} {kind}s. Label more nodes (ray start --labels), change "
                        f"the setting, or lower rollout.num_samplers or learner.num_ranks. {_CAN_GROW}"
                    )

    def describe(self) -> list[str]:
        """Return the plan as lines of text for `--dry-run`."""
        cores, is_mixed = os.cpu_count() or 1, len({sampler.device for sampler in self.samplers}) > 1
        lines = [f"device           {self.device}"]
        for kind, count in Counter(self.samplers).items():
            lines.append(f"samplers         {count} x {kind.describe()}{f' on {kind.device}' if is_mixed else ''}")
        lines.append(f"learner ranks    {self.num_ranks} x ({self.cpus_per_rank} CPU, {self.gpus_per_rank:g} GPU)")
        if self.teachers:
            lines.append(f"teachers         {len(self.teachers)} x {self.teachers[0].describe()}")
        lines.append(f"voting replicas  {self.num_replicas} x (1 CPU)")
        lines.append(f"placement        {self._placement()}")
        lines.append(f"total            {self.total_cpus} logical CPUs, {counted(self.total_gpus, 'GPU')}")
        for setting, selector in self.selectors.items():
            lines.append(f"node labels      {describe_selector(selector)} ({setting})")
        if note := self.unused_gpus_note():
            lines.append(f"note             {note}")
        if self.total_cpus > cores:
            lines.append(
                f"note             {self.total_cpus} logical CPUs share {cores} cores, so workers that run at the "
                "same time slow each other down."
            )
        return lines

    def unused_gpus_note(self) -> str:
        """Return a note about GPUs that a GPU run leaves idle, or an empty string if there are none."""
        if self.device != "cuda" or self.total_gpus >= self.available_gpus:
            return ""
        fix = (
            f"pass --gpus {self.available_gpus}. If your configuration sets rollout.num_samplers or learner.num_ranks, "
            "raise those instead"
        )
        if self.requested_gpus == self.available_gpus:
            fix = "change rollout.num_samplers, rollout.tensor_parallel_size or learner.num_ranks"
        return (
            f"The run uses {self.total_gpus} of the {self.available_gpus} available GPUs, and leaves "
            f"{self.available_gpus - self.total_gpus} unused. To use all, {fix}."
        )

    def _placement(self) -> str:
        if self.colocate:
            gpus = self.num_shared_gpus(self.num_samplers)
            return f"{counted(gpus, 'GPU')}, each shared by a rank and a sampler worker; ranks are numbered by node"
        together = (
            f", in sequence-parallel groups of {self.sequence_parallel_size}" if self.sequence_parallel_size > 1 else ""
        )
        return f"each sampler on a single node; ranks on as few nodes as possible{together}"


def resolve_device(config: RunConfig, cluster: Mapping[str, float] | None = None) -> tuple[Device, int]:
    """Choose between "cpu" and "cuda" for the run. Return (device, number of GPUs for a local Ray instance).

    `cluster` holds the total resources of an existing cluster. None means that the run uses this machine.
    """
    wanted = config.cluster.device
    if cluster is not None:
        return ("cuda" if cluster.get("GPU") else "cpu") if wanted == "auto" else wanted, 0
    num_gpus = _num_local_gpus()
    if wanted == "auto":
        return ("cuda" if num_gpus else "cpu"), num_gpus
    if wanted == "cuda" and not num_gpus:
        raise ResourceError(
            "cluster.device is cuda, but torch sees no GPU on this machine. Set cluster.device=cpu, "
            "or set cluster.address to a cluster with GPUs. `quorum doctor` shows the available devices."
        )
    return wanted, num_gpus if wanted == "cuda" else 0


def _num_local_gpus() -> int:
    try:
        import torch
    except ModuleNotFoundError:
        return 0
    return int(torch.cuda.device_count())


def make_plan(
    config: RunConfig,
    *,
    with_learner: bool = True,
    with_samplers: bool = True,
    with_voters: bool = True,
    cluster: Mapping[str, float] | None = None,
    num_teachers: int = 0,
) -> ResourcePlan:
    """Compute the actors and resources that a run needs.

    Args:
        config: the run's configuration.
        with_learner: whether to include learner ranks. An evaluation has none, for example.
        with_samplers: whether to include the policy's samplers.
        with_voters: whether to include voting workers.
        cluster: the total "CPU" and "GPU" of an existing cluster, or None to use this machine.
        num_teachers: the number of teacher samplers.

    Raises:
        ResourceError: the run does not fit the machine or cluster.
    """
    device, local_gpus = resolve_device(config, cluster)
    rollout, service, is_cuda = config.rollout, config.voting.service, device == "cuda"
    colocate = config.cluster.colocate and is_cuda and with_samplers
    alike = FleetSection(num_samplers=rollout.num_samplers, tensor_parallel_size=rollout.tensor_parallel_size)
    samplers = [
        _plan_sampler(config, kind, device, where, colocate)
        for where, kind in enumerate(rollout.fleet or [alike])
        for _ in range(kind.num_samplers if with_samplers else 0)
    ]
    plan = ResourcePlan(
        device=device,
        samplers=tuple(samplers),
        teachers=(_plan_sampler(config, alike, device),) * num_teachers,
        num_ranks=config.learner.num_ranks if with_learner else 0,
        cpus_per_rank=config.cluster.cpus_per_rank,
        gpus_per_rank=(0.5 if colocate else 1) if is_cuda else 0,
        num_replicas=max(service.num_replicas, service.max_replicas or 0) if with_voters else 0,
        colocate=colocate,
        local_gpus=local_gpus,
        sequence_parallel_size=config.learner.sequence_parallel_size if with_learner else 1,
        selectors=_selectors(config),
        can_grow=config.cluster.can_grow,
        requested_gpus=config.cluster.num_gpus,
        available_gpus=local_gpus if cluster is None else int(cluster.get("GPU", 0)),
    )
    if colocate:
        _check_colocation(config, plan)
    if cluster is None:
        plan.check_total({"GPU": local_gpus, "CPU": math.inf}, "this machine")
    elif not config.cluster.can_grow:
        plan.check_total(cluster, "the cluster", _CAN_GROW)
    return plan


def _selectors(config: RunConfig) -> dict[str, Mapping[str, str]]:
    """Return the configured Ray node labels, keyed by setting name. The result is empty for a local run."""
    cluster = config.cluster
    selectors = {
        "cluster.sampler_labels": cluster.sampler_labels,
        "cluster.learner_labels": cluster.learner_labels,
        "cluster.voter_labels": cluster.voter_labels,
    }
    return {setting: selector for setting, selector in selectors.items() if selector and cluster.address != "local"}


def _plan_sampler(
    config: RunConfig, kind: FleetSection, device: Device, index: int = 0, colocate: bool = False
) -> SamplerPlan:
    """Return the device, CPUs and GPUs of one sampler.

    `kind` describes the sampler, and `index` is the position of that description in the list `rollout.fleet`. `device`
    is the run's device. Raise ResourceError if `kind` asks for a GPU in a CPU-only run.
    """
    wanted, workers = device if kind.device == "auto" else kind.device, kind.tensor_parallel_size
    if wanted == "cuda" and device == "cpu":
        where = "there is no GPU" if config.cluster.device == "auto" else "cluster.device is cpu"
        raise ResourceError(
            f"The entry rollout.fleet.{index} asks for {kind.num_samplers} GPU samplers, but {where}. Set the entry's "
            'device to "auto" or "cpu". To use GPUs instead, set cluster.device=cuda on a machine or cluster with GPUs.'
        )
    gpus = (workers / 2 if colocate else workers) if wanted == "cuda" else 0
    return SamplerPlan(wanted, workers, config.cluster.cpus_per_sampler * workers, gpus)


def _check_colocation(config: RunConfig, plan: ResourcePlan) -> None:
    """Raise ResourceError if the settings do not allow samplers and learner ranks to share GPUs.

    Each rank must share its GPU with exactly one sampler worker, and that pairing must not change during the run.
    """
    if config.rollout.fleet:
        raise ResourceError(
            "cluster.colocate needs identical samplers, but rollout.fleet is set. Leave rollout.fleet empty, or set "
            "cluster.colocate=false."
        )
    width = config.rollout.tensor_parallel_size
    if plan.num_ranks and plan.num_samplers * width != plan.num_ranks:
        raise ResourceError(
            "cluster.colocate needs as many sampler workers as learner ranks, because each pair shares one GPU. "
            f"This run has {counted(plan.num_samplers, 'sampler')} of {counted(width, 'GPU')}, which makes "
            f"{counted(plan.num_samplers * width, 'worker')}, but {counted(plan.num_ranks, 'rank')}. Set "
            "learner.num_ranks to rollout.num_samplers times rollout.tensor_parallel_size, or set "
            "cluster.colocate=false to use separate GPUs."
        )
    if config.rollout.autoscale is not None:
        raise ResourceError(
            "cluster.colocate needs a fixed number of samplers, but rollout.autoscale would change their "
            "number. Remove one of the two settings."
        )


# ---- Choosing nodes

KINDS = ("CPU", "GPU")


@dataclass(frozen=True, slots=True)
class NodeResources:
    """A live node of the cluster, with its total and free resources by Ray resource name, such as "GPU"."""

    node_id: str
    address: str
    total: Mapping[str, float]
    free: Mapping[str, float]
    labels: Mapping[str, str] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """The node's short ID and address, for messages."""
        return f"{self.node_id[:8]} ({self.address})"

    def fits(self, bundle: Mapping[str, float]) -> bool:
        """Return whether the node's free resources cover `bundle`, such as {"CPU": 2, "GPU": 1}."""
        return _holds(self.free, bundle)

    def could_hold(self, bundle: Mapping[str, float]) -> bool:
        """Return whether the node would have enough resources for `bundle`, such as {"GPU": 1}, if it were empty."""
        return _holds(self.total, bundle)

    def without(self, bundle: Mapping[str, float]) -> NodeResources:
        """Return a copy of the node with the bundle subtracted from its free resources."""
        return replace(self, free={kind: have - bundle.get(kind, 0) for kind, have in self.free.items()})


def _holds(have: Mapping[str, float], bundle: Mapping[str, float]) -> bool:
    return all(have.get(kind, 0) >= need for kind, need in bundle.items())


def _num_fitting(have: Mapping[str, float], bundle: Mapping[str, float]) -> float:
    """Return how many times the resources `bundle` fit into the available resources `have`, possibly as a fraction."""
    return min((have.get(kind, 0) / need for kind, need in bundle.items() if need), default=0)


def _size(resources: Mapping[str, float]) -> tuple[float, ...]:
    return tuple(resources.get(kind, 0) for kind in reversed(KINDS))


def least_used(
    bundle: Mapping[str, float], nodes: Sequence[NodeResources], used: Mapping[str, int]
) -> NodeResources | None:
    """Choose a node for a new actor so that actors are spread evenly. Return None if no node has room.

    `bundle` holds the resources that the actor needs. `used` gives the number of actors of the same kind on each node,
    by node ID. The lowest number wins, and ties go to the node with the most free resources.
    """

    def rank(node: NodeResources) -> tuple[Any, ...]:
        return -used.get(node.node_id, 0), _num_fitting(node.free, bundle), _size(node.free)

    return max((node for node in nodes if node.fits(bundle)), key=rank, default=None)


def most_used(
    bundle: Mapping[str, float], nodes: Sequence[NodeResources], used: Mapping[str, int]
) -> NodeResources | None:
    """Choose a node for a new actor so that actors are packed onto few nodes. Return None if no node has room.

    `bundle` holds the resources that the actor needs. `used` gives the number of actors of the same kind on each node,
    by node ID, and the highest number wins. Ray's report of free resources can be out of date, so a node must also have
    room according to `used`.
    """
    roomy = [
        node
        for node in nodes
        if node.fits(bundle) and _num_fitting(node.total, bundle) >= used.get(node.node_id, 0) + 1
    ]
    return max(roomy, key=lambda node: (used.get(node.node_id, 0), _num_fitting(node.free, bundle)), default=None)


def assign_best_fit(
    wide: Mapping[str, Mapping[str, float]], nodes: Sequence[NodeResources]
) -> tuple[dict[str, str], list[NodeResources]]:
    """Choose a node for each multi-GPU sampler by best fit, starting with the largest sampler.

    `wide` maps each sampler's name to the resources that it needs. Each sampler gets the node with the fewest free
    resources that can still hold it.

    Return (node IDs by sampler name, the nodes with their remaining resources). Samplers that fit nowhere are omitted.
    """
    found, rooms = {}, {node.node_id: node for node in nodes}
    for name, bundle in sorted(wide.items(), key=lambda one: _size(one[1]), reverse=True):
        if fitting := [node for node in rooms.values() if node.fits(bundle)]:
            node = min(fitting, key=lambda node: _size(node.free))
            found[name], rooms[node.node_id] = node.node_id, node.without(bundle)
    return found, list(rooms.values())


def assign_to_fewest_nodes(bundle: Mapping[str, float], count: int, nodes: Sequence[NodeResources]) -> list[str]:
    """Assign `count` equal bundles to as few nodes as possible, and return one node ID for each bundle.

    Bundles on the same node are consecutive. The list is shorter than `count` if the nodes are too small.
    """
    room = {node.node_id: int(_num_fitting(node.free, bundle)) for node in nodes}
    found: list[str] = []
    while (left := count - len(found)) and any(room.values()):
        enough = [node_id for node_id, times in room.items() if times >= left]
        node_id = min(enough, key=room.__getitem__) if enough else max(room, key=room.__getitem__)
        found += [node_id] * min(left, room.pop(node_id))
    return found


def never_fits(pieces: Sequence[float], nodes: Sequence[float]) -> bool:
    """Return True if items of the sizes `pieces` certainly do not fit into bins of the sizes `nodes`.

    The answer is exact if each item size divides the next larger one, as with 1, 2, 4 and 8. For other sizes, False
    does not prove that the items fit, because only the largest item and the total size are checked.
    """
    sizes, gaps = sorted(set(pieces)), sorted(nodes)
    if sum(pieces) > sum(gaps) or (pieces and max(pieces) > max(gaps, default=0)):
        return True
    if any(large % small for small, large in pairwise(sizes)):
        return False
    for piece in sorted(pieces, reverse=True):
        index = next((index for index, gap in enumerate(gaps) if gap >= piece), None)
        if index is None:
            return True
        gaps[index] -= piece
    return False


def shortfall(
    bundle: Mapping[str, float], nodes: Sequence[NodeResources], labels: Mapping[str, str] | None = None
) -> str:
    """Explain why the resources in `bundle` cannot be reserved on any node, for use in an error message.

    The text compares `bundle` with the free resources of the best node. It also says whether even the largest node is
    too small. Only nodes with the Ray labels in `labels` are considered.
    """

    def amounts(resources: Mapping[str, float]) -> str:
        return ", ".join(f"{resources.get(kind, 0):g} {kind}" for kind in KINDS)

    needs = f"it needs {amounts(bundle)} on one node"
    if labels:
        needs += f" with the labels {describe_selector(labels)}"
        nodes = [node for node in nodes if matches(labels, node.labels)]
        if not nodes:
            return f"{needs}, and no live node has these labels"
    if not nodes:
        return f"{needs}, and the cluster has no live node"
    best = max(nodes, key=lambda node: (_num_fitting(node.free, bundle), _size(node.free)))
    text = f"{needs}, but the best of {len(nodes)} nodes, node {best.name}, has {amounts(best.free)} free"
    if any(node.could_hold(bundle) for node in nodes):
        return text
    largest = max((node.total for node in nodes), key=lambda total: (_num_fitting(total, bundle), _size(total)))
    return f"{text}. Even when empty, the largest node has only {amounts(largest)}"


# ---- Teachers


@dataclass(frozen=True, slots=True)
class Teacher:
    """A second model that answers the training prompts, so that its answers can provide the labels."""

    model: str
    num_samplers: int
    sampling: SamplingSettings
    prompts: Mapping[str, Prompt] | None = None
    """The prompts as the teacher's tokenizer encodes them, by prompt ID. With None, the policy's tokens are used."""
    is_average: bool = False
    """Whether the teacher's weights are a moving average of the policy's. If False, the weights are fixed."""

    def prompt_for(self, prompt: Prompt) -> Prompt | None:
        """Return the prompt as tokenized for the teacher model, or None if it is too long for that model."""
        return prompt if self.prompts is None else self.prompts.get(prompt.prompt_id)


def teacher_of(config: RunConfig, labels: Plugin | None = None) -> Teacher | None:
    """Return the teacher model that supplies pseudo-labels, or None if the label source needs no teacher.

    `labels` is the label source. It defaults to `voting.labels`.
    """
    _, options = make_source(labels or config.voting.labels)
    if not isinstance(options, TeacherOptions | AverageTeacherOptions):
        return None
    sampling = SamplingSettings(
        num_completions=options.num_completions,
        temperature=options.temperature,
        top_p=1.0,
        max_completion_tokens=config.rollout.max_completion_tokens,
        stop=config.rollout.stop,
    )
    if isinstance(options, AverageTeacherOptions):
        return Teacher(config.model.path, options.num_samplers, sampling, is_average=True)
    return Teacher(options.model or config.model.path, options.num_samplers, sampling)


def started_teacher(config: RunConfig) -> Teacher | None:
    """Return the teacher model to launch at the start of the run, or None if the run needs no teacher.

    The teacher normally comes from `voting.labels`. If the collapse guard may switch the source of pseudo-labels during
    the run (the `switch_vote` action), the teacher comes from `guard.safe_labels` instead.
    """
    return teacher_of(config, config.guard.safe_labels if "switch_vote" in config.guard.actions else None)
