"""Tools are checked before a run, appear in its prompts, and belong to its identity."""

import sys
from pathlib import Path

import pytest

from quorum import load_config
from quorum.configs import trust
from quorum.configs.identity import identity_differences, result_fields
from quorum.data.prompts import table
from quorum.errors import ConfigError, DataError
from quorum.orchestration.cluster.tool_settings import tool_settings
from quorum.orchestration.jobs.upload_checks import check_needed_files
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.checks.tool_checks import check_tools, tool_notes
from quorum.orchestration.setup.inputs import load_run_prompts
from quorum.rollout.tools.formats import make_format
from quorum.rollout.tools.interface import ToolCall, Turn
from quorum.types import CallStatus, ToolResult
from quorum.voting.rewards.function_loader import with_absolute_function_paths
from tests.support.resolving import config_of_run, preflight
from tests.support.tool_formats import CALC, byte_tokenizer


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv(trust.TRUSTED, "")
    monkeypatch.setattr(trust, "_unapproved", {})
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("p.jsonl").write_text('{"prompt": "2*3"}\n')
    Path("own.py").write_text('open("imported", "w").close()\ndef now():\n    "Tell the time."\n')


def configured(*words):
    data = ["data.train=[{path: p.jsonl}]", "data.chat_template=auto", "data.max_prompt_tokens=2000"]
    return load_config("demo", [*data, "run.dir=runs/a", f"rollout.tools=[{CALC}]", *words])


@pytest.mark.parametrize(
    ("word", "problem"),
    [
        ("rollout.tools=[calc]", "module:function"),
        (f"rollout.tools=[{CALC},own.py:calc]", "2 tools have the name"),
        ("rollout.tools=own.py:never", "does not define"),
        ("rollout.autoscale={max_samplers: 4}", "use `quorum scale`"),
        ("rollout.tool_calls.result_tag=<information>", "Leave out brackets"),
        ("rollout.tool_calls={format: tags, result_tag: calc}", "reserved for output"),
        ("data.train.0.columns.tools=tools", "cannot run"),
        ('rollout.stop=["\\n"]', "inside a tool call"),
    ],
)
def test_unsupported_settings_are_refused(word, problem):
    with pytest.raises(ConfigError, match=problem):
        check_tools(configured(word), byte_tokenizer("qwen3"))


@pytest.mark.parametrize("with_learner", [True, False])
def test_preflight_reports_a_missing_tool_once(with_learner):
    with pytest.raises(ConfigError) as caught:
        preflight(
            load_config("demo", ["rollout.tools=[gone.py:f]"]),
            new_run=True,
            purpose="train" if with_learner else "evaluate",
        )
    assert str(caught.value).count("gone.py does not exist") == 1


def test_definitions_reach_the_prompts_despite_the_cache_unless_tags_are_used(monkeypatch):
    monkeypatch.setattr(table, "MIN_CACHED_BYTES", 0)
    tokenizer, found = byte_tokenizer("qwen3"), []
    for config in (configured("rollout.tools=[]"), configured(), configured("rollout.tool_calls.format=tags")):
        prompts = load_run_prompts(config, config.data.train, tokenizer)
        found.append(
            ("Evaluate an arithmetic" in prompts.prompts[0].text, len(tool_notes(config, tokenizer, [prompts])))
        )
    assert found == [(False, 0), (True, 0), (False, 1)]


def test_only_timeout_concurrency_and_folder_may_change_on_resume():
    limits = ["rollout.tool_calls.timeout_seconds=1", "rollout.tool_calls.max_concurrent=1"]
    old = with_absolute_function_paths(configured("rollout.tools=[own.py:now]"))
    assert old.rollout.tools == (f"{Path.cwd()}/own.py:now",)
    assert identity_differences(old, configured("rollout.tools=[/moved/own.py:now]", *limits)) == []
    changed = identity_differences(old, configured("rollout.tool_calls.max_turns=1"))
    assert changed == ["rollout.tool_calls.max_turns", "rollout.tools.0"]
    assert [name for name in result_fields(load_config("demo")) if "tool" in name] == []


def test_tools_of_a_stored_run_are_imported_only_after_approval(monkeypatch):
    config = configured("rollout.tools=[own.py:now]")
    RunDir.create(config, "hash").close()
    trust.consent_file().unlink()
    monkeypatch.setenv(trust.TRUSTED, "")
    with pytest.raises(ConfigError, match=r"lets the model call .*quorum trust"):
        config_of_run(None, [], "runs/a")
    trust.ask(config, "runs/a/config.yaml", [], is_used=False)
    with pytest.raises(DataError, match="quorum trust"):
        tool_settings(config)
    assert not Path("imported").exists()
    trust.agree(trust.needs(config))
    assert tool_settings(config).schemas[0]["function"]["name"] == "now"


@pytest.mark.parametrize("tool", ["own.py:now", "own:now"])
def test_submitted_job_needs_the_file_of_its_tool(tool):
    config = configured(f"rollout.tools=[{tool}]")
    check_needed_files(config, "demo", Path.cwd())
    with pytest.raises(ConfigError, match=f"The tool {tool} needs own.py"):
        check_needed_files(config, "demo", Path.cwd(), ["own.py"])


def test_notes_lead_to_the_tags_that_the_prompts_teach():
    Path("p.jsonl").write_text('{"prompt": "Write <calc>2*3</calc>, then read <information></information>."}\n')
    tokenizer, notes = byte_tokenizer("qwen3"), []
    for calls in ("{}", "{format: tags}", "{format: tags, result_tag: information}"):
        config = configured(f"rollout.tool_calls={calls}")
        notes.append(" ".join(tool_notes(config, tokenizer, [load_run_prompts(config, config.data.train, tokenizer)])))
    assert "format=tags" in notes[0] and "result_tag" in notes[1] and not notes[2]
    turn = Turn("<calc>2*3</calc>", (ToolCall("calc", "{}"),))
    result = ToolResult(name="calc", arguments="{}", output="6", status=CallStatus.OK)
    assert make_format(tool_settings(config), tokenizer).encode(turn, [result])[1] == "<information>6</information>"
