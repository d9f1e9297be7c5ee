"""What a run needs, worked out and checked before anything starts: devices, resources, model arithmetic."""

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
from quorum.voting.sources import AverageTeacherOptions, TeacherOptions, make_source

FEWER = (
    "lower rollout.num_samplers and rollout.tensor_parallel_size (of a fleet: those in rollout.fleet) or "
    "learner.num_ranks"
)
TAKE_TURNS = ", or let samplers and learner take turns on each GPU (cluster.colocate=true)"
_CAN_GROW = "If the cluster has an autoscaler, set cluster.can_grow=true and cluster.device to wait for more nodes."
_LABEL_SETTINGS = {
    "sampler": "cluster.sampler_labels",
    "teacher": "cluster.sampler_labels",
    "rank": "cluster.learner_labels",
    "pair": "cluster.learner_labels",
    "voter": "cluster.voter_labels",
}
"""The setting that selects nodes for each kind of actor. A "pair" is a rank and a sampler worker on one GPU."""


def bundle_of(cpus: float, gpus: float) -> dict[str, float]:
    """Resources of one bundle by Ray's names."""
    return {"CPU": cpus} | ({"GPU": gpus} if gpus else {})


class Demand(NamedTuple):
    """Resources that must fit on one node, and the labels that this node needs."""

    bundle: dict[str, float]
    labels: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class SamplerPlan:
    """What one sampler is and takes."""

    device: Device
    tensor_parallel_size: int
    cpus: int
    """Of all its workers together."""
    gpus: float
    gpu_share: float | None = None
    """Largest fraction of each GPU that the engine may use. None if the size of the GPU or the model is unknown."""
    kv_cache_bytes: int | None = None
    """Size of the KV cache on each GPU. None gives the cache all memory that is left within `gpu_share`."""

    @property
    def bundle(self) -> dict[str, float]:
        return bundle_of(self.cpus, self.gpus)

    def describe(self) -> str:
        workers = f", {self.tensor_parallel_size} workers" if self.tensor_parallel_size > 1 else ""
        return f"({self.cpus} CPU, {self.gpus:g} GPU{workers})"


