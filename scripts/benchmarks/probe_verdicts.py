"""What `quorum probe` is worth: its verdicts on settings whose long runs are known.

    python -m scripts.benchmarks.probe_verdicts ARM_DIR... [--steps 20] [--out runs/probes]

An ARM_DIR holds runs of one setting as `seed-N`, as `quorum experiment` leaves them. Each is probed once, on its
training prompts, with a seed that none of its runs had. A verdict, made without references, is right when it says go
and the runs gained `MIN_GAIN` in true accuracy in the mean, or says no go and they did not. Beside it stands what
always saying go would score.
"""

from __future__ import annotations

import argparse
import dataclasses
import math
from collections.abc import Sequence
from pathlib import Path

from quorum.orchestration.cli.common import result_line
from quorum.orchestration.experiments.figures import gains, rank_correlation, read_run
from quorum.orchestration.offline.probe import MIN_GAIN, Outlook, outlook, try_out
from quorum.orchestration.records.run_dir import read_config, read_info

SEED = 1000
"""Of the probes; no run of an experiment has it."""


def long_gain(arm: Path) -> float:
    """What the arm's runs gained in accuracy, mean over seeds."""
    runs = sorted(arm.glob("seed-*"))
    gained = gains([read_run(arm.name, 0, run) for run in runs if read_info(run).state == "done"])
    if not runs or len(gained) != len(runs):
        raise SystemExit(
            f"{arm}: want finished runs in seed-N directories, evaluated before the first and after the last step"
        )
    return math.fsum(gained) / len(gained)


def probe(arm: Path, out: Path, num_steps: int) -> Outlook:
    """The verdict without references; one that is there already is read again."""
    if not out.exists():
        like = min(arm.glob("seed-*"))
        config = read_config(like)
        try_out(
            config.model.path,
            str(config.data.train[0].path),
            num_steps=num_steps,
            num_prompts=100,
            out=out,
            preset=str(like / "config.yaml"),
            overrides=[f"run.seed={SEED}"],
            live=False,
        )
    elif read_info(out).state not in ("done", "stopped") or read_config(out).run.num_steps != num_steps:
        raise SystemExit(f"{out} holds another probe, or one that was cut off: move it away, or name another --out")
    return dataclasses.replace(outlook(out), accuracy=None)


def main(argv: Sequence[str] | None = None) -> None:
    summary = (__doc__ or "").partition("\n")[0]
    parser = argparse.ArgumentParser(prog="python -m scripts.benchmarks.probe_verdicts", description=summary)
    parser.add_argument("arms", nargs="+", type=Path, metavar="ARM_DIR", help="runs/experiments/NAME/ARM")
    parser.add_argument("--steps", type=int, default=20, help="of each probe")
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
