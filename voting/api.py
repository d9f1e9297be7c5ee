"""The voting API for scripts and notebooks: `vote` and `Voting`. It needs no Ray and works inside an event loop.

The API computes the same vote counts, pseudo-labels and rewards as a training run. Every wait has a timeout.

Slow work, such as comparing formulas, runs in worker processes. The workers of a `Voting` object stop when its `with`
block ends, including after an error or Ctrl-C. The workers of the `vote` function stay alive for the next call, and
stop after ten idle minutes or when the program exits.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from quorum.configs.load import import_plugins
from quorum.configs.schema import Plugin, VotingSection
from quorum.configs.voting_sections import VotingServiceSection
from quorum.errors import ConfigError
from quorum.types import (
    EndState,
    Float32Array,
    Outcome,
    Resolution,
    RolloutGroup,
    ScoredGroup,
    Tally,
)
from quorum.utils.coroutines import map_concurrently, run_in_thread
from quorum.utils.progress import Task

from .answers.split_numbers import SplitNumberWarning
from .balance import check_batch_size
from .decide import decide_step
from .default_equivalence import names_equivalence, with_default_equivalence
from .inputs import Group, as_groups, check_tokens, with_columns, with_prompts
from .phases import Phases
from .resolve import NO_CONTEXT, StepContext
from .rewards.reward_calls import Function, is_extra
from .rewards.reward_checks import LabelCheck
from .rewards.reward_functions import input_warnings, name_callables
from .rewards.rewards import apply_verifier, reward
from .rules import make_rule
from .similarity import add_similarities, prepare_measure
from .tally import Jury
from .variants import with_options
from .workers.job_runner import finish
from .workers.pool import START_SECONDS

S = TypeVar("S")
T = TypeVar("T")


READING = ("extractor", "equivalence", "truncated")
"""The voting settings that affect how answers are extracted and compared.

Every other voting setting can be changed without extracting and clustering the answers again.
"""

# All calls share this object, so that a script that votes in a loop gets the warning only once.
_SPLIT_NUMBERS = SplitNumberWarning()


@dataclass(frozen=True, slots=True, repr=False)
class VotedGroup:
    """The result of voting on the k completions of one prompt: their answers, the pseudo-label and the rewards."""

    tally: Tally
    """The answer of each completion, which of the answers are equivalent, and how often each was given."""
    resolution: Resolution
    """The result of the vote: the pseudo-label, its fraction of the votes and whether the group stays in the batch."""
    scored: ScoredGroup | None
    """The rewards and masks that the learner would receive, or None if the group is dropped from the batch."""

    @property
    def group_id(self) -> int:
        return self.tally.group_id

    @property
    def answers(self) -> tuple[str | None, ...]:
        """The normalized answer of each of the k completions, or None for a completion that casts no vote."""
        return self.tally.answers

    @property
    def outcomes(self) -> tuple[Outcome, ...]:
        """For each of the k completions, ANSWERED or the reason why it casts no vote, such as TRUNCATED."""
        return self.tally.outcomes

    @property
    def clusters(self) -> tuple[int, ...]:
        """One number per completion. Completions with equivalent answers have the same number.

        The number is -1 for a completion that casts no vote.
        """
        return self.tally.cluster

    @property
    def pseudo_label(self) -> str | None:
        """The answer that won the vote, or None if no answer won."""
        return self.resolution.pseudo_label

    @property
    def agreement(self) -> float:
        """The winning answer's fraction of the votes, in [0, 1]."""
        return self.resolution.agreement

    @property
    def margin(self) -> float:
        """The winning answer's fraction of the votes minus that of the runner-up."""
        return self.resolution.margin

    @property
    def end_state(self) -> EndState | None:
        """The reason why these completions are left out of training, such as a tied vote, or None if they are kept."""
        return self.resolution.end_state

    @property
    def rewards(self) -> Float32Array:
        """The reward of each of the k completions. All rewards are 0 if the group is dropped from the batch."""
        return np.zeros(len(self.answers), dtype=np.float32) if self.scored is None else self.scored.rewards

    @property
    def terms(self) -> dict[str, tuple[float | None, ...]]:
        """The score that each reward function gave to each completion, before weighting, keyed by function name.

        The scores of the verifier, a function that weights the votes, are included. A score is None if the function
        does not apply to that completion.
        """
        return {term.name: term.values for term in self.tally.terms if not is_extra(term.name)}

    @property
    def trained(self) -> NDArray[np.bool_]:
        """For each of the k completions, whether it would be trained on. All are False if the group is dropped."""
        return np.zeros(len(self.answers), dtype=np.bool_) if self.scored is None else self.scored.train_mask

    def __repr__(self) -> str:
        state = "" if self.end_state is None else f", end_state={self.end_state.value!r}"
        return (
            f"VotedGroup(pseudo_label={self.pseudo_label!r}, agreement={self.agreement:.3g}, "
            f"margin={self.margin:.3g}, answers={self.answers}, rewards={self.rewards.tolist()}{state})"
        )


