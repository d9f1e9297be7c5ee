"""Write four small tasks with known answers: `python -m quorum.data.prepare.tasks [runs/tasks]`.

The tasks are JSON extraction (`records/`), classification (`sentiment/`), text-to-SQL (`queries/`) and multiplication
with a tool (`calculator/`). Each directory has a `train.jsonl` without answers and a `test.jsonl` with answers. No test
prompt occurs in training. The prompts are filled-in templates, so their answers are correct by construction.
"""

from __future__ import annotations

import json
import random
import re
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from quorum.utils.outputs import require_empty

Example = tuple[str, str]
"""A prompt and its correct answer."""

NUM_TRAIN, NUM_TEST = 256, 200
NAMES = (
    *("Alice", "Ben", "Clara", "David", "Emma", "Felix", "Grace", "Henry"),
    *("Ivan", "Julia", "Karl", "Lena", "Marco", "Nora", "Oscar", "Paula"),
)
CITIES = ("Berlin", "Dublin", "Lisbon", "Madrid", "Nairobi", "Osaka")
JOBS = ("cook", "dentist", "farmer", "painter", "reporter", "tailor")
TEAMS = ("finance", "marketing", "research", "security")

# ---- JSON extraction. Every sentence also mentions a second person or a second city.

SENTENCES = (
    "{name}, {age}, moved away from {other_city} in May and is now a {job} in {city}.",
    "{other_name}'s friend {name} is a {job} from {city} who recently turned {age}.",
    "After a week in {other_city}, the {age}-year-old {job} {name} returned home to {city}.",
)


def record_example(rng: random.Random) -> Example:
    """Create a prompt that asks for a person's name, age and city as a JSON object."""
    (name, other_name), (city, other_city) = rng.sample(NAMES, 2), rng.sample(CITIES, 2)
    person = {"name": name, "age": rng.randint(21, 69), "city": city}
    text = rng.choice(SENTENCES).format(**person, other_name=other_name, other_city=other_city, job=rng.choice(JOBS))
    prompt = f'Text: {text}\n\nWrite the person as one line of JSON with the keys "name", "age", "city".'
    return prompt, json.dumps(person)


def is_grounded(prompts: list[str], completions: list[str], answer: list[str]) -> list[float]:
    """Score each extracted record with 1 if all of its values occur as words in the prompt, and with 0 otherwise.

    As a verifier, the function receives each completion's extracted record in `answer`. It needs no ground truth. It
    rejects invented values, but accepts the name of the wrong person.
    """
    return [
        float(all(re.search(rf"\b{re.escape(str(value))}\b", prompt) for value in json.loads(record).values()))
        for prompt, record in zip(prompts, answer, strict=True)
    ]


# ---- Classification of product reviews. Half of the reviews first mention a point against their own verdict.

PRODUCTS = ("lamp", "kettle", "printer", "watch", "heater", "camera", "blender", "speaker", "drill", "radio")
DETAILS = {
    "positive": ("looks nice", "was cheap", "arrived early", "is easy to clean"),
    "negative": ("looks dull", "was expensive", "arrived late", "is hard to clean"),
}
VERDICTS = {
    "positive": (
        "I love it",
        "I would buy it again",
        "it has never let me down",
        "it is worth every cent",
        "I use it daily",
    ),
    "negative": (
        "I hate it",
        "I sent it back",
        "it broke within a week",
        "I want my money back",
        "it never worked well",
    ),
}


def sentiment_example(rng: random.Random) -> Example:
    """Create a prompt that asks whether a product review is positive or negative."""
    sentiment, detail_sentiment = rng.choice(list(VERDICTS)), rng.choice(list(DETAILS))
    link = "and" if sentiment == detail_sentiment else "but"
    product, detail = rng.choice(PRODUCTS), rng.choice(DETAILS[detail_sentiment])
    review = f"The {product} {detail}, {link} {rng.choice(VERDICTS[sentiment])}."
    return f"Review: {review}\n\nIs this review positive or negative? Answer with one word.", sentiment


