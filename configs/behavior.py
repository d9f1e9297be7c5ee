"""Lists every rule that has changed between releases, so that a stored run keeps the rules that it started with.

A run stores one number, `readers` in run.json. `behavior_of` turns it into a `Behavior`, and all other code asks that
record for a rule by name. CONTRIBUTING.md explains how to correct a result.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, fields, replace
from typing import Any, Self

from pydantic import PrivateAttr

from .sections import Section

CURRENT_VERSION = 9
"""The value of `readers` for a new run. A run that stores no number has version 1."""


def _since(version: int, *, except_in: int | None = None) -> Any:
    """Declare a rule that runs follow from `version` onwards."""
    versions = set(range(version, CURRENT_VERSION + 1)) - {except_in}
    return field(default=True, metadata={"versions": versions})


@dataclass(frozen=True, slots=True, kw_only=True)
class Behavior:
    """The rules that a run follows. A new run follows all of them."""

    hides_stop_strings: bool = _since(1, except_in=5)
    """A plug-in extractor is first called without a closing stop string."""

    has_revised_extractors: bool = _since(2)
    """Extractors and equivalences are not the ones with the suffix `_1`."""

    has_revised_rendering: bool = _since(3)
    """The chat template is not `auto_1` or `never_1`."""

    asks_for_one_format: bool = _since(4)
    """A prompt that asks for an answer format does not get the format instruction of `data.prompt_suffix`."""
    records_overrides: bool = _since(4)
    """run.json holds the overrides of the run's commands."""

    separates_evaluation_sets: bool = _since(5)
    """Two evaluation files of the same name are scored separately."""
    repairs_latex: bool = _since(5)
    r"""In a JSON file of prompts, `\neq` is LaTeX and not a newline before "eq"."""
    skips_by_default: bool = _since(5)
    """`learner.skip` is on unless the user turns it off."""

    counts_ineligible: bool = _since(6)
    """An ineligible answer, such as an empty list, can block a label. A failing query is invalid, not unparsed."""
    reads_solution_tags: bool = _since(6)
    """The extractor `auto` reads `<solution>` tags."""
    decodes_ground_truth: bool = _since(6)
    """Class numbers and BFCL's lists of allowed values become the answers that they stand for."""

    reads_whole_questions: bool = _since(7)
    """A prompt includes its row's choices, passage and input."""
    reads_truth_by_layout: bool = _since(7)
    """Choices and class names in the data help to find the ground truth, and to translate an index in it."""
    evaluates_one_copy: bool = _since(7)
    """A repeated question is held out and evaluated only once."""
    knows_renamed_plugins: bool = _since(7)
    """A built-in extractor keeps its properties if it is registered under another name."""
    shares_reasoning_markers: bool = _since(7)
    """All extractors know the reasoning markers of `quorum.utils.reasoning`."""
    reads_derived_results: bool = _since(7)
    """The extractor `auto` reads the result of a closing derivation."""
    grades_other_spellings: bool = _since(7)
    """The ground truth passes through the extractor, and LaTeX is graded by its value."""
    passes_parsed_messages: bool = _since(7)
    """Reward functions receive tool calls as TRL's messages."""

    reads_amounts: bool = _since(8)
    """Amounts with units, scale words or decimal commas are read, compared and graded by their value."""
    checks_claims: bool = _since(8)
    """A number is no answer if the text only makes a claim about it."""
    reads_around_reasoning: bool = _since(8)
    """An answer can stand before or inside a `<reasoning>` block."""
    hides_voting_columns: bool = _since(8)
    """The columns in `voting.columns` stay out of the prompt."""
    omits_wrong_problems: bool = _since(8)
    """Generated problems whose answer is wrong are left out."""
    repairs_tokenizer: bool = _since(8)
    """The tokenizer keeps the prompt's text and Mistral's chat template, or else is refused."""
    checks_weights: bool = _since(8)
    """A model with missing weights, or with an adapter beside its weights, is refused."""

    checks_scale_words: bool = _since(9)
    """A word such as "bin" or "mn" multiplies a number only where it has no other meaning."""
    checks_units: bool = _since(9)
    """Pounds sterling are not a weight, and "below zero" is not a unit."""
    reads_result_subjects: bool = _since(9)
    """Without `strict`, a sentence such as "15 is missing" gives a result instead of a claim."""

    @property
    def rules_off(self) -> tuple[str, ...]:
        """The names of the rules that the run does not follow. Worker processes receive the record in this form."""
        return tuple(rule.name for rule in fields(self) if not getattr(self, rule.name))

    def without(self, names: Iterable[str]) -> Behavior:
        """Return a copy in which the named rules are off."""
        return replace(self, **dict.fromkeys(names, False))


CURRENT = Behavior()
_ACTIVE: ContextVar[Behavior] = ContextVar("behavior")


def behavior_of(version: int) -> Behavior:
    """Return the rules of a run whose run.json has this value of `readers`.

    Example:
        >>> behavior_of(7).reads_amounts, behavior_of(8).reads_amounts
        (False, True)
    """
    known = max(1, min(version, CURRENT_VERSION))
    rules = {rule.name: known in rule.metadata["versions"] for rule in fields(Behavior)}
    return Behavior(**rules)


@contextmanager
def following(behavior: Behavior) -> Iterator[None]:
    """Apply a run's rules to code that receives no settings, such as an extractor and those that it calls."""
    token = _ACTIVE.set(behavior)
    try:
        yield
    finally:
        _ACTIVE.reset(token)


def active_behavior() -> Behavior:
    """Return the rules that `following` has selected, or else those of a new run."""
    return _ACTIVE.get(CURRENT)


class VersionedSection(Section):
    """A section that carries the rules of its run. They are not a setting, and config.yaml does not hold them."""

    _behavior: Behavior = PrivateAttr(default_factory=lambda: CURRENT)

    @property
    def behavior(self) -> Behavior:
        """The rules of the release that started the run."""
        private = self.__pydantic_private__ or {}  # Code asks for every row, and `self._behavior` is far slower.
        behavior: Behavior = private["_behavior"]
        return behavior

    def with_behavior(self, behavior: Behavior) -> Self:
        """Return a copy of these settings that follows other rules."""
        copy = self.model_copy()
        copy._behavior = behavior
        return copy


class SectionWithReleasedFlags(VersionedSection):
    """Keeps the members that `VotingSection` had up to 0.7, for users' programs. Quorum itself reads `behavior`."""

    @property
    def predates_version_6(self) -> bool:
        return not self.behavior.counts_ineligible

    @property
    def predates_version_7(self) -> bool:
        return not self.behavior.shares_reasoning_markers

    @property
    def predates_version_8(self) -> bool:
        return not self.behavior.reads_amounts

    def ignoring_ineligible(self) -> Self:
        earlier = replace(self.behavior, counts_ineligible=False, reads_solution_tags=False, decodes_ground_truth=False)
        return self.with_behavior(earlier)

    def before_version_7(self) -> Self:
        return self._without_rules_since(7)

    def before_version_8(self) -> Self:
        return self._without_rules_since(8)

    def _without_rules_since(self, version: int) -> Self:
        later = [rule.name for rule in fields(Behavior) if min(rule.metadata["versions"]) >= version]
        return self.with_behavior(self.behavior.without(later))
