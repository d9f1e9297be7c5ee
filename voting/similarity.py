"""Voting with partial credit, in which a vote also supports the answers that resemble it.

The rules `fields` and `consensus` differ only in how they measure the similarity of two answers. Similarities are
computed once and stored with the prompt's answers. The label and the rewards depend only on the stored values, so a
resumed run gets the same results.
"""

from __future__ import annotations

import math
import os
import pkgutil
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

import numpy as np
from pydantic import field_validator, model_validator

from quorum.configs import trust
from quorum.configs.load import import_plugins
from quorum.configs.voting_sections import ElectionSection, VotingSection
from quorum.errors import VotingError
from quorum.registry import Options, built_in_name
from quorum.types import Float32Array, Outcome, Resolution, Tally
from quorum.utils.hub import use_cache_if_offline
from quorum.utils.strict_json import parse_json

from .election import NOBODY, Ballots, elect_shared
from .equivalence import outcome_of
from .extractors.json_record import canonical_json, leaves
from .sources import make_source
from .workers.job_runner import Ask, Steps

Rows = list[list[float] | Outcome]
"""A similarity matrix with one row per answer and values in [0, 1]. A failed row is replaced by the reason."""
Measure = Callable[[Sequence[str], Any], Steps[Rows]]
"""A function that takes distinct, sorted answers and a vote rule's options, and computes their similarity matrix."""
QUICK_CHARACTERS = 4000
"""If a group's answers have more characters than this in total, comparing them may exceed the fast lane's time limit.

Their jobs start in the slow lane, because each job that exceeds the limit costs a worker process.
"""

# ---- Labels and rewards from similarities


def add_similarities(tally: Tally, measure: Measure, options: Any) -> Steps[Tally]:
    """Return a copy of a prompt's counted answers (`tally`) with the similarity of each pair of distinct answers.

    `measure(answers, options)` computes the similarities. An answer whose comparison fails or times out casts no vote.
    """
    if not tally.representatives:
        return tally
    answers = sorted(tally.representatives)  # Sorting makes the results independent of the order of completions.
    rows: Rows = (yield from measure(answers, options)) if len(answers) > 1 else [[1.0]]
    named = list(zip(answers, rows, strict=True))
    values = {answer: dict(zip(answers, row, strict=True)) for answer, row in named if isinstance(row, list)}
    tally = _without(tally, {answer: row for answer, row in named if isinstance(row, Outcome)})
    kept = tally.representatives
    return replace(tally, similarities=tuple(1.0 if a == b else values[a][b] for a in kept for b in kept))


def _without(tally: Tally, failed: dict[str, Outcome]) -> Tally:
    """Return a copy of a prompt's counted answers (`tally`) in which the answers in `failed` cast no vote.

    `failed` maps each such answer to the reason that is recorded for its completions, such as TIMED_OUT.
    """
    kept = [number for number, answer in enumerate(tally.representatives) if answer not in failed]
    renumbered = {old: new for new, old in enumerate(kept)}
    cluster = tuple(renumbered.get(number, NOBODY) for number in tally.cluster)
    return replace(
        tally,
        answers=tuple(None if n == NOBODY else answer for answer, n in zip(tally.answers, cluster, strict=True)),
        outcomes=tuple(
            outcome if number == NOBODY else failed.get(tally.representatives[number], outcome)
            for outcome, number in zip(tally.outcomes, tally.cluster, strict=True)
        ),
        cluster=cluster,
        sizes=tuple(tally.sizes[number] for number in kept),
        representatives=tuple(tally.representatives[number] for number in kept),
        jury=tuple(renumbered.get(number, NOBODY) for number in tally.jury),
    )


def support(tally: Tally, votes: Sequence[float]) -> list[float]:
    """Return each distinct answer's vote count with partial credit: `sum(similarity[i][j] * votes[j])` for answer i.

    The similarities are read from `tally`. If it has none, `votes` is returned unchanged.
    """
    if not tally.similarities:
        return list(votes)
    size = len(votes)
    rows = (tally.similarities[start : start + size] for start in range(0, size * size, size))
    return [math.fsum(value * count for value, count in zip(row, votes, strict=True)) for row in rows]


