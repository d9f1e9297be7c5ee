"""`quorum bench vote`: measure the throughput of voting, normally and when math-verify hangs on some answers.

The workload is 512 prompts with 32 completions each, of about 300 characters. The "cold" pass starts with empty caches,
and the "warm" pass votes on the same completions again. The baseline is a sequential loop that checks every completion
against the majority answer with math-verify. A short run of the demo measures the fraction of a step that is spent
waiting for votes.

The benchmark also votes on JSON records, SQL queries and free text, using 128 prompts and empty caches. The queries run
on a table of 1,000 rows. Records are voted on with the rules `majority` and `fields`, and free text with `consensus`.
"""

from __future__ import annotations

import asyncio
import json
import random
import sqlite3
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median

from quorum.configs.schema import Plugin, VotingSection
from quorum.orchestration.records.jsonl import read_rows
from quorum.voting.answers import mathematics
from quorum.voting.equivalence import EQUIVALENCES, MathVerify, MathVerifyOptions
from quorum.voting.phases import Phases

from ...api import train
from ...errors import VotingError
from ...registry import Entry
from ...types import RolloutGroup
from ...utils.coroutines import map_concurrently
from ..harness import report_progress, run_alternating
from ..models import make_group
from ..results import Figures, Median

PROMPTS, K = 512, 32
LOOP_GROUPS = 24
"""The number of prompts on which the baseline, a plain loop over math-verify, is timed.

The baseline's answers per second do not depend on this number.
"""
OPEN_GROUPS = 64
STRUCTURED_PROMPTS, TABLE_ROWS = 128, 1000
HANGING_SHARE = 0.01
HANGING_ANSWER = r"\operatorname{forever}(0)"
"""A special answer that makes the benchmark's modified math-verify hang, to simulate a stuck comparison."""
DEMO_STEPS = 12
SENTENCE = "Since the first factor cannot vanish, we divide by it. "


class HangingMathVerify(MathVerify):
    """The math-verify equivalence check, modified to hang on `HANGING_ANSWER`."""

    preload = (*MathVerify.preload, "quorum.bench.components.vote")
    check = "quorum.bench.components.vote:check"