@dataclass(frozen=True, slots=True)
class ResourcePlan:
    """Actors of a run and what each of them takes."""

    device: Device
    samplers: tuple[SamplerPlan, ...]
    """That the run starts with, by index."""
    teachers: tuple[SamplerPlan, ...]
    """Samplers of a teacher, all alike."""
    num_ranks: int
    cpus_per_rank: int
    gpus_per_rank: float
    num_replicas: int
    """Voters, each with a CPU."""
    colocate: bool
    """Whether samplers and ranks take turns on the same GPUs."""
    local_gpus: int
    """GPUs a locally started Ray is given."""
    offloads_learner: bool = True
    """Whether colocated ranks move their optimizer state to host memory while the samplers generate."""
    ranks_together: int = 1
    """So many ranks, one after the other, share sequences (learner.sequence_parallel_size) and stay on one node."""
    selectors: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """Node label selectors by the name of their setting. Empty for a local Ray instance."""
    can_grow: bool = False
    """Whether the cluster has an autoscaler that adds and removes nodes."""
    available_gpus: int = 0
    """Number of GPUs in the machine or cluster when the plan was made."""

    def labels_for(self, kind: str) -> Mapping[str, str]:
        """Return the node label selector for a "sampler", "teacher", "rank", "pair" (colocated) or "voter"."""
        return self.selectors.get(_LABEL_SETTINGS[kind], {})

    @property
    def rank_kind(self) -> str:
        """The kind of placement group that holds the learner ranks: "pair" when colocated, otherwise "rank"."""
        return "pair" if self.colocate else "rank"

    @property
    def num_samplers(self) -> int:
        return len(self.samplers)

    def sampler(self, index: int) -> SamplerPlan:
        """Of a sampler by its index. Those that a live run adds are of the first one's kind."""
        return self.samplers[index if index < len(self.samplers) else 0]

    @property
    def rank_bundle(self) -> dict[str, float]:
        return bundle_of(self.cpus_per_rank, self.gpus_per_rank)

    @property
    def together(self) -> int:
        """Ranks, one after the other, that stay on one node: with those that they share sequences with, and with all
        that a sampler shares its GPUs with."""
        return math.lcm(self.ranks_together, self.samplers[0].tensor_parallel_size if self.colocate else 1)

    @property
    def cpus_per_shared_gpu(self) -> int:
        """Of a sampler's worker and a rank."""
        return self.samplers[0].cpus // self.samplers[0].tensor_parallel_size + self.cpus_per_rank

    def num_shared_gpus(self, num_samplers: int) -> int:
        """GPUs on which so many samplers and the ranks take turns."""
        return max(num_samplers * self.samplers[0].tensor_parallel_size, self.num_ranks)

    def demands(self, num_samplers: int | None = None) -> list[Demand]:
        """List everything that must fit on a single node: each sampler, teacher and voter, and each block of ranks.

        Args:
            num_samplers: the number of samplers to plan for. None means the initial number.
        """
        wanted, count = self.num_samplers if num_samplers is None else num_samplers, self.together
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
        """List the resources of `demands` without their labels."""
        return [demand.bundle for demand in self.demands(num_samplers)]

    @property
    def total_cpus(self) -> int:
        """Logical CPUs; a local Ray is started with as many, whatever the machine has."""
        samplers = sum(sampler.cpus for sampler in (*self.samplers, *self.teachers))
        return samplers + self.num_ranks * self.cpus_per_rank + self.num_replicas

    @property
    def total_gpus(self) -> int:
        teachers = sum(teacher.gpus for teacher in self.teachers)
        if self.colocate:
            return self.num_shared_gpus(self.num_samplers) + round(teachers)
        return round(sum(sampler.gpus for sampler in self.samplers) + self.num_ranks * self.gpus_per_rank + teachers)

    def check_total(self, there: Mapping[str, float], where: str, advice: str = "") -> None:
        """Raise ResourceError when a cluster or machine is too small in sum; gives the arithmetic."""
        actors = [("samplers", one.bundle) for one in self.samplers] + [("ranks", self.rank_bundle)] * self.num_ranks
        actors += [("teachers", one.bundle) for one in self.teachers]
        actors += [("voting replicas", bundle_of(1, 0))] * self.num_replicas
        may_share = bool(self.num_ranks) and not self.colocate and len(set(self.samplers)) == 1
        for kind, total, fix in (
            ("GPU", self.total_gpus, FEWER + (TAKE_TURNS if may_share else "")),
            ("CPU", self.total_cpus, "lower the counts, or run locally with cluster.address=local"),
        ):
            if (have := there.get(kind, 0)) < total:
                counts = Counter((name, bundle.get(kind, 0)) for name, bundle in actors)
                terms = [f"{n} {name} of {size:g} {kind}s" for (name, size), n in counts.items() if size]
                problem = f"{' + '.join(terms)} need {total} {kind}s, {where} has {have:g}"
                raise ResourceError(f"{problem}; {fix}. {advice}".rstrip())

    def check_nodes(self, nodes: Sequence[Mapping[str, float]]) -> None:
        """Raise ResourceError when a cluster large enough in sum has nodes too small for what must be whole on one.

        Args:
            nodes: what each has in all.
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
                f"the run needs {wanted} {kind}s, each of them whole on one node, and the nodes of the cluster have "
                f"{have}: lower rollout.tensor_parallel_size, rollout.num_samplers or learner.num_ranks. {_CAN_GROW}"
            )

    def check_labels(self, nodes: Sequence[NodeRoom]) -> None:
        """Raise ResourceError if the nodes that match a label selector are too small for the actors pinned to them."""
        for setting, selector in self.selectors.items():
            matching = [node for node in nodes if matches(selector, node.labels)]
            bundles = [demand.bundle for demand in self.demands() if demand.labels == selector]
            for kind in reversed(KINDS):
                pieces, sizes = [one.get(kind, 0) for one in bundles], [node.total.get(kind, 0) for node in matching]
                if never_fits([piece for piece in pieces if piece], sizes):
                    raise ResourceError(
                        f"The actors pinned by {setting} ({describe_selector(selector)}) need {sum(pieces):g} {kind}s, "
                        f"up to {max(pieces):g} on one node. {len(matching)} of {len(nodes)} nodes match, with "
                        f"{sum(sizes):g} {kind}s. Label more nodes (ray start --labels), change the setting, or set "
                        f"rollout.num_samplers and learner.num_ranks to fit. {_CAN_GROW}"
                    )

    def describe(self) -> list[str]:
        """Lines for --dry-run and the log."""
        cores, is_mixed = os.cpu_count() or 1, len({sampler.device for sampler in self.samplers}) > 1
        lines = [f"device           {self.device}"]
        for kind, count in Counter(self.samplers).items():
            lines.append(f"samplers         {count} x {kind.describe()}{f' on {kind.device}' if is_mixed else ''}")
        lines.append(f"learner ranks    {self.num_ranks} x ({self.cpus_per_rank} CPU, {self.gpus_per_rank:g} GPU)")
        if self.teachers:
            lines.append(f"teachers         {len(self.teachers)} x {self.teachers[0].describe()}")
        lines.append(f"voting replicas  {self.num_replicas} x (1 CPU)")
        lines.append(f"placement        {self._placement()}")
        lines.append(f"in all           {self.total_cpus} logical CPUs, {self.total_gpus} GPUs")
        for setting, selector in self.selectors.items():
            lines.append(f"node labels      {describe_selector(selector)} ({setting})")
        if note := self.unused_gpus_note():
            lines.append(f"note             {note}")
        if self.total_cpus > cores:
            lines.append(
                f"note             {self.total_cpus} logical CPUs share {cores} cores: in the strict schedule "
                "samplers and learner take turns"
            )
        return lines

    def unused_gpus_note(self) -> str:
        """Return a note about GPUs that a GPU run leaves idle, or an empty string if there are none."""
        if self.device != "cuda" or self.total_gpus >= self.available_gpus:
            return ""
        return (
            f"The run uses {self.total_gpus} of the {self.available_gpus} available GPUs. "
            "To use more, raise rollout.num_samplers or learner.num_ranks."
        )

    def _placement(self) -> str:
        if self.colocate:
            gpus = self.num_shared_gpus(self.num_samplers)
            return f"{gpus} GPUs, a rank and a sampler's worker taking turns on each; ranks numbered by node"
        together = f", {self.ranks_together} that share sequences on one" if self.ranks_together > 1 else ""
        return f"each sampler whole on one node; ranks on as few nodes as hold them{together}"


def resolve_device(config: RunConfig, cluster: Mapping[str, float] | None = None) -> tuple[Device, int]:
    """The one place where the device is decided: (cpu|cuda, GPUs of this machine).

    `cluster` holds the resources of an existing cluster; None means this machine.
    """
    wanted = config.cluster.device
    if cluster is not None:
        return ("cuda" if cluster.get("GPU") else "cpu") if wanted == "auto" else wanted, 0
    num_gpus = _num_local_gpus()
    if wanted == "auto":
        return ("cuda" if num_gpus else "cpu"), num_gpus
    if wanted == "cuda" and not num_gpus:
        raise ResourceError(
            "cluster.device is cuda, but torch sees no GPU on this machine; set cluster.device=cpu, "
            "or cluster.address to a cluster that has GPUs (`quorum doctor` shows what is there)"
        )
    return wanted, num_gpus if wanted == "cuda" else 0


def _num_local_gpus() -> int:
    """GPUs torch sees here; 0 without torch."""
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
    """Work out what the run needs.

    Args:
        config: the run's configuration.
        with_learner: False where nothing is learned, as in an evaluation.
        with_samplers: False where nothing is generated.
        with_voters: False where nothing is voted on.
        cluster: resources of the existing cluster that is to be used ("CPU", "GPU" in all); None for this machine.
        num_teachers: samplers of a teacher.

    Raises:
        ResourceError: the machine or cluster cannot hold it; gives the arithmetic.
    """
    device, local_gpus = resolve_device(config, cluster)
    rollout, service, is_cuda = config.rollout, config.voting.service, device == "cuda"
    colocate = config.cluster.colocate and is_cuda and with_samplers
    alike = FleetSection(num_samplers=rollout.num_samplers, tensor_parallel_size=rollout.tensor_parallel_size)
    samplers = [
        _sampler(config, kind, device, where, colocate)
        for where, kind in enumerate(rollout.fleet or [alike])
        for _ in range(kind.num_samplers if with_samplers else 0)
    ]
    plan = ResourcePlan(
        device=device,
        samplers=tuple(samplers),
        teachers=(_sampler(config, alike, device),) * num_teachers,
        num_ranks=config.learner.num_ranks if with_learner else 0,
        cpus_per_rank=config.cluster.cpus_per_rank,
        gpus_per_rank=(0.5 if colocate else 1) if is_cuda else 0,
        num_replicas=max(service.num_replicas, service.max_replicas or 0) if with_voters else 0,
        colocate=colocate,
        local_gpus=local_gpus,
        ranks_together=config.learner.sequence_parallel_size if with_learner else 1,
        selectors=_selectors(config),
        can_grow=config.cluster.can_grow,
        available_gpus=local_gpus if cluster is None else int(cluster.get("GPU", 0)),
    )
    if colocate:
        _check_shared(config, plan)
    if cluster is None:
        plan.check_total({"GPU": local_gpus, "CPU": math.inf}, "this machine")
    elif not config.cluster.can_grow:
        plan.check_total(cluster, "the cluster", _CAN_GROW)
    return plan


def _selectors(config: RunConfig) -> dict[str, Mapping[str, str]]:
    """Return the non-empty label selectors by setting. A local Ray instance has one node, so it ignores them."""
    cluster = config.cluster
    selectors = {
        "cluster.sampler_labels": cluster.sampler_labels,
        "cluster.learner_labels": cluster.learner_labels,
        "cluster.voter_labels": cluster.voter_labels,
    }
    return {setting: selector for setting, selector in selectors.items() if selector and cluster.address != "local"}


def _sampler(
    config: RunConfig, kind: FleetSection, device: Device, index: int = 0, colocate: bool = False
) -> SamplerPlan:
    """One of a kind. Raises ResourceError where the run does not have its device."""
    wanted, workers = device if kind.device == "auto" else kind.device, kind.tensor_parallel_size
    if wanted == "cuda" and device == "cpu":
        where = "there is no GPU" if config.cluster.device == "auto" else "cluster.device is cpu"
        raise ResourceError(
            f"rollout.fleet.{index} ({kind.num_samplers} samplers) is for device cuda, and {where}; set its device "
            "to auto or cpu, or let the run have GPUs (cluster.device, cluster.address)"
        )
    gpus = (workers / 2 if colocate else workers) if wanted == "cuda" else 0
    return SamplerPlan(wanted, workers, config.cluster.cpus_per_sampler * workers, gpus)


def _check_shared(config: RunConfig, plan: ResourcePlan) -> None:
    """Each rank shares its GPU with one worker of a sampler. Raises ResourceError where the numbers do not say so."""
    if config.rollout.fleet:
        raise ResourceError(
            "cluster.colocate has samplers that are all alike on the ranks' GPUs; leave rollout.fleet empty, or set "
            "cluster.colocate=false"
        )
    width = config.rollout.tensor_parallel_size
    if plan.num_ranks and plan.num_samplers * width != plan.num_ranks:
        raise ResourceError(
            f"cluster.colocate shares each rank's GPU with one worker of a sampler, but {plan.num_samplers} samplers "
            f"of {width} GPUs have {plan.num_samplers * width} workers, and there are {plan.num_ranks} ranks; set "
            "learner.num_ranks to rollout.num_samplers times rollout.tensor_parallel_size, or give them GPUs of their "
            "own with cluster.colocate=false"
        )
    if config.rollout.autoscale is not None:
        raise ResourceError(
            "cluster.colocate has a sampler on the GPUs of every rank, and rollout.autoscale would change their "
            "number; leave one of the two out"
        )


# ---- Where on the nodes of a cluster there is room

KINDS = ("CPU", "GPU")


@dataclass(frozen=True, slots=True)
class NodeRoom:
    """A living node of the cluster; amounts by Ray's names of resources."""

    node_id: str
    address: str
    total: Mapping[str, float]
    free: Mapping[str, float]
    labels: Mapping[str, str] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """For people."""
        return f"{self.node_id[:8]} ({self.address})"

    def fits(self, bundle: Mapping[str, float]) -> bool:
        """Whether the bundle has room now."""
        return _holds(self.free, bundle)

    def could_hold(self, bundle: Mapping[str, float]) -> bool:
        """Whether the bundle had room if the node were empty."""
        return _holds(self.total, bundle)

    def without(self, bundle: Mapping[str, float]) -> NodeRoom:
        """The node once the bundle is on it."""
        return replace(self, free={kind: have - bundle.get(kind, 0) for kind, have in self.free.items()})