def elect_most_similar(tally: Tally, ballots: Ballots, section: ElectionSection, options: object) -> Resolution:
    """Select as the pseudo-label the answer with the highest mean similarity to all voters' answers.

    That mean is reported as the agreement, and the lead over the next answer as the margin. A tie gives no label, but
    does not by itself drop the completions from training.
    """
    supports = support(tally, ballots.votes)
    eligible = tuple(value if votes else 0.0 for value, votes in zip(supports, ballots.votes, strict=True))
    partial = replace(ballots, votes=eligible, num_all=ballots.denominator(section))
    return elect_shared(tally, partial, section.model_copy(update={"denominator": "all"}))


def similarity_rewards(tally: Tally, decided: Resolution, ballots: Ballots, options: object) -> Float32Array:
    """Return one reward per completion: the mean similarity of its answer to the other voters' answers.

    A missing answer has similarity 0. If `voting.verifier` has weighted the votes, the mean also includes the
    completion's own answer. Otherwise an answer would earn nothing if the verifier accepted no other.
    """
    supports = support(tally, ballots.votes)
    own = 0.0 if ballots.order or tally.weights else 1.0  # `order` is set if only outside voters vote.
    rewards = np.zeros(len(tally.cluster), dtype=np.float32)
    for index, number in enumerate(tally.cluster):
        if number != NOBODY and ballots.num_all > own:
            rewards[index] = max(0.0, supports[number] - own) / (ballots.num_all - own)
    return rewards


def _rows_from_workers(function: str, answers: Sequence[str], *settings: Any, is_slow: bool = False) -> Steps[Rows]:
    """Compute the similarity matrix of `answers` in worker processes, with one job per row.

    Each job calls `function(answer, answers, *settings)`, where `function` names a function of this module.
    `is_slow` says that the function may be slow even for short answers.
    """
    subjects = tuple((answer,) for answer in answers)
    is_slow = is_slow or sum(map(len, answers)) > QUICK_CHARACTERS
    results = yield Ask(
        f"{__name__}:{function}", subjects, (tuple(answers), *settings), is_remembered=False, is_slow=is_slow
    )
    return [result.value if outcome_of(result) is Outcome.ANSWERED else outcome_of(result) for result in results]


# ---- The `fields` rule: the fraction of fields on which two records agree


class FieldsOptions(Options):
    """Options of the `fields` rule, which gives partial credit for each field of a JSON record or tool call."""

    lists: Literal["by_position", "unordered"] = "by_position"
    """How the lists in two records are compared. `by_position` compares the fields of items at the same index.
    `unordered` treats each whole item as one field, which matches an equal item at any index.
    """


def compare_fields(answers: Sequence[str], options: FieldsOptions) -> Steps[Rows]:
    """Return the similarity matrix of JSON answers. Each entry is the fraction of fields on which two answers agree."""
    return (yield from _rows_from_workers("field_overlaps", answers, options.lists))


def field_overlaps(answer: str, others: Sequence[str], lists: str) -> list[float]:
    """Return the fraction of JSON fields on which `answer` agrees with each of `others`.

    `lists` is "by_position" or "unordered", and says how the items of two lists are matched.
    """
    return [field_overlap(answer, other, lists) for other in others]


def field_overlap(first: str, second: str, lists: str = "by_position") -> float:
    """Return the number of fields with equal values in two JSON records, divided by the number of fields in either.

    A missing field counts as a wrong one, so a model gains nothing by omitting a hard field. An answer that is not JSON
    counts as a single field. `lists` is "by_position" or "unordered", and says how the items of two lists are matched.

    Example:
        >>> field_overlap('{"name":"Ann","age":31}', '{"name":"Ann","age":13}')
        0.5
    """
    one, other = _fields(first, lists), _fields(second, lists)
    return len(one.items() & other.items()) / len(one.keys() | other.keys())


