"""Check how well `quorum probe` predicts the outcome of training, using configurations with known results.

    python -m scripts.benchmarks.probe_verdicts ARM_DIR... [--steps 20] [--out runs/probes]

`quorum probe` calls a short trial promising ("go") or inconclusive ("no go"). Each ARM_DIR holds the
full `seed-N` runs that `quorum experiment` wrote for one configuration. The script probes each configuration once, on
its training prompts, with a new seed and without ground truth.

"Go" is the correct verdict if the full runs gained at least `MIN_GAIN` in accuracy on average, and "no go" is correct
otherwise. For comparison, the script also scores a predictor that always says "go".
"""

from __future__ import annotations

import argparse
import dataclasses
import math
from collections.abc import Sequence
from pathlib import Path

from quorum.experiments.figures import gains, rank_correlation, read_run
from quorum.experiments.probe import MIN_GAIN, TrialResult, outlook, run_trial
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from quorum.utils.result_line import result_line

SEED = 1000
"""The seed of the short trial runs. No experiment uses it, so a trial never repeats the start of a full run."""


def long_gain(arm: Path) -> float:
    """Return the mean accuracy gain of the full runs in the folder `arm`, which holds one run per seed."""
    runs = sorted(arm.glob("seed-*"))
    gained = gains([read_run(arm.name, 0, run) for run in runs if read_info(run).state == "done"])
    if not runs or len(gained) != len(runs):
        raise SystemExit(
            f"{arm} must hold finished runs in seed-N directories, each evaluated before and after training."
        )
    return math.fsum(gained) / len(gained)


def probe(arm: Path, out: Path, num_steps: int) -> TrialResult:
    """Predict with a short trial run (`quorum probe`) whether training with a configuration will help.

    The configuration is that of the runs in the folder `arm`. The trial does not use ground-truth answers. If `out`
    already holds a finished trial, its result is reused.
    """
    if not out.exists():
        like = min(arm.glob("seed-*"))
        config = stored_config(like)
        run_trial(
            config.model.path,
            str(config.data.train[0].path),
            num_steps=num_steps,
            num_prompts=100,
            out=out,
            preset=str(like / "config.yaml"),
            overrides=[f"run.seed={SEED}"],
            live=False,
        )
    elif read_info(out).state not in ("done", "stopped") or stored_config(out).run.num_steps != num_steps:
        raise SystemExit(f"{out} holds a different or unfinished probe. Move it, or choose another --out.")
    return dataclasses.replace(outlook(out), accuracy=None, greedy=None)


def main(argv: Sequence[str] | None = None) -> None:
    summary = (__doc__ or "").partition("\n")[0]
    parser = argparse.ArgumentParser(prog="python -m scripts.benchmarks.probe_verdicts", description=summary)
    parser.add_argument("arms", nargs="+", type=Path, metavar="ARM_DIR", help="runs/experiments/NAME/ARM")
    parser.add_argument("--steps", type=int, default=20, help="training steps of each probe")
    parser.add_argument("--out", type=Path, default=Path("runs/probes"), help="directory of the probes")
    args = parser.parse_args(argv)
    truths, estimates, rights = [long_gain(arm) for arm in args.arms], [], []
    for arm, truth in zip(args.arms, truths, strict=True):
        name = f"{arm.parent.name}-{arm.name}"
        found = probe(arm, args.out / name, args.steps)
        is_go = not found.objections
        estimates.append(found.gain)
        rights.append(is_go == (truth >= MIN_GAIN))
        alarm = "" if found.collapse_step is None else f", alarm after {found.collapse_step} steps"
        said = f"{'go' if is_go else 'no go'}, {100 * found.gain:+.1f} points{alarm}"
        print(f"{name}: {said}; the runs gained {100 * truth:+.1f}", flush=True)
    figures = {
        "right_share": sum(rights) / len(rights),
        "always_go_share": sum(truth >= MIN_GAIN for truth in truths) / len(truths),
        "rank_correlation": rank_correlation(estimates, truths),
    }
    print(result_line("probe_verdicts", figures, seed=SEED, repeats=len(rights)))


if __name__ == "__main__":
    main()
