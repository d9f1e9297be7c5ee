"""The voting service, which runs the votes of a training run on a set of Ray actors, called replicas.

A group's answers are extracted and clustered as soon as the group is generated. Each replica handles a limited number
of groups at a time, and further groups queue in the driver. If a replica dies, it is replaced and its requests are
resubmitted. A resubmitted request gives the same result, unless it calls a reward function that is not deterministic.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any

from quorum.configs.schema import DeadlineSection, VotingSection
from quorum.errors import (
    FailureKind,
    QuorumError,
    ResourceError,
    VotingError,
    last_line,
    was_killed,
)
from quorum.types import (
    ActorName,
    GroupScores,
    PromptData,
    Resolution,
    RevealedLabel,
    RolloutGroup,
    ScoreReceipt,
    Tally,
    TermValues,
)
from quorum.utils.inbox import Inbox

from .extract import entry_of
from .phases import Phases
from .rewards.reward_output import TallyWithOutput, attach_output, log_output
from .rewards.rewards import apply_verifier, summarize_scores
from .tally import Jury

# ---- The voting actor, and the driver's records of actors and requests. Ray is imported lazily.


class Voter(Phases):
    """A Ray actor that votes on groups. It handles calls concurrently on one event loop.

    Its methods take each group as a separate argument. The driver passes groups as Ray object references, and Ray would
    not fetch references that are inside a list.
    """

    def __init__(self, section: VotingSection, plugins: tuple[str, ...] = ()) -> None:
        """Validate the settings and start any worker processes that they need.

        Invalid settings raise `ConfigError`. Workers that do not start in time raise `VotingError`.
        """
        super().__init__(section, plugins)
        self._output: list[str] = []
        self.functions.show_output = self._output.append
        self.start()

    async def tally_group(
        self,
        group: RolloutGroup,
        extractor: str | None = None,
        scores: GroupScores | None = None,
        provenance: str = "",
        revealed: tuple[RevealedLabel, ...] = (),
        *jury_groups: RolloutGroup,
        prompt: PromptData | None = None,
        answers_only: bool = False,
        terms: tuple[TermValues, ...] = (),
    ) -> Tally | TallyWithOutput:
        """Extract the answers of one group and cluster equivalent ones, together with any votes from outside the group.

        The verifier and the reward functions that need no label also run now, while other groups are still generating.

        Args:
            group: The completions of one prompt.
            extractor: The name of an extractor to use instead of the configured one.
            scores: The entropy and self-certainty of each completion, if the vote needs them.
            provenance: The name of the source of the outside votes, such as "teacher". If it is empty, no outside votes
                are used.
            revealed: Given labels, such as ground-truth answers. Each casts one outside vote.
            jury_groups: Other groups, such as a teacher's. Each of their completions casts one outside vote.
            prompt: The prompt's data columns and chat messages, if the vote needs them.
            answers_only: Whether to omit vote weights, the verifier and the reward functions.
            terms: The stored values of reward functions, which are not called again.
        """
        jury = Jury(provenance, jury_groups, revealed) if provenance else None
        group = prompt.attach_to(group) if prompt else group
        if answers_only:
            return await self.count_answers(group, extractor, jury)
        made = await self.tally(group, extractor, jury, scores)
        made = replace(made, terms=terms) if terms else made
        return attach_output(apply_verifier(await self.functions.add_values(group, made)), self._output)

    async def score_group(
        self, group: RolloutGroup, tally: Tally, label: str, prompt: PromptData | None
    ) -> Tally | TallyWithOutput:
        """Score a prompt's completions with the reward functions that need the pseudo-label `label`.

        Return a copy of their counted answers, `tally`, that includes the scores.
        """
        scored = await self.functions.add_values(prompt.attach_to(group) if prompt else group, tally, label)
        return attach_output(scored, self._output)

    async def reward_groups(
        self, tallies: Sequence[Tally], resolutions: Sequence[Resolution], *groups: RolloutGroup
    ) -> tuple[ScoreReceipt, ...]:
        """Compute the rewards of several groups, and return each group's rewards, masks and token counts."""
        scored = await asyncio.gather(*(self.reward(*one) for one in zip(groups, tallies, resolutions, strict=True)))
        return tuple(map(summarize_scores, scored))

    async def ping(self) -> dict[str, Any]:
        """Return the process IDs of the replica and its workers, and the number of worker jobs finished so far."""
        return {"pids": [os.getpid(), *self.pids], "num_settled": self.num_finished_jobs}


