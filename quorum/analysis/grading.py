"""Chooses the one way in which the stored completions of several runs are read and graded for a comparison."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from quorum.configs.schema import RunConfig, VotingSection
from quorum.configs.sections import Plugin, changed
from quorum.voting.api import READING
from quorum.voting.extract import ChainOptions, entry_of

from ..registry import built_in_name

_LENIENT = ("auto", "last_number", "text")
"""The extractors that find an answer in almost any completion, from the least lenient to the most."""


@dataclass(frozen=True, slots=True)
class Grading:
    """The settings with which every side of a comparison is graded."""

    voting: VotingSection
    plugins: tuple[str, ...] = ()
    keeps_source_extractors: bool = True
    """Whether a data set's own extractor still replaces that of `voting`."""
    max_tokens: int | None = None
    """The limit above which a stored completion counts as cut off."""
    answers: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The accepted answers by question hash. They replace a run's own ground truth."""

    def applied_to(self, config: RunConfig) -> RunConfig:
        """Return a run's configuration with these ways to read and compare answers, and without reward functions."""
        reading = {name: getattr(self.voting, name) for name in (*READING, "rule")}
        voting = config.voting.model_copy(update=reading | {"rewards": (), "verifier": None})
        plugins = tuple(dict.fromkeys([*config.run.plugins, *self.plugins]))
        config = changed(config, {"voting": voting, "run.plugins": plugins})
        if self.keeps_source_extractors:
            return config
        return config.with_sources(lambda source: changed(source, {"extractor": None}))


def common_grading(configs: Sequence[RunConfig]) -> Grading:
    """Return one way to read and compare the answers of several runs.

    The first run's settings apply. If the extractors differ, all of them are tried in turn, because each run may have
    asked for its own answer format.
    """
    first = configs[0]
    plugins = tuple(dict.fromkeys(name for config in configs for name in config.run.plugins))
    if all(_extractors(config) == _extractors(first) for config in configs):
        return Grading(first.voting, plugins)
    extractors = [extractor for config in configs for extractor in _extractors(config)]
    if any(entry_of(extractor.name).is_canonical for extractor in extractors):  # These cannot be chained.
        return Grading(first.voting.model_copy(update={"extractor": extractors[0]}), plugins, False)
    members = {one.model_dump_json(): one for extractor in extractors for one in _members(extractor)}
    ordered = sorted(members.values(), key=_leniency)
    chain = Plugin(name="chain", options={"of": [one.model_dump(mode="json") for one in ordered]})
    return Grading(first.voting.model_copy(update={"extractor": chain}), plugins, False)


def describe_extractors(config: RunConfig) -> str:
    """Return a text that is equal for runs which read the answers of their evaluations in the same way."""
    return " ".join(dict.fromkeys(extractor.model_dump_json() for extractor in _extractors(config)))


def _extractors(config: RunConfig) -> list[Plugin]:
    """Return the extractor of each evaluation set."""
    default = config.voting.extractor
    names = [source.extractor for source in config.evaluation.data] or [None]
    return [default if name in (None, default.name) else Plugin(name=name) for name in names]


def _members(extractor: Plugin) -> Sequence[Plugin]:
    is_chain = built_in_name("extractor", extractor.name) == "chain"
    return ChainOptions(**extractor.options).of if is_chain else [extractor]


def _leniency(extractor: Plugin) -> int:
    name = built_in_name("extractor", extractor.name)
    return _LENIENT.index(name) if name in _LENIENT else -1