@lru_cache(maxsize=256)
def _fields(answer: str, lists: str) -> dict[Hashable, str]:
    """Map the path of each field in an answer to its value as canonical JSON."""
    try:
        record = parse_json(answer)
        if not _is_call_list(record):
            return _flatten(record, (), lists)
        # Arguments are keyed by their function's name, so that equal arguments of different functions do not match.
        found: dict[Hashable, str] = {}
        for path, call in zip(_numbered([call["name"] for call in record]), record, strict=True):
            found |= {path: "called"} | (_flatten(call["arguments"], (path,), lists) if call["arguments"] else {})
        return found
    except (ValueError, RecursionError):
        return {None: answer}


def _is_call_list(record: Any) -> bool:
    return (
        isinstance(record, list)
        and bool(record)
        and all(isinstance(call, dict) and call.keys() == {"name", "arguments"} for call in record)
        and all(isinstance(call["name"], str) for call in record)
    )


def _flatten(value: Any, path: tuple[Hashable, ...], lists: str) -> dict[Hashable, str]:
    if lists == "unordered" and value and isinstance(value, list):
        return {(*path, item): "present" for item in _numbered([canonical_json(item) for item in value])}
    if lists == "unordered" and value and isinstance(value, dict):
        return {at: leaf for key, inner in value.items() for at, leaf in _flatten(inner, (*path, key), lists).items()}
    return {(*path, *at): canonical_json(leaf) for at, leaf in leaves(value)}


def _numbered(names: Sequence[str]) -> list[tuple[str, int]]:
    """Number the repeats of each name: ["a", "b", "a"] gives [("a", 0), ("b", 0), ("a", 1)]."""
    seen: Counter[str] = Counter()
    numbered = []
    for name in names:
        numbered.append((name, seen[name]))
        seen[name] += 1
    return numbered


# ---- The `consensus` rule: the similarity of two texts


class ConsensusOptions(Options):
    """Options of the `consensus` rule, which rewards an answer for resembling the other answers of its group."""

    similarity: str = "chrf"
    """How two answers are compared. `chrf` measures the overlap of character n-grams. `embedding` is the cosine
    similarity of sentence embeddings from `model`. `module:function` names your own function, which takes two answers
    and returns a number between 0 and 1.
    """
    model: str | None = None
    """The directory or Hugging Face Hub name of the sentence-transformers model for `similarity=embedding`."""

    @field_validator("similarity")
    @classmethod
    def _check_similarity(cls, name: str) -> str:
        if name in ("chrf", "embedding"):
            return name
        if ":" not in name or name.startswith("__main__:"):
            raise ValueError(f"similarity must be chrf, embedding or an importable module:function, got {name!r}.")
        import_plugins([name.partition(":")[0]], "voting.rule.options.similarity")
        try:
            function = pkgutil.resolve_name(name)
        except (AttributeError, ValueError) as error:
            raise ValueError(f"Cannot import the similarity function {name}: {error}. Check its name.") from error
        if not callable(function):
            raise ValueError(
                f"The option similarity must name a function that takes two answers, but {name} is a "
                f"{type(function).__name__}."
            )
        return name

    @model_validator(mode="after")
    def _check_model(self) -> ConsensusOptions:
        if (self.similarity == "embedding") != (self.model is not None):
            raise ValueError(
                f"similarity=embedding and model must be set together, got similarity={self.similarity} and "
                f"model={self.model}. An example of a model is sentence-transformers/all-MiniLM-L6-v2."
            )
        return self


def prepare_measure(options: object) -> tuple[str, ...]:
    """Prepare the text similarity that a vote rule's `options` select, by loading its embedding model if it has one.

    Return the modules that worker processes must import to compare answers.

    Raises:
        VotingError: The model cannot be loaded.
        DataError: The options come from a stored run, and the user has not approved its model or function.
    """
    if not isinstance(options, ConsensusOptions):
        return (__name__,) if isinstance(options, FieldsOptions) else ()
    trust.check_name(options.model or options.similarity)
    if options.model is not None:
        _embedding_model(options.model)
        return ()
    return (__name__, "fastchrf" if options.similarity == "chrf" else options.similarity.partition(":")[0])


