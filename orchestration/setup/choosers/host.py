"""Chooses the settings that keep the CPUs of a large run from delaying its GPUs."""

from __future__ import annotations

from quorum.configs.sections import changed
from quorum.errors import ResourceError

from ...cluster.running_cluster import total_resources
from ...planning.estimate import Planner
from ...planning.layout import MAX_AUTO_GPUS, num_gpus
from .draft import Draft

VOTING_WORKERS = "voting.service.num_replicas"
COMPLETIONS_PER_VOTING_WORKER, MAX_VOTING_WORKERS = 256, 16
"""A run gets one voting worker for this many completions of a step, up to the maximum."""
CORES_PER_VOTING_WORKER = 2
"""A voting worker needs one core for itself, and one for the process that compares answers."""
MAX_KL_SAMPLE_TOKENS = 262_144
BUCKET = "sync.bucket_mib"
LARGER_BUCKETS_MIB = (1024, 512)
MIN_BUCKET_GAIN = 0.01
"""Larger buckets take GPU memory, so they must save this fraction of the planned step."""


def choose_voting_workers(draft: Draft) -> None:
    """Start more voting workers for a large batch, as far as the run leaves CPUs free."""
    config = draft.config
    num_completions = config.rollout.prompts_per_step * config.rollout.completions_per_prompt
    wanted = min(num_completions // COMPLETIONS_PER_VOTING_WORKER, MAX_VOTING_WORKERS)
    if draft.machine.device != "cuda" or not draft.are_unset(VOTING_WORKERS, "voting.service.max_replicas"):
        return
    voting = config.voting
    has_own_code = voting.rewards or voting.verifier or voting.similarity_function
    if has_own_code or voting.rule.options.get("similarity") == "embedding":  # Each worker might load a model.
        return
    count = next((count for count in range(wanted, 1, -1) if _has_room(draft, count)), 1)
    draft.propose({VOTING_WORKERS: count}, f"one worker cannot vote on {num_completions:,} completions in time")


def choose_sync_buckets(draft: Draft) -> None:
    """Send the weights in larger buckets if the calls to many colocated samplers would delay the step."""
    config, limit = draft.config, draft.limit
    is_large = draft.with_learner and num_gpus(config) > MAX_AUTO_GPUS
    if not is_large or limit is None or limit.hardware is None or limit.hardware.device is None:
        return
    planner = Planner(limit.shape, limit.hardware)
    usual_seconds = planner.step(config).seconds
    for size in LARGER_BUCKETS_MIB:
        larger = changed(config, {BUCKET: size})
        if limit.fits(larger) and planner.step(larger).seconds < (1 - MIN_BUCKET_GAIN) * usual_seconds:
            draft.propose({BUCKET: size}, f"each bucket needs a call to all {config.rollout.num_started} samplers")
            return


def choose_kl_sample_limit(draft: Draft) -> None:
    """Limit the sample for an update's KL divergence, because every rank evaluates all of it on its CPU."""
    if draft.with_learner and draft.machine.device == "cuda" and num_gpus(draft.config) > MAX_AUTO_GPUS:
        reason = "a larger sample would delay every rank"
        draft.propose({"learner.max_kl_sample_tokens": MAX_KL_SAMPLE_TOKENS}, reason)


def _has_room(draft: Draft, num_workers: int) -> bool:
    """Return whether the machine has cores for that many voting workers. A described machine has enough."""
    machine = draft.machine
    if machine.described:
        return True
    config = changed(draft.config, {VOTING_WORKERS: CORES_PER_VOTING_WORKER * num_workers})
    try:
        plan = machine.plan(config, with_learner=draft.with_learner)
        if machine.nodes is not None:
            plan.check_nodes(machine.nodes)  # On an autoscaling cluster, only the nodes that exist count.
    except ResourceError:
        return False
    cluster = total_resources(machine.nodes)
    return plan.total_cpus <= (machine.cores if cluster is None else cluster.get("CPU", 0))
