"""Grade the runs of `quorum experiment gsm8k` again with math-verify alone, and print the gains with paired intervals.

    python -m scripts.benchmarks.gsm8k_scores runs/experiments/gsm8k/*/seed-*

The script adds each run's scores per test problem to docs/results/scores/gsm8k.parquet. Without arguments, it prints
the tables from that file.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from math_verify import parse, verify

from quorum.analysis.evaluation import read_evaluation
from quorum.configs.experiment import BASE
from quorum.configs.schema import DataSource
from quorum.orchestration.records.group_table import groups_of, read_groups
from quorum.orchestration.records.run_reader import RunReader
from quorum.stats import paired_difference
from quorum.types import Role, RolloutGroup

SCORES = Path("docs/results/scores/gsm8k.parquet")
MEASURES = ("sampled", "greedy", "majority", "sampled, by math-verify", "greedy, by math-verify")
Row = dict[str, Any]


def load_problems(source: DataSource) -> list[Row]:
    """Read GSM8K's questions and answers from a file or the Hub, without Quorum's readers."""
    from datasets import load_dataset

    if Path(source.path).is_file():
        return list(load_dataset("json", data_files=source.path, split="train"))
    return list(load_dataset(*source.path.split(":"), split=source.split))


def verified_share(group: RolloutGroup, solution: str) -> float:
    """Return the fraction of completions that math-verify accepts. Unlike Quorum, it also grades truncated ones."""
    truth = parse(solution.rpartition("####")[2].strip())
    return fmean(verify(truth, parse(completion.text)) for completion in group.completions)


def score_run(path: Path) -> Iterator[Row]:
    """Yield one row per test problem for a run's base model, and one for its last model."""
    run = RunReader(path)
    problems = load_problems(run.config.evaluation.data[0])
    for arm, seed, step in ((BASE, 0, 0), (path.parent.name, run.config.run.seed, run.config.run.num_steps)):
        scores = read_evaluation(run, step).values
        if not scores["average"]:
            raise SystemExit(f"{path} has no scored evaluation after {step} steps. Finish the run first.")
        passes = (groups_of(read_groups(path, step, role)) for role in (Role.EVAL, Role.GREEDY))
        for sampled, greedy in zip(*passes, strict=True):
            [line] = [line for line, one in enumerate(problems) if one["question"].strip() in sampled.prompt_text]
            values = [own[sampled.prompt_id] for own in (scores["average"], scores["greedy"], scores["majority"])]
            values += [verified_share(group, problems[line]["answer"]) for group in (sampled, greedy)]
            yield {"arm": arm, "seed": seed, "problem": line, **dict(zip(MEASURES, values, strict=True))}


def by_problem(rows: Sequence[Row], measure: str) -> dict[int, float]:
    """Return each problem's score, averaged over the seeds."""
    scores = defaultdict(list)
    for row in rows:
        scores[row["problem"]].append(row[measure])
    return {problem: fmean(values) for problem, values in scores.items()}


def format_difference(scores: Mapping[int, float], baseline: Mapping[int, float]) -> str:
    """Format a difference in points, with its paired 95% interval over the problems."""
    found = paired_difference([scores[problem] for problem in baseline], [*baseline.values()], [""] * len(baseline))
    return f"{100 * found.value:+.1f} ({100 * found.low:+.1f} to {100 * found.high:+.1f})"


def table_rows(rows: Sequence[Row]) -> Iterator[list[str]]:
    """Yield the accuracies of each model, and then the differences between the arms."""
    arms, models = defaultdict(list), defaultdict(list)
    for row in rows:
        arms[row["arm"]].append(row)
        models[BASE if row["arm"] == BASE else f"{row['arm']}, seed {row['seed']}"].append(row)
    for name, own in models.items():
        yield [name, *(f"{fmean(row[measure] for row in own):.1%}" for measure in MEASURES)]
    pairs = [(arm, BASE) for arm in arms if arm != BASE]
    pairs += [("vote", other) for other in arms if "vote" in arms and other not in (BASE, "vote")]
    for arm, other in pairs:
        cells = (format_difference(by_problem(arms[arm], one), by_problem(arms[other], one)) for one in MEASURES)
        yield [f"{arm} minus {other}", *cells]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=Path, nargs="*")
    runs = parser.parse_args().runs
    rows = pq.read_table(SCORES).to_pylist() if SCORES.is_file() else []
    rows += [row for path in runs for row in score_run(path)]
    rows = list({(row["arm"], row["seed"], row["problem"]): row for row in rows}.values())
    if runs:
        SCORES.parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(pa.Table.from_pylist(rows), SCORES, compression="zstd")
    for cells in (["model", *MEASURES], ["---"] * (1 + len(MEASURES)), *table_rows(rows)):
        print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
