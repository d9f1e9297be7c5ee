"""The voting API for scripts and notebooks: `vote` and `Voting`. It needs no Ray and works inside an event loop.

The API computes the same vote counts, pseudo-labels and rewards as a training run. Every wait has a timeout.

Slow work, such as comparing formulas, runs in worker processes. The workers of a `Voting` object stop when its `with`
block ends, including after an error or Ctrl-C. The workers of the `vote` function stay alive for the next call, and
stop after ten idle minutes or when the program exits.
"""

from __future__ import annotations

import asyncio
import logging
import os
import reprlib
import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray
from pydantic import ValidationError

from quorum.configs.load import import_plugins
from quorum.configs.reward_sections import LABEL_PARAMETERS
from quorum.configs.schema import Plugin, VotingSection
from quorum.configs.validation import describe, unknown_name
from quorum.configs.voting_sections import VotingServiceSection
from quorum.errors import ConfigError, VotingError, nearest
from quorum.types import (
    Completion,
    EndState,
    Float32Array,
    Message,
    Outcome,
    Resolution,
    Role,
    RolloutGroup,
    ScoredGroup,
    Tally,
    VersionSpan,
)

from .decide import decide_step
from .job_runner import finish
from .phases import Phases
from .resolve import NO_CONTEXT, StepContext, check
from .reward_calls import Function, is_extra
from .reward_checks import LabelCheck
from .reward_functions import input_warnings, name_callables
from .rewards import apply_verifier, reward
from .rules import SCORED, VOTE_RULES, NoveltyOptions, WeightOptions, make_rule
from .similarity import add_similarities, prepare_measure
from .split_numbers import SplitNumberWarning
from .tally import Jury
from .workers import START_SECONDS

S = TypeVar("S")
T = TypeVar("T")

# ---- Overriding voting settings with a rule name and flat options, as used by `vote(...)` and `quorum vote`

SECTIONS = ("elect", "batch", "train")
"""The parts of the `voting` configuration whose fields `vote` accepts as plain keyword arguments.

For example, `vote(groups, min_agreement=0.5)` sets `voting.elect.min_agreement`.
"""
PLUGINS = ("extractor", "equivalence", "labels")
"""The voting settings that select a plug-in by name, as in `equivalence=math_verify`.

An option of the selected plug-in is set with a dotted name, as in `equivalence.strict=false`.
"""


def variant(section: VotingSection, rule: str | None = None, options: Mapping[str, Any] | None = None) -> VotingSection:
    """Return a copy of the voting settings with another vote rule or with some values changed.

    A key in `options` can be a dotted path, such as `elect.denominator`, `gate.max_agreement` or
    `equivalence.float_rounding`. It can also be a plain name, such as `min_agreement`. A plain name refers to the first
    of the following that has this name:

    - An option of the vote rule.
    - One of the settings `extractor`, `equivalence`, `labels` and `truncated`.
    - A field of `voting.elect`, `voting.batch` or `voting.train`.

    Args:
        section: The settings to start from.
        rule: The name of the vote rule to switch to. The new rule starts from its default options. None keeps the
            current rule and options.
        options: The values to change, by option name.

    Raises:
        ConfigError: A name is unknown, a value is invalid or settings conflict. The error suggests similar names.

    Example:
        >>> made = variant(VotingSection(), "soft", {"min_agreement": 0.5, "denominator": "all"})
        >>> made.rule.options, made.elect.min_agreement, made.elect.denominator
        ({'denominator': 'all'}, 0.5, 'all')
    """
    return _changed(section, section.model_dump(), rule, options)


