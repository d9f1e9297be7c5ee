"""A pretrained chat model calls a working and a failing tool in its own format, with the real stack."""

import json

import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.group_table import groups_of, read_groups
from tests.support.integration.run_helpers import RUN_SECONDS, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(2 * RUN_SECONDS)]

TOOLS = '''
def stock(item: str) -> int:
    """Get the number of units in stock.

    Args:
        item: The item.
    """
    return 4817


def weather(city: str) -> str:
    """Get the current weather.

    Args:
        city: The city.
    """
    raise ConnectionError("the station is offline")
'''
PROMPTS = ("How many hammers are in stock?", "What is the weather in Oslo?", "What is the weather in Lima?")
CONFIG = """
run: {dir: run, num_steps: 1}
model: {path: ibm-granite/granite-4.0-350m}
data: {train: [{path: prompts.jsonl}], max_prompt_tokens: 384}
rollout:
  num_samplers: 1
  prompts_per_step: 3
  completions_per_prompt: 2
  max_completion_tokens: 80
  temperature: 0.3
  tools: ["shop.py:stock", "shop.py:weather"]
  tool_calls: {max_turns: 1}
voting: {extractor: last_number, truncated: vote}
learner: {num_ranks: 1, lora: {rank: 2}, skip: {enabled: false}}
sync: {verify_every: 0}
checkpoint: {every_steps: 0}
cluster: {kv_cache_gib: 1}
"""


def write_project(folder):
    (folder / "shop.py").write_text(TOOLS)
    (folder / "prompts.jsonl").write_text("".join(json.dumps({"prompt": text}) + "\n" for text in PROMPTS))
    (folder / "granite.yaml").write_text(CONFIG)


def test_granite_reads_one_tools_output_and_the_other_tools_failure_is_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")  # The model may not be cached yet.
    write_project(tmp_path)
    done, run = quorum("train", "granite.yaml", cwd=tmp_path, timeout=1.8 * RUN_SECONDS), tmp_path / "run"
    assert done.code == 0, done.output[-3000:]
    completions = [one for group in groups_of(read_groups(run)) for one in group.completions]
    results = [result for one in completions for seen in one.observations for result in seen.results]
    assert {(one.name, one.status) for one in results} == {("stock", "ok"), ("weather", "error")}
    assert any("4817" in one.text.replace(",", "") for one in completions), "only the tool knows this number"
    [gap] = read_metrics(run)["sync/logprob_gap_mean"].drop_null().to_pylist()
    assert gap < 0.1, "the learner must see the same turns as the sampler"
    for text in (done.output, (run / "run.log").read_text()):
        assert text.count('raise ConnectionError("the station is offline")') == 1
        assert "One example is 'weather: Error: ConnectionError: the station is offline'" in text
    assert "failed calls" in done.output and "most tool calls failed" in " ".join(done.output.split())