# ---- Text-to-SQL on one table.

TABLE = "CREATE TABLE staff (name TEXT, team TEXT, city TEXT, age INTEGER, salary INTEGER);"
QUANTITIES = {
    "What is the number of staff": "COUNT(*)",
    "What are the names of staff": "name",
    "What is the average age of staff": "AVG(age)",
    "What is the highest salary of staff": "MAX(salary)",
    "What is the total salary of staff": "SUM(salary)",
}


def query_example(rng: random.Random) -> Example:
    """Create a prompt that asks for a query with one or two conditions."""
    city, team, age, salary = rng.choice(CITIES), rng.choice(TEAMS), rng.randint(30, 55), rng.randint(50, 90) * 1000
    groups = [(f"in {city}", f"city = '{city}'"), (f"in the '{team}' team", f"team = '{team}'")]
    limits = [
        (f"who are older than {age}", f"age > {age}"),
        (f"who are younger than {age}", f"age < {age}"),
        (f"who earn more than {salary}", f"salary > {salary}"),
    ]
    group, limit = rng.choice(groups), rng.choice(limits)
    phrases, conditions = zip(*rng.choice([[group], [limit], [group, limit]]), strict=True)
    question = rng.choice(list(QUANTITIES))
    prompt = f"{TABLE}\n\nWrite one SQL query and nothing else. {question} {' '.join(phrases)}?"
    return prompt, f"SELECT {QUANTITIES[question]} FROM staff WHERE {' AND '.join(conditions)}"


def write_database(path: Path, seed: int) -> None:
    """Write an SQLite database with 400 random staff members, replacing any file at `path`."""
    rng = random.Random(seed)
    rows = [
        (
            f"{rng.choice(NAMES)} {i}",
            rng.choice(TEAMS),
            rng.choice(CITIES),
            rng.randint(20, 65),
            rng.randint(30, 120) * 1000 + i,
        )
        for i in range(400)
    ]
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(TABLE)
        database.executemany("INSERT INTO staff VALUES (?, ?, ?, ?, ?)", rows)


# ---- Multiplication. Only half of the worked examples call the calculator, which leaves the model room to learn.

WORKED_PRODUCTS = """\
Q: 312*457
A: <calc>312*457</calc><result>142584</result> 142584
Q: 846*129
A: 109134
Q: 573*268
A: <calc>573*268</calc><result>153564</result> 153564
Q: 924*631
A: 583044
"""


def product_example(rng: random.Random) -> Example:
    """Create a prompt that asks for the product of two three-digit numbers."""
    a, b = rng.randint(101, 999), rng.randint(101, 999)
    return f"{WORKED_PRODUCTS}Q: {a}*{b}\nA:", str(a * b)


def write_tasks(directory: Path) -> None:
    """Write all tasks into subdirectories of `directory`. The output is deterministic."""
    for name, create in (("records", record_example), ("sentiment", sentiment_example), ("queries", query_example)):
        _write_task(directory / name, create)
    _write_task(directory / "calculator", product_example)
    for seed in (1, 2):
        write_database(directory / "queries" / f"staff-{seed}.db", seed)


def _write_task(directory: Path, create: Callable[[random.Random], Example]) -> None:
    rng, answers = random.Random(0), dict[str, str]()
    while len(answers) < NUM_TEST + NUM_TRAIN:
        answers.setdefault(*create(rng))
    prompts = list(answers)
    rng.shuffle(prompts)  # Likely prompts are created first, and would otherwise all land in the test set.
    test = [{"prompt": prompt, "answer": answers[prompt]} for prompt in prompts[:NUM_TEST]]
    train = [{"prompt": prompt} for prompt in prompts[NUM_TEST:]]
    directory.mkdir(parents=True, exist_ok=True)
    for name, rows in (("test", test), ("train", train)):
        (directory / f"{name}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows), "utf-8")


if __name__ == "__main__":
    folder = Path(*sys.argv[1:] or ["runs/tasks"])
    require_empty(folder)
    write_tasks(folder)