def _changed(
    base: VotingSection, tree: dict[str, Any], rule: str | None, options: Mapping[str, Any] | None
) -> VotingSection:
    """Return validated voting settings, built from the dictionary `tree` with a new vote rule and changed values.

    `rule` is the name of the new rule, or None to keep the current one. `options` maps setting names to new values.
    `base` is the section that `tree` came from. If it belongs to an older run, the result treats ineligible answers as
    that run did, unless `options` selects an extractor.
    """
    if rule is not None:
        tree["rule"] = {"name": rule, "options": {}}
    name = tree["rule"]["name"]
    if name not in VOTE_RULES:
        raise ConfigError(unknown_name(name, VOTE_RULES))
    places = _option_paths(VOTE_RULES[name].options.model_fields)
    problems = []
    for key, value in sorted((options or {}).items(), key=lambda item: item[0] not in PLUGINS):
        plugin, _, option = key.partition(".")
        if option and plugin in (*PLUGINS, "rule"):
            tree = _set_path(tree, (plugin, "options", option), value)
        elif key in places:
            tree = _set_path(tree, places[key], _plugin(value) if key in PLUGINS else value)
        else:
            problems.append(_unknown_option_message(key, name, places))
    if problems:
        raise ConfigError(problems)
    try:
        made = VotingSection.model_validate(tree).hiding_stop(base.hidden_stop)
    except ValidationError as error:
        raise ConfigError(describe(error, prefix=("voting",))) from error
    if problems := check(made):
        raise ConfigError(problems)
    return made if base.counts_ineligible or "extractor" in (options or {}) else made.ignoring_ineligible()


