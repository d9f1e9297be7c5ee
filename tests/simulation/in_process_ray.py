"""Runs Ray actors as threads of the test's process, so that a whole training run starts in milliseconds.

Only the calls that the driver makes are replaced. Ray's exception classes are the real ones.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Iterator
from concurrent import futures
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace
from unittest import mock

import ray

NODE_ID = "0" * 55 + "1"


class Ref:
    """Stands in for `ray.ObjectRef`."""

    def __init__(self):
        self._future = futures.Future()

    def future(self):
        return self._future

    def __await__(self):
        return asyncio.wrap_future(self._future).__await__()

    def set(self, value=None, error=None):
        """Resolve the reference. The first result counts, because a kill can race with the call's end."""
        with suppress(futures.InvalidStateError):
            self._future.set_result(value) if error is None else self._future.set_exception(error)


class Method:
    """Stands in for a method of an actor handle."""

    def __init__(self, actor, name, num_returns=1, is_probe=False):
        self._actor, self._name, self._num_returns, self._is_probe = actor, name, num_returns, is_probe

    def options(self, num_returns=1, concurrency_group=None, **_):
        return Method(self._actor, self._name, num_returns, is_probe=concurrency_group == "probe")

    def remote(self, *args, **kwargs):
        refs = [Ref() for _ in range(self._num_returns)]
        self._actor.submit(self._name, args, kwargs, refs, self._is_probe)
        return refs[0] if self._num_returns == 1 else refs


class Actor:
    """An object whose methods run on one event loop in a separate thread."""

    def __init__(self, cls, args, kwargs):
        self.instance = cls(*args, **kwargs)
        self._pending, self._is_dead = set(), False
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def __getattr__(self, name):
        if name not in ("__ray_ready__", "__ray_call__") and name.startswith("__"):
            raise AttributeError(name)
        return Method(self, name)

    def submit(self, name, args, kwargs, refs, is_probe):
        self._pending.update(refs)
        if self._is_dead:
            self._fail_pending()
        elif is_probe:  # Ray gives probes their own thread, so that a busy actor answers them.
            threading.Thread(target=asyncio.run, args=[self._call(name, args, kwargs, refs)], daemon=True).start()
        else:
            asyncio.run_coroutine_threadsafe(self._call(name, args, kwargs, refs), self._loop)

    async def _call(self, name, args, kwargs, refs):
        try:
            values = [await arg if isinstance(arg, Ref) else arg for arg in args]
            if name == "__ray_call__":
                result = values[0](self.instance, *values[1:], **kwargs)
            else:
                result = None if name == "__ray_ready__" else getattr(self.instance, name)(*values, **kwargs)
            result = await result if inspect.iscoroutine(result) else result
        except Exception as error:  # noqa: BLE001 - Ray hands every error to the caller
            wrapped = ray.exceptions.RayTaskError(name, repr(error), error, "actor", 0, "127.0.0.1")
            for ref in refs:
                ref.set(error=wrapped.as_instanceof_cause())
        else:
            for ref, value in zip(refs, [result] if len(refs) == 1 else result, strict=True):
                ref.set(value)
        self._pending.difference_update(refs)

    def kill(self):
        """End the actor as the death of its process would. Its `on_exit` method, if any, frees what it holds."""
        if not self._is_dead:
            getattr(self.instance, "on_exit", lambda: None)()  # A replacement may start once the death is visible.
            self._is_dead = True
            self._loop.call_soon_threadsafe(self._stop_loop)
            self._fail_pending()

    def _stop_loop(self):
        for task in asyncio.all_tasks(self._loop):
            task.cancel()
        self._loop.call_later(0.05, self._loop.stop)

    def _fail_pending(self):
        for ref in list(self._pending):
            ref.set(error=ray.exceptions.ActorDiedError())


def _get(refs, timeout):
    if isinstance(refs, list):
        return [_get(ref, timeout) for ref in refs]
    if not futures.wait([refs.future()], timeout).done:
        raise ray.exceptions.GetTimeoutError("the call did not end in time")
    return refs.future().result(0)


def _wait(refs, *, num_returns=1, timeout):
    when = futures.ALL_COMPLETED if num_returns == len(refs) else futures.FIRST_COMPLETED
    futures.wait([ref.future() for ref in refs], timeout, when)
    done = [ref for ref in refs if ref.future().done()][:num_returns]
    return done, [ref for ref in refs if ref not in done]


def _put(value):
    ref = Ref()
    ref.set(value)
    return ref


@contextmanager
def in_process_ray(substitutes: dict[type, type]) -> Iterator[list[Actor]]:
    """Replace Ray's calls, and yield the list of all actors that are created.

    Args:
        substitutes: classes to create instead of the actor classes that the driver names.
    """
    actors, named = [], {}

    def remote(cls=None, **_):
        if cls is None:
            return remote

        def options(name=None, namespace=None, **_):
            def create(*args, **kwargs):
                actor = named[name, namespace] = Actor(substitutes.get(cls, cls), args, kwargs)
                actors.append(actor)
                return actor

            return SimpleNamespace(remote=create, options=options)

        return options()

    replaced = {
        "remote": remote,
        "get": _get,
        "get_actor": lambda name, namespace=None: named[name, namespace],
        "wait": _wait,
        "put": _put,
        "kill": lambda actor, **_: actor.kill(),
        "ObjectRef": Ref,
        "get_runtime_context": lambda: SimpleNamespace(get_node_id=lambda: NODE_ID),
        "nodes": lambda: [{"NodeID": NODE_ID, "Resources": {}}],
        "cluster_resources": dict,
        "is_initialized": lambda: True,
        "get_gpu_ids": list,
        "shutdown": lambda: None,
    }
    with ExitStack() as stack:
        stack.enter_context(mock.patch.multiple(ray, **replaced))
        stack.enter_context(mock.patch.object(ray.util, "list_named_actors", list))
        stack.enter_context(mock.patch("ray.experimental.locations.get_local_object_locations", lambda refs: {}))
        try:
            yield actors
        finally:
            for actor in actors:
                actor.kill()
