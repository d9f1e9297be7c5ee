"""Describes the machine or cluster for which a run is resolved."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from quorum.configs.node_labels import matches
from quorum.configs.schema import RunConfig
from quorum.configs.sections import given_settings
from quorum.errors import ResourceError
from quorum.types import Device
from quorum.utils.terminal import counted

from ..cluster.diagnostics import has_bfloat16_units, usable_cores
from ..cluster.gpus import Gpu, cluster_gpus, visible_gpus
from ..cluster.resources import ResourcePlan, make_plan, resolve_device
from ..cluster.running_cluster import nodes_at, processors_of, total_resources
from ..planning.fit_suggestions import Hardware
from ..planning.layout import MAX_AUTO_GPUS, num_gpus
from .inputs import choose_teacher


@dataclass(frozen=True, slots=True)
class Machine:
    """The resources that a run can use, as detected or as described to `quorum plan`."""

    device: Device
    num_gpus: int = 0
    gpus: Sequence[Gpu] = ()
    """The detected GPUs. The list is empty if the NVIDIA driver does not answer."""
    nodes: Sequence[Mapping[str, float]] | None = None
    """The Ray resources of each node, or None if the run starts Ray itself."""
    cores: int = 1
    has_bfloat16: bool = True
    """Whether all CPUs have native bfloat16. It is detected only for a run on CPUs."""
    described: Hardware | None = None
    """The GPUs that the user has described. The model's weights and the data need not exist then."""

    @classmethod
    def of(cls, hardware: Hardware) -> Machine:
        return cls("cuda", hardware.gpus, described=hardware)

    def usable_gpus(self, config: RunConfig) -> int:
        """Return the number of GPUs that an automatic layout may take."""
        wanted = config.cluster.num_gpus or MAX_AUTO_GPUS
        # The checks refuse a `cluster.num_gpus` that the machine lacks.
        return wanted if config.cluster.can_grow else min(wanted, self.num_gpus)

    def plan(self, config: RunConfig, *, with_learner: bool) -> ResourcePlan:
        """Return the actors of a run. Raise ResourceError if they do not fit on this machine."""
        teacher = choose_teacher(config) if with_learner else None
        mode = config.run.mode if with_learner else "rollout_only"
        plan = make_plan(
            config,
            with_learner=mode != "rollout_only",
            with_samplers=mode != "train_only",
            cluster=total_resources(self.nodes),
            num_teachers=teacher.num_samplers if teacher else 0,
        )
        if self.nodes is not None and not config.cluster.can_grow:
            plan.check_nodes(self.nodes)
        return plan

    def check_num_gpus(self, config: RunConfig) -> None:
        """Raise ResourceError if the machine has fewer GPUs than `cluster.num_gpus`, or if the layout needs more."""
        if (wanted := config.cluster.num_gpus) is None:
            return
        given = f"--gpus (cluster.num_gpus) is {wanted}"
        where = "this machine" if self.nodes is None else "the cluster"
        if self.device == "cpu":
            reason = "cluster.device is cpu" if config.cluster.device == "cpu" else f"{where} has no usable GPU"
            raise ResourceError(f"{given}, but {reason}. To run on CPUs, remove --gpus or set cluster.num_gpus=null.")
        if wanted > self.num_gpus and not config.cluster.can_grow:
            wait = (
                "" if self.nodes is None else ", or wait for new nodes with cluster.can_grow=true cluster.device=cuda"
            )
            raise ResourceError(f"{given}, but {where} has {counted(self.num_gpus, 'GPU')}. Lower --gpus{wait}.")
        if (needed := num_gpus(config)) > wanted:
            raise ResourceError(
                f"{given}, but the run's samplers and learner ranks need {needed} GPUs. Pass --gpus {needed}, or "
                "remove the settings that need more, such as rollout.num_samplers, learner.num_ranks or "
                "rollout.max_off_policy_steps."
            )


def detect_machine(config: RunConfig) -> Machine:
    """Query this machine, or the cluster at `cluster.address`. Raise ResourceError if the run cannot use it."""
    address = config.cluster.address
    nodes = nodes_at(address)
    device, local_gpus = resolve_device(config, total_resources(nodes))
    if nodes is None:
        gpus = visible_gpus()[:local_gpus] if local_gpus else ()
        return Machine(device, local_gpus, gpus, cores=usable_cores(), has_bfloat16=has_bfloat16_units())
    if device == "cuda":
        gpus = tuple(cluster_gpus(address, nodes))
        if config.cluster.can_grow:  # Other nodes say nothing about those that the autoscaler will add for the learner.
            gpus = tuple(gpu for gpu in gpus if matches(config.cluster.learner_labels, gpu.labels or {}))
        return Machine(device, len(gpus), gpus, nodes)
    if not {"rollout.dtype", "learner.precision"} <= given_settings(config):
        with suppress(ResourceError):  # The nodes are checked again when the run starts.
            return Machine(device, nodes=nodes, has_bfloat16=all(map(has_bfloat16_units, processors_of(address))))
    return Machine(device, nodes=nodes)