class Voting:
    r"""Votes on groups of completions, reusing the same worker processes across calls.

    Workers start on first use and stop on `close`. Using the object after `close` starts them again. Use the object
    from only one thread at a time.

    The groups of one call form one batch. Filters that rank groups, such as `voting.batch.keep_fraction`, compare only
    the groups of that call. So does the rule `balanced`.

    Example:
        >>> groups = [[r"\boxed{7}", r"\boxed{7}", r"\boxed{3}"]]
        >>> with Voting() as voting:
        ...     tallies = voting.tally(groups)
        ...     [majority] = voting.decide(groups, tallies)
        ...     [soft] = voting.decide(groups, tallies, variant(voting.section, "soft"))
        >>> majority.rewards.tolist(), [round(value, 2) for value in soft.rewards.tolist()]
        ([1.0, 1.0, 0.0], [0.67, 0.67, 0.33])
    """

    def __init__(
        self,
        section: VotingSection | None = None,
        *,
        plugins: Sequence[str] = (),
        is_kept: bool = False,
        callables: Mapping[str, Function] | None = None,
    ) -> None:
        """Validate the settings and load the plug-ins. No process is started yet.

        Args:
            section: The voting settings. None uses the training defaults, with one worker process per core.
            plugins: Plug-in modules to import in this process and in the workers.
            is_kept: Whether to reuse worker processes that an earlier `Voting` object left running (see `leave`).
            callables: Reward functions given as Python objects. Each key is the "module:function" name by which
                `section` refers to the function.

        Raises:
            ConfigError: A plug-in is unknown, an option is invalid or settings conflict.
        """
        import_plugins(plugins)
        self.section = _completed(default_section() if section is None else section)
        self._phases = Phases(self.section, plugins, callables)
        self.pool = self._phases.pool
        if is_kept:
            self.pool.take_kept()
        self._num_done, self._label_check = 0, LabelCheck(self.section)
        if functions := self._phases.functions.loaded:
            for warning in input_warnings(self.section, functions):
                logging.getLogger(__name__).warning(warning)

    def vote(self, groups: Iterable[Group], juries: Sequence[Jury | None] | None = None) -> list[VotedGroup]:
        """Extract answers, select pseudo-labels and compute rewards for a batch of groups.

        Args:
            groups: The groups, each with the k completions of one prompt.
            juries: Answers from outside voters, such as a teacher model. Give one `Jury` per group, or None for a group
                without such answers. This argument is required unless `voting.labels` is "vote".

        Returns:
            One result per group, in input order.

        Raises:
            ConfigError: The rule needs token data, but the groups contain only text.
            ValueError: A group is empty or has the wrong type.
            VotingError: Worker processes could not be started, or voting stopped making progress.
        """
        made = as_groups(groups)
        source = self.section.labels.name
        if not self.section.uses_own_vote and juries is None:
            raise ValueError(
                f"The setting labels={source!r} needs answers from outside voters, such as a teacher model, but none "
                "were passed. Pass them as juries=[Jury(...), ...], with one Jury or None for each group. To let each "
                "group vote on its own label instead, use labels='vote'."
            )
        return self.decide(made, self.tally(made, juries))

    def tally(
        self,
        groups: Iterable[Group],
        juries: Sequence[Jury | None] | None = None,
        extractors: Sequence[str | None] | None = None,
    ) -> list[Tally]:
        """Extract the answers of each group and cluster equivalent ones, without selecting pseudo-labels.

        Pass the result to `decide` to get pseudo-labels and rewards. This method raises the same errors as `vote`.

        Args:
            groups: The groups, each with the k completions of one prompt.
            juries: Answers from outside voters, such as a teacher model. Give one `Jury` per group, or None for a group
                without such answers.
            extractors: For each group, the name of an extractor to use instead of the configured one, or None.
        """
        made = as_groups(groups)
        self._phases.prepare(extractors or ())
        nothing = [None] * len(made)
        entries = list(zip(made, extractors or nothing, juries or nothing, strict=True))
        tallies = self._each(entries, lambda entry: self._phases.tally(*entry))
        _SPLIT_NUMBERS.check(tallies, self.section.equivalence.name)
        return tallies

    def decide(
        self,
        groups: Iterable[Group],
        tallies: Sequence[Tally],
        section: VotingSection | None = None,
        context: StepContext = NO_CONTEXT,
    ) -> list[VotedGroup]:
        """Select pseudo-labels and compute rewards from the clustered answers that `tally` returned.

        To compare vote rules without extracting the answers again, call this method once per rule.

        Args:
            groups: The groups that were passed to `tally`.
            tallies: The result of `tally`.
            section: Settings with another rule or other thresholds. The settings in `READING` must be
                unchanged, and so must `rewards` and `verifier`.
            context: The training step and the earlier votes on each group's prompt. The step determines the value of
                any setting that follows a schedule.

        Raises:
            ConfigError: The settings need tokens or entropies that the groups or tallies do not have.
            ValueError: `section` changes how answers are extracted or compared.
            VotingError: Worker processes could not be started, or voting stopped making progress.
        """
        section = self.section if section is None else _completed(section)
        changed = [name for name in READING if getattr(section, name) != getattr(self.section, name)]
        if changed:
            raise ValueError(
                "Cannot reuse these tallies (clustered answers), because they were computed with a different "
                f"{' and '.join(changed)} setting. Create a Voting object with the new settings and call its tally "
                "method."
            )
        if (section.rewards, section.verifier) != (self.section.rewards, self.section.verifier):
            raise ValueError(
                "Cannot change the setting rewards or verifier after a Voting object has been created. Create a "
                "Voting object with the new settings."
            )
        made = as_groups(groups)
        rule, options = make_rule(section.rule)
        check_tokens(made, section.rule.name, options)
        if made and not context.rounds:  # A training step can be short, because samplers failed on some prompts.
            check_batch_size(section, len(made), "Pass more groups in one call")
        if section.train.entropy_iqr is not None and not all(tally.entropies for tally in tallies):
            raise ConfigError(
                "voting.train.entropy_iqr needs completion entropies from the learner, which are available only "
                "during training. Set entropy_iqr=null."
            )
        if (measure := rule.measure) is not None and section.rule != self.section.rule:
            self.pool.need(prepare_measure(options))
            tallies = self._each(tallies, lambda tally: self._phases.run(add_similarities(tally, measure, options)))
        weighed = [
            replace(tally, weights=tuple(rule.weigh(group, options)))
            for group, tally in zip(made, tallies, strict=True)
        ]
        if section.rewards or section.verifier:
            weighed = self._run_functions(made, weighed, section)

        def score(labelled: Sequence[tuple[RolloutGroup, Tally, str]]) -> list[Tally]:
            return self._each(labelled, lambda one: self._phases.functions.add_values(*one))

        def reward_all(kept: Sequence[tuple[RolloutGroup, Tally, Resolution]]) -> list[ScoredGroup]:
            if rule.judge is None:
                return [finish(reward(*vote, section)) for vote in kept]
            self.pool.need(rule.preload)
            return self._each(kept, lambda vote: self._phases.run(reward(*vote, section)))

        decided = decide_step(made, weighed, section, context, score, reward_all)
        self._label_check.check([one.tally for one in decided], [one.resolution for one in decided])
        return [
            VotedGroup(tally, resolution if end is None else replace(resolution, end_state=end), scored)
            for tally, resolution, end, scored in decided
        ]

    def _run_functions(self, groups: list[RolloutGroup], tallies: list[Tally], section: VotingSection) -> list[Tally]:
        """Run the verifier (a function that weights the votes) and the reward functions that need no label.

        `tallies` holds the counted answers of each prompt. Return copies that include the scores and the new vote
        weights.
        """
        if section.uses_self_certainty and not all(tally.self_certainties for tally in tallies):
            raise ConfigError(
                "The reward term self_certainty needs token distributions from the learner, which are available only "
                "during training. Remove the term."
            )
        add = self._phases.functions.add_values
        return [apply_verifier(one) for one in self._each(range(len(groups)), lambda i: add(groups[i], tallies[i]))]

    def same(self, pairs: Iterable[tuple[str, str]]) -> list[bool]:
        """Return, for each pair of answers, whether the two are equivalent.

        A comparison that times out counts as unequal. An answer that cannot vote, such as an empty one under the
        default settings, equals nothing, not even itself.
        """
        keys = [(self.key(first), self.key(second)) for first, second in pairs]
        known = [None if one is None or other is None else (min(one, other), max(one, other)) for one, other in keys]
        asked = sorted({pair for pair in known if pair is not None and pair[0] != pair[1]})
        relations = self._each(asked, lambda pair: self._phases.run(self._phases.equivalence.relate(pair)))
        verdicts = {pair: bool(relation.pairs) for pair, relation in zip(asked, relations, strict=True)}
        return [pair is not None and verdicts.get(pair, True) for pair in known]

    def key(self, answer: str) -> str | None:
        """Return the normalized text by which an answer is compared, or None if the answer cannot vote."""
        return self._phases.equivalence.key(answer)

    @property
    def pids(self) -> list[int]:
        """The process IDs of the running workers and of the server processes that fork them."""
        return self._phases.pids

    def close(self, timeout: float = 5.0) -> None:
        """Stop the worker processes within `timeout` seconds. They restart when they are next needed."""
        self._phases.stop(timeout)

    def leave(self) -> None:
        """Release the worker processes: stop them, or leave them running if they were slow to start.

        The next call to the `vote` function reuses running workers, and so skips their startup.
        """
        self.pool.keep()

    def __enter__(self) -> Voting:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _each(self, items: Sequence[S], work: Callable[[S], Coroutine[Any, Any, T]]) -> list[T]:
        """Run `work` on all items concurrently and return the results in order.

        The call fails if it makes no progress for a long time. Every job that a worker process finishes counts as
        progress. Counting only finished items would report a false hang when many slow answers delay all items.
        """
        if not items:
            return []

        async def one(item: S) -> T:
            made = await work(item)
            self._num_done += 1
            task.update(task.done + 1)
            return made

        service = self.section.service
        with Task(len(items), "groups of this voting pass") as task:
            return run_in_thread(
                map_concurrently(items, one, service.max_open_groups),
                START_SECONDS + max(2 * service.group_seconds, service.reward_seconds),
                lambda: self._num_done + self._phases.num_finished_jobs,
            )


