"""The registry of answer extractors, which find the final answer in the text of a completion.

An extractor returns None if it finds no answer, and the completion then casts no vote. An empty answer also counts as
no answer, except with the `boxed_raw` extractor. An extractor registered with `is_linear=True` promises to run in
linear time and never to raise, so it runs without a timeout.

A completion without an answer can still have an ineligible one, such as an empty list (see `ineligible.py`).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import Annotated, Any

from pydantic import AfterValidator, Field, PrivateAttr

from quorum.configs.schema import Plugin, VotingSection
from quorum.configs.validation import check_plugin, choose, unknown_name
from quorum.registry import Entry, Options, Registry, declare_built_ins
from quorum.types import Declarations

from .answers.comparison import is_no_answer
from .extractors.auto import extract_auto, read_unmarked_record
from .extractors.boxed import extract_boxed, extract_boxed_raw
from .extractors.json_record import JsonOptions, extract_json, json_advice, read_empty_record
from .extractors.label import LabelOptions, extract_label
from .extractors.last_number import extract_last_number
from .extractors.marked import (
    JsonFieldOptions,
    ReasoningGymOptions,
    RegexOptions,
    TagOptions,
    extract_answer_tags,
    extract_json_field,
    extract_reasoning_gym,
    extract_regex,
)
from .extractors.repetition import MIN_LOOP_CHARACTERS, without_loop
from .extractors.reply import around_reasoning
from .extractors.sql import extract_sql
from .extractors.stated import ChoiceOptions, extract_choice, extract_final_answer
from .extractors.text import extract_text
from .extractors.tool_call import (
    ToolCallOptions,
    extract_tool_call,
    read_declined_call,
    tool_call_advice,
    tool_call_preload,
)

_CLOSING_MARKS = (">", "]", "}", "```")

ExtractorFunction = Callable[[str, Any], str | None]
"""The signature of an extractor: it takes the text and validated options, and returns the stripped answer or None."""
Reading = tuple[str | None, str | None]
"""A completion's answer and its ineligible answer. At least one of the two is None."""


@dataclass(frozen=True, slots=True)
class ExtractorEntry(Entry[ExtractorFunction]):
    """A registry entry for an extractor, which can declare that the extractor is safe to run without a timeout.

    An extractor that is registered with a plain `Entry` always runs in a worker process with a timeout.
    """

    is_linear: bool | Callable[[Any], bool] = False
    """Whether the extractor runs in linear time and never raises, and is therefore safe to run without a timeout.

    Such an extractor runs directly in the voting process. Any other extractor runs in a worker process with a timeout.
    If safety depends on the extractor's options, give a function that takes the options and returns a bool.
    """
    ineligible: ExtractorFunction | None = None
    """A function that finds an ineligible answer in a completion for which the extractor returned None."""
    preload: Callable[[Any], tuple[str, ...]] = lambda options: ()
    """A function that takes the options and returns the modules or "module:function" setup that workers need."""
    advice: Callable[[Sequence[str], Any], str | None] = lambda texts, options: None
    """A function that takes a group's texts and the options, and returns a warning if the options do not suit them."""
    is_canonical: bool = False
    """Whether the extractor writes equal answers as identical strings. If so, `voting.equivalence` is not used."""
    is_verbatim: bool = False
    """Whether the extractor returns part of the text unchanged, without checking that it looks like an answer."""
    allows_repetition: bool = False
    """Whether an answer counts even if it comes from endless repetition."""
    is_slow: bool = False
    """Whether a linear extractor can take a millisecond. A run then reads each answer when its completion ends."""


