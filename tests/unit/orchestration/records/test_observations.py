"""Tests that tool calls are stored exactly, and reach the metrics, the viewer and reward functions."""

import asyncio
import json
import pickle
from dataclasses import asdict, replace
from datetime import date

import numpy as np
import pyarrow.parquet as pq
import pytest

from quorum.analysis.inspect.group_view import group_json, group_part
from quorum.analysis.inspect.index import RoleIndex
from quorum.configs.load import load_config
from quorum.configs.schema import VotingSection
from quorum.orchestration.monitoring.tool_metrics import TOOL_METRICS, describe_tool_use, failure_examples, tool_metrics
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import (
    StepRecord,
    closed_files,
    group_at,
    groups_of,
    read_groups,
    to_batch,
)
from quorum.rollout.tools.execution import execute
from quorum.types import CallStatus, Role, RolloutMetadata, ToolResult
from quorum.voting.rewards.reward_functions import RewardFunctions
from tests.support.builders import make_group, make_receipt, make_scored
from tests.support.episodes import ANSWER, CALL, byte_ids, make_episode
from tests.support.run_builder import make_run, make_tally

PLAIN = make_group([[5, 6], [7]])
LATE = make_episode(3, "<script>", status=CallStatus.TIMED_OUT)
GROUP = make_group([make_episode(0), make_episode(1, "6", "é7"), make_episode(2, "6"), LATE], group_id=1)


def store(path, *groups):
    records = [StepRecord(group.key, make_tally(group.group_id, ["6"] * len(group.completions))) for group in groups]
    GroupLogWriter(str(path), 0).close_step(0, 0, Role.TRAIN, records, *groups)


def test_observations_survive_pickling_the_log_and_the_group_file(tmp_path):
    GroupLogWriter(str(tmp_path), 0).append_all(0, PLAIN, GROUP)
    resumed = GroupLogWriter(str(tmp_path), 1)
    resumed.recover(0, Role.TRAIN, 0)
    copies = [pickle.loads(pickle.dumps(GROUP)), resumed.fetch(GROUP.key)[1]]
    store(tmp_path, PLAIN, GROUP)
    table = read_groups(tmp_path)
    for copy in (*copies, groups_of(table)[1], group_at(table, 1)):
        np.testing.assert_equal(asdict(copy), asdict(GROUP))
    assert table["observations"].is_null().to_pylist() == [True, False]


def test_output_that_is_not_valid_unicode_is_stored():
    [group] = groups_of(to_batch(0, 0, [make_group([make_episode(0, "a\ud800")])]))
    assert group.completions[0].observations[0].results[0].output == "a?"


def test_a_file_from_a_release_without_tools_keeps_its_hash(tmp_path):
    store(tmp_path, PLAIN)
    path = closed_files(tmp_path)[0].path
    pq.write_table(pq.read_table(path).drop_columns("observations"), path)
    assert [group.content_hash() for group in groups_of(read_groups(tmp_path))] == ["d14a2a5e3439d44e"]


def test_each_call_keeps_its_own_value_and_a_file_without_values_opens(tmp_path):
    first, second = GROUP.completions[1].observations
    second = replace(second, results=(replace(second.results[0], value="[7]"),))
    group = make_group([make_episode(0, "5"), replace(GROUP.completions[1], observations=(first, second))])
    store(tmp_path, group)
    np.testing.assert_equal(asdict(group_at(read_groups(tmp_path), 0)), asdict(group))
    path = closed_files(tmp_path)[0].path
    pq.write_table(pq.read_table(path).drop_columns("tool_values"), path)
    np.testing.assert_equal(asdict(group_at(read_groups(tmp_path), 0).completions[1]), asdict(GROUP.completions[1]))


def test_completions_are_identical_only_if_their_observations_are():
    first = make_episode(0, "6")
    moved = replace(first, observations=(replace(first.observations[0], position=3),))
    completions = [first, make_episode(1, "77"), moved, replace(first, observations=()), make_episode(4, "6")]
    receipt = make_receipt(make_scored(make_group(completions), [1] * 5))
    assert (receipt.originals, receipt.observation_tokens) == ((0, 1, 2, 3, 0), (1, 2, 1, 0, 1))
    assert len({make_group([one]).content_hash() for one in completions}) == 4