def compare_texts(answers: Sequence[str], options: ConsensusOptions) -> Steps[Rows]:
    """Compute the configured text similarity for each pair of answers."""
    if options.model is not None:
        # The model runs in this process, because it is too large to load again whenever a worker is replaced.
        vectors = _embedding_model(options.model).encode(
            list(answers), normalize_embeddings=True, show_progress_bar=False
        )
        return [row.tolist() for row in np.clip(np.nan_to_num(vectors @ vectors.T), 0.0, 1.0)]
    is_custom = options.similarity != "chrf"
    return (yield from _rows_from_workers("text_similarities", answers, options.similarity, is_slow=is_custom))


def text_similarities(answer: str, others: Sequence[str], similarity: str) -> list[float]:
    """Return the similarity, in [0, 1], of `answer` to each of `others`.

    `similarity` is "chrf" (character n-gram overlap) or a custom function, given as "module:function".
    """
    if similarity == "chrf":
        os.environ["RAYON_NUM_THREADS"] = "1"  # One thread per core could exceed the worker's memory limit.
        return chrf(answer, others)
    function = pkgutil.resolve_name(similarity)
    values = [1.0 if other == answer else float(function(answer, other)) for other in others]
    if wrong := [value for value in values if not -1e-6 <= value <= 1 + 1e-6]:
        raise ValueError(f"The similarity function {similarity} must return a number between 0 and 1, got {wrong[0]}.")
    return [min(1.0, max(0.0, value)) for value in values]


def chrf(answer: str, others: Sequence[str]) -> list[float]:
    """Return the chrF score (character n-gram F-score) between an answer and each of `others`, scaled to [0, 1].

    Each pair is scored in both directions, and the lower score counts. One direction alone favors recall, so an answer
    that lists several alternative wordings would earn the highest reward.

    Example:
        >>> chrf("cat", ["cat", "dog"])
        [1.0, 0.0]
    """
    from fastchrf import pairwise_chrf

    forward = pairwise_chrf([[answer]], [list(others)])[0][0]
    backward = pairwise_chrf([list(others)], [[answer]])[0]
    return [min(100.0, one, other) / 100 for one, [other] in zip(forward, backward, strict=True)]


@lru_cache(maxsize=1)
def _embedding_model(name: str) -> Any:
    from sentence_transformers import SentenceTransformer

    if not Path(name).is_dir():
        use_cache_if_offline(name)
    try:
        return SentenceTransformer(name, device="cpu")
    except (OSError, ValueError) as error:
        raise VotingError(
            f"Cannot load the embedding model {name} ({error}). Check voting.rule.options.model."
        ) from error


# ---- Settings that cannot be combined with these rules


def similarity_problems(section: VotingSection, options: object) -> list[str]:
    """Return an error message for each setting that conflicts with a partial-credit rule and its options."""
    rule, problems = section.rule.name, []
    if built_in_name("extractor", section.extractor.name) == "auto":
        problems.append(
            f"voting.rule={rule} compares whole answers, but voting.extractor=auto reads only a short final answer, "
            f"such as a number. Set voting.extractor to {'json or tool_call' if rule == 'fields' else 'text'}."
        )
    source, _ = make_source(section.labels)
    if source.electorate == "backed" or source.supply == "past":
        problems.append(
            f"voting.labels={section.labels.name} matches whole answers exactly, so it cannot be used with "
            f"voting.rule={rule}, which gives partial credit. Set voting.labels to vote or pooled_teacher."
        )
    if section.prompts.flips is not None:
        problems.append(
            f"voting.prompts.flips treats any change of a prompt's label as a flip, but with voting.rule={rule} the "
            "label often changes to a similar answer. Set voting.prompts.flips=null."
        )
    if isinstance(options, ConsensusOptions) and options.model is not None and not find_spec("sentence_transformers"):
        problems.append(
            "voting.rule.options.similarity=embedding needs the package sentence-transformers, which is not installed. "
            "Run pip install sentence-transformers, or set "
            "voting.rule.options.similarity=chrf voting.rule.options.model=null."
        )
    return problems
