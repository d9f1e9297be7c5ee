"""A complete run with real samplers, voters and ranks on three Ray nodes. One node is lost and another joins."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.cluster import RayNodes, let_in, ray_nodes
from tests.support.integration.exact_runs import PROMPTS, plain_arguments
from tests.support.integration.run_helpers import Finished, finish, history, quorum, start, wait_for_ledger

pytestmark = [
    pytest.mark.stack,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
]

STEPS = 12
"""Enough steps for the run to outlast the removal of a node."""


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("nodes")
    return directory


@pytest.fixture(scope="module")
def local(root: Path) -> Finished:
    """The same run on this machine with one sampler, for comparison."""
    done = quorum(*three_samplers(root, "local", "rollout.num_samplers=1"))
    assert done.code == 0, done.output[-3000:]
    return done


@pytest.fixture
def nodes() -> Iterator[RayNodes]:
    """A cluster with CPUs for three samplers, a rank and a voter, plus one spare."""
    with ray_nodes(2, 2, 2) as running:
        yield running


def three_samplers(root: Path, name: str, *overrides: str) -> list[str]:
    """Return the arguments of a short run with three samplers and one rank."""
    return plain_arguments(
        root / name,
        f"run.num_steps={STEPS}",
        "checkpoint.every_steps=0",
        "evaluation.data=[]",
        "rollout.num_samplers=3",
        "learner.num_ranks=1",
        *overrides,
    )


def run_on(nodes: RayNodes, root: Path, name: str, meanwhile: Callable[[dict[str, str]], None]) -> Finished:
    """Run on the cluster. After the first step, call `meanwhile` with the result of `places`."""
    began = time.monotonic()
    with let_in() as env:
        process = start(*three_samplers(root, name, f"cluster.address={nodes.address}"), env=env)
        try:
            wait_for_ledger(root / name, PROMPTS, limit=240)
            meanwhile(places(nodes, root / name))
        except AssertionError:
            os.killpg(process.pid, signal.SIGKILL)
            raise AssertionError(f"{name}: {process.communicate(timeout=30)[0][-3000:]}") from None
    return finish(process, began)


def places(nodes: RayNodes, run: Path) -> dict[str, str]:
    """Return the node of each placement group of a running run, by names such as "rank-0"."""
    import ray

    prefix = f"{read_info(run).namespace}-"
    ray.init(address=nodes.address, log_to_driver=False, logging_level="ERROR")
    try:
        table = ray.util.placement_group_table().values()
    finally:
        ray.shutdown()
    return {
        group["name"].removeprefix(prefix): group["bundles_to_node_id"][0]
        for group in table
        if group["name"].startswith(prefix) and group["state"] == "CREATED"
    }


def test_run_survives_a_lost_node_and_uses_a_new_one(nodes: RayNodes, root: Path, local: Finished) -> None:
    """The lost node holds a sampler, but neither the rank nor the driver."""

    def change(where: dict[str, str]) -> None:
        leaving = next(node_id for node_id in nodes.node_ids[1:] if node_id != where["rank-0"])
        nodes.remove_node(leaving)
        time.sleep(3)
        nodes.add_node(2)

    done = run_on(nodes, root, "changed", change)
    assert done.code == 0, done.output[-3000:]
    assert history(root / "changed") == history(root / "local")
    assert "sampler-" in done.output, "the lost sampler is named"