def _option_paths(own: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Map each keyword that `vote` accepts to its path in the voting settings.

    For example, "min_agreement" maps to ("elect", "min_agreement"). `own` lists the names of the vote rule's options.
    """
    annotations: dict[str, Any] = {name: VotingSection.model_fields[name].annotation for name in (*SECTIONS, "gate")}
    fields = [(section, name) for section, annotation in annotations.items() for name in annotation.model_fields]
    return {
        **{f"{section}.{name}": (section, name) for section, name in fields},
        **{name: (section, name) for section, name in fields if section in SECTIONS},
        **{name: (name,) for name in (*PLUGINS, "truncated")},
        **{name: ("rule", "options", name) for name in own},
    }


def _set_path(tree: Mapping[str, Any], place: Sequence[str], value: Any) -> dict[str, Any]:
    """Return a copy of a nested mapping in which the entry at the path `place` is set to `value`."""
    name, *inner = place
    return {**tree, name: _set_path(tree[name], inner, value) if inner else value}


def _plugin(value: Any) -> dict[str, Any]:
    if isinstance(value, Plugin):
        return value.model_dump()
    return {"options": {}, **value} if isinstance(value, Mapping) else {"name": value, "options": {}}


def _unknown_option_message(key: str, rule: str, places: Mapping[str, tuple[str, ...]]) -> str:
    guess = nearest(key, [name for name in places if ("." in name) == ("." in key)])
    hint = f"; did you mean {guess}?" if guess else ""
    own = [name for name, place in places.items() if place[0] == "rule"]
    others = [name for name in places if name not in own and "." not in name]
    options = f"Options of rule {rule}: {', '.join(own)}" if own else f"Rule {rule} has no options"
    return f"Unknown option {key!r}{hint or '.'} {options}. Options for all rules: {', '.join(others)}."


# ---- Running coroutines from synchronous code, whether or not the caller already has an event loop

STOP_SECONDS = 5.0
"""How long `run_in_thread` waits for its coroutine to finish after cancelling it."""


def run_in_thread(work: Coroutine[Any, Any, T], patience: float, progress: Callable[[], int] = lambda: 0) -> T:
    """Run a coroutine on a new event loop in a daemon thread, and return its result.

    The coroutine is cancelled if the caller is interrupted.

    Args:
        work: The coroutine to run.
        patience: The interval between progress checks, in seconds.
        progress: Returns a counter that increases while the work advances.

    Raises:
        VotingError: The `progress` counter did not change between two checks. A hang is detected within `2 * patience`
            seconds.
    """
    loop, answer = asyncio.new_event_loop(), Future[T]()
    task = loop.create_task(work)

    def run() -> None:
        try:
            answer.set_result(loop.run_until_complete(task))
        except BaseException as error:  # noqa: BLE001  (re-raised in the calling thread)
            answer.set_exception(error)
        finally:
            loop.close()

    threading.Thread(target=run, name="voting", daemon=True).start()
    try:
        seen = progress()
        while not wait([answer], timeout=patience).done:
            if progress() == seen:
                raise VotingError(
                    f"Voting made no progress in {patience:g} s because code on its event loop is blocking. If you "
                    "use a custom vote rule, check that it returns."
                )
            seen = progress()
    finally:
        if not answer.done():
            with suppress(RuntimeError):  # The loop may have just finished and closed.
                loop.call_soon_threadsafe(task.cancel)
            wait([answer], timeout=STOP_SECONDS)
    return answer.result(timeout=0)


async def map_concurrently(items: Sequence[S], work: Callable[[S], Coroutine[Any, Any, T]], at_once: int) -> list[T]:
    """Run `work` on every item, at most `at_once` at a time, and return the results in order.

    Items start in order. The first error cancels the remaining work and is raised.
    """
    turns = asyncio.Semaphore(at_once)

    async def one(item: S) -> T:
        async with turns:
            return await work(item)

    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one(item)) for item in items]
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [await task for task in tasks]


# ---- The voting API

READING = ("extractor", "equivalence", "truncated")
"""The voting settings that affect how answers are extracted and compared.

Every other voting setting can be changed without extracting and clustering the answers again.
"""

# All calls share this object, so that a script that votes in a loop gets the warning only once.
_SPLIT_NUMBERS = SplitNumberWarning()

Group = RolloutGroup | Sequence[str]
"""The completions of one prompt, either as a `RolloutGroup` or as a list of texts."""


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
    the groups of that call.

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
        self.section = default_section() if section is None else section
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
        if source != "vote" and juries is None:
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
            section: Settings with another rule or other thresholds. `extractor`, `equivalence` and `truncated` must be
                unchanged, and so must `rewards` and `verifier`.
            context: The training step and the earlier votes on each group's prompt. The step determines the value of
                any setting that follows a schedule.

        Raises:
            ConfigError: The settings need tokens or entropies that the groups or tallies do not have.
            ValueError: `section` changes how answers are extracted or compared.
            VotingError: Worker processes could not be started, or voting stopped making progress.
        """
        section = self.section if section is None else section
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
            return made

        service = self.section.service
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
            the `exact` equivalence and the `majority` rule.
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
        prompts: The prompt of each group, as text or as chat messages. Only reward functions read the prompts.
        columns: Data about the prompts, such as `{"unit": ["km", "kg"]}`. Each column has one value per group.
            The column `data_source` also supplies verl's argument of that name.
        options: Other voting settings as keyword arguments, such as `min_agreement=0.5`. Use a plain name for an option
            of the rule and for `truncated`. Plain names also work for the fields of `voting.elect`, `voting.batch` and
            `voting.train`. Pass a dotted name in a dictionary: `**{"equivalence.strict": False}`.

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
    inputs = _with_prompts(with_columns(groups, columns or {}), prompts)
    terms, callables = name_callables([*(rewards or ()), *([] if verifier is None else [verifier])])
    base = section or default_section()
    tree = base.model_dump()
    tree["columns"] = list(dict.fromkeys([*tree["columns"], *(name for group in inputs for name in group.columns)]))
    if verifier is not None:
        tree["verifier"] = terms.pop()
    if rewards is not None:
        tree["rewards"] = terms
    with Voting(_changed(base, tree, rule, changes), plugins=plugins, is_kept=True, callables=callables) as voting:
        made = voting.vote(inputs, juries)
        voting.leave()
    return made


def _with_prompts(
    groups: list[RolloutGroup], prompts: Sequence[str | Sequence[Mapping[str, str]]] | None
) -> list[RolloutGroup]:
    """Return copies of `groups` in which group i has the prompt `prompts[i]`. If `prompts` is None, return `groups`.

    A prompt is a string or a list of chat messages.
    """
    if prompts is None:
        return groups
    if isinstance(prompts, str) or len(prompts) != len(groups):
        raise ValueError(
            f"The argument prompts must be a list with one prompt for each of the {len(groups)} groups, got "
            f"{reprlib.repr(prompts)}."
        )
    made = []
    for group, prompt in zip(groups, prompts, strict=True):
        turns = () if isinstance(prompt, str) else tuple(Message(role=m["role"], content=m["content"]) for m in prompt)
        text = prompt if isinstance(prompt, str) else "\n".join(turn.content for turn in turns)
        made.append(replace(group, prompt_text=text, messages=turns))
    return made


def default_section() -> VotingSection:
    """Return the default voting settings, with one worker process for each available core."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return VotingSection(service=VotingServiceSection(num_workers=cores))


def as_groups(groups: Iterable[Group]) -> list[RolloutGroup]:
    """Convert lists of completion texts to `RolloutGroup` objects. Existing `RolloutGroup` objects pass through.

    A converted group uses its position as its ID, and none of its completions counts as truncated.

    Raises:
        ValueError: An item is not a valid group. The message gives its position.
    """
    if isinstance(groups, (str, RolloutGroup)):
        raise ValueError("Expected a list of groups, but got a single string or group. Wrap it in a list.")
    return [
        group if isinstance(group, RolloutGroup) else group_of_texts(number, group)
        for number, group in enumerate(groups)
    ]


def with_columns(groups: Iterable[Group], columns: Mapping[str, Sequence[Any]]) -> list[RolloutGroup]:
    """Attach data set columns to each prompt's completions, and return them as `RolloutGroup` objects.

    `columns` maps a column name to one value per prompt, as in `{"unit": ["km", "kg"]}`.

    Raises:
        ValueError: A column does not have one value per group, or has a name that is reserved for the pseudo-label.
    """
    made = as_groups(groups)
    columns = {name: values.tolist() if hasattr(values, "tolist") else values for name, values in columns.items()}
    for name, values in columns.items():
        if name in LABEL_PARAMETERS:
            raise ValueError(
                f"The column name {name!r} is reserved, because reward functions receive the pseudo-label under that "
                "name. Remove the column."
            )
        if isinstance(values, str) or len(values) != len(made):
            raise ValueError(
                f"The column {name!r} must be a list with one value for each of the {len(made)} groups, got "
                f"{reprlib.repr(values)}."
            )
    for index, group in enumerate(made if columns else ()):
        row = {**group.columns, **{name: values[index] for name, values in columns.items()}}
        made[index] = replace(group, columns=row, data_source=group.data_source or str(row.get("data_source") or ""))
    return made


def group_of_texts(number: int, texts: Iterable[str], prompt_id: str | None = None) -> RolloutGroup:
    """Build a `RolloutGroup` without token data from completion texts.

    `number` becomes the group ID, and also the prompt ID unless `prompt_id` is given.

    Raises:
        ValueError: `texts` is a single string, or one of its items is not a string.
    """
    if isinstance(texts, str):
        raise ValueError(
            f"Group {number} is a single string, but a group must be a list of completion texts. To vote on one "
            "group, call vote([texts])."
        )
    completions = []
    for index, text in enumerate(texts):
        if not isinstance(text, str):
            raise ValueError(f"Completion {index} of group {number} must be a string, got {type(text).__name__}.")
        completions.append(
            Completion(
                index=index,
                token_ids=np.empty(0, dtype=np.int32),
                text=text,
                rollout_logprobs=np.empty(0, dtype=np.float32),
                finish_reason="stop",
                spans=(VersionSpan(0, 0),),
            )
        )
    return RolloutGroup(
        group_id=number,
        prompt_id=str(number) if prompt_id is None else prompt_id,
        branch=0,
        role=Role.TRAIN,
        data_source="",
        prompt_token_ids=np.empty(0, dtype=np.int32),
        prompt_text="",
        completions=tuple(completions),
    )


def check_tokens(groups: Sequence[RolloutGroup], rule: str, options: Any) -> None:
    """Raise `ConfigError` if a vote rule needs token IDs or entropies that the completions in `groups` do not have.

    `rule` is the name of the rule, and `options` holds its validated options.
    """
    if VOTE_RULES[rule].target.needs_scores(options) and any(group.scores is None for group in groups):
        instead = "weight=mean_logprob" if isinstance(options, WeightOptions) else "tau_low=0"
        raise ConfigError(
            f"With these options, the vote rule {rule} needs full token distributions from the learner. They are "
            f"available only during training. To vote without them, set the rule's option {instead}."
        )
    what = ""
    if isinstance(options, WeightOptions) and options.weight not in ("one", *SCORED):
        what, instead = f"weight={options.weight}", "weight=one"
    elif isinstance(options, NoveltyOptions) and options.unit == "tokens":
        what, instead = "unit=tokens", "unit=characters"
    if groups and what and not any(len(completion.token_ids) for group in groups for completion in group.completions):
        raise ConfigError(
            f"The vote rule {rule} needs token data for its option {what}, but these groups contain only text. "
            f"Pass groups that a training run stored, or change the option to {instead}."
        )