def vote(
    groups: Iterable[Group],
    section: VotingSection | None = None,
    *,
    rule: str | None = None,
    extractor: str | Plugin | None = None,
    equivalence: str | Plugin | None = None,
    plugins: Sequence[str] = (),
    juries: Sequence[Jury | None] | None = None,
    rewards: Sequence[Any] | None = None,
    verifier: Any = None,
    prompts: Sequence[str | Sequence[Mapping[str, str]]] | None = None,
    columns: Mapping[str, Sequence[Any]] | None = None,
    **options: Any,
) -> list[VotedGroup]:
    r"""Extract and cluster each group's answers, select a pseudo-label and reward the completions that match it.

    Args:
        groups: For each prompt, a list of completion texts or a `RolloutGroup`. All groups form one batch.
        section: The voting settings, as in a run configuration. None uses the training defaults: the `auto` extractor,
            the `value` equivalence and the `majority` rule. An extractor that reads no numbers defaults to `exact`.
        rule: The name of a vote rule. None keeps the rule in `section`.
        extractor: The name of an extractor, or a `Plugin` with options. None keeps the one in `section`.
        equivalence: The name of an equivalence, or a `Plugin` with options. None keeps the one in `section`.
        plugins: Modules that register custom plug-ins.
        juries: Answers from outside voters, such as a teacher model. Give one `Jury` per group, or None for a group
            without such answers. This argument is required unless `voting.labels` is "vote".
        rewards: The terms whose weighted sum is the reward, as in the setting `voting.rewards`. A term is "vote", a
            reward function of TRL or verl, its name as "module:function" or "file.py:function", or a dictionary such as
            `{"function": f, "weight": 0.5}`. None keeps the terms in `section`.
        verifier: A function whose scores weight the votes, in the same forms. None keeps the one in `section`.
        prompts: The prompt of each group, as text or as chat messages. Reward functions receive the prompts. If a
            prompt lists lettered choices, a choice's letter and its text are one answer.
        columns: Data about the prompts, such as `{"unit": ["km", "kg"]}`. Each column has one value per group.
            The column `data_source` also supplies verl's argument of that name.
        options: Other voting settings as keyword arguments, such as `min_agreement=0.5`. Use a plain name for an option
            of the rule, for `truncated`, and for the fields of `voting.elect`, `voting.batch`
            and `voting.train`. Pass a dotted name in a dictionary: `**{"equivalence.strict": False}`.

    Returns:
        One result per group, in input order.

    Raises:
        ConfigError: A name is unknown, a value is invalid or settings conflict.
        ValueError: A group is empty or has the wrong type.
        VotingError: Worker processes could not be started, a reward function failed, or voting stopped making progress.

    Example:
        >>> vote([[r"so \boxed{7}", r"\boxed{7}", "I do not know"]], min_agreement=0.5)
        [VotedGroup(pseudo_label='7', agreement=0.667, margin=0.667, answers=('7', '7', None), rewards=[1.0, 1.0, 0.0])]
    """
    import_plugins(plugins)
    given = {"extractor": extractor, "equivalence": equivalence}
    changes = {name: value for name, value in given.items() if value is not None} | options
    if isinstance(rewards, (str, Mapping)) or callable(rewards):
        raise ValueError(f"The argument rewards must be a list of terms, got {rewards!r}. Wrap it in a list.")
    inputs = with_prompts(with_columns(groups, columns or {}), prompts)
    terms, callables = name_callables([*(rewards or ()), *([] if verifier is None else [verifier])])
    base = section or default_section()
    tree = base.model_dump()
    tree["columns"] = list(dict.fromkeys([*tree["columns"], *(name for group in inputs for name in group.columns)]))
    if verifier is not None:
        tree["verifier"] = terms.pop()
    if rewards is not None:
        tree["rewards"] = terms
    with Voting(with_options(base, tree, rule, changes), plugins=plugins, is_kept=True, callables=callables) as voting:
        made = voting.vote(inputs, juries)
        voting.leave()
    return made


def _completed(section: VotingSection) -> VotingSection:
    return section if names_equivalence(section) else with_default_equivalence(section)


def default_section() -> VotingSection:
    """Return the default voting settings, with one worker process for each available core."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return VotingSection(service=VotingServiceSection(num_workers=cores))
