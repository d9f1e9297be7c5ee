"""Compare the step time that `quorum bench run` reported with that of `quorum train` with the same settings.

    quorum bench run smollm --samplers 1,2 --json result.json
    python -m scripts.benchmarks.run_vs_training result.json

For each number of samplers, the script trains up to the last step that the benchmark measured and averages the same
steps. Evaluation is turned off, because it runs between steps. The exit code is 1 if the times differ by more than 10%.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

from quorum.bench.harness import folder
from quorum.orchestration.records.jsonl import read_rows
from quorum.utils.result_line import print_result_line

TOLERANCE = 0.1
TIMEOUT_SECONDS = 3600.0


def main() -> None:
    """Run `quorum train` with each number of samplers, and print its step time next to the benchmark's, as JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("result", type=Path, help="file written by `quorum bench run --json`")
    parser.add_argument("--samplers", type=int, nargs="+", help="numbers of samplers to compare (default: all)")
    options = parser.parse_args()
    stored = json.loads(options.result.read_text())
    points = {point["samplers"]: point for point in stored["figures"]["points"]}
    if missing := set(options.samplers or ()) - set(points):
        parser.error(
            f"{options.result} has no measurement for {sorted(missing)} samplers. Choose from {sorted(points)}"
        )
    figures, ratios = {}, []
    for count in options.samplers or points:
        measured, trained = points[count]["step_seconds"], _training_step_seconds(stored["workload"], points[count])
        ratios.append(measured / trained)
        figures[f"bench_over_training_{count}"] = ratios[-1]
        figures |= {f"bench_step_seconds_{count}": measured, f"training_step_seconds_{count}": trained}
    print_result_line("run_vs_training", figures, seed=stored["workload"]["seed"], repeats=stored["repeats"])
    sys.exit(int(any(abs(ratio - 1) > TOLERANCE for ratio in ratios)))


def _training_step_seconds(workload: Mapping[str, Any], point: Mapping[str, Any]) -> float:
    steps = range(point["first_step"], point["first_step"] + workload["steps"])
    with folder() as root:
        words = [workload["config"], *workload["overrides"], *point["overrides"], "evaluation.data=[]"]
        words += [f"run.dir={root / 'run'}", f"run.num_steps={steps.stop}"]
        subprocess.run([sys.executable, "-m", "quorum", "train", *words], check=True, timeout=TIMEOUT_SECONDS)
        rows = [row for row in read_rows(root / "run/metrics.jsonl") if "time/step_seconds" in row]
    return fmean(row["time/step_seconds"] for row in rows if row["step"] in steps)


if __name__ == "__main__":
    main()