def _holds(have: Mapping[str, float], bundle: Mapping[str, float]) -> bool:
    return all(have.get(kind, 0) >= need for kind, need in bundle.items())


def _times(have: Mapping[str, float], bundle: Mapping[str, float]) -> float:
    """How often the bundle has room there."""
    return min((have.get(kind, 0) / need for kind, need in bundle.items() if need), default=0)


def _size(resources: Mapping[str, float]) -> tuple[float, ...]:
    return tuple(resources.get(kind, 0) for kind in reversed(KINDS))


def least_used(bundle: Mapping[str, float], nodes: Sequence[NodeRoom], used: Mapping[str, int]) -> NodeRoom | None:
    """Of the nodes with room for the bundle, one with the fewest uses, by node id; of these the one with most room.
    None when none has room."""

    def rank(node: NodeRoom) -> tuple[Any, ...]:
        return -used.get(node.node_id, 0), _times(node.free, bundle), _size(node.free)

    return max((node for node in nodes if node.fits(bundle)), key=rank, default=None)


def most_used(bundle: Mapping[str, float], nodes: Sequence[NodeRoom], used: Mapping[str, int]) -> NodeRoom | None:
    """Return the node with room for `bundle` that already holds the most such bundles, or None if no node has room.

    `used` counts bundles by node ID. It also limits the room, because Ray reports free resources with a delay.
    """
    roomy = [
        node for node in nodes if node.fits(bundle) and _times(node.total, bundle) >= used.get(node.node_id, 0) + 1
    ]
    return max(roomy, key=lambda node: (used.get(node.node_id, 0), _times(node.free, bundle)), default=None)


