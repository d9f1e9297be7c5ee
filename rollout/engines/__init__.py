"""The registry of inference engines that a sampler can host. An engine's library is imported only when it starts."""

from __future__ import annotations

from quorum.registry import Entry, Registry, declare_built_ins

from .fake import FakeEngine, FakeOptions
from .vllm import create_engine
from .vllm_options import VllmOptions

ENGINES: Registry = {
    "vllm": Entry(target=create_engine, options=VllmOptions),
    "fake": Entry(target=FakeEngine, options=FakeOptions),
}
"""The inference engines by name. Each `Entry` holds a callable `(settings, options)` that creates an `Engine`."""
declare_built_ins("engine", ENGINES)
