"""Groups in, finished groups out: which sampler draws which group, and what becomes of those that were not finished.

A sampler that dies, hangs or leaves gives its groups back; they are drawn again from the same seeds by another. A group
that samplers may have died of runs alone from then on, and is given up on evidence that chance kills cannot fake. A
large one may be shared out among samplers; a process that reads its tokens joins it again.
"""

from __future__ import annotations

import heapq
import pickle
import time
from bisect import insort
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import count, pairwise
from typing import Any, Literal

from quorum.configs.rollout_sections import RolloutSection
from quorum.configs.schema import DeadlineSection
from quorum.errors import RolloutError, StaleSamplerError, first_line, lacks_argument, listed, reason, translate
from quorum.rollout.engine import NO_VERSION
from quorum.rollout.handle import ALIVE, MEAN_WEIGHT, SamplerHandle, SamplerState, Work, mean_length
from quorum.rollout.inbox import Inbox
from quorum.rollout.roster import POLL_SECONDS, Placements, Roster
from quorum.types import GroupRequest, Receipt, RolloutGroup

_HERE_SECONDS = 0.1
"""For an answer that has come, or is late."""
KILLED_ENGINE_SECONDS = 5.0
"""Time for the processes of a killed engine to exit and free their GPU memory before a colocated learner needs it."""
SUSPECT_LOSSES = 2
"""Samplers lost with a group from which on it runs alone: one loss is no evidence, other groups were there too."""
QUARANTINING_LOSSES = 2
"""Samplers lost with nothing but that group on them, after which it is given up, if they are more than were lost
without it lately: where samplers die anyway, the death of one that runs a group alone proves little."""
MOST_LOSSES_ALONE = 6
"""After so many it is given up, however many were lost without it."""
MAX_REFUSALS = 2
"""Samplers that refuse a group before it is given up."""
_STAYING = (SamplerState.STARTING, *ALIVE)
"""Work, or will soon."""


@dataclass(frozen=True, slots=True)
class FinishedGroup:
    """A group that came back whole, or, without a receipt, one that was given up."""

    request: GroupRequest
    receipt: Receipt | None
    group_ref: Any = None
    """ObjectRef[RolloutGroup]; the driver owns it and never reads it."""


class Backlog:
    """Groups that wait for a sampler: those of earlier steps first, and what came back at its old place."""

    def __init__(self, order: Literal["admitted", "longest_first"]) -> None:
        self._is_longest_first = order == "longest_first"
        self._heap: list[tuple[tuple[float, ...], Work]] = []
        self._numbers = count()
        self._lengths: dict[str, float] = {}
        """Mean completion length of each prompt's last group, in tokens."""
        self._mean: float | None = None

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, request: GroupRequest) -> None:
        """A new group waits."""
        most = request.sampling.max_completion_tokens
        length = min(most, self._lengths.get(request.prompt.prompt_id, self._mean or most))
        expected = len(request.prompt.token_ids) + len(request.drawn) * length
        place = -expected if self._is_longest_first else 0.0
        self.put(Work(request, (request.required_version, place, next(self._numbers)), expected))

    def put(self, work: Work) -> None:
        """One waits again, or a part of it."""
        heapq.heappush(self._heap, (work.order, work))

    def first(self) -> Work:
        return self._heap[0][1]

    def pop(self) -> Work:
        return heapq.heappop(self._heap)[1]

    def waiting(self) -> list[int]:
        """Ids of the groups, in no particular order."""
        return [work.group_id for _, work in self._heap]

    def clear(self) -> None:
        self._heap.clear()

    def learn(self, request: GroupRequest, receipt: Receipt) -> None:
        """Note how long a finished group's completions were."""
        length = mean_length(receipt)
        self._mean = length if self._mean is None else (1 - MEAN_WEIGHT) * self._mean + MEAN_WEIGHT * length
        if self._is_longest_first:
            self._lengths[request.prompt.prompt_id] = length


