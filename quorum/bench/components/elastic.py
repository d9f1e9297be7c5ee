"""`quorum bench elastic`: measure the cost of adding and removing a sampler in a live run.

The benchmark scales a real run from one sampler to two and back, as `quorum scale` does. The run is asynchronous, so
that work is already waiting when the new sampler starts. The benchmark reports:

- The throughput with each number of samplers.
- The time that the new sampler takes to start, and then to generate its first token.
- The number of prompts whose completions the run skipped or recorded twice.

A second, simulated run measures how many tokens the setting `rollout.stop_decided` saves. That setting applies to extra
completions, which vote but are not trained on. It aborts them once the winner of the vote is certain.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from pathlib import Path
from statistics import mean

from quorum.orchestration.cluster.scaling import RunControl
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.jsonl import read_ledger
from quorum.rollout.handle import SamplerState
from quorum.rollout.pool import SamplerPool

from ...errors import StageError
from ..harness import report_progress, training_loop
from ..models import prepare, small
from ..results import Figures
from ..simulated import SimulatedLearner, simulated_run

SETTINGS = (
    "rollout.num_samplers=1",
    "rollout.completions_per_prompt=8",
    "rollout.max_off_policy_steps=1",
    "rollout.dispatch.max_completions_per_sampler=256",
    "learner.importance.mode=truncate",
)
POLL_SECONDS, CALL_SECONDS, SCALING_TIMEOUT_SECONDS = 0.01, 10.0, 240.0
VOTES, TRAINED, AGREEMENT = 64, 32, 0.8


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure a run's throughput while a sampler is added and removed, and return the measurements by name.

    Each throughput is averaged over `repeats` steps. Temporary files are written to `root`.
    """
    words = prepare(root, small(256, 4), 20_000, seed)
    with training_loop(load_run_config("bench", [*words, f"run.dir={root / 'run'}", *SETTINGS])) as loop:
        figures = grow_and_shrink(loop, repeats)
    ended = [row.group_id for row in read_ledger(root / "run")]
    saved = _saved_by_stopping(root, words, repeats)
    return {**figures, "groups_lost": lost_groups(ended), "vote_only_tokens_saved": saved}


def grow_and_shrink(loop: TrainingLoop, steps: int) -> Figures:
    """Scale a run from one sampler to two and back, and measure its throughput over `steps` steps each time.

    The result also has the seconds that the second sampler took to start and to generate its first token.
    """
    pool, scaling = loop.actors.pool, loop.run.scaling
    assert pool is not None and scaling is not None
    control = RunControl(loop.run_dir.path, scaling.control)
    report_progress("measuring with one sampler")
    loop.step()
    before = _rate(loop, steps)
    times: dict[str, float] = {}
    watch = threading.Thread(target=_watch, args=(pool, times), daemon=True)
    report_progress("adding a second sampler")
    ordered = time.monotonic()
    watch.start()
    control.scale(2)
    _step_until(loop, lambda: "first token" in times)
    between = _rate(loop, steps)
    report_progress("removing the second sampler")
    control.scale(1)
    _step_until(loop, lambda: len(pool.samplers) == 1)
    return {
        "ready_to_first_token_seconds": times["first token"] - times["ready"],
        "command_to_ready_seconds": times["ready"] - ordered,
        "tokens_per_second_before": before,
        "tokens_per_second_between": between,
        "tokens_per_second_after": _rate(loop, steps),
    }


def _watch(pool: SamplerPool, times: dict[str, float]) -> None:
    """Wait for a new sampler to start, and store its timestamps in `times["ready"]` and `times["first token"]`."""
    import ray

    known = {sampler.sampler_id for sampler in pool.samplers}
    end = time.monotonic() + SCALING_TIMEOUT_SECONDS
    while "first token" not in times and time.monotonic() < end:
        time.sleep(POLL_SECONDS)
        for sampler in [one for one in list(pool.samplers) if one.sampler_id not in known]:
            if sampler.state is SamplerState.READY:
                times.setdefault("ready", time.monotonic())
            if "ready" in times and ray.get(sampler.actor.probe.remote(), timeout=CALL_SECONDS).tokens_generated:
                times["first token"] = time.monotonic()


def lost_groups(ended: list[int]) -> int:
    """Count the missing and repeated numbers in `ended`, which should hold 0, 1, 2 and so on, once each.

    Each number is the ID of a group (one prompt's completions) that the run recorded as finished. For example, [0, 2,
    2] gives 2, because 1 is missing and 2 is repeated.
    """
    return max(ended) + 1 - len(set(ended)) + len(ended) - len(set(ended))


def _rate(loop: TrainingLoop, steps: int) -> float:
    """Take `steps` steps and return the completion tokens per second."""
    rows = [loop.step() for _ in range(steps)]
    tokens = sum(row["rollout/tokens_per_second"] * row["time/step_seconds"] for row in rows)
    return tokens / sum(row["time/step_seconds"] for row in rows)


def _step_until(loop: TrainingLoop, condition: Callable[[], bool]) -> None:
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > SCALING_TIMEOUT_SECONDS:
            raise StageError(
                f"Scaling the samplers took more than {SCALING_TIMEOUT_SECONDS:g} s. Retry on an idle machine."
            )
        loop.step()


def _saved_by_stopping(root: Path, model: list[str], steps: int) -> float:
    """Measure the fraction of tokens saved by aborting completions once the winner of the vote is certain.

    The setting `rollout.stop_decided` aborts only extra completions, which vote but are not trained on. The fraction is
    therefore relative to their tokens. The run is simulated, and `model` holds the overrides for its model and prompts.
    """
    words = (
        *model,
        "rollout.num_samplers=2",
        "rollout.prompts_per_step=8",
        f"rollout.completions_per_prompt={VOTES}",
        f"voting.train.num_completions={TRAINED}",
        "rollout.engine.options.answers=['\\\\boxed{1}','\\\\boxed{2}','\\\\boxed{3}']",
        f"rollout.engine.options.weights=[{AGREEMENT},{(1 - AGREEMENT) / 2},{(1 - AGREEMENT) / 2}]",
        "rollout.engine.options.max_thinking_tokens=150",
        "rollout.engine.options.seconds_per_token=0.01",
    )
    drawn = []
    for stops in ("true", "false"):
        report_progress(f"simulating a run with rollout.stop_decided={stops}")
        run = root / f"stops-{stops}"
        with simulated_run(SimulatedLearner(0.1), *words, f"run.dir={run}", f"rollout.stop_decided={stops}") as loop:
            for _ in range(steps):
                loop.step()
            loop.log.flush()
        rows = read_groups(run).select(["completions", "train_mask"]).to_pylist()
        drawn.append(mean(_vote_only_tokens(row["completions"], row["train_mask"]) for row in rows))
    return 1 - drawn[0] / drawn[1]


def _vote_only_tokens(completions: list[dict[str, list[int]]], trained: list[bool]) -> int:
    return sum(len(one["token_ids"]) for one, is_trained in zip(completions, trained, strict=True) if not is_trained)
