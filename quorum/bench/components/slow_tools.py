"""`quorum bench pipeline --tools`: measure how much slow tool calls cost in asynchronous training.

The preset `tasks/calculator` is trained twice with the real engine and learner. In the first run, the calculator
answers at once. In the second run, a random tenth of the calls take as long as a step of the first run. Both runs have
the same seed and a negligible learning rate, so they do the same work.

With the staleness bound S, a batch has S + 1 steps for its generation, its slowest call and its update. Each of the
three takes at most one step, so S = 2 hides the calls. With S = 1, the throughput can fall to two thirds.
"""

from __future__ import annotations

import json
import time
from pathlib import Path
from statistics import fmean

from quorum.data.prepare.tasks import write_tasks
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.setup.resolve import resolve

from ..harness import report_progress, training_loop
from ..results import Figures

PRESET, PROMPTS, K = "tasks/calculator", 4, 8
SLOW_SHARE, STALENESS_BOUND, CONCURRENCY = 0.1, 2, 16
WINDOW = STALENESS_BOUND + 1
"""The number of steps whose groups are in flight at once. The warm-up and each repeat have this many steps."""
_TOOL = """\
import functools, random, time
from quorum import tools

@functools.wraps(tools.calc)
def calc(*arguments, **keywords):
    is_slow = random.SystemRandom().random() < {share!r}
    with open({log!r}, "a") as log:
        log.write(str(int(is_slow)))
    time.sleep({seconds!r} * is_slow)
    return tools.calc(*arguments, **keywords)
"""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure the step time with instant and with slow calls, each as the mean of `repeats * WINDOW` steps."""
    write_tasks(root)
    instant, _ = _train(root / "instant", 0.0, repeats * WINDOW, seed)
    slow, steps = _train(root / "slow", instant, repeats * WINDOW, seed)
    calls = (root / "slow" / "calls").read_text()
    return {
        "share_of_instant_throughput": instant / slow,
        "instant_step_seconds": instant,
        "slow_step_seconds": slow,
        "staleness_bound": STALENESS_BOUND,
        "max_concurrent_calls": CONCURRENCY,
        "completions_per_step": PROMPTS * K,
        "tool_call_share": fmean(step["rollout/tool_call_share"] for step in steps),
        "num_calls": len(calls),
        "num_slow_calls": calls.count("1"),
    }


def _train(folder: Path, slow_seconds: float, num_steps: int, seed: int) -> tuple[float, list[dict[str, float]]]:
    """Train with slow calls of `slow_seconds`. Return the mean step time and the metrics of the measured steps."""
    report_progress(f"training while {SLOW_SHARE:.0%} of the calls take {slow_seconds:.1f} s")
    folder = folder.absolute()
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "calls").write_text("")
    (folder / "tool.py").write_text(_TOOL.format(share=SLOW_SHARE, log=str(folder / "calls"), seconds=slow_seconds))
    settings = {
        "run.dir": str(folder / "run"),
        "run.seed": seed,
        "run.num_steps": num_steps + 2 * WINDOW,  # The samplers must stay busy until the last measured step ends.
        "data.train.0.path": str(folder.parent / "calculator" / "train.jsonl"),
        "rollout.prompts_per_step": PROMPTS,
        "rollout.completions_per_prompt": K,
        "rollout.max_off_policy_steps": STALENESS_BOUND,
        "rollout.tools": [f"{folder / 'tool.py'}:calc"],
        "rollout.tool_calls.max_concurrent": CONCURRENCY,
        "rollout.tool_calls.timeout_seconds": slow_seconds + 30,
        "learner.importance.mode": "truncate",
        "learner.learning_rate": 1e-12,
        "cluster.colocate": False,
        "cluster.cpus_per_sampler": 1,
        "cluster.cpus_per_rank": 1,
        "evaluation.data": [],
        "report.audit": False,
    }
    config = load_run_config(PRESET, [f"{name}={json.dumps(value)}" for name, value in settings.items()])
    with training_loop(resolve(config).config) as loop:
        for _ in range(WINDOW):
            loop.step()
        began = time.monotonic()
        steps = [loop.step() for _ in range(num_steps)]
        return (time.monotonic() - began) / num_steps, steps
