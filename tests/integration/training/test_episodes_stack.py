"""Trains a tiny random model that calls a tool, with the real Ray, vLLM and DeepSpeed.

A whole call and a whole answer are single tokens, so the random model writes both often.
"""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.group_table import groups_of, read_groups
from quorum.types import CallStatus
from tests.support.episodes import byte_tokenizer
from tests.support.integration.exact_runs import assert_same
from tests.support.integration.run_helpers import RUN_SECONDS, descendants, quorum, seconds_until_gone, start

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1500)]

STEPS, PROMPTS = 3, 8
TOOL = '''
import contextlib, time
from pathlib import Path

HERE = Path(__file__).parent


def has_stepped(run):
    return any(HERE.glob(f"{run}/groups/step-*.parquet"))


def claim(name):
    with contextlib.suppress(FileNotFoundError):
        return (HERE / name).rename(HERE / f"{name}.claimed")


def divide(divisor: str) -> str:
    """Divide 1000 by a number.

    Args:
        divisor: The number.
    """
    if has_stepped("killed") and claim("block-forever"):
        time.sleep(1000)
    if claim("block-for-a-step"):
        while not has_stepped("async"):
            time.sleep(0.05)
        return "late"
    return str(1000 // int(divisor))
'''


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    root = tmp_path_factory.mktemp("episodes")
    calls = [f"<divide>{number}</divide>{overlap}" for number in range(12) for overlap in ("", "<")]
    tokenizer = byte_tokenizer([*calls, *(f"{number}\\boxed{{{number % 3}}}\n" for number in range(40))])
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
    # Large weights make the log-probabilities depend strongly on the context.
    config = LlamaConfig(vocab_size=len(tokenizer), initializer_range=0.15, bos_token_id=None, eos_token_id=1, **sizes)
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(root / "model")
    tokenizer.save_pretrained(root / "model")
    # The episodes cross a block boundary of the prefix cache, at 128 tokens.
    rows = [json.dumps({"prompt": f"{'A question. ' * 9}{number}", "answer": "1"}) for number in range(40)]
    (root / "train.jsonl").write_text("\n".join(rows[4:]))
    (root / "test.jsonl").write_text("\n".join(rows[:4]))
    (root / "tool.py").write_text(TOOL)
    return root


def arguments(root: Path, name: str) -> list[str]:
    settings = {
        "run": {"dir": str(root / name), "num_steps": STEPS},
        "model": {"path": str(root / "model")},
        "data": {"train": [{"path": str(root / "train.jsonl")}], "max_prompt_tokens": 128},
        "evaluation": {"data": [{"path": str(root / "test.jsonl")}]},
        "rollout": {"num_samplers": 1, "prompts_per_step": PROMPTS, "max_completion_tokens": 80, "stop": ["\n"]}
        | {"tools": [f"{root / 'tool.py'}:divide"], "tool_calls": {"format": "tags", "timeout_seconds": 200}},
        "learner": {"num_ranks": 1},
        "checkpoint": {"every_steps": 1},
        "report": {"tensorboard": False},
    }
    words = [f"{part}.{key}={json.dumps(value)}" for part, own in settings.items() for key, value in own.items()]
    return ["train", "demo", *words]


def succeed(*words: str) -> None:
    done = quorum(*words)
    assert done.code == 0, done.output[-3000:]


def values(run: Path, metric: str) -> list[float]:
    return read_metrics(run)[metric].drop_null().to_pylist()


@pytest.fixture(scope="module")
def fault_free(root: Path) -> Path:
    succeed(*arguments(root, "fault-free"))
    return root / "fault-free"


def test_the_learner_reproduces_the_log_probabilities_after_observations(fault_free: Path) -> None:
    assert min(values(fault_free, "rollout/tool_call_share") + values(fault_free, "eval/tool_call_share")) > 0.1
    gaps = values(fault_free, "sync/logprob_gap_mean")
    assert len(gaps) == STEPS and max(gaps) < 1e-4
    assert min(values(fault_free, "learn/grad_norm")) > 0 and max(values(fault_free, "rollout/tool_error_share")) > 0


def test_a_run_that_is_killed_during_a_call_resumes_to_the_same_weights(root: Path, fault_free: Path) -> None:
    (root / "block-forever").touch()
    with start(*arguments(root, "killed")) as process:
        deadline = time.monotonic() + RUN_SECONDS
        while (root / "block-forever").exists() and process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.1)
        time.sleep(5)  # The step's other groups reach the write-ahead log.
        children = descendants(process.pid)
        process.kill()
    seconds_until_gone(children, 60)
    assert (root / "block-forever.claimed").exists()
    succeed("train", "--resume", str(root / "killed"))
    assert_same(root / "killed", fault_free)
    assert read_groups(root / "killed")["observations"].equals(read_groups(fault_free)["observations"])
    assert sum(values(root / "killed", "rollout/num_recovered")) > 0


def test_a_lora_step_and_its_weight_update_finish_while_a_call_is_blocked(root: Path) -> None:
    (root / "block-for-a-step").touch()
    words = ["rollout.max_off_policy_steps=1", "rollout.carried_groups=1", "learner.importance.mode=truncate"]
    words += ["learner.lora={rank: 4}", "evaluation.data=[]", "rollout.max_completion_tokens=200"]
    succeed(*arguments(root, "async"), *words)
    groups = groups_of(read_groups(root / "async"))
    assert sorted(group.group_id for group in groups) == list(range(STEPS * PROMPTS))
    assert {(group.attempts, len(group.completions)) for group in groups} == {(1, 16)}
    observed = [(one, seen) for group in groups for one in group.completions for seen in one.observations]
    [(episode, late)] = [(one, seen) for one, seen in observed if seen.results[0].output == "late"]
    assert late.results[0].status is CallStatus.OK and episode.spans[:2] == ((0, 0), (1, late.position))