def whole(wide: Mapping[str, Mapping[str, float]], nodes: Sequence[NodeRoom]) -> tuple[dict[str, str], list[NodeRoom]]:
    """Nodes for bundles of several GPUs, each where it leaves least behind: the largest first.

    Returns:
        Node ids by the bundles' names, without those that find no room now, and the nodes with what is left.
    """
    found, rooms = {}, {node.node_id: node for node in nodes}
    for name, bundle in sorted(wide.items(), key=lambda one: _size(one[1]), reverse=True):
        if fitting := [node for node in rooms.values() if node.fits(bundle)]:
            node = min(fitting, key=lambda node: _size(node.free))
            found[name], rooms[node.node_id] = node.node_id, node.without(bundle)
    return found, list(rooms.values())


def together(bundle: Mapping[str, float], count: int, nodes: Sequence[NodeRoom]) -> list[str]:
    """Nodes for equal bundles, as few as hold them, one after the other; fewer than `count` where there is no room."""
    room = {node.node_id: int(_times(node.free, bundle)) for node in nodes}
    found: list[str] = []
    while (left := count - len(found)) and any(room.values()):
        enough = [node_id for node_id, times in room.items() if times >= left]
        node_id = min(enough, key=room.__getitem__) if enough else max(room, key=room.__getitem__)
        found += [node_id] * min(left, room.pop(node_id))
    return found