def test_metrics_count_completions_and_calls():
    groups = [RolloutMetadata.of(one, sampler_id="s", num_prefilled_tokens=0, seconds=0) for one in (PLAIN, GROUP)]
    values = tool_metrics("eval", groups)
    assert {*values, *tool_metrics("rollout", groups)} == TOOL_METRICS
    assert (values["eval/tool_calls_mean"], values["eval/tool_tokens_mean"]) == (4 / 6, 2)
    assert values["eval/tool_failure_share"] == 0.25 and failure_examples(groups) and not failure_examples(groups[:1])
    assert describe_tool_use(values) == (
        "50.0% of the completions called a tool. Of the calls, 0.0% were malformed, 0.0% failed and 25.0% timed out."
    )
    assert describe_tool_use(tool_metrics("eval", groups[:1])) == "0.0% of the completions called a tool."


def test_the_viewer_shows_each_turn_and_output_as_text(tmp_path):
    make_run(tmp_path / "run")
    store(tmp_path / "run", GROUP)
    index = RoleIndex(tmp_path / "run", Role.TRAIN)
    index.refresh()
    page = group_part(index, 0, 1)
    assert "timed_out</p><pre>&lt;script&gt;</pre>" in page and page.count("&lt;calc&gt;") == 4
    shown = json.loads(group_json(index, 0, 1))["answers"][0]["completions"]
    assert [len(one.get("tool_calls", ())) for one in shown] == [0, 2, 1, 1]


TOOL_CALL = {"type": "function", "function": {"name": "calc", "arguments": {"expression": "2*3"}}}
MESSAGES = [
    {"role": "assistant", "content": CALL, "tool_calls": [TOOL_CALL]},
    {"role": "tool", "name": "calc", "content": "6"},
    {"role": "assistant", "content": ANSWER},
]


@pytest.mark.parametrize(
    ("form", "expected"), [("text", [ANSWER, f"{CALL}6{ANSWER}"]), ("chat", [MESSAGES[-1:], MESSAGES])]
)
def test_reward_functions_receive_all_turns(form, expected):
    received = []

    def reward(completions, completion_ids):
        received.extend([completions, completion_ids])
        return [0, 1]

    functions = RewardFunctions(VotingSection(rewards=[{"function": "my:f", "format": form}]), {"my:f": reward})
    asyncio.run(functions.call(functions.loaded[0], GROUP, {0: None, 2: None}))
    assert received == [expected, [byte_ids(ANSWER), byte_ids(f"{CALL}6{ANSWER}")]]


def look_up(key: str):
    return {"rows": [(1, date(2020, 1, 2))], "text": "[1]", "record": {"a": True}, "many": [7] * 50}[key]


def messages_of(completion):
    """Store a completion of a run with tools, and return the messages that a reward function then receives."""
    received = []

    def reward(completions):
        received.extend(completions)
        return [0]

    settings = ["rollout.tools=[quorum.tools:calc]", "voting.rewards=[{function: 'my:f', format: chat}]"]
    functions = RewardFunctions(load_config("demo", settings).voting, {"my:f": reward})
    [group] = groups_of(to_batch(0, 0, [make_group([completion])]))
    asyncio.run(functions.call(functions.loaded[0], group, {0: None}))
    return received[0]


@pytest.mark.parametrize(
    ("key", "content"),
    [
        ("rows", [(1, "2020-01-02")]),
        ("text", "[1]"),
        ("record", "{'a': True}"),
        ("many", [7] * 50),
        ("other", str({"error": "'other'"})),
    ],
)
def test_result_has_the_type_that_trl_gives(key, content):
    done = execute(f"{__file__}:look_up", json.dumps({"key": key}), max_characters=40)
    result = ToolResult(name="look_up", arguments="{}", status=done.status, output=done.output, value=done.value)
    episode = make_episode(0, done.output)
    episode = replace(episode, observations=(replace(episode.observations[0], results=(result,)),))
    assert messages_of(episode)[1]["content"] == content


def test_reasoning_has_its_own_field_even_if_no_tool_was_called():
    completion = replace(make_episode(0), text="<think>\nNo?\n</think>\n\nYes")
    assert messages_of(completion) == [{"role": "assistant", "content": "Yes", "reasoning_content": "No?"}]
