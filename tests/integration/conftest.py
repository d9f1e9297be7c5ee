"""Fixtures that integration tests in several folders share."""

import contextlib
import gc
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.support.integration.exact_runs import STEPS, plain_arguments
from tests.support.integration.run_helpers import Finished, quorum
from tests.support.network_guard import guarded


@dataclass(frozen=True)
class MainRun:
    """A fault-free run with two samplers and two ZeRO ranks, started as a user would start it."""

    path: Path
    events: Path
    """The file that the run's tracker wrote."""
    done: Finished


@pytest.fixture(scope="session")
def main_run(tmp_path_factory: pytest.TempPathFactory) -> MainRun:
    """Train the main run. All tests that use it run in the same worker."""
    root = tmp_path_factory.mktemp("main")
    watchers = [f"report.sinks=[{{name: tensorboard, options: {{log_dir: {root / 'events'}}}}}]", "report.trace=3"]
    watchers.append("report.profile_steps=[1]")
    online = {name: value for name, value in os.environ.items() if name != "HF_HUB_OFFLINE"}
    env = guarded(root / "network", online)
    done = quorum(*plain_arguments(root / "run", *watchers, f"checkpoint.keep={STEPS}"), env=env)
    assert done.code == 0, done.output[-3000:]
    return MainRun(root / "run", root / "events", done)


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a tiny model for learner tests."""
    from tests.support.integration.learner_processes import make_model

    return make_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="session")
def trained(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Any]:
    """Return a cached function that trains some steps with given learner settings and returns weights and
    statistics.
    """
    from tests.support.integration.learner_batches import batches
    from tests.support.integration.learner_processes import Ranks, make_config

    @cache
    def of(num_steps: int, settings: str) -> Any:
        with Ranks(make_config(model, **json.loads(settings))) as ranks:
            sums = [ranks.step(batch) for batch in batches(num_steps)]
            return ranks.weights(tmp_path_factory.mktemp("trained") / "model"), sums

    return lambda num_steps, **settings: of(num_steps, json.dumps(settings, sort_keys=True))


@pytest.fixture(scope="session")
def undisturbed(main_run: MainRun) -> Path:
    """Return the directory of the fault-free run. Its extra monitoring does not affect its results."""
    return main_run.path


@pytest.fixture
def make_rig(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    """Provide a function that builds a rig for weight transfers on a fake CUDA."""
    from tests.support.integration.transfer_rig import Rig  # It imports vLLM, which would slow down test collection.

    with contextlib.ExitStack() as stack:
        gc.freeze()  # A full collection after importing vLLM can pause all threads for longer than the short timeouts.
        stack.callback(gc.unfreeze)
        yield lambda *arguments, **options: stack.enter_context(
            contextlib.closing(Rig(monkeypatch, *arguments, **options))
        )
