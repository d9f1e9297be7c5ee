"""Measure the coverage and width of the interval of `quorum review`, on stored runs that have ground truth.

    python -m scripts.benchmarks.review_coverage RUN... [--publish]

Start the script in the directory in which the runs were trained, so that it finds their data. It stores no judgements.

A run's held-out prompts serve as the population, so the true change in accuracy is known. Each simulated review
resamples that population with replacement, and judges the selected prompts with the ground truth. The baseline judges
50 uniformly chosen prompts, and computes the same kind of interval from only those prompts.
"""

from __future__ import annotations

import argparse
import random
import shlex
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import mean

from quorum.analysis.review.items import BASE, Item
from quorum.analysis.review.judgements import Judgements, Mark
from quorum.analysis.review.judges import reference_marks
from quorum.analysis.review.result import DEFAULT_COUNT, compare, select
from quorum.experiments.report import RESULTS, update_summary
from quorum.offline.review import review
from quorum.orchestration.records.run_dir import commit
from quorum.orchestration.records.run_reader import RunReader
from quorum.stats import estimate_change
from quorum.utils.result_line import print_result_line
from quorum.utils.terminal import format_table


def resample(items: Sequence[Item], truth: Judgements, step: int, reviews: int, seed: str) -> dict[str, float]:
    """Simulate `reviews` reviews of the model at training step `step`, and return their coverage and mean width.

    `truth` must hold a judgement for every answer in `items`.
    """

    def outcome(item: Item) -> tuple[bool | None, bool | None]:
        return truth.is_correct(item, item.chosen[BASE]), truth.is_correct(item, item.chosen[step])

    true_change = mean(int(bool(after)) - int(bool(before)) for before, after in map(outcome, items))
    generator, covered, widths, uniform_widths = random.Random(seed), 0, [], []
    for _ in range(reviews):
        # A prompt that is sampled twice gets two keys, and is judged twice.
        originals = {str(place): item for place, item in enumerate(generator.choices(items, k=len(items)))}
        drawn, judgements = [replace(item, key=key) for key, item in originals.items()], Judgements()
        for item in select(drawn, DEFAULT_COUNT):
            judgements.add(Mark(item, i, truth.is_correct(originals[item.key], i)) for i in range(len(item.answers)))
        found = compare(drawn, judgements, DEFAULT_COUNT).final
        covered += found.low <= true_change <= found.high
        widths.append(found.high - found.low)
        uniform = [*originals.values()][:DEFAULT_COUNT]
        outcomes = [outcome(item) for item in uniform if item.differs(step)]
        baseline = estimate_change(len(uniform), len(outcomes), outcomes)
        uniform_widths.append(baseline.high - baseline.low)
    return {
        "prompts": len(items),
        "changed": sum(item.differs(step) for item in items),
        "true_change": true_change,
        "coverage": covered / reviews,
        "width": mean(widths),
        "width_ratio": mean(widths) / mean(uniform_widths),
    }


def measure(run: str, reviews: int, seed: int) -> dict[str, float] | None:
    """Simulate reviews of a run's final model. Return None if it answers every prompt as the base model does."""
    step = RunReader(run).steps_done
    opened, truth = review(run, steps=[step]), Judgements()
    truth.add(reference_marks(opened.items, opened.config), "references")
    items = [item for item in opened.items if truth.has_all(item)]
    return resample(items, truth, step, reviews, f"{seed}/{run}") if select(items, 1) else None


def main(arguments: Sequence[str]) -> None:
    """Print one table row per run, and the means over all runs as a RESULT line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="+", metavar="RUN", help="directory of a finished run with ground truth")
    parser.add_argument("--reviews", type=int, default=1000, help="simulated reviews per run (at least 200)")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--publish", action="store_true", help="write the figures to summary.json")
    parser.add_argument("--results", type=Path, default=RESULTS, help="folder of summary.json (default: docs/results)")
    options = parser.parse_args(arguments)
    if options.reviews < 200:
        parser.error(f"--reviews must be at least 200 for a meaningful coverage, got {options.reviews}.")
    measured = {run: measure(run, options.reviews, options.seed) for run in options.runs}
    rows = {run: row for run, row in measured.items() if row is not None}
    for run in sorted(measured.keys() - rows.keys()):
        print(f"{run} is left out, because training changed none of its held-out answers.")
    if not rows:
        sys.exit("No run has changed answers to review.")
    cells = [[run, *(f"{round(value, 3):g}" for value in row.values())] for run, row in rows.items()]
    print(format_table([["run", *next(iter(rows.values()))], *cells], of_numbers=True))
    coverages, ratios = ([row[name] for row in rows.values()] for name in ("coverage", "width_ratio"))
    figures = {
        "review_coverage": mean(coverages),
        "review_width_ratio": mean(ratios),
        "review_coverage_worst": min(coverages),
        "review_width_ratio_worst": max(ratios),
    }
    if options.publish:
        words = [*options.runs, f"--reviews={options.reviews}", f"--seed={options.seed}"]
        command = shlex.join(["python", "-m", "scripts.benchmarks.review_coverage", *words])
        origin = {"command": command, "commit": commit(), "seed": options.seed, "reviews_per_run": options.reviews}
        print(f"Wrote {update_summary(options.results, 'review', {'figures': figures, **origin, 'runs': rows})}")
    print_result_line("review_coverage", figures, seed=options.seed, repeats=options.reviews * len(rows))


if __name__ == "__main__":
    main(sys.argv[1:])