@dataclass(eq=False, slots=True)
class VoteFuture:
    """A request to the voting service, with a future for its result."""

    what: str
    """A description of the request, for use in error messages."""
    method: str
    arguments: tuple[Any, ...]
    keywords: Mapping[str, Any] = field(default_factory=dict)
    preferred: Replica | None = None
    """The replica that has read the group's answers ahead. It gets the request unless it is full or gone."""
    answer: Future[Any] = field(default_factory=Future)
    ref: Any = None
    """The Ray reference to the result, or None while the request is queued."""
    asked_at: float = field(default_factory=time.monotonic)
    sent_at: float = 0.0
    replicas: list[str] = field(default_factory=list)
    """The names of the voting actors that received this request, in order. It is resent only if an actor dies."""


@dataclass(eq=False, slots=True)
class Replica:
    """The training loop's handle to one voting actor, with the requests that the actor has not yet answered."""

    name: str
    actor: Any
    ping: Any
    """The Ray reference to the result of the most recent `ping` call."""
    pids: list[int] = field(default_factory=list)
    """The process IDs of the actor and its workers at startup. The list is empty until the actor is ready."""
    tickets: dict[Any, VoteFuture] = field(default_factory=dict)
    """The pending requests in submission order, keyed by the Ray reference to their result."""
    idle_since: float = field(default_factory=time.monotonic)
    _num_settled: int = 0

    def wait_until_ready(self, timeout: float) -> None:
        """Wait until the actor is ready and record its process IDs. Raise Ray's error if it fails or times out."""
        import ray

        self.pids = ray.get(self.ping, timeout=timeout)["pids"]
        self.idle_since = time.monotonic()

    def has_made_progress(self) -> bool:
        """Return whether the actor's workers finished any job between its last two replies to `ping`. Never block."""
        import ray

        if not ray.wait([self.ping], timeout=0)[0]:
            return False
        try:
            num_settled = int(ray.get(self.ping, timeout=1.0)["num_settled"])
        except ray.exceptions.RayError:  # The service handles the failure when it collects this replica's results.
            return False
        self.ping = self.actor.ping.remote()
        has_moved, self._num_settled = num_settled > self._num_settled, num_settled
        return has_moved

    def kill(self) -> None:
        """Kill the actor, which also stops its worker processes."""
        import ray

        ray.kill(self.actor, no_restart=True)


# ---- The service

_LOG = logging.getLogger(__name__)

MAX_DEATHS = 3
"""The run fails if this many voting actors die while handling the same request.

The run also fails if this many actors in a row fail to start.
"""
GROW_SECONDS = 2.0
"""The service adds a voting actor after it has been overloaded with requests for this many seconds.

The number of actors never exceeds `voting.service.max_replicas`.
"""
IDLE_SECONDS = 60.0
"""A voting actor is removed after this many idle seconds, if there are more than `num_replicas` actors."""
BUSY_GROUPS = 4
"""The service counts as overloaded if it has more than this many pending requests per voting actor.

A lasting overload makes the service add an actor.
"""
MAX_REWARDED_TOGETHER = 64
_POLL_SECONDS = 0.2


