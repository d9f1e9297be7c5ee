"""Grade the runs of `quorum experiment gsm8k` again with math-verify alone, and print the gains with paired intervals.

    python -m scripts.benchmarks.gsm8k_scores runs/experiments/gsm8k/*/seed-*

The script adds each run's scores per test problem to docs/results/scores/gsm8k.parquet. Without arguments, it prints
the tables from that file and from the experiment's published curves.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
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
CURVES = Path("docs/results/gsm8k.parquet")
STEPS_PER_ROW = 8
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
    for step in (0, run.config.run.num_steps):
        model = {"arm": path.parent.name, "seed": run.config.run.seed, "step": step}
        scores = read_evaluation(run, step).values
        if not scores["average"]:
            raise SystemExit(f"{path} has no scored evaluation after {step} steps. Finish the run first.")
        passes = (groups_of(read_groups(path, step, role)) for role in (Role.EVAL, Role.GREEDY))
        for sampled, greedy in zip(*passes, strict=True):
            [line] = [line for line, one in enumerate(problems) if one["question"].strip() in sampled.prompt_text]
            values = [own[sampled.prompt_id] for own in (scores["average"], scores["greedy"], scores["majority"])]
            values += [verified_share(group, problems[line]["answer"]) for group in (sampled, greedy)]
            yield {**model, "problem": line, **dict(zip(MEASURES, values, strict=True))}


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


def accuracy_rows(rows: Sequence[Row]) -> Iterator[list[str]]:
    """Yield the accuracies of each model, the gain of each arm, and the differences between the arms.

    Runs on different machines may not share the base model's evaluation. Each gain therefore starts from the
    evaluations that the arm's runs recorded, and the base model's row is the mean over all runs.
    """
    before, after, models = defaultdict(list), defaultdict(list), defaultdict(list)
    for row in rows:
        if row["step"] == 0:
            before[row["arm"]].append(row)
            models[BASE].append(row)
        else:
            after[row["arm"]].append(row)
            models[run_name(row)].append(row)
    for name, own in sorted(models.items()):
        yield [name, *(f"{fmean(row[measure] for row in own):.1%}" for measure in MEASURES)]
    pairs = [(arm, BASE, before[arm]) for arm in after]
    pairs += [("vote", other, after[other]) for other in after if "vote" in after and other != "vote"]
    if "ground-truth" in after and "format-only" in after:
        pairs.append(("ground-truth", "format-only", after["format-only"]))
    for arm, other, baseline in pairs:
        cells = (format_difference(by_problem(after[arm], one), by_problem(baseline, one)) for one in MEASURES)
        yield [f"{arm} minus {other}", *cells]


def training_rows(curves: Sequence[Row]) -> Iterator[list[str]]:
    """Yield each run's completion length, truncation and label accuracy, averaged over blocks of steps."""
    blocks = defaultdict(list)
    for row in curves:
        if row["rollout/completion_tokens_mean"] is not None:  # A run's last row holds only its evaluation.
            blocks[run_name(row), row["step"] // STEPS_PER_ROW].append(row)
    for (name, _), steps in blocks.items():
        num_labels = sum(row["audit/num_labels"] for row in steps)
        num_correct = sum(row["audit/num_labels"] * (row["audit/label_accuracy"] or 0) for row in steps)
        yield [
            name,
            f"{steps[0]['step'] + 1} to {steps[-1]['step'] + 1}",
            f"{fmean(row['rollout/completion_tokens_mean'] for row in steps):.0f}",
            f"{fmean(row['rollout/truncated_share'] for row in steps):.1%}",
            f"{num_correct / num_labels:.0%} of {num_labels:.0f}",
        ]


def run_name(row: Row) -> str:
    return f"{row['arm']}, seed {row['seed']}"


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows))


def stored_tables() -> Iterator[str]:
    """Yield the Markdown tables of test accuracy and of training, as far as their data is stored."""
    if SCORES.is_file():
        yield format_table(["model", *MEASURES], accuracy_rows(pq.read_table(SCORES).to_pylist()))
    if CURVES.is_file():
        header = ["run", "steps", "tokens per completion", "truncated", "correct pseudo-labels"]
        yield format_table(header, training_rows(pq.read_table(CURVES).to_pylist()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", type=Path, nargs="*")
    runs = parser.parse_args().runs
    rows = pq.read_table(SCORES).to_pylist() if SCORES.is_file() else []
    rows += [row for path in runs for row in score_run(path)]
    rows = list({(row["arm"], row["seed"], row["step"], row["problem"]): row for row in rows}.values())
    if runs:
        SCORES.parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(pa.Table.from_pylist(rows), SCORES, compression="zstd")
    print("\n\n".join(stored_tables()))


if __name__ == "__main__":
    main()
