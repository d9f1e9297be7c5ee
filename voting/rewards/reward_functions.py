"""Runs the user's reward functions and verifier (a function that weights the votes) under a time limit.

These functions may call a server or a model, so their scores may not be repeatable. A run therefore stores the scores
together with the prompt's answers before it trains on them, and a resumed run reuses the stored scores.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import Any

from quorum.configs.functions import load_function, resolve_function
from quorum.configs.reward_sections import (
    OBJECT_PREFIX,
    SELF_CERTAINTY,
    VERIFIER,
    RewardFunction,
    fill_template,
    suggests_ground_truth,
)
from quorum.configs.schema import VotingSection
from quorum.errors import ConfigError, VotingError
from quorum.types import Role, RolloutGroup, Tally, TermValues
from quorum.utils.terminal import print_status

from ..resolve import uses_past_votes
from ..workers.job_runner import Budget, JobStatus, Lane
from ..workers.pool import WorkerPool
from .reward_calls import ScoringRequest, ScoringResult, score
from .reward_output import captured_output
from .reward_signatures import (
    Function,
    label_read_from_kwargs,
    own_label_names,
    parameters_of,
    signature_problem,
    unfilled_parameters,
    usual_label_names,
)
from .transcripts import encode_messages, transcript_ids, transcript_messages

RETRY_SECONDS = 1.0
"""The pause before the first retry of a failed call. It doubles with each retry, up to the call's time limit."""
# These limits, in seconds and bytes, are too high to be reached, because a reward function may run a model.
_NO_CPU_LIMIT, _NO_MEMORY_LIMIT = 1e6, 1 << 46


@dataclass(frozen=True, slots=True)
class LoadedFunction:
    """A reward function or verifier that has been imported and whose signature has been checked."""

    name: str
    """The name under which the function's scores are stored and logged."""
    settings: RewardFunction
    target: Function
    label_names: Sequence[str] = ()
    """The arguments that receive the label, besides those of the function's calling convention."""

    @property
    def needs_label(self) -> bool:
        named = self.label_names or parameters_of(self.target).keys() & usual_label_names(self.target)
        return bool(named if self.settings.needs_label is None else self.settings.needs_label)

    @property
    def title(self) -> str:
        """The words with which a sentence about the function begins."""
        return f"The {'verifier' if self.name == VERIFIER else 'reward function'} {self.settings.display_name}"

    def prompt_for(self, group: RolloutGroup) -> str | list[dict[str, str]]:
        """Return the group's prompt as text or as chat messages, whichever form the function expects."""
        form, completions = self.settings.format, parameters_of(self.target).get("completions")
        annotation = str(completions and completions.annotation).lower()
        if form == "auto" and ("dict" in annotation) != ("list[str]" in annotation):
            form = "chat" if "dict" in annotation else "text"
        if form == "text" or (form == "auto" and not group.messages):
            return group.prompt_text
        messages = [{"role": message.role, "content": message.content} for message in group.messages]
        return messages or [{"role": "user", "content": group.prompt_text}]


def load_functions(section: VotingSection, callables: Mapping[str, Function] | None = None) -> list[LoadedFunction]:
    """Import the functions in `voting.rewards` and `voting.verifier`, and check that they can be called.

    `callables` maps function names to Python objects. A function that is listed there is used without an import.

    Raises:
        ConfigError: A function cannot be imported, or its signature is not supported.
        DataError: The settings come from a stored run, and the user has not approved running the code that they name.
    """
    loaded, problems = [], list[str]()
    for name, settings in section.functions.items():
        setting = "voting.verifier" if name == VERIFIER else "voting.rewards"
        target = (callables or {}).get(settings.function)
        if target is None:
            try:
                target = load_function(settings.function, setting)
            except ConfigError as error:
                problems += error.problems
                continue
        if problem := signature_problem(target, settings, section.columns):
            problems.append(f"{setting}: the function {settings.function} {problem}")
        label_names = own_label_names(target, settings, section.columns)
        loaded.append(LoadedFunction(name, settings.with_absolute_path(), target, label_names))
        is_label_withheld = name != VERIFIER and settings.needs_label is None and not loaded[-1].needs_label
        if is_label_withheld and (key := label_read_from_kwargs(target)) and key not in settings.options:
            problems.append(
                f"{setting}: the function {settings.function} seems to read {key!r} from its **kwargs, but only a "
                "named parameter receives the pseudo-label automatically. Set the term's `needs_label` to true if the "
                "function needs the pseudo-label, and to false otherwise."
            )
        has_old_results = section.runs_queries and uses_past_votes(section)
        if has_old_results and name != VERIFIER and loaded[-1].needs_label:
            problems.append(
                f"{setting}: the function {settings.function} needs the winning SQL query, but voting.labels="
                f"{section.labels.name} keeps only the results of earlier queries. Set voting.labels=vote."
            )
    if problems:
        raise ConfigError([problem.replace(f"function {OBJECT_PREFIX}", "function ") for problem in problems])
    return loaded


