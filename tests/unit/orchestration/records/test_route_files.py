"""Tests that routes travel and are stored with their groups, and cost nothing in a run without them."""

import pickle
from dataclasses import replace

import numpy as np
import pytest

from quorum.configs.schema import CheckpointSection
from quorum.errors import DataError
from quorum.offline.replay import Span, check_routes
from quorum.orchestration.records.checkpoint import Checkpoints, LoopState
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.orchestration.records.route_files import RouteFiles
from quorum.types import Role, RolloutMetadata
from quorum.types.group_tokens import GroupTokens
from tests.support.builders import make_group
from tests.support.routes import routes_by_token, with_routes

DENSE = make_group([range(10, 19), [30], range(40, 20, -1)])
ROUTED = with_routes(DENSE, routes_by_token)


def routes_of(group):
    return [group.prompt_routes.tolist(), *(one.routes.tolist() for one in group.completions)]


def close(log, *groups):
    return log.close_step(0, 0, Role.TRAIN, [StepRecord(group.key) for group in groups], *groups)


def test_routes_survive_pickling_and_the_selection_of_tokens():
    assert routes_of(pickle.loads(pickle.dumps(ROUTED))) == routes_of(ROUTED)
    selected = pickle.loads(pickle.dumps(GroupTokens.of(ROUTED, [2])))
    assert np.array_equal(selected.prompt_routes, ROUTED.prompt_routes)
    assert np.array_equal(selected.completions[2].routes, ROUTED.completions[2].routes)


def test_a_dense_group_sends_and_stores_nothing_for_routes(tmp_path):
    head, *arrays = DENSE.__reduce__()[1]
    assert len(arrays) == 3 and "prompt_routes" not in head
    selected = GroupTokens.of(DENSE, [0])
    assert len(selected.__reduce__()[1]) == 2 and len(selected.completions[0].__reduce__()[1]) == 3
    files = {}
    for name, group in (("dense", DENSE), ("routed", ROUTED)):
        log = GroupLogWriter(str(tmp_path / name), 0)
        log.append_all(0, group)
        close(log, group)
        files[name] = {path.parent.name: path.read_bytes() for path in (tmp_path / name).glob("*/*")}
    assert [path.name for path in (tmp_path / "dense").iterdir()] == ["groups"]
    assert files["routed"].keys() == {"groups", "routes"} and files["routed"]["groups"] == files["dense"]["groups"]


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_group_is_recovered_only_with_its_routes(tmp_path, is_closed):
    log, other = GroupLogWriter(str(tmp_path), 0), replace(ROUTED, group_id=1)
    log.append_all(0, ROUTED, other)
    if is_closed:
        close(log, ROUTED, other)
    RouteFiles(tmp_path).discard(other.key)
    (tmp_path / "routes/.cut-off.npz.tmp").touch()
    resumed = GroupLogWriter(str(tmp_path), 1, needs_routes=True)
    assert resumed.recover(0, Role.TRAIN, 0) == [ROUTED.key]
    assert routes_of(resumed.fetch(ROUTED.key)[1]) == routes_of(ROUTED)
    assert len(list((tmp_path / "routes").iterdir())) == 1


def test_waves_are_joined_with_their_routes_even_if_one_was_aborted(tmp_path):
    log = GroupLogWriter(str(tmp_path), 0, needs_routes=True)
    aborted = replace(DENSE, completions=(replace(DENSE.completions[0], finish_reason="abort"),))
    wave = replace(ROUTED, completions=ROUTED.completions[1:])
    log.append_all(0, wave)
    receipt = RolloutMetadata.of(wave, sampler_id="s", num_prefilled_tokens=0, seconds=0)
    _, whole = log.join([receipt, receipt], aborted, wave)
    log.append_all(0, whole)
    log.recover(0, Role.TRAIN, 0)
    found = log.fetch(ROUTED.key)[1]
    assert found.completions[0].routes is None
    assert routes_of(replace(found, completions=found.completions[1:])) == routes_of(wave)


def test_damaged_or_foreign_routes_are_refused(tmp_path):
    files = RouteFiles(tmp_path)
    files.write(ROUTED)
    with pytest.raises(DataError, match="belong to other completions"):
        files.attach_to(make_group([[1, 2]]))
    [path] = (tmp_path / "routes").iterdir()
    path.write_bytes(path.read_bytes()[:100])
    with pytest.raises(DataError, match="cannot be read"):
        files.attach_to(DENSE)


def test_a_complete_checkpoint_deletes_the_routes_that_a_resume_does_not_need(tmp_path):
    files = RouteFiles(tmp_path)
    groups = [replace(ROUTED, branch=branch, group_id=number) for branch in (0, 1) for number in range(4)]
    for group in groups:
        files.write(group)
    counters = {"step": 1, "version": 1, "num_empty_steps": 0, "num_updates": 1, "identity_hash": ""}
    checkpoints = Checkpoints(tmp_path, CheckpointSection(), None)
    checkpoints.save(LoopState(branch=1, next_group_id=1, ended_ahead=(2,), **counters), {}, {})
    assert all(files.has(group.key) for group in groups)
    checkpoints.finish_pending()
    assert [(group.branch, group.group_id) for group in groups if files.has(group.key)] == [(1, 1), (1, 3)]


def test_a_replay_says_when_it_lacks_the_routes(tmp_path):
    log = GroupLogWriter(str(tmp_path), 0)
    log.append_all(0, ROUTED)
    close(log, ROUTED)
    check_routes(tmp_path, Span(0, 1, has_end=False))
    RouteFiles(tmp_path).prune(0, 1, ())
    with pytest.raises(DataError, match=r"lacks the routes of step 1.*--set learner\.replay_routing=false"):
        check_routes(tmp_path, Span(0, 1, has_end=False))
