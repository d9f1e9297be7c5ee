"""Catalog of the data sets used by the SRT (arXiv 2505.21444) and TTRL (arXiv 2504.16084) papers.

Each entry says where to get a data set and how to filter it; this module reads no data itself. If a paper does not say
where its data came from, the entry has a note that explains which source was chosen.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any, Literal

from quorum.errors import DataError, nearest

SUFFIX = " Let's think step by step and output the final answer within \\boxed{}."
"""The text that arXiv 2505.21444 appends to every question. Presets append it through `data.prompt_suffix`."""
TRAIN_SEED, EVAL_SEED = 0, 1_000_000_000
"""First seeds of the generated training and evaluation sets.

Prompt i of a set is generated with the set's first seed plus i. The two values are far apart so that the sets never
share a seed.
"""
TRAIN_SIZE, EVAL_SIZE = 10_000, 500
"""Default numbers of generated training and evaluation prompts.

The SRT paper uses 10,000 to 100,000 training prompts and fewer than 1,000 evaluation prompts.
"""


@dataclass(frozen=True, slots=True)
class Origin:
    """A Hugging Face Hub repository that provides a data set, with the columns and row filters to use."""

    hub: str
    prompt: str = "prompt"
    answer: str = "answer"
    split: str = "train"
    configuration: str | None = None
    where: Mapping[str, str] = field(default_factory=dict)
    """Row filter that maps a column to its required value."""
    between: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    """Row filter that maps a column to an inclusive (minimum, maximum) range."""
    choices: tuple[str, ...] = ()
    """For a multiple-choice data set, the columns that hold the wrong choices.

    If set, each prompt lists all choices in shuffled order, and its answer is the letter of the correct one.
    """
    note: str = ""

    def __str__(self) -> str:
        """Format the origin as REPOSITORY:CONFIGURATION[SPLIT]."""
        return f"{self.hub}{f':{self.configuration}' if self.configuration else ''}[{self.split}]"


@dataclass(frozen=True, slots=True, kw_only=True)
class Generated:
    """Parameters for generating a data set from a reasoning-gym task at one difficulty level."""

    task: str
    options: Mapping[str, Any]
    size: int
    seed: int
    avoid: Generated | None = None
    """Another generated set, such as the evaluation set, whose questions must not appear in this one.

    The two sets must use separate ranges of seeds.
    """


Role = Literal["train", "test"]


@dataclass(frozen=True, slots=True)
class Recipe:
    """A catalog entry, which describes how to download or generate one named data set."""

    name: str
    role: Role
    what: str
    """One-line description of the data set."""
    origins: tuple[Origin, ...] = ()
    """Hub repositories that provide the data set, in the order they are tried."""
    generated: Generated | None = None
    rows: int | None = None
    """The data set's size according to the paper that used it. `quorum data prepare` notes any difference."""
    is_own: bool = False
    """Whether this is user-supplied data outside the catalog, for which answers are optional."""


def _set(name: str, what: str, *origins: Origin, rows: int | None = None, role: Role = "train") -> Recipe:
    return Recipe(name, role, what, origins, rows=rows)


def _test(name: str, what: str, *others: Origin, rows: int | None = None) -> Recipe:
    """Return the catalog entry for a test set, such as MATH-500. `what` is its one-line description.

    The set is downloaded from the Hub repository of the SRT paper, whose only split is named "train". If that fails,
    the repositories in `others` are tried.
    """
    compiled = Origin("ftajwar/srt_test_dataset", "Problem", "Answer", where={"data_source": name})
    return _set(name, what, compiled, *others, rows=rows, role="test")