@dataclass(frozen=True, slots=True)
class BoundExtractor:
    """An extractor together with its options. Call it with the text of a completion."""

    name: str
    options: Options
    """The validated options. Their JSON form, `model_dump(mode="json")`, is enough to rebuild the extractor."""
    is_linear: bool
    function: ExtractorFunction = field(repr=False)
    ineligible: ExtractorFunction | None = field(default=None, repr=False)
    stop: tuple[str, ...] = ()
    """The stop strings to hide from a plug-in extractor (see `_hiding_stop`)."""
    # `ExtractorEntry` describes the following fields.
    is_canonical: bool = False
    is_verbatim: bool = False
    allows_repetition: bool = False
    known: Mapping[str, Reading] = field(default_factory=dict, repr=False, compare=False)
    """The results of `read` that are already known, by text."""

    @property
    def preload(self) -> tuple[str, ...]:
        """The setup to run before worker processes are forked. It would not fit in the time limit of a first job."""
        entry = EXTRACTORS.get(self.name)
        return entry.preload(self.options) if isinstance(entry, ExtractorEntry) else ()

    def advice(self, texts: Sequence[str]) -> str | None:
        """Return a warning if this extractor's options do not suit the completions in `texts`."""
        entry = EXTRACTORS.get(self.name)
        return entry.advice(texts, self.options) if isinstance(entry, ExtractorEntry) else None

    def for_prompt(self, columns: Mapping[str, Any], declared: Declarations) -> BoundExtractor:
        """Return the extractor for the completions of one prompt, given that prompt's data columns and tools."""
        if not isinstance(self.options, ToolCallOptions):
            return self
        return replace(self, options=self.options.for_prompt(columns, declared))

    def __call__(self, text: str) -> str | None:
        """Return the answer in a completion's text, or None if it has none.

        A model can get stuck repeating itself. The result is None if the answer is such a repetition. It is also None
        if the text ends in a repetition whose removal changes the answer. The extractors `json` and `boxed_raw` skip
        both checks. A JSON record may rightly repeat a value, and `boxed_raw` must reproduce existing code.
        """
        return self._read_answer(text)[0]

    def read(self, text: str) -> Reading:
        r"""Return a completion's answer and its ineligible answer.

        Example:
            >>> make_extractor(Plugin(name="boxed")).read(r"\boxed{12}" * 17)
            (None, '12')
        """
        if text in self.known:
            return self.known[text]
        answer, repeated = self._read_answer(text)
        if answer is None and repeated is None and self.ineligible is not None:
            return None, self.ineligible(text, self.options)
        return answer, repeated

    def _read_answer(self, text: str) -> tuple[str | None, str | None]:
        """Return (answer, None), or (None, answer) if the answer is given only inside a loop."""
        answer = self.function(text, self.options)
        if not isinstance(answer, str) or self.allows_repetition:
            return answer, None
        if len(answer) >= MIN_LOOP_CHARACTERS and without_loop(answer) is not None:
            return None, None
        if (rest := without_loop(text)) is not None and self.function(rest, self.options) != answer:
            return None, answer or None
        return answer, None


def _hiding_stop(function: ExtractorFunction, stop: Sequence[str]) -> ExtractorFunction:
    """Wrap a plug-in extractor, so that it sees a stop string only if it finds no answer without that string.

    A completion's text keeps the part of a stop string that closes the answer, such as `</answer>`. Some plug-ins need
    that part, and others would take it for a part of the answer.
    """
    kept = [one[:size] for one in stop for size in range(1, len(one) + 1) if one[:size].endswith(_CLOSING_MARKS)]

    def extract(text: str, options: Any) -> str | None:
        starts = [text.index(one) for one in stop if one in text]
        starts += [len(text) - len(part) for part in kept if text.endswith(part)]
        try:
            answer = function(text[: min(starts)], options) if starts else None
        except Exception:  # noqa: BLE001 - the second call raises again if the missing stop string was not the cause
            answer = None
        return answer or function(text, options)

    return extract


def _check_member(plugin: Plugin) -> Plugin:
    if plugin.name not in EXTRACTORS:
        raise ValueError(unknown_name(plugin.name, EXTRACTORS))
    if entry_of(plugin.name).is_canonical:
        raise ValueError(
            f"The extractor {plugin.name} cannot be part of a chain, because it compares answers in its own way. Set "
            f"voting.extractor={plugin.name} instead."
        )
    if problems := check_plugin(plugin, EXTRACTORS, plugin.name):
        raise ValueError("\n".join(problems))
    return plugin


class ChainOptions(Options):
    """Options of the `chain` extractor."""

    of: tuple[Annotated[Plugin, AfterValidator(_check_member)], ...] = Field(
        default=(Plugin(name="boxed"), Plugin(name="final_answer"), Plugin(name="last_number")), min_length=1
    )
    """The extractors to try, in order. Give each as a name or as `{name, options}`."""
    _stop: tuple[str, ...] = PrivateAttr(default=())

    @cached_property
    def members(self) -> tuple[BoundExtractor, ...]:
        """The extractors of the chain, with their options bound."""
        return tuple(make_extractor(plugin, self._stop) for plugin in self.of)


@around_reasoning
def extract_chain(text: str, options: ChainOptions | None = None) -> str | None:
    r"""Try several extractors in order and return the first answer found.

    A result that cannot be an answer, such as a placeholder, is skipped. The default chain follows TTRL (test-time
    reinforcement learning, arXiv 2504.16084): it tries the last box, then the text after "answer is", then the last
    number. It finds an answer in almost every completion.

    Example:
        >>> extract_chain(r"The answer is 3. \boxed{7}"), extract_chain("It is 3."), extract_chain("?")
        ('7', '3', None)
    """
    found = first_answer(text, options or ChainOptions())
    return found[1] if found else None


def first_answer(text: str, options: ChainOptions) -> tuple[str, str] | None:
    """Return the name and the answer of the first extractor in the chain that finds a usable answer, or None."""
    for member in options.members:
        answer = member(text)
        if answer and (member.is_verbatim or not is_no_answer(answer)):
            return member.name, answer
    return None


