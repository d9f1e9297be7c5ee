"""`quorum bench scale`: how many samplers one driver can serve, with 1 to 1,024 simulated samplers on one machine.

Each simulated sampler produces the completions of one prompt (a group, 64 KB) per second. It always has a second
request queued, so it never waits for work. Two Ray actors host all the samplers.

The benchmark measures how many groups the driver receives per second, and how much CPU time it uses for them. That time
includes Ray's threads in the driver process.
"""

from __future__ import annotations

import pickle
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from quorum.configs.rollout_sections import DispatchSection, RestartSection, RolloutSection
from quorum.configs.schema import DeadlineSection
from quorum.rollout.engine import EngineProbe, SamplerSettings
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.rollout.handle import SamplerHandle, SamplerState
from quorum.rollout.packed_request import unpacked_request
from quorum.rollout.pool import SamplerPool

from ...types import RolloutGroup, RolloutMetadata
from ..harness import local_ray, report_progress
from ..models import make_request
from ..results import Figures, Median

SIZES = (1, 4, 16, 64, 256, 1024)
NUM_HOSTS = 2
K = 4
GROUPS_AT_ONCE = 2
# An engine runs K completions at a time and each takes a second, which gives one group per second.
ENGINE = {"seconds_per_group": 1.0, "max_running": K, "payload_bytes": 64 * 1024}
START_SECONDS, WARM_UP_SECONDS, WINDOW_SECONDS = 120.0, 4.0, 5.0
LONG_WINDOW_SECONDS = 20.0
"""How long each measurement lasts when there are only a few samplers.

Few samplers finish few requests. In a shorter measurement, one request more or less would noticeably change the rate.
"""


class SamplerHost:
    """A Ray actor that hosts many independent simulated samplers.

    Each method takes one argument, `call`, which is a pickle of a sampler's index and the arguments for that sampler.
    They are packed together because Ray spends time on every argument. Passing the index separately would make these
    calls slower than calls to real samplers.
    """

    def __init__(self, settings: Sequence[SamplerSettings]) -> None:
        self._settings = list(settings)
        self._engines = [FakeEngine(one, FakeOptions(**one.engine_options)) for one in settings]

    async def generate(self, call: bytes) -> tuple[bytes, RolloutGroup]:
        """Generate one prompt's completions, and return (pickled metadata, completions).

        `call` is a pickle of the simulated sampler's index and the request.
        """
        number, packed, _ = pickle.loads(call)
        request = unpacked_request(packed)
        began = time.perf_counter()
        group, num_prefilled = await self._engines[number].generate(request, request.required_version)
        seconds = time.perf_counter() - began
        name = self._settings[number].sampler_id
        receipt = RolloutMetadata.of(group, sampler_id=name, num_prefilled_tokens=num_prefilled, seconds=seconds)
        return pickle.dumps(receipt, pickle.HIGHEST_PROTOCOL), group

    async def start_groups(self, call: bytes) -> None:
        """Do nothing, because each request arrives again in `generate`."""

    async def probe(self, call: bytes) -> EngineProbe:
        """Return the progress counters of one simulated sampler. `call` is a pickle that holds the sampler's index."""
        return self._engines[pickle.loads(call)[0]].probe()

    async def check(self, call: bytes) -> None:
        """Check that one simulated sampler is working. `call` is a pickle that holds the sampler's index."""
        number, seconds = pickle.loads(call)
        await self._engines[number].check(seconds)


@dataclass(frozen=True, slots=True)
class _Method:
    method: Any
    number: int

    def options(self, **options: Any) -> _Method:
        return _Method(self.method.options(**options), self.number)

    def remote(self, *arguments: Any) -> Any:
        return self.method.remote(pickle.dumps((self.number, *arguments), pickle.HIGHEST_PROTOCOL))


class HostedSampler:
    """A stand-in for a sampler's actor handle that forwards each call to a `SamplerHost`."""

    def __init__(self, host: Any, number: int) -> None:
        self.generate = _Method(host.generate, number)
        self.start_groups = _Method(host.start_groups, number)
        self.probe = _Method(host.probe, number)
        self.check = _Method(host.check, number)


