"""`quorum bench rollout --speculate`: rollout on repeated prompts, with and without speculative decoding.

The benchmark starts two pools of two samplers on one Ray cluster. The pools run alternately, on the same prompts and
seeds. One pool decodes normally. The other uses speculative decoding, with each prompt's previous completions as
drafts.

Two models are measured. The trained demo model is the best case, because it nearly repeats its previous completions. A
model with random weights is the worst case, because its drafts are always rejected.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path

from quorum.api import train
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.orchestration.cluster.cluster import Cluster
from quorum.orchestration.cluster.fleet import reserve_places, sampler_fleet
from quorum.orchestration.cluster.resources import make_plan
from quorum.orchestration.config_loader import load_run_config
from quorum.rollout.pool import SamplerPool

from ..harness import report_progress, run_alternating
from ..models import prepare, small
from ..results import Figures, Median
from .rollout import build_step_requests, generate_groups, load_prompt_order


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure the speedup from speculative decoding in its best case and its worst case.

    The best case needs the trained demo model. The function trains that model in `root`, unless it is already there.
    """
    demo = root / "run-demo"
    if not (demo / "model").exists():
        words = [f"run.dir={demo}", f"run.seed={seed}", "evaluation.data=[]", "report.audit=false"]
        report_progress("training the demo model, so that its answers repeat (several minutes)")
        train("demo", words, live=False)
    report_progress("best case: the trained demo model, without and with speculative decoding")
    revisit = _measure(root, ["demo", f"model.path={demo / 'model'}"], seed, repeats)
    words = ["bench", *prepare(root, small(256, 4), 32, seed), "rollout.dtype=float32"]
    report_progress("worst case: a model with random weights, without and with speculative decoding")
    worst = _measure(root, [*words, "rollout.completions_per_prompt=8"], seed, repeats)
    return {"revisit_over_plain": revisit, "worst_over_plain": worst}


def _measure(root: Path, words: Sequence[str], seed: int, repeats: int) -> Median:
    """Return the speedup of generation from speculative decoding. `words` holds a preset name and its overrides."""
    common = [f"run.dir={root / 'unused'}", "run.mode=rollout_only", "rollout.num_samplers=2", f"run.seed={seed}"]
    config = load_run_config(words[0], [*words[1:], *common])
    order = load_prompt_order(config)
    cluster = Cluster.start(config, make_plan(config, with_learner=False), f"quorum-bench-{uuid.uuid4().hex[:12]}")
    pools: list[SamplerPool] = []
    sides = []

    def visits(pool: SamplerPool, drafts: bool) -> Callable[[], float]:
        """Return a function that generates completions for a fixed set of prompts and returns the seconds taken.

        Each call of that function uses a new seed. With `drafts`, the previous call's completions serve as drafts for
        speculative decoding.
        """
        seeds, past = count(seed), dict[int, object]()

        def visit() -> float:
            requests = build_step_requests(config, order, 0, next(seeds))
            if past:
                requests = [replace(one, past=(past[one.key.group_id],)) for one in requests]
            began = time.monotonic()
            groups = generate_groups(pool, requests)
            seconds = time.monotonic() - began
            if drafts:
                past.update({one.request.key.group_id: one.group_ref for one in groups})
            return seconds

        return visit

    try:
        for drafts in (False, True):
            pools.append(_start(config, cluster, drafts))
            sides.append(visits(pools[-1], drafts))
        return Median(plain / drafted for plain, drafted in run_alternating(repeats, *sides, warm_up=2))
    finally:
        for pool in pools:
            pool.stop(config.deadlines.stop_seconds)
        cluster.stop()


def _start(config: RunConfig, cluster: Cluster, drafts: bool) -> SamplerPool:
    config = changed(config, {"rollout.speculate": drafts})
    plan, own = make_plan(config, with_learner=False), replace(cluster, namespace=f"{cluster.namespace}-{drafts}")
    return SamplerPool.start(
        sampler_fleet(config, plan, own, 0, reserve_places(own, plan)),
        num_samplers=plan.num_samplers,
        section=config.rollout,
        deadlines=config.deadlines,
        namespace=own.namespace,
    )