def _first_ineligible(text: str, options: ChainOptions) -> str | None:
    """Return the first ineligible answer that an extractor in the chain finds, or None."""
    found = (member.read(text)[1] for member in options.members)
    return next((answer for answer in found if answer is not None), None)


def _is_linear_chain(options: ChainOptions) -> bool:
    return all(member.is_linear for member in options.members)


EXTRACTORS: Registry = {
    "auto": ExtractorEntry(extract_auto, is_linear=True, ineligible=read_unmarked_record, is_slow=True),
    "boxed": ExtractorEntry(extract_boxed, is_linear=True),
    "boxed_raw": ExtractorEntry(extract_boxed_raw, is_linear=True, is_verbatim=True, allows_repetition=True),
    "answer_tags": ExtractorEntry(extract_answer_tags, TagOptions, is_linear=True),
    "final_answer": ExtractorEntry(extract_final_answer, is_linear=True),
    "last_number": ExtractorEntry(extract_last_number, is_linear=True),
    "choice": ExtractorEntry(extract_choice, ChoiceOptions, is_linear=True),
    "reasoning_gym": ExtractorEntry(extract_reasoning_gym, ReasoningGymOptions, is_linear=True),
    "text": ExtractorEntry(extract_text, is_linear=True, is_verbatim=True),
    "sql": ExtractorEntry(extract_sql, is_linear=True, is_verbatim=True),
    "regex": ExtractorEntry(extract_regex, RegexOptions, is_verbatim=True),
    "json_field": ExtractorEntry(extract_json_field, JsonFieldOptions),
    "json": ExtractorEntry(
        extract_json,
        JsonOptions,
        is_linear=lambda options: options.json_schema is None,
        ineligible=read_empty_record,
        preload=lambda options: () if options.json_schema is None else ("jsonschema",),
        advice=json_advice,
        is_canonical=True,
        allows_repetition=True,
    ),
    "tool_call": ExtractorEntry(
        extract_tool_call,
        ToolCallOptions,
        ineligible=read_declined_call,
        preload=tool_call_preload,
        advice=tool_call_advice,
        is_canonical=True,
    ),
    "label": ExtractorEntry(extract_label, LabelOptions, is_linear=True, is_canonical=True),
    "chain": ExtractorEntry(extract_chain, ChainOptions, is_linear=_is_linear_chain, ineligible=_first_ineligible),
}
"""The registry of answer extractors. Calling `target(text, options)` on an entry returns a string or None."""
declare_built_ins("extractor", EXTRACTORS)

_BUILT_IN = tuple(entry.target for entry in EXTRACTORS.values())


def entry_of(name: str) -> ExtractorEntry:
    """Return the entry of a registered extractor. A plain `Entry` gets the defaults of `ExtractorEntry`."""
    entry = EXTRACTORS[name]
    return entry if isinstance(entry, ExtractorEntry) else ExtractorEntry(entry.target, entry.options)


def extractor_of(section: VotingSection, name: str | None = None) -> BoundExtractor:
    """Build the extractor of the voting settings, or the extractor `name` that a data source selects instead."""
    plugin = Plugin(name=name) if name and name != section.extractor.name else section.extractor
    stop = () if section.keep_stop_string else section.hidden_stop
    return make_extractor(plugin, stop)


def make_extractor(plugin: Plugin, stop: tuple[str, ...] = ()) -> BoundExtractor:
    """Build an extractor with its options bound. `stop` holds the stop strings to hide from plug-in extractors.

    Raises:
        ConfigError: The name is unknown or the options are invalid.

    Example:
        >>> make_extractor(Plugin(name="boxed"))(r"It is \\boxed{7}.")
        '7'
    """
    target, options = choose(EXTRACTORS, plugin, "voting.extractor")
    entry = entry_of(plugin.name)
    if isinstance(options, ChainOptions):
        options._stop = stop
    elif stop and target not in _BUILT_IN:
        target = _hiding_stop(target, stop)
    is_linear = entry.is_linear(options) if callable(entry.is_linear) else entry.is_linear
    return BoundExtractor(
        plugin.name,
        options,
        is_linear,
        target,
        entry.ineligible,
        stop,
        is_canonical=entry.is_canonical,
        is_verbatim=entry.is_verbatim,
        allows_repetition=entry.allows_repetition,
    )


def extract_with(
    name: str, options: dict[str, Any], text: str, stop: Sequence[str] = ()
) -> tuple[str | None, str | None]:
    """Return one completion's answer and its ineligible answer, given an extractor's name and JSON options.

    Worker processes call this function. It caches the extractors that it builds.

    Example:
        >>> extract_with("regex", {"pattern": "is (.)"}, "It is 7.")
        ('7', None)
    """
    extractor = _bound(name, json.dumps(options, sort_keys=True), tuple(stop))
    return extractor.read(text)


@lru_cache(maxsize=64)
def _bound(name: str, options: str, stop: tuple[str, ...]) -> BoundExtractor:
    return make_extractor(Plugin(name=name, options=json.loads(options)), stop)