def never_fits(pieces: Sequence[float], nodes: Sequence[float]) -> bool:
    """Whether GPUs of so many pieces, each whole on one node, cannot lie on nodes of these sizes however they are put.

    Certain where each size divides the next larger one, as 1, 2, 4, 8 do: there the largest first, each into any gap,
    finds a way if there is one. Elsewhere only a piece larger than every node, or too many in all, is certain.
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


def shortfall(bundle: Mapping[str, float], nodes: Sequence[NodeRoom], labels: Mapping[str, str] | None = None) -> str:
    """What the bundle needs, the largest free bundle, by what it lacks most, and whether any node could hold it at all;
    a clause."""

    def amounts(resources: Mapping[str, float]) -> str:
        return ", ".join(f"{resources.get(kind, 0):g} {kind}" for kind in KINDS)

    needs = f"it needs {amounts(bundle)} on one node"
    if labels:
        needs += f" with the labels {describe_selector(labels)}"
        nodes = [node for node in nodes if matches(labels, node.labels)]
        if not nodes:
            return f"{needs}, and no live node has these labels"
    if not nodes:
        return f"{needs}, and the cluster has no living node"
    best = max(nodes, key=lambda node: (_times(node.free, bundle), _size(node.free)))
    text = f"{needs}; the largest free bundle is {amounts(best.free)}, on node {best.name} of {len(nodes)}"
    if any(node.could_hold(bundle) for node in nodes):
        return text
    largest = max((node.total for node in nodes), key=lambda total: (_times(total, bundle), _size(total)))
    return f"{text}; no node could hold it even when empty: the largest has {amounts(largest)}"


# ---- A model that answers the training prompts too: whom `voting.labels` asks.


@dataclass(frozen=True, slots=True)
class Teacher:
    """A model that answers the training prompts too."""

    model: str
    num_samplers: int
    sampling: SamplingSettings
    prompts: Mapping[str, Prompt] | None = None
    """By prompt id, as its own tokenizer reads them; None: the policy's."""
    is_average: bool = False
    """Whether it follows the policy as its moving average; otherwise its weights stay those of `model`."""

    def prompt_for(self, prompt: Prompt) -> Prompt | None:
        """What it is asked; None where its rendering of the prompt is too long for it."""
        return prompt if self.prompts is None else self.prompts.get(prompt.prompt_id)


def teacher_of(config: RunConfig, labels: Plugin | None = None) -> Teacher | None:
    """The teacher that a source of labels asks, if any; None: the configuration's `voting.labels`."""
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
    """The teacher whose samplers start with the run: of its labels, or of those that the guard may switch to."""
    return teacher_of(config, config.guard.safe_labels if "switch_vote" in config.guard.actions else None)