def input_warnings(section: VotingSection, functions: Sequence[LoadedFunction]) -> list[str]:
    """Warn about data columns that may hold the ground truth, and about label parameters that receive nothing."""
    warnings = [
        f"voting.columns passes the column {name!r} to training, and its name suggests that it holds the ground truth. "
        "If it does, the run is not label-free. Remove it from voting.columns. A required parameter of that name then "
        "receives the pseudo-label."
        for name in section.columns
        if suggests_ground_truth(name)
    ]
    return warnings + [
        f"{one.title} gets no pseudo-label, because its parameter {name!r} has a default value. Set its `needs_label` "
        f"to {name} to pass the pseudo-label there, or to false to keep the default."
        for one in functions
        if one.settings.needs_label is None and not one.needs_label
        for name in unfilled_parameters(one.target, one.settings, section.columns)
        if suggests_ground_truth(name)
    ]


class RewardFunctions:
    """Calls the reward functions and the verifier of a configuration without blocking the event loop.

    A function that is named as "module:function" runs in worker processes, which are killed if a call takes too long.
    A function that is given as an object may not be importable, so it runs in a thread. A thread cannot be killed, and
    is abandoned if its call takes too long.
    """

    def __init__(self, section: VotingSection, callables: Mapping[str, Function] | None = None) -> None:
        """Import the configured reward functions and check their signatures. No process is started yet.

        `callables` maps function names to Python objects. A function that is listed there is used without an import.
        """
        self._section, self._callables = section, callables or {}
        self.loaded = load_functions(section, callables)
        self._modules = [one.settings.module for one in self.loaded if one.settings.function not in self._callables]
        self.pool = WorkerPool(
            num_workers=section.service.reward_workers,
            cpu_seconds=_NO_CPU_LIMIT,
            memory_bytes=_NO_MEMORY_LIMIT,
            preload=(__name__, *self._modules),
        )
        self._thread_slots: tuple[asyncio.AbstractEventLoop, asyncio.Semaphore] | None = None
        self.num_calls = 0
        """The number of calls that have ended, including failed ones. Callers use it to detect progress."""
        self.show_output: Callable[[str], None] = print_status
        """Receives what a function has printed in a worker process."""

    def start(self) -> None:
        """Start the server process that forks workers for the reward functions, if any function needs a worker."""
        if self._modules and not self.pool.pids:
            server = self.pool.start()
            while server.idle:  # The pool starts workers for quick jobs, which reward functions never use.
                server.end(server.idle.pop())

    async def add_values(self, group: RolloutGroup, tally: Tally, label: str | None = None) -> Tally:
        """Score a prompt's completions with the user's functions, and return a copy of `tally` that holds the scores.

        A function is skipped if `tally` already has its scores, or if it needs the pseudo-label and `label` is None.
        Reward functions run only on training data. The verifier, which weights the votes, also runs for `quorum label`.

        Raises:
            VotingError: A function failed, timed out or returned an invalid result in every attempt.
        """
        if not (self._section.rewards or self.loaded) or group.role not in (Role.TRAIN, Role.LABEL):
            return tally
        known = {term.name: term for term in tally.terms if label is None or term.label in (None, label)}
        if self._section.uses_self_certainty and tally.self_certainties:
            known[SELF_CERTAINTY] = TermValues(SELF_CERTAINTY, None, tally.self_certainties)
        calls = [
            self._verify(one, group, tally) if one.name == VERIFIER else self._reward(one, group, label)
            for one in self.loaded
            if one.name not in known
            and (one.name == VERIFIER or (group.role is Role.TRAIN and (label is not None or not one.needs_label)))
        ]
        for result in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            known |= {term.name: term for term in result}
        return replace(tally, terms=tuple(known[name] for name in sorted(known)))

    async def _reward(self, function: LoadedFunction, group: RolloutGroup, label: str | None) -> list[TermValues]:
        label = label if function.needs_label else None
        labels = dict.fromkeys(range(len(group.completions)), label)
        return [term._replace(label=label) for term in await self._score(function, group, labels)]

    async def _verify(self, function: LoadedFunction, group: RolloutGroup, tally: Tally) -> list[TermValues]:
        """Score each completion that has an answer with the verifier, the user's function that weights the votes.

        The function's label parameter receives the completion's own answer, because there is no pseudo-label yet.
        """
        answers = {index: tally.representatives[number] for index, number in enumerate(tally.cluster) if number >= 0}
        if not answers:
            return [TermValues(VERIFIER, None, (None,) * len(tally.answers))]
        terms = await self._score(function, group, answers)
        if negative := [value for value in terms[0].values if value is not None and value < 0]:
            raise VotingError(
                f"{function.title} returned {negative[0]:g} in group {group.group_id}, but a vote cannot have a "
                "negative weight. Return 0 to reject an answer."
            )
        return terms

    async def _score(
        self, function: LoadedFunction, group: RolloutGroup, labels: Mapping[int, str | None]
    ) -> list[TermValues]:
        """Run `call` with the configured retries. Return the scores, followed by the values that are only logged."""
        service, indices = self._section.service, range(len(group.completions))
        for attempt in range(service.reward_retries + 1):
            if attempt:
                await asyncio.sleep(min(RETRY_SECONDS * 2 ** min(attempt - 1, 10), service.reward_seconds))
                self.num_calls += 1  # The pause must not count towards the time without progress.
            result = await self.call(function, group, labels)
            if "values" in result:
                extras = {f"{function.name}/{key}": values for key, values in result["extras"].items()}
                return [
                    TermValues(name, None, tuple(map(dict(zip(labels, values, strict=True)).get, indices)))
                    for name, values in ({function.name: result["values"]} | extras).items()
                ]
        retry = " If the failure is temporary, increase voting.service.reward_retries."
        raise VotingError(
            f"{result['error']} The completions of group {group.group_id} could not be scored after attempt "
            f"{attempt + 1} of {attempt + 1}.{'' if result.get('has_advice') else retry}"
        )

    async def call(
        self, function: LoadedFunction, group: RolloutGroup, labels: Mapping[int, str | None]
    ) -> ScoringResult:
        """Make one attempt to score some completions of `group`, within `voting.service.reward_seconds`.

        `labels` maps the index of each completion to score to the label that the function receives for it.
        """
        settings, service = function.settings, self._section.service
        completions = [group.completions[index] for index in labels]
        has_tokens = any(len(completion.token_ids) for completion in completions)
        request = ScoringRequest(
            prompt=function.prompt_for(group),
            texts=[completion.transcript for completion in completions],
            token_ids=list(map(transcript_ids, completions)) if has_tokens else None,
            labels=[label and fill_template(settings.label_template, label) for label in labels.values()],
            label_names=function.label_names,
            data_source=group.data_source,
            columns=dict(group.columns),
            options=settings.options,
            seconds=service.reward_seconds + 1,  # The caller's timeout comes first, because its message is clearer.
        )
        has_tools = self._section.has_tools or any(completion.observations for completion in group.completions)
        if has_tools and not isinstance(request["prompt"], str):
            request["messages"] = [encode_messages(transcript_messages(completion)) for completion in completions]
        call = self._call_in_thread if settings.function in self._callables else self._call_in_worker
        late = f"did not return within {service.reward_seconds:g} s (setting voting.service.reward_seconds)."
        result = await call(function, request) or ScoringResult(error=f"{function.title} {late}")
        self.num_calls += 1
        if (output := result.get("output")) and "error" in result:
            result["error"] += f" It printed {output!r}."
        elif output:
            self.show_output(f"{function.name} printed: {output}")
        return result

    async def _call_in_worker(self, function: LoadedFunction, request: ScoringRequest) -> ScoringResult | None:
        """Return the result of the call, or None if it timed out."""
        self.start()
        job = (function.settings.function, request, function.title)
        budget = Budget(self._section.service.reward_seconds)
        [result] = await self.pool.run(f"{__name__}:score_in_worker", [job], lane=Lane.SLOW, budget=budget)
        has_crashed = result.status is JobStatus.ERROR
        return {"error": f"{function.title} crashed: {result.value}."} if has_crashed else result.value

    async def _call_in_thread(self, function: LoadedFunction, request: ScoringRequest) -> ScoringResult | None:
        """Return the result of the call, or None if it timed out."""
        service, loop, result = self._section.service, asyncio.get_running_loop(), Future[ScoringResult]()
        if self._thread_slots is None or self._thread_slots[0] is not loop:
            self._thread_slots = loop, asyncio.Semaphore(service.reward_workers)
        async with self._thread_slots[1]:
            result.set_running_or_notify_cancel()  # A running future stays writable after the timeout.
            threading.Thread(
                target=lambda: result.set_result(score(function.target, request, function.title)), daemon=True
            ).start()
            try:
                return await asyncio.wait_for(asyncio.wrap_future(result), service.reward_seconds)
            except TimeoutError:
                return None


def score_in_worker(name: str, request: ScoringRequest, who: str) -> ScoringResult:
    """Call the reward function with the given name in a worker process, and capture what it prints."""
    with captured_output() as read:
        result = score(resolve_function(name), request, who)
        result["output"] = read()
    return result


def name_callables(terms: Sequence[Any]) -> tuple[list[Any], dict[str, Function]]:
    """Replace each Python function in a list of reward terms with a generated name, so that it can be validated.

    A term is a name, a function, or a dictionary such as `{"function": f, "weight": 0.5}`. Return the terms as
    dictionaries, and a mapping from each generated name to its function.
    """
    named, callables = [], dict[str, Function]()
    for term in terms:
        fields = dict(term) if isinstance(term, (Mapping, RewardFunction)) else {"function": term}
        if callable(function := fields.get("function")):
            inner = getattr(function, "func", function)  # A `functools.partial` has no `__name__`.
            name = base = OBJECT_PREFIX + getattr(inner, "__name__", type(inner).__name__).strip("<>")
            while name in callables:
                name = f"{base}_{len(callables) + 1}" if name == base else f"{name}_"
            fields["function"], callables[name] = name, function
        named.append(fields)
    return named, callables