class SamplerPool:
    """Groups in, finished groups out.

    Consumes requests in the order of `submit`; waits for receipts in `pump`; is unblocked by any sampler finishing a
    group, failing or starting; produces (request, receipt, reference to the group), or a group that was given up.
    Which sampler draws a group, and how often it was lost before, never changes its tokens.

    All methods belong to one thread, and none waits for a single sampler.
    """

    def __init__(
        self, placements: Placements, section: RolloutSection, deadlines: DeadlineSection, namespace: str | None = None
    ) -> None:
        """Bind the parts; `start` makes a pool that runs. Actors are named by their sampler id in `namespace`; None
        leaves them anonymous."""
        self._deadlines, self._most = deadlines, section.dispatch.max_completions_per_sampler
        self._splits_groups = section.dispatch.split_groups == "tail"
        self._inbox = Inbox()
        self.roster = Roster(placements, section, deadlines, namespace, self._inbox, self._give_back)
        self._backlog = Backlog(section.dispatch.order)
        self._joining: set[Work] = set()
        self._num_calls = count()
        self._finished: list[FinishedGroup] = []
        self._waits_since = time.monotonic()
        self.num_requeued = 0
        """Groups handed out again."""
        self.is_asleep = False
        """Whether colocated engines have freed their GPU memory for the learner."""
        self._abandoning: list[Any] = []
        """References to the samplers' latest `abandon` calls."""
        self._num_cancelled = self._num_killed_before = 0

    @classmethod
    def start(
        cls,
        placements: Placements,
        *,
        num_samplers: int,
        section: RolloutSection,
        deadlines: DeadlineSection,
        namespace: str | None = None,
    ) -> SamplerPool:
        """Start all samplers side by side and wait until each is ready.

        Raises:
            ResourceError: a sampler could not be placed or its engine did not come up; names it and says why.
                All samplers are killed again.
        """
        pool = cls(placements, section, deadlines, namespace)
        try:
            for _ in range(num_samplers):
                pool.roster.add()
            pool.roster.await_started()
        except BaseException:
            pool.roster.kill()
            raise
        return pool

    @property
    def samplers(self) -> list[SamplerHandle]:
        """Those that are not dead or retired."""
        return self.roster.samplers

    @property
    def alive(self) -> list[SamplerHandle]:
        """Samplers that have started and are not on their way out."""
        return self.roster.in_state(*ALIVE)

    @property
    def num_ready(self) -> int:
        return len(self.roster.in_state(SamplerState.READY))

    @property
    def num_unfinished(self) -> int:
        return len(self._backlog) + len(self._joining) + sum(len(sampler.calls) for sampler in self.samplers)

    def submit(self, *requests: GroupRequest) -> None:
        """Queue groups; each goes to the sampler with the least expected work as soon as one has room. Those of a step
        come together: whether a group is worth splitting depends on how many there are."""
        for request in requests:
            self._backlog.add(request)
        self._dispatch()

    def pump(self, seconds: float) -> list[FinishedGroup]:
        """Move everything on, for `seconds` at most or until groups finish. Returns those, in no particular order.

        Raises:
            RolloutError: fewer than rollout.min_samplers are left, and none will come.
        """
        deadline = time.monotonic() + seconds
        self._inbox.take_in(0.0)  # a driver that was away has answers to read before it judges
        while True:
            self.roster.look_around()
            self._dispatch()
            if self._finished:
                return self.take_finished()
            if self.roster.failure is not None:
                raise self.roster.failure
            left = deadline - time.monotonic()
            self._inbox.take_in(max(0.0, min(left, POLL_SECONDS)))
            if left <= 0 and not self._finished:
                return []

    def take_finished(self) -> list[FinishedGroup]:
        """Groups that have finished by now; nothing new is handed out."""
        self._inbox.take_in(0.0)
        finished, self._finished = self._finished, []
        return finished

    def resize(self, num_samplers: int) -> None:
        """Grow or shrink to so many samplers; returns at once. Those that leave finish or hand back their groups.

        Raises:
            ResourceError: there can be no further sampler here.
        """
        while self.roster.num_wanted < num_samplers:
            self.roster.add()
        for sampler in self.roster.remove(self.roster.num_wanted - num_samplers):
            self._retire_if_idle(sampler)

    def retire_leaving(self) -> None:
        """Samplers on their way out hand back what they run, before weights that they are not to get any more."""
        for sampler in self.roster.in_state(SamplerState.DRAINING):
            self.roster.retire(sampler)

    def mark_ready(self, sampler: SamplerHandle, version: int) -> None:
        """Weight sync alone: the sampler holds this version, and may work."""
        sampler.version, sampler.failed_transfers = version, 0
        sampler.note_sign()
        if sampler.state is SamplerState.STALE:
            sampler.enter(SamplerState.READY)

    def mark_stale(self, sampler: SamplerHandle) -> None:
        """What the sampler holds is not known, or no longer wanted."""
        sampler.version = NO_VERSION
        if sampler.state in ALIVE:
            sampler.enter(SamplerState.STALE)

    def finish_starting(self, check: Callable[[], None] = lambda: None) -> None:
        """Wait for replacements that are on their way, calling `check` meanwhile. Where samplers share their GPUs with
        the learner: an engine that starts measures the free memory, and cannot sleep yet."""
        while self.roster.num_starting and self.roster.failure is None:
            check()
            self.roster.look_around()
            self._inbox.take_in(POLL_SECONDS)

    def cancel_starts(self) -> None:
        """End the samplers that are still starting. A run that is stopping has no time to wait for them."""
        for sampler in self.roster.in_state(SamplerState.STARTING):
            self.roster.retire(sampler)
            self._num_cancelled += 1

    def sleep(self, check: Callable[[], None] = lambda: None) -> None:
        """Make colocated engines free their GPU memory. They need `wake_up` and new weights before they generate again.

        No group may be running, unless it was abandoned. `check` is called while starting samplers are awaited.
        """
        import ray

        if self.is_asleep:
            return
        self.finish_starting(check)
        if self._abandoning:
            ray.wait(self._abandoning, num_returns=len(self._abandoning), timeout=self._deadlines.sync_seconds)
        self.is_asleep = True
        self._call_alive("sleep")
        num_killed = self.roster.num_lost + self._num_cancelled
        if num_killed > self._num_killed_before:
            self._num_killed_before = num_killed
            time.sleep(KILLED_ENGINE_SECONDS)

    def wake_up(self) -> None:
        """Make sleeping engines allocate the memory for their weights again. They still need a weight transfer."""
        self.is_asleep = False
        self._call_alive("wake")

    def _call_alive(self, method: Literal["sleep", "wake"]) -> None:
        """Call a method that discards the weights on every started sampler, and replace those that fail or time out."""
        import ray

        calls = {sampler: getattr(sampler.actor, method).remote() for sampler in self.alive}
        if calls:
            ray.wait(list(calls.values()), num_returns=len(calls), timeout=self._deadlines.sync_seconds)
        for sampler, ref in calls.items():
            try:
                ray.get(ref, timeout=_HERE_SECONDS)
            except (ray.exceptions.RayError, TimeoutError) as exc:
                self.roster.lose(sampler, f"its colocated engine failed to {method}: {reason(exc)}")
            else:
                self.mark_stale(sampler)

    def abandon(self) -> None:
        """Drop every queued or running group, and tell the samplers to abort theirs without waiting for them."""
        self._abandoning = [sampler.actor.abandon.remote() for sampler in self.samplers if sampler.info is not None]
        for sampler in self.samplers:
            sampler.take_all()
        self._forget()

    def take_idle_share(self) -> float:
        """Share of the samplers' time without work since the last call, in [0, 1]."""
        now = time.monotonic()
        total, self._waits_since = (now - self._waits_since) * max(1, len(self.alive)), now
        busy = 0.0
        for sampler in self.samplers:
            sampler.count_busy()
            busy, sampler.busy_seconds = busy + sampler.busy_seconds, 0.0
        return min(1.0, max(0.0, 1 - busy / total)) if total > 0 else 0.0

    def describe(self) -> list[str]:
        """What each sampler is doing, a line each, and which groups wait for one."""
        waiting = self._backlog.waiting()
        lines = [sampler.describe() for sampler in self.samplers]
        return lines + ([f"waiting for a sampler: groups {', '.join(map(str, waiting))}"] if waiting else [])

    def stop(self, timeout: float) -> None:
        """End all samplers: engines first, then actors, by force what is late. Idempotent."""
        import ray

        stops = [sampler.actor.stop.remote() for sampler in self.samplers if sampler.info is not None]
        if stops:
            ray.wait(stops, num_returns=len(stops), timeout=timeout)
        self._forget()
        self.roster.kill()

    def _forget(self) -> None:
        self._backlog.clear()
        self._joining.clear()
        self._finished.clear()

    # ---- groups on their way

    def _dispatch(self) -> None:
        """Hand out what can start now: each group to the least loaded sampler that has room for it."""
        if not self._backlog:
            return
        ready = self.roster.in_state(SamplerState.READY)
        free = sorted((one.load, one.slot, one) for one in ready if one.is_idle or one.num_completions < self._most)
        passed_over = []
        while self._backlog:
            work = self._backlog.first()
            if (whole := work.whole) is not None and whole.is_given_up:
                self._backlog.pop()
                self._part_ended(whole)
            elif (num_parts := self._parts_for_idle(work)) > 1:
                for part in parts_of(self._backlog.pop(), num_parts):
                    self._backlog.put(part)
            elif (sampler := self._place_for(work, free)) is not None:
                self._start(self._backlog.pop(), sampler)
                insort(free, (sampler.load, sampler.slot, sampler))
            elif work.refused_by:  # the sampler that refused it may have room for the others
                passed_over.append(self._backlog.pop())
            else:
                break
        for work in passed_over:
            self._backlog.put(work)

    def _place_for(self, work: Work, free: list[tuple[float, int, SamplerHandle]]) -> SamplerHandle | None:
        """Takes it out of `free`; one that refused the group only where there is no other, or will be soon."""
        passed = work.refused_by
        if passed and all(one in passed for one in self.roster.in_state(*_STAYING) if not one.is_stranded):
            passed = []
        for index, (_, _, sampler) in enumerate(free):
            if sampler not in passed and self._has_room(sampler, work):
                del free[index]
                return sampler
        return None

    def _has_room(self, sampler: SamplerHandle, work: Work) -> bool:
        request = work.request
        is_newer = request.allows_newer and sampler.version > request.required_version
        if sampler.version != request.required_version and not is_newer:
            return False
        if sampler.is_idle:
            return True
        running = next(iter(sampler.calls.values()))
        is_alone = max(work.losses, running.losses) >= SUSPECT_LOSSES
        return not is_alone and sampler.num_completions + work.num_completions <= self._most

    def _parts_for_idle(self, work: Work) -> int:
        """Idle samplers per group that waits, for a whole one of several completions that nothing speaks against
        splitting; else 1."""
        if not self._splits_groups or work.request.indices is not None or work.losses:
            return 1
        num_idle = sum(one.is_idle and self._has_room(one, work) for one in self.roster.in_state(SamplerState.READY))
        return min(num_idle // len(self._backlog), work.num_completions)

    def _start(self, work: Work, sampler: SamplerHandle) -> None:
        number = next(self._num_calls)
        sampler.add(number, work)
        receipt_ref, work.group_ref = sampler.generate(work.request)
        self._inbox.expect(receipt_ref, lambda receipt, error: self._returned(number, sampler, receipt, error))

    def _returned(self, number: int, sampler: SamplerHandle, packed: bytes | None, error: BaseException | None) -> None:
        if number not in sampler.calls:
            return  # it was taken away meanwhile
        if packed is None:
            assert error is not None
            self._failed(number, sampler, error)
            return
        work, receipt = sampler.take(number), pickle.loads(packed)
        sampler.note_finished(receipt)
        self._backlog.learn(work.request, receipt)
        if work.whole is not None:
            self._part_ended(work.whole, (receipt, work.group_ref))
        else:
            self._finished.append(FinishedGroup(work.request, receipt, work.group_ref))
        self._retire_if_idle(sampler)

    def _failed(self, number: int, sampler: SamplerHandle, error: BaseException) -> None:
        """A call ended with an error: of the sampler, of its weights, or of the group."""
        who, lacks_past = f"sampler {sampler.sampler_id} with groups {sampler.group_ids()}", lacks_argument(error)
        found = translate(error, who, RolloutError)
        if not lacks_past and type(found) not in (StaleSamplerError, RolloutError):
            self.roster.lose(sampler, first_line(found))
            return
        work = sampler.take(number)
        if lacks_past:  # a node took earlier answers with it; the sampler is well
            work.request = replace(work.request, past=())
            self._requeue(work)
        elif isinstance(found, StaleSamplerError):
            self._backlog.put(work)
            self.mark_stale(sampler)
            self.roster.tell(f"{found}; it gets the weights again")
        else:  # it refused the group, and goes on with the others
            work.refused_by.append(sampler)
            self._requeue(work, str(found))
        self._retire_if_idle(sampler)

    def _give_back(self, sampler: SamplerHandle, is_lost: bool) -> str:
        works = sampler.take_all()
        for work in works:
            work.losses_alone += is_lost and len(works) == 1 and work.losses >= SUSPECT_LOSSES
            work.losses += is_lost
            self._requeue(work)
        return f"groups {listed([str(work.group_id) for work in works])}" if works else ""

    def _requeue(self, work: Work, refusal: str = "") -> None:
        """A group that a sampler did not finish waits again, or is given up."""
        why = why_quarantined(work, self.roster.num_lost_lately)
        if why:
            self.roster.tell(f"group {work.group_id} is quarantined: {refusal or why}")
        if work.whole is not None and (why or work.whole.is_given_up):
            self._part_ended(work.whole)
        elif why:
            self._finished.append(FinishedGroup(work.request, None))
        else:
            self.num_requeued += 1
            work.request = replace(work.request, attempt=work.request.attempt + 1)
            self._backlog.put(work)

    def _retire_if_idle(self, sampler: SamplerHandle) -> None:
        if sampler.state is SamplerState.DRAINING and sampler.is_idle:
            self.roster.retire(sampler)

    def _part_ended(self, whole: Work, part: tuple[Receipt, Any] | None = None) -> None:
        """A part is there, or, without `part`, given up and the group with it. The last one has the others joined."""
        whole.num_parts_left -= 1
        if part is None:
            whole.is_given_up = True
        else:
            whole.parts.append(part)
        if whole.num_parts_left:
            return
        if whole.is_given_up:
            self._finished.append(FinishedGroup(whole.request, None))
            return
        self._joining.add(whole)
        receipt_ref, group_ref = join(whole.parts)
        whole.parts.clear()

        def joined(receipt: Receipt | None, error: BaseException | None) -> None:
            if whole not in self._joining:
                return  # abandoned meanwhile
            self._joining.remove(whole)
            if error is None:
                self._finished.append(FinishedGroup(whole.request, receipt, group_ref))
                return
            self.roster.tell(
                f"the parts of group {whole.group_id} could not be joined: {reason(error)}; it waits again"
            )
            whole.request = replace(whole.request, indices=whole.request.drawn)  # which is drawn as it is
            self._backlog.put(whole)

        self._inbox.expect(receipt_ref, joined)


def why_quarantined(work: Work, num_lost: int) -> str:
    """Why a group is to be given up; empty: it is not. `num_lost`: samplers that the pool has lost lately."""
    alone, others = work.losses_alone, num_lost - work.losses
    if alone >= QUARANTINING_LOSSES and (alone > others or alone >= MOST_LOSSES_ALONE):
        return f"{work.losses} samplers were lost with it, {alone} of them ran it alone"
    if len(work.refused_by) >= MAX_REFUSALS:
        return f"{len(set(map(id, work.refused_by)))} samplers refused it"
    return ""


# ---- Groups that are drawn in parts


def parts_of(whole: Work, num_parts: int) -> list[Work]:
    """Cut a group into parts of as equal size as can be."""
    request, drawn = whole.request, whole.request.drawn
    cuts = [len(drawn) * i // num_parts for i in range(num_parts + 1)]
    whole.num_parts_left, works = num_parts, []
    for number, (begin, end) in enumerate(pairwise(cuts)):
        part = drawn[begin:end]
        vote_only = tuple(index for index in request.vote_only if index in part)
        tokens = whole.expected_tokens * len(part) / len(drawn)
        own = replace(request, indices=part, vote_only=vote_only)
        works.append(Work(own, (*whole.order, number), tokens, whole=whole))
    return works


def join(parts: Sequence[tuple[Receipt, Any]]) -> tuple[Any, Any]:
    """References to the receipt and the group that all parts make. They are joined in a process on the driver's node,
    which outlives those of the samplers."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    here = NodeAffinitySchedulingStrategy(node_id=ray.get_runtime_context().get_node_id(), soft=False)
    task = ray.remote(num_cpus=0, num_returns=2, scheduling_strategy=here)(join_parts)
    receipts, groups = zip(*parts, strict=True)
    receipt_ref, group_ref = task.remote(receipts, *groups)
    return receipt_ref, group_ref


def join_parts(receipts: Sequence[Receipt], *parts: RolloutGroup) -> tuple[Receipt, RolloutGroup]:
    """One group of all completions of its parts, as if one sampler had drawn it, and its receipt: the prompt counted
    once, and computed as often as it was; the seconds of the slowest part; `sampler_id` names all samplers."""
    completions = sorted((c for part in parts for c in part.completions), key=lambda completion: completion.index)
    group = replace(parts[0], completions=tuple(completions), attempts=max(part.attempts for part in parts))
    receipt = Receipt.of(
        group,
        sampler_id="+".join(sorted({receipt.sampler_id for receipt in receipts})),
        num_prefilled_tokens=sum(receipt.num_prefilled_tokens for receipt in receipts),
        seconds=max(receipt.seconds for receipt in receipts),
    )
    return receipt, group
