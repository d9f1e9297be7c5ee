"""Check the scaling curve of `quorum bench run` against simulated samplers whose rate is known.

    python -m scripts.benchmarks.simulated_curve

The script starts a Ray cluster with a head and four worker nodes on this machine. Each worker has room for one sampler,
and each sampler generates one group per second. The exit code is 1 if a measured rate is more than 5% off.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path

from quorum.bench.harness import folder
from quorum.bench.models import write_prompts
from quorum.utils.result_line import print_result_line
from tests.support.integration.cluster import let_in, ray_nodes

MODEL = Path(__file__).parents[2] / "data/demo/base"
SAMPLERS = (1, 2, 4)
PROMPTS, COMPLETIONS, SECONDS_PER_GROUP = 12, 4, 1.0
ANSWER = "7" * 15
TOKENS_PER_SECOND = COMPLETIONS * (len(ANSWER) + 1) / SECONDS_PER_GROUP
"""The expected throughput of one simulated sampler.

Each completion has one token per character of the answer, plus an end-of-text token.
"""
TOLERANCE = 0.05
TIMEOUT_SECONDS = 900.0


def main() -> None:
    """Run the benchmark on a local cluster, and print the relative error for each number of samplers as JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=2, help="measured steps per number of samplers")
    steps = parser.parse_args().steps
    # The head's one CPU holds the voting worker. It is too small for a sampler, which takes two.
    with folder() as root, ray_nodes(1, *[2] * max(SAMPLERS)) as nodes, let_in() as environment:
        write_prompts(root / "prompts.jsonl", 512, seed=0)
        command = [sys.executable, "-m", "quorum", "bench", "run", "bench", *_overrides(root, nodes.address)]
        command += ["--samplers", ",".join(map(str, SAMPLERS)), "--steps", str(steps), "--chart", "none"]
        command += ["--json", str(root / "result.json")]
        subprocess.run(command, env=environment, check=True, timeout=TIMEOUT_SECONDS)
        points = json.loads((root / "result.json").read_text())["figures"]["points"]
    errors = {
        f"error_{point['samplers']}": point["tokens_per_second"] / (point["samplers"] * TOKENS_PER_SECOND) - 1
        for point in points
    }
    largest = max(map(abs, errors.values()))
    print_result_line("simulated_curve", {"largest_error": largest, **errors}, repeats=steps)
    sys.exit(int(largest > TOLERANCE))


def _overrides(root: Path, address: str) -> list[str]:
    engine = {"answers": [ANSWER], "seconds_per_group": SECONDS_PER_GROUP, "max_running": COMPLETIONS}
    return [
        f"run.dir={root / 'run'}",
        "run.mode=rollout_only",
        f"model.path={MODEL}",
        f"data.train.0.path={root / 'prompts.jsonl'}",
        f"cluster.address={address}",
        "cluster.cpus_per_sampler=2",
        f"rollout.engine={json.dumps({'name': 'fake', 'options': engine})}",
        f"rollout.prompts_per_step={PROMPTS}",
        f"rollout.completions_per_prompt={COMPLETIONS}",
        f"rollout.max_completion_tokens={len(ANSWER) + 1}",
        f"rollout.dispatch.max_completions_per_sampler={2 * COMPLETIONS}",  # A queued group hides the call latency.
        "voting.equivalence=exact",
    ]


if __name__ == "__main__":
    main()