def check(answer: str, strict: bool, float_rounding: int, numeric_precision: int) -> bool:
    """Run the usual math-verify check of an answer, but never return if it contains `HANGING_ANSWER`."""
    while HANGING_ANSWER in answer:
        pass
    return mathematics.check(answer, strict, float_rounding, numeric_precision)


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure how many answers per second the vote processes, and return the measurements by name."""
    texts = make_texts(seed)
    groups = [make_group(number, drawn) for number, drawn in enumerate(texts)]
    report_progress("voting with math-verify, and running a plain loop over it")
    rates = run_alternating(repeats, partial(_rates, groups), partial(_loop_rate, texts[:LOOP_GROUPS]), warm_up=0)
    report_progress("voting while some answers hang")
    hanging = run_alternating(repeats, partial(_rate_share_with_hangs, texts, seed), warm_up=0)
    return {
        "math_verify_over_loop": Median(cold / loop for (cold, _), loop in rates),
        "math_verify_per_second_cold": Median(cold for (cold, _), _ in rates),
        "math_verify_per_second_warm": Median(warm for (_, warm), _ in rates),
        "loop_per_second": Median(loop for _, loop in rates),
        "hanging_share_of_rate": Median(share for (share,) in hanging),
        **structured_rates(root, repeats, seed),
        "share_of_step": _share_of_step(root / "run", seed),
    }


def structured_rates(root: Path, repeats: int, seed: int) -> Figures:
    """Measure the answers voted on per second for JSON records, SQL queries and the rules `fields` and `consensus`.

    The SQLite database for the queries is created in `root`.
    """
    report_progress("voting on JSON records, SQL queries and free text")
    generator, database = random.Random(seed), root / "staff.db"
    root.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("CREATE TABLE staff (name TEXT, salary INTEGER)")
        connection.executemany("INSERT INTO staff VALUES (?, ?)", [(f"n{i}", 2 * i) for i in range(TABLE_ROWS)])
    records, queries, sentences = [], [], []
    for prompt in range(STRUCTURED_PROMPTS):
        numbers = [10 * prompt + rank for rank in generator.choices(range(9), [1 / n for n in range(1, 10)], k=K)]
        fields = [{"name": "Ann", "salary": number, "skills": ["sql", "go"]} for number in numbers]
        records.append([f"```json\n{json.dumps(one, indent=generator.choice([None, 2]))}\n```" for one in fields])
        forms = ("SELECT count(*) FROM staff WHERE salary > {}", "select count(name) from staff where {} < salary;")
        queries.append([f"```sql\n{generator.choice(forms).format(number)}\n```" for number in numbers])
        sentences.append([f"{SENTENCE}Case {case} leaves {number}." for case, number in enumerate(numbers)])
    by_result = Plugin(name="sql", options={"databases": [str(database)]})
    exact = Plugin(name="exact")
    sides = {
        "json_per_second": partial(_cold_rate, records, "json", exact),
        "sql_per_second": partial(_cold_rate, queries, "sql", by_result),
        "fields_per_second": partial(_cold_rate, records, "json", exact, "fields"),
        "consensus_per_second": partial(_cold_rate, sentences, "text", exact, "consensus"),
    }
    rates = run_alternating(repeats, *sides.values(), warm_up=0)
    return {name: Median(repeat[place] for repeat in rates) for place, name in enumerate(sides)}


def _cold_rate(texts: Sequence[Sequence[str]], extractor: str, equivalence: Plugin, rule: str = "majority") -> float:
    """Return the answers voted on per second, with empty caches and one worker process.

    `texts` holds each prompt's completions. Raises VotingError if a completion has no readable answer.
    """
    groups = [make_group(number, drawn) for number, drawn in enumerate(texts)]
    phases = Phases(
        VotingSection(
            extractor=Plugin(name=extractor),
            equivalence=equivalence,
            rule=Plugin(name=rule),
            service={"num_workers": 1},
        )
    )
    try:
        phases.pool.start()
        began = time.perf_counter()
        tallies = asyncio.run(map_concurrently(groups, phases.tally, OPEN_GROUPS))
        seconds = time.perf_counter() - began
    finally:
        phases.stop()
    if missing := sum(tally.answers.count(None) for tally in tallies):
        raise VotingError(
            f"The measured voting speed is invalid, because {missing} completions gave no usable answer with the "
            f"answer extractor {extractor!r}. Run the benchmark again."
        )
    return len(groups) * K / seconds


def make_texts(seed: int) -> list[list[str]]:
    """Generate synthetic completions to vote on, as one list of texts per prompt.

    For each prompt, one answer has a probability between 20% and 95%. Eight other answers share the remaining
    probability in the proportions 1, 1/2, ..., 1/8. Each answer is written in one of several equivalent ways.
    """
    generator = random.Random(seed)
    texts = []
    for _ in range(PROMPTS):
        answers, likely = [_equivalent_spellings(generator) for _ in range(9)], generator.uniform(0.2, 0.95)
        weights = [likely, *((1 - likely) / rank / 2.718 for rank in range(1, 9))]
        texts.append([_text(generator.choice(one)) for one in generator.choices(answers, weights, k=K)])
    return texts


def _equivalent_spellings(generator: random.Random) -> Sequence[str]:
    """Return equivalent spellings of one random competition-style answer. About half of the answers are integers."""
    a, b = generator.randint(1, 60), generator.choice([2, 3, 4, 5, 7, 8, 9, 11])
    kinds = (
        (rf"\frac{{{a}}}{{{b}}}", rf"\dfrac{{{a}}}{{{b}}}", f"{a}/{b}"),
        (rf"{a}\sqrt{{{b}}}", rf"\sqrt{{{b}}} \cdot {a}"),
        (f"x^2 + {a}x + {b}", f"{b} + {a}x + x^2"),
        (f"[{a}, {a + b})", rf"\left[{a}, {a + b}\right)"),
        (f"({a}, {b})", f"({a},{b})"),
    )
    return generator.choice(kinds) if generator.random() < 0.45 else (str(a * 37), f"{a * 37}.0", f"{a * 37}.")


def _text(answer: str) -> str:
    return 5 * SENTENCE + rf"The answer is \boxed{{{answer}}}."


def _phases(equivalence: str, workers: int) -> Phases:
    phases = Phases(VotingSection(equivalence=Plugin(name=equivalence), service={"num_workers": workers}))
    phases.start()
    return phases


def _rates(groups: Sequence[RolloutGroup]) -> tuple[float, float]:
    """Return the answers per second with cold and with warm caches, using one worker process."""
    phases = _phases("math_verify", 1)
    try:
        times = [time.perf_counter()]
        for _ in range(2):
            asyncio.run(map_concurrently(groups, phases.tally, OPEN_GROUPS))
            times.append(time.perf_counter())
    finally:
        phases.stop()
    return PROMPTS * K / (times[1] - times[0]), PROMPTS * K / (times[2] - times[1])


def _loop_rate(texts: Sequence[Sequence[str]]) -> float:
    """Return the answers per second of the baseline, which checks each completion against the majority answer."""
    from math_verify import parse, verify

    began = time.perf_counter()
    for drawn in texts:
        [(label, _)] = Counter(text.rpartition("The answer is ")[2] for text in drawn).most_common(1)
        gold = parse(label, parsing_timeout=None)
        for text in drawn:
            verify(gold, parse(text, parsing_timeout=None), timeout_seconds=None)
    return sum(map(len, texts)) / (time.perf_counter() - began)


def _rate_share_with_hangs(texts: Sequence[Sequence[str]], seed: int) -> float:
    """Measure how much a few answers that hang math-verify slow down the votes on all other prompts.

    The result is the throughput on those other prompts, divided by their throughput when nothing hangs. A result of 1
    means no slowdown.
    """
    generator = random.Random(seed)
    chosen = set(generator.sample(range(PROMPTS * K), round(HANGING_SHARE * PROMPTS * K)))
    changed = [
        [_text(f"{HANGING_ANSWER} + {at}") if (at := K * p + i) in chosen else one for i, one in enumerate(drawn)]
        for p, drawn in enumerate(texts)
    ]
    calm = set(range(PROMPTS)) - {at // K for at in chosen}
    EQUIVALENCES["bench_hanging"] = Entry(HangingMathVerify, MathVerifyOptions)
    try:
        return _time_tallies(texts, calm) / _time_tallies(changed, calm)
    finally:
        del EQUIVALENCES["bench_hanging"]


def _time_tallies(texts: Sequence[Sequence[str]], wanted: set[int]) -> float:
    """Count the votes of all prompts concurrently, and return the seconds until those in `wanted` are done.

    `texts` holds each prompt's completions, and `wanted` holds indices into `texts`. Two worker processes are used.
    """
    groups = [make_group(number, drawn) for number, drawn in enumerate(texts)]
    phases = _phases("bench_hanging", 2)

    async def tally() -> float:
        began = time.perf_counter()
        tasks = [asyncio.ensure_future(phases.tally(group)) for group in groups]
        await asyncio.gather(*(tasks[number] for number in wanted))
        seconds = time.perf_counter() - began
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        return seconds

    try:
        return asyncio.run(tally())
    finally:
        phases.stop()


def _share_of_step(run: Path, seed: int) -> float:
    """Run the demo, and return the median fraction of a step's time that is spent waiting for votes.

    The first step is not counted.
    """
    words = [f"run.dir={run}", f"run.seed={seed}", f"run.num_steps={DEMO_STEPS}", "evaluation.data=[]"]
    report_progress(f"training the demo for {DEMO_STEPS} steps to measure the time spent waiting for votes")
    train("demo", words, live=False)
    rows = [row for row in read_rows(run / "metrics.jsonl") if "time/vote_seconds" in row]
    return median(row["time/vote_seconds"] / row["time/step_seconds"] for row in rows[1:])