_EASY = "easiest third of the deduplicated DAPO set, by {} over 32 completions of Qwen2.5-Math-7B at temperature 1"
_EASY_SETS = "ftajwar/dapo_easy_one_third_sorted_by_"
_MATH = "nlile/hendrycks-MATH-benchmark"
_HUB = (
    _set("dapo", "DAPO-Math-17k without duplicates", Origin("ftajwar/deduplicated_dapo_dataset"), rows=17_398),
    _set("dapo_easy_pass_rate", _EASY.format("pass rate"), Origin(f"{_EASY_SETS}pass_rate")),
    _set(
        "dapo_easy_frequency",
        _EASY.format("frequency of the majority answer"),
        Origin(f"{_EASY_SETS}frequency_of_majority_answer"),
    ),
    _set(
        "math12k",
        "MATH, the 12,000 training problems of the 12,000/500 split",
        Origin(_MATH, "problem", note="the paper names no repository; this one has the split that it describes"),
        rows=12_000,
    ),
    _set(
        "aime_1983_2023",
        "AIME problems of the years 1983 to 2023",
        Origin(
            "di-zhang-fdu/AIME_1983_2024",
            "Question",
            "Answer",
            between={"Year": (1983, 2023)},
            note="the paper takes Kaggle's hemishveeraboina/aime-problem-set-1983-2024: pass its CSV with --from",
        ),
        rows=919,
    ),
    _set(
        "big_math_filtered",
        "Big-Math-RL-Verified with a pass rate of Llama-3.1-8B between 0.3 and 0.7",
        Origin(
            "self-label-zanette-lab/big_math_filtered_pass_rate_between_0.3_and_0.7",
            note="named in the authors' public code; may be private",
        ),
        Origin(
            "SynthLabsAI/Big-Math-RL-Verified",
            "problem",
            between={"llama8b_solve_rate": (0.3, 0.7)},
            note="the original data, filtered by its pass rate column; gated, so accept its terms on the Hub",
        ),
    ),
    _test("aime24", "AIME 2024", Origin("Maxwell-Jia/AIME_2024", "Problem", "Answer"), rows=30),
    _test("aime25", "AIME 2025", Origin("yentinglin/aime_2025", "problem"), rows=30),
    _test("amc23", "AMC 2023", Origin("zwhe99/amc23", "question", split="test")),
    _set(
        "amc_aimo",
        "AMC 12 of 2022 and 2023, TTRL's AMC",
        Origin(
            "AI-MO/aimo-validation-amc",
            "problem",
            note="TTRL reports 83 problems but names no repository; this one has 83",
        ),
        rows=83,
        role="test",
    ),
    _test(
        "math500",
        "MATH-500",
        Origin("HuggingFaceH4/MATH-500", "problem", split="test"),
        Origin(_MATH, "problem", split="test"),
        rows=500,
    ),
    _test("minerva_math", "Minerva math", Origin("math-ai/minervamath", "question", split="test")),
    _test(
        "olympiadbench",
        "OlympiadBench, text-only English mathematics",
        Origin("math-ai/olympiadbench", "question", "final_answer", split="test"),
    ),
    _set(
        "gpqa",
        "GPQA diamond, with the choices shuffled reproducibly",
        Origin(
            "Idavidrein/gpqa",
            "Question",
            "Correct Answer",
            configuration="gpqa_diamond",
            choices=("Incorrect Answer 1", "Incorrect Answer 2", "Incorrect Answer 3"),
            note="gated, so accept its terms on the Hub",
        ),
        rows=198,
        role="test",
    ),
)
# Maps a short name to (reasoning-gym task, options that set the difficulty, difficulty levels).
_TASKS = {
    "bitwise": ("bitwise_arithmetic", ("difficulty",), (2, 3, 4)),
    "family": ("family_relationships", ("min_family_size", "max_family_size"), (4, 5)),
    "knights": ("knights_knaves", ("n_people",), (2, 3, 5, 7, 8, 9)),
}


def _generated(short: str, level: int) -> list[Recipe]:
    """Return the catalog entries for the training and evaluation sets of the reasoning-gym task named `short`."""
    task, names, _ = _TASKS[short]
    options = dict.fromkeys(names, level)
    what = f"reasoning-gym {task}, {', '.join(f'{name}={value}' for name, value in options.items())}"
    evaluated = Generated(task=task, options=options, size=EVAL_SIZE, seed=EVAL_SEED)
    trained = Generated(task=task, options=options, size=TRAIN_SIZE, seed=TRAIN_SEED, avoid=evaluated)
    return [
        Recipe(f"rg_{short}_{level}", "train", what, generated=trained),
        Recipe(f"rg_{short}_{level}_eval", "test", f"{what}, other seeds", generated=evaluated),
    ]


_GENERATED = [one for short, (_, _, levels) in _TASKS.items() for level in levels for one in _generated(short, level)]
CATALOG: Mapping[str, Recipe] = {one.name: one for one in (*_HUB, *_GENERATED)}
"""All built-in data sets by name."""


def own_recipe(name: str) -> Recipe:
    """Return the `Recipe` (build instructions) for a user's own data set, whose rows may lack answers.

    Raises DataError if `name` cannot be used as a file name.
    """
    if not name or name != PurePath(name).name:
        raise DataError(
            f"{name!r} is not a valid data set name. Use a plain file name, and set the directory with --out."
        )
    return Recipe(name, "train", "user-supplied data", (Origin("a local copy"),), is_own=True)


def find_recipe(name: str) -> Recipe:
    """Return the catalog entry for `name`. Raises DataError, suggesting the closest name, if there is none."""
    if name in CATALOG:
        return CATALOG[name]
    near = nearest(name, CATALOG, 0.5)
    hint = f"; did you mean {near}?" if near else ""
    raise DataError(
        f"unknown data set {name!r}{hint} (list the built-in sets with `quorum data list`, or pass your data with "
        "--from FILE)"
    )