def sampler_settings(names: Sequence[str], options: Mapping[str, Any]) -> list[SamplerSettings]:
    """Build the settings of simulated samplers that all have the same engine options."""
    return [
        SamplerSettings(sampler_id=name, model="none", max_model_len=4096, engine="fake", engine_options=options)
        for name in names
    ]


def rollout_section(groups_at_once: int, k: int) -> RolloutSection:
    """Build rollout settings in which each sampler works on `groups_at_once` prompts with `k` completions each.

    Failed samplers are not restarted.
    """
    return RolloutSection(
        completions_per_prompt=k,
        dispatch=DispatchSection(max_completions_per_sampler=groups_at_once * k),
        restart=RestartSection(max_restarts=0),
    )


@contextmanager
def hosted_pool(num_samplers: int) -> Iterator[SamplerPool]:
    """Provide a real `SamplerPool` with a fixed set of simulated samplers."""
    import ray

    settings = sampler_settings([f"sampler-{number}" for number in range(num_samplers)], ENGINE)
    remote = ray.remote(SamplerHost).options(num_cpus=0, max_concurrency=10_000, max_restarts=0)
    hosts = [remote.remote(settings[number::NUM_HOSTS]) for number in range(NUM_HOSTS)]
    try:
        ray.get([host.__ray_ready__.remote() for host in hosts], timeout=START_SECONDS)
        # No sampler is started or removed, so the pool only asks whether a node is about to shut down.
        placements: Any = SimpleNamespace(draining_nodes=lambda: ())
        pool = SamplerPool(placements, rollout_section(GROUPS_AT_ONCE, K), DeadlineSection())
        for slot, one in enumerate(settings):
            actor = HostedSampler(hosts[slot % NUM_HOSTS], slot // NUM_HOSTS)
            sampler = SamplerHandle(slot, one, actor, state=SamplerState.STALE)
            pool.supervisor.samplers.append(sampler)
            pool.mark_ready(sampler, one.initial_version)
        yield pool
    finally:
        for host in hosts:
            host.__ray_terminate__.remote()


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure the driver's throughput and CPU cost with 1 to 1,024 simulated samplers, and return them by name."""
    figures: dict[str, object] = {}
    rates: dict[int, Median] = {}
    with local_ray(num_cpus=2):
        for size in SIZES:
            report_progress(f"measuring with simulated samplers: {size}")
            with hosted_pool(size) as pool:
                ids = count()
                # Fill every sampler, and queue another half a group per sampler in the driver.
                for _ in range(size * GROUPS_AT_ONCE + max(1, size // 2)):
                    pool.submit(make_request(next(ids), K, seed))
                _keep_busy(pool, ids, seed, WARM_UP_SECONDS)
                window = LONG_WINDOW_SECONDS if size < 16 else WINDOW_SECONDS
                found = [_keep_busy(pool, ids, seed, window) for _ in range(repeats)]
            rates[size], cost = Median(rate for rate, _ in found), Median(cost for _, cost in found)
            report_progress(f"{rates[size]:.1f} groups per second, {cost:.2f} ms of driver CPU time per group")
            figures[f"groups_per_second_{size}"] = rates[size]
            figures[f"controller_ms_per_group_at_{size}"] = cost
            figures[f"linear_share_{size}"] = rates[size] / (size * rates[SIZES[0]])
    return {"controller_ms_per_group": cost, **figures}


def _keep_busy(pool: SamplerPool, ids: Iterator[int], seed: int, seconds: float) -> tuple[float, float]:
    """Keep the samplers busy for `seconds` by submitting a new request whenever one finishes.

    Returns:
        A tuple (finished requests per second, CPU milliseconds of this process per request).
    """
    began, cpu = time.monotonic(), time.process_time()
    num_groups = 0
    while (left := began + seconds - time.monotonic()) > 0:
        finished = pool.poll(min(left, 0.2))
        num_groups += sum(group.receipt is not None for group in finished)
        for _ in finished:
            pool.submit(make_request(next(ids), K, seed))
    cpu = time.process_time() - cpu
    return num_groups / (time.monotonic() - began), 1e3 * cpu / max(1, num_groups)
