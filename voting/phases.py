"""Runs the voting steps that need only one prompt's completions: counting answers and computing rewards.

The `Phases` class owns the answer extractor, the equivalence and the worker processes that these steps need. Its voting
methods are coroutines. Synchronous code uses `quorum.voting.api.Voting` instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import TypeVar

from quorum.configs.load import import_plugins
from quorum.configs.schema import VotingSection
from quorum.errors import ConfigError
from quorum.types import Declarations, FinishReason, GroupScores, Resolution, RolloutGroup, ScoredGroup, Tally

from .answers.comparison import is_doubtful
from .early_readings import EarlyReadings
from .equivalence import make_equivalence
from .extract import BoundExtractor, extractor_of
from .resolve import check
from .rewards.reward_calls import Function
from .rewards.reward_functions import RewardFunctions
from .rewards.rewards import reward
from .rewards.subset import is_decided
from .rules import make_rule
from .similarity import add_similarities, prepare_measure
from .sources import make_source
from .tally import Finished, Jury, tally
from .workers.job_runner import Asker, Steps
from .workers.pool import WorkerPool

T = TypeVar("T")


class Phases:
    """Counts the answers in one prompt's completions and computes their rewards. Calls may run concurrently.

    The object caches the results of worker jobs, but keeps no state that affects a vote.

    Example:
        phases = Phases(section)
        tallies = await asyncio.gather(*(phases.tally(group) for group in groups))
        scored = await phases.reward(groups[0], tallies[0], resolve(tallies, section)[0])
        phases.stop()
    """

    def __init__(
        self, section: VotingSection, plugins: Sequence[str] = (), callables: Mapping[str, Function] | None = None
    ) -> None:
        """Validate the settings and load the plug-ins. No process is started yet.

        The modules in `plugins` are imported first, both here and in the worker processes. `callables` holds reward
        functions given as Python objects, keyed by the name by which `section` refers to them.

        Raises:
            ConfigError: A plug-in is unknown, an option is invalid or settings conflict.
        """
        import_plugins(plugins)
        if problems := check(section):
            raise ConfigError(problems)
        self._section = section
        self._rule, self._rule_options = make_rule(section.rule)
        self._source, _ = make_source(section.labels)
        self.equivalence = make_equivalence(section.equivalence)
        preload = ("quorum.voting.extract", *self.equivalence.preload, *self._rule.preload, *plugins)
        self.pool = WorkerPool(
            num_workers=section.service.num_workers,
            cpu_seconds=section.service.cpu_seconds,
            preload=tuple(dict.fromkeys(preload)),
        )
        self.pool.need(prepare_measure(self._rule_options))
        self.prepare([None, *section.source_extractors])
        self._asker = Asker(self.pool)
        self._early = EarlyReadings()
        self.functions = RewardFunctions(section, callables)

    @property
    def pids(self) -> list[int]:
        """The process IDs of the running workers and of the server processes that fork them."""
        return [*self.pool.pids, *self.functions.pool.pids]

    @property
    def num_finished_jobs(self) -> int:
        """The number of finished worker jobs and reward function calls. Callers use it to detect progress."""
        return self.pool.num_settled + self.functions.num_calls

    def prepare(self, extractors: Iterable[str | None]) -> None:
        """Have the workers load what these extractors need. No job may be pending, because the workers may restart."""
        self.pool.need(spec for name in dict.fromkeys(extractors) for spec in self._extractor(name).preload)

    def start(self) -> None:
        """Start the worker processes now if the configured extractor, equivalence or rule always needs them.

        Otherwise the workers start on first use.

        Raises:
            VotingError: The workers did not start in time.
        """
        if self.equivalence.preload or self._rule.preload or not self._extractor(None).is_linear:
            self.pool.start()
        self.functions.start()

    def stop(self, timeout: float = 5.0) -> None:
        """Stop the worker processes within `timeout` seconds."""
        self.pool.stop(timeout)
        self.functions.pool.stop(timeout)

    async def read_ahead(self, texts: Iterable[tuple[str | None, str]]) -> None:
        """Read the answers of finished completions, so that the vote on their groups need not.

        Each of `texts` is a pair of the prompt's own extractor, if it has one, and a completion's text.
        """
        extractor_named = cache(self._extractor)
        for name, text in texts:
            self._early.add(extractor_named(name), text)

    async def tally(
        self,
        group: RolloutGroup,
        extractor: str | None = None,
        jury: Jury | None = None,
        scores: GroupScores | None = None,
    ) -> Tally:
        """Extract and cluster the answers of one group, and compute their vote weights.

        Args:
            group: The completions of one prompt.
            extractor: The name of an extractor to use instead of the configured one. It runs with its default options.
            jury: The answers of voters outside the group, such as a teacher model. `voting.labels` determines whether
                they replace the group's own votes.
            scores: The entropy and self-certainty of each completion, computed by the learner, if the settings need
                them.

        Raises:
            ConfigError: The extractor name is unknown.
            VotingError: Worker processes died and could not be replaced.
        """
        reader = self._extractor(extractor)
        made = await self.count_answers(group, extractor, jury)
        if self._rule.measure is not None:
            made = await self.run(add_similarities(made, self._rule.measure, self._rule_options))
        return replace(
            made,
            is_doubtful=not reader.is_verbatim and not reader.is_canonical and _is_doubtful(group, made),
            weights=self._rule.weigh(replace(group, scores=scores), self._rule_options),
            entropies=() if scores is None else scores.entropies,
            self_certainties=() if scores is None else scores.self_certainties,
        )

    async def count_answers(self, group: RolloutGroup, extractor: str | None = None, jury: Jury | None = None) -> Tally:
        """Extract and cluster the answers of one group as `tally` does, but without vote weights or similarities."""
        texts = (completion.text for completion in group.completions)
        steps = tally(
            group,
            self._early.attach(self._extractor(extractor), texts),
            self.equivalence,
            truncated=self._section.truncated,
            jury=jury,
            jury_alone=self._source.electorate == "jury",
        )
        return await self.run(steps)

    async def decided(
        self,
        texts: Sequence[tuple[int, str, FinishReason]],
        num_completions: int,
        extractor: str | None = None,
        declared: Declarations | None = None,
    ) -> bool:
        """Return whether the pseudo-label of a group is already certain, although some completions are unfinished.

        A sampler calls this method during generation. If the label is certain, the sampler can stop the completions
        that only vote and are not trained on. `texts` holds (index, text, finish reason) for each finished completion.
        The result is always False until more than half of the group has finished. `declared` holds the prompt's choices
        and tools.
        """
        finished = [Finished(text, reason) for _, text, reason in texts]
        declared = declared or Declarations()
        reader = self._extractor(extractor).for_prompt({}, declared)
        steps = is_decided(finished, num_completions, self._section, reader, self.equivalence, declared.choices)
        return await self.run(steps)

    async def reward(self, group: RolloutGroup, tally: Tally, resolution: Resolution) -> ScoredGroup:
        """Compute the rewards of one prompt's completions from their answers (`tally`) and the vote result."""
        return await self.run(reward(group, tally, resolution, self._section))

    async def run(self, steps: Steps[T]) -> T:
        """Execute the jobs that the generator `steps` yields in worker processes, and return its final value.

        The jobs share a wall-clock budget of `voting.service.group_seconds`.
        """
        return await self._asker.run(steps, self._section.service.group_seconds)

    def _extractor(self, name: str | None) -> BoundExtractor:
        return extractor_of(self._section, name)


def _is_doubtful(group: RolloutGroup, tally: Tally) -> bool:
    """Return whether the group's most common answer was probably extracted incorrectly."""
    if not any(tally.sizes):
        return False
    winner = tally.cluster.index(tally.sizes.index(max(tally.sizes)))
    return is_doubtful(tally.answers[winner] or "", group.completions[winner].text)