class VotingService:
    """Distributes voting requests over a set of Ray actors (replicas), and replaces actors that die.

    `tally` and `reward` queue requests and return `VoteFuture` objects. `poll` collects results and dispatches queued
    requests without blocking. `fetch` waits for the result of one `VoteFuture`. Every wait has a timeout, and errors
    name the actor and the request.
    """

    def __init__(
        self,
        section: VotingSection,
        *,
        plugins: Sequence[str] = (),
        deadlines: DeadlineSection,
        actor_options: Mapping[str, Any] | None = None,
        namespace: str | None = None,
    ) -> None:
        """Start all replicas in parallel and wait until they are ready.

        Args:
            section: The voting settings, including the number of replicas.
            plugins: Plug-in modules to import in each replica.
            deadlines: The timeouts. `start_seconds` applies to this call, and `vote_seconds` to later waits.
            actor_options: Ray options for each replica, such as `num_cpus`, `scheduling_strategy` or `runtime_env`.
            namespace: The Ray namespace of the actors, which are named `voter-N`. None uses the current namespace.

        Raises:
            ResourceError: Some replicas could not be scheduled or did not start in time. All replicas are stopped.
            ConfigError: The voting settings are invalid.
        """
        Phases(section, plugins)  # Validates the settings before any actor starts.
        self.section, self._plugins, self._deadlines = section, tuple(plugins), deadlines
        self._options, self._namespace = dict(actor_options or {}), namespace
        self._replicas: list[Replica] = []
        self._waiting: deque[VoteFuture] = deque()
        self._inbox = Inbox()
        self._numbers = count()
        self._failed_starts = 0
        self._waiting_since: float | None = None
        try:
            for _ in range(section.service.num_replicas):
                self._add_replica()
            self._wait_ready()
        except BaseException:
            self.stop(timeout=1.0)
            raise
        self._last_answer = time.monotonic()

    def tally(
        self,
        group_ref: Any,
        extractor: str | None = None,
        *,
        what: str = "a tally",
        provenance: str = "",
        revealed: tuple[RevealedLabel, ...] = (),
        jury_refs: Sequence[Any] = (),
        scores: GroupScores | None = None,
        prompt: PromptData | None = None,
        answers_only: bool = False,
        terms: tuple[TermValues, ...] = (),
        group_id: int | None = None,
    ) -> VoteFuture:
        """Queue a request to extract and cluster a group's answers. Pass the returned future to `fetch` for the result.

        `what` describes the request in error messages. With `group_id`, the request goes to the worker that
        `reader_for` names. The other arguments are those of `Voter.tally_group`, with Ray references for groups.
        """
        arguments = (group_ref, extractor, scores, provenance, revealed, *jury_refs)
        options = {"prompt": prompt, "answers_only": answers_only, "terms": terms}
        keywords = {name: value for name, value in options.items() if value}
        preferred = None if group_id is None else self._reader(group_id, extractor)
        return self._enqueue(VoteFuture(what, "tally_group", arguments, keywords, preferred))

    def reader_for(self, group_id: int, extractor: str | None) -> ActorName | None:
        """Name the worker that should read a group's answers ahead of its vote, or None if that would save no time."""
        replica = self._reader(group_id, extractor)
        return None if replica is None else ActorName(replica.name, self._namespace)

    def _reader(self, group_id: int, extractor: str | None) -> Replica | None:
        ready = [replica for replica in self._replicas if replica.pids]
        is_slow = entry_of(extractor or self.section.extractor.name).is_slow
        return ready[group_id % len(ready)] if ready and is_slow else None

    def score(self, group_ref: Any, tally: Tally, label: str, prompt: PromptData | None) -> VoteFuture:
        """Queue a request to score a prompt's completions with the reward functions that need the pseudo-label `label`.

        `group_ref` is a Ray reference to the completions. The future's result is a copy of their counted answers,
        `tally`, that includes the scores.
        """
        what = f"the reward functions of group {tally.group_id}"
        return self._enqueue(VoteFuture(what, "score_group", (group_ref, tally, label, prompt)))

    def reward(self, decided: Sequence[tuple[Any, Tally, Resolution]]) -> list[VoteFuture]:
        """Queue requests to compute the rewards of a step's groups, split across the voting actors.

        Args:
            decided: For each group, a Ray reference to the group, its clustered answers and its vote result.

        Returns:
            One future per request, in input order. A request covers several consecutive groups. Its result is a tuple
                with one `ScoreReceipt` (rewards, masks and token counts) for each of those groups.
        """
        size = max(1, min(MAX_REWARDED_TOGETHER, -(-len(decided) // max(1, self.num_replicas))))
        tickets = []
        for start in range(0, len(decided), size):
            refs, tallies, resolutions = zip(*decided[start : start + size], strict=True)
            what = f"the rewards of groups {tallies[0].group_id} to {tallies[-1].group_id}"
            tickets.append(self._enqueue(VoteFuture(what, "reward_groups", (tallies, resolutions, *refs))))
        return tickets

    def fetch(self, ticket: VoteFuture) -> Any:
        """Wait for a voting request to finish and return its result.

        Raises:
            VotingError: The request failed, or several voting actors died while handling it. This error is also raised
                on a timeout. The timeout is `deadlines.vote_seconds` without progress, or `deadlines.start_seconds`
                while no actor is ready.
            ConfigError: The group's prompt names an unknown extractor.
        """
        asked_at = time.monotonic()
        while not ticket.answer.done():
            self.poll(_POLL_SECONDS)
            # If no replica is ready, a replacement is starting, so the startup timeout applies.
            name = "vote_seconds" if self.num_replicas else "start_seconds"
            limit = getattr(self._deadlines, name)
            waited = time.monotonic() - max(asked_at, self._last_answer, ticket.sent_at)
            if waited > limit / 4 and any([one.has_made_progress() for one in self._replicas if one.pids]):
                self._last_answer = time.monotonic()  # Workers are still finishing jobs, so the replica is only slow.
            elif waited > limit:
                cause = "No voting replica became available for it"
                if ticket.ref is not None:
                    cause = f"Voting replica {ticket.replicas[-1]} did not return it"
                raise VotingError(
                    f"Voting timed out while waiting for {ticket.what}. {cause} within {limit:g} s. If the machine "
                    f"is slow or busy, increase the setting deadlines.{name}."
                )
        return ticket.answer.result(timeout=0)

    def poll(self, seconds: float = 0.0) -> None:
        """Collect results, replace dead replicas, dispatch queued requests and autoscale.

        The call waits up to `seconds` for the first result.
        """
        self._require_running()
        self._inbox.process_replies(seconds)
        for replica in [one for one in self._replicas if not one.pids]:
            self._check_startup(replica)
        self._dispatch()
        self._scale()

    @property
    def pids(self) -> list[int]:
        """The process IDs of all replicas and of the workers that they had at startup."""
        return [pid for replica in self._replicas for pid in replica.pids]

    @property
    def num_replicas(self) -> int:
        """The number of replicas that are ready."""
        return sum(bool(replica.pids) for replica in self._replicas)

    def any_replica(self) -> Any | None:
        """Return the handle of the least busy voting actor that is ready, or None if none is ready.

        A sampler calls `decided` on this handle to ask whether a group's pseudo-label is already certain. If the actor
        has died, that call raises `RayActorError`, and the sampler can safely continue to generate.
        """
        found = self._least_busy()
        return None if found is None else found.actor

    def stop(self, timeout: float | None = None) -> None:
        """Stop all replicas, and kill any that are still busy after `timeout` (default: `deadlines.stop_seconds`)."""
        import ray

        seconds = self._deadlines.stop_seconds if timeout is None else timeout
        closing = [replica.actor.stop.remote() for replica in self._replicas if replica.pids]
        if closing:
            ray.wait(closing, num_returns=len(closing), timeout=seconds)
        for replica in self._replicas:
            replica.kill()
        self._replicas.clear()
        self._waiting.clear()

    # ---- Requests

    def _require_running(self) -> None:
        if not self._replicas:
            raise VotingError("The voting service has been stopped. Start a new one before voting.")

    def _enqueue(self, ticket: VoteFuture) -> VoteFuture:
        self._require_running()
        self._waiting.append(ticket)
        self._dispatch()
        return ticket

    def _least_busy(self) -> Replica | None:
        ready = [replica for replica in self._replicas if replica.pids]
        return min(ready, key=lambda replica: len(replica.tickets), default=None)

    def _dispatch(self) -> None:
        most = self.section.service.max_open_groups
        while self._waiting:
            replica = self._waiting[0].preferred
            if replica is None or replica not in self._replicas or len(replica.tickets) >= most:
                replica = self._least_busy()
            if replica is None or len(replica.tickets) >= most:
                return
            ticket = self._waiting.popleft()
            ticket.ref = getattr(replica.actor, ticket.method).remote(*ticket.arguments, **ticket.keywords)
            ticket.sent_at = time.monotonic()
            ticket.replicas.append(replica.name)
            replica.tickets[ticket.ref] = ticket
            self._inbox.expect(ticket.ref, partial(self._on_result, replica, ticket.ref))

    def _on_result(self, replica: Replica, ref: Any, result: Any, error: BaseException | None) -> None:
        import ray

        if replica not in self._replicas:  # It has died, and its requests were resubmitted.
            return
        if isinstance(error, (ray.exceptions.RayActorError, ray.exceptions.OutOfMemoryError)):
            self._handle_death(replica, error)
            return
        ticket = replica.tickets.pop(ref)
        if error is None:
            ticket.answer.set_result(log_output(result))
        else:
            what = f"Voting replica {replica.name} failed while computing {ticket.what}"
            ticket.answer.set_exception(_translate_ray_error(error, what))
        self._last_answer = replica.idle_since = time.monotonic()

    # ---- Replicas

    def _add_replica(self) -> None:
        import ray

        name, most = f"voter-{next(self._numbers)}", self.section.service.max_open_groups
        options = {"num_cpus": 1, "max_restarts": 0, "max_concurrency": 2 * most, "enable_task_events": False}
        made = ray.remote(Voter).options(name=name, namespace=self._namespace, **options | self._options)
        actor: Any = made.remote(self.section, self._plugins)
        self._replicas.append(Replica(name, actor, actor.ping.remote()))

    def _check_startup(self, replica: Replica) -> None:
        import ray

        if not ray.wait([replica.ping], timeout=0)[0]:
            return
        is_first = not self.num_replicas
        try:
            replica.wait_until_ready(self._deadlines.start_seconds)
        except ray.exceptions.RayError as error:
            self._failed_starts += 1
            if self._failed_starts >= MAX_DEATHS:
                raise _translate_ray_error(error, f"Voting replica {replica.name} failed to start") from error
            self._handle_death(replica, error)
            return
        self._failed_starts = 0
        if is_first:  # The startup wait is over, so the timeout for results starts now.
            self._last_answer = replica.idle_since

    def _handle_death(self, replica: Replica, error: Exception) -> None:
        """Replace a dead replica and move its pending requests to the front of the queue."""
        self._replicas.remove(replica)
        replica.kill()
        for ticket in reversed(replica.tickets.values()):
            ticket.ref = None
            if len(ticket.replicas) < MAX_DEATHS:
                self._waiting.appendleft(ticket)
            else:
                who = f"Voting replicas {', '.join(ticket.replicas)} died one after another while computing"
                ticket.answer.set_exception(VotingError(f"{who} {ticket.what}: {last_line(error)}"))
        self._add_replica()
        _LOG.info(
            f"Voting replica {replica.name} died ({last_line(error)}) and is replaced by {self._replicas[-1].name}. "
            f"Resubmitting {len(replica.tickets)} pending requests."
        )

    def _scale(self) -> None:
        now = time.monotonic()
        section = self.section.service
        num_open = len(self._waiting) + sum(len(replica.tickets) for replica in self._replicas)
        is_busy = bool(self._waiting) or num_open > BUSY_GROUPS * len(self._replicas)
        self._waiting_since = (self._waiting_since or now) if is_busy else None
        if len(self._replicas) < (section.max_replicas or 0) and all(replica.pids for replica in self._replicas):
            if self._waiting_since is not None and now - self._waiting_since > GROW_SECONDS:
                self._waiting_since = None
                self._add_replica()
                _LOG.info(f"Added voting replica {self._replicas[-1].name} because {num_open} requests are pending.")
                return
        for replica in self._replicas[section.num_replicas :]:
            if replica.pids and not replica.tickets and now - replica.idle_since > IDLE_SECONDS:
                self._replicas.remove(replica)
                replica.kill()
                _LOG.info(f"Removed voting replica {replica.name} after {IDLE_SECONDS:g} s without work.")

    def _wait_ready(self) -> None:
        import ray

        timeout = self._deadlines.start_seconds
        deadline = time.monotonic() + timeout
        problems = []
        kind = FailureKind.OTHER
        for replica in self._replicas:
            try:
                replica.wait_until_ready(max(0.1, deadline - time.monotonic()))
            except ray.exceptions.GetTimeoutError:
                problems.append(f"{replica.name} was not scheduled or not ready within {timeout:g} s")
                kind = FailureKind.START_TIMEOUT
            except ray.exceptions.RayError as error:
                problems.append(f"{replica.name} failed to start: {last_line(error)}")
                kind = FailureKind.KILLED if was_killed(error) else FailureKind.OTHER
        if problems:
            raise ResourceError(
                f"{len(problems)} of {len(self._replicas)} voting replicas did not start: {'; '.join(problems)}. Add "
                "CPUs to the cluster, lower voting.service.num_replicas or increase deadlines.start_seconds."
            ).of_kind(kind)


def _translate_ray_error(error: BaseException, what: str) -> Exception:
    cause = getattr(error, "cause", None)
    return cause if isinstance(cause, QuorumError) else VotingError(f"{what}: {last_line(cause or error)}")
