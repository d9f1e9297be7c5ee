"""A weight receiver in plain torch. Like a user's engine, it follows only the protocol of `TransferInit`."""

from __future__ import annotations

import os
import time
from datetime import timedelta
from typing import Any

from quorum.sync.messages import TransferInit, WeightReceipt, WeightUpdate


class PlainReceiver:
    """A Ray actor that receives weights. It needs two threads, so that it can report its progress during a transfer."""

    def __init__(self, name: str, pause: float = 0.0) -> None:
        import torch.distributed  # noqa: F401 - imported early, because the join has a short timeout

        self._name, self._pause = name, pause
        self._buckets = 0
        self.checksums: dict[str, str] = {}

    def pid(self) -> int:
        return os.getpid()

    def num_buckets(self) -> int:
        return self._buckets

    def loaded(self) -> dict[str, str]:
        return self.checksums

    def join_transfer(self, init: TransferInit) -> None:
        from torch.distributed import PrefixStore, ProcessGroupGloo, TCPStore

        timeout = timedelta(seconds=init.timeout_seconds)
        store = TCPStore(init.host, init.port, is_master=False, timeout=timeout)
        options = ProcessGroupGloo._Options()
        options._timeout = timeout
        options._devices = [ProcessGroupGloo.create_device(hostname=init.host)]
        prefixed = PrefixStore(f"quorum-{init.epoch}", store)
        self._group: Any = ProcessGroupGloo(prefixed, init.rank_offset, init.world_size, options)

    def update_weights(self, update: WeightUpdate) -> WeightReceipt:
        import torch

        from quorum.sync.wire import bucket_bytes, checksum, layout

        for bucket in update.manifest.buckets:
            flat = torch.empty(bucket_bytes(bucket), dtype=torch.uint8)
            timeout = timedelta(seconds=update.timeout_seconds)
            self._group.broadcast(flat, 0, timeout=timeout).wait(timeout)
            self.checksums |= {meta.name: checksum(flat[place]) for meta, place in layout(bucket)}
            self._buckets += 1
            time.sleep(self._pause)
        version = update.manifest.version
        return WeightReceipt(sampler_id=self._name, version=version, checksums=self.checksums)


def start_receivers(ray: Any, count: int, pause: float = 0.0, first: int = 0) -> list[Any]:
    """Start `count` receivers and return them as transfer members, named s0, s1 and so on, counting from `first`."""
    from quorum.learner.sync.transfer import Member

    actor_class = ray.remote(num_cpus=0, max_concurrency=2)(PlainReceiver)
    names = [f"s{i}" for i in range(first, first + count)]
    actors = [actor_class.remote(name, pause) for name in names]
    pids = ray.get([actor.pid.remote() for actor in actors], timeout=120)
    return [Member(name, pid, 1, actor) for name, pid, actor in zip(names, pids, actors, strict=True)]
