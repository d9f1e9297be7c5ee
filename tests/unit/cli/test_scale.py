"""The progress output and the errors of `quorum scale`."""

from __future__ import annotations

import socket
from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from quorum.cli.main import app
from quorum.cli.scale import _wait_until_scaled, describe_samplers, is_reached, new_events
from quorum.orchestration.records.run_dir import RunDir
from quorum.rollout.handle import SamplerHandle, SamplerState
from tests.support.builders import run_config


def status(wanted: int, **states: str) -> dict[str, object]:
    ready = sum(state == "ready" for state in states.values())
    return {"num_wanted": wanted, "num_ready": ready, "step": 3, "samplers": states}


def test_target_is_reached_when_exactly_that_many_samplers_are_ready() -> None:
    assert is_reached(status(2, a="ready", b="ready"), 2)
    assert is_reached(status(2, a="ready", b="ready", c="retired", d="dead"), 2)
    assert not is_reached(status(3, a="ready", b="ready"), 2), "the request is not applied yet"
    assert not is_reached(status(2, a="ready", b="stale"), 2)
    assert not is_reached(status(1, a="ready", b="draining"), 1), "one is still leaving"
    assert not is_reached({}, 1)


def test_summary_names_samplers_that_are_not_ready() -> None:
    assert describe_samplers(status(3, a="ready", b="starting", c="dead")) == "1 of 3 READY (b STARTING)"
    assert describe_samplers({}) == "no status from the driver yet"


@pytest.mark.parametrize(
    ("fields", "phase"),
    [
        ({"placed_ref": "pending", "is_preparing": True}, "waiting for a node to start its process"),
        ({"placed_ref": "pending", "is_unschedulable": True}, "no node has room for it"),
        ({"is_preparing": True}, "checking its node and downloading the model"),
        ({}, "starting its engine"),
        ({"state": SamplerState.STALE}, "waiting for the weights"),
        ({"state": SamplerState.STALE, "is_in_transfer": True}, "receiving the weights"),
        ({"state": SamplerState.DRAINING}, ""),
    ],
)
def test_phase_of_a_new_sampler(fields, phase) -> None:
    assert SamplerHandle(0, Mock(), None, **fields).start_phase == phase


def test_each_phase_is_printed_once_however_many_steps_it_lasts(monkeypatch, capsys) -> None:
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    starting = [
        status(2, a="ready", b="starting") | {"step": step, "details": {"b": {"phase": phase}}}
        for step, phase in enumerate(["first", "first", "second", "second"])
    ]
    control = Mock(status=Mock(side_effect=[*starting, status(2, a="ready", b="ready")]))
    _wait_until_scaled(control, Path("a"), 2, 60, [])
    assert [line.partition(" s  ")[2] for line in capsys.readouterr().out.splitlines()[:-1]] == [
        "1 of 2 READY (b STARTING: first), step 0",
        "1 of 2 READY (b STARTING: second), step 2",
        "2 of 2 READY, step 3",
    ]


def test_events_are_shown_once_even_when_old_ones_drop_out() -> None:
    assert new_events([], ["a", "b"]) == ["a", "b"]
    assert new_events(["a", "b"], ["a", "b"]) == []
    assert new_events(["a", "b", "c"], ["b", "c", "d", "e"]) == ["d", "e"]
    assert new_events(["a"], ["x", "y"]) == ["x", "y"]


def run_of(path: Path, state: str = "running", address: str = "local") -> RunDir:
    """Create a run directory that counts as having a live driver until it is closed."""
    made = RunDir.create(run_config(path))
    made.set_address(address)
    made.set_state(state)
    return made


def scaled(run: str | Path) -> tuple[int, str]:
    done = CliRunner().invoke(app, ["scale", str(run), "--samplers", "2"])
    return done.exit_code, done.output


@pytest.mark.parametrize(
    ("state", "words"),
    [
        ("done", "it is done"),
        ("failed", "it is failed. Resume it with `quorum train --resume"),
        ("running", "its driver is gone (killed). Resume it with `quorum train --resume"),
    ],
)
def test_run_that_is_not_running_is_refused_with_its_state(tmp_path: Path, state: str, words: str) -> None:
    run = run_of(tmp_path / "run", state)
    run.close()
    code, output = scaled(run.path)
    assert code == 2 and words in output, output


def test_unknown_run_is_a_data_error() -> None:
    code, output = scaled("no-such-run")
    assert code == 3 and "No run found at no-such-run" in output


def test_unreachable_ray_is_a_resource_error(tmp_path: Path) -> None:
    with socket.socket() as silent:  # The test owns this port and does not listen on it.
        silent.bind(("127.0.0.1", 0))
        closed = f"127.0.0.1:{silent.getsockname()[1]}"
        for name, address, words in (
            ("new", "local", "is still starting"),
            ("old", closed, f"Cannot reach the Ray cluster of run {tmp_path / 'old'} at {closed}"),
        ):
            run = run_of(tmp_path / name, address=address)
            code, output = scaled(run.path)
            run.close()
            assert code == 4 and words in output, output
