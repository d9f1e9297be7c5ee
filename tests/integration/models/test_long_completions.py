"""Trains tiny models of Gemma 4, Qwen3.5 and gpt-oss on completions of more than 8,000 tokens, on two ranks."""

import json

import pytest
import torch
from safetensors.torch import load_file, save_file

from quorum import read_metrics
from quorum.bench.models import END_TOKEN, save_tokenizer, write_prompts
from quorum.orchestration.records.group_table import read_groups
from tests.support.families import SPECIAL_FAMILIES, environment_with_torchvision, save_family, save_qwen3_5
from tests.support.integration.run_helpers import quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(2400)]

TOKENS = 8100
SIZES = {"vocab_size": 96, "max_position_embeddings": 8192}


def save_endless_model(family, folder):
    """Save a random model that never ends a completion. All embeddings share one feature, which suppresses the end."""
    if family == "qwen3_5":
        save_qwen3_5(folder, **SIZES)
    else:
        save_family(family, folder, **SPECIAL_FAMILIES[family], **SIZES)
        save_tokenizer(folder, size=SIZES["vocab_size"])
    weights = load_file(folder / "model.safetensors")
    [embedding] = [weight for name, weight in weights.items() if name.endswith("embed_tokens.weight")]
    embedding.normal_(std=0.5)
    embedding[:, 0] = 4
    head = weights["lm_head.weight"] = 0.1 * torch.randn_like(embedding)
    head[END_TOKEN, 0] = -8
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    config = json.loads((folder / "config.json").read_text())
    for part in (config, config.get("text_config", {})):
        part["tie_word_embeddings"] = False
    (folder / "config.json").write_text(json.dumps(config))
    return folder


@pytest.mark.parametrize("family", ["gemma4_text", "qwen3_5", "gpt_oss"])
def test_long_completions_train_and_the_export_loads(family, tmp_path):
    from transformers import AutoModelForCausalLM

    base, run, prompts = save_endless_model(family, tmp_path / "base"), tmp_path / "run", tmp_path / "prompts.jsonl"
    write_prompts(prompts, 4, seed=0)
    done = quorum(
        *("train", "bench", f"model.path={base}", f"data.train.0.path={prompts}", f"run.dir={run}", "run.num_steps=1"),
        *("rollout.num_samplers=1", "rollout.prompts_per_step=1", "rollout.completions_per_prompt=2"),
        *(f"rollout.max_completion_tokens={TOKENS}", "rollout.dtype=float32"),
        *("learner.zero_stage=3", "learner.gradient_checkpointing=true", "learner.learning_rate=1e-3"),
        env=environment_with_torchvision(tmp_path),
        timeout=2000,
    )
    assert done.code == 0, done.output[-3000:]
    assert "does not support packed attention" not in done.output
    [group] = read_groups(run).to_pylist()
    assert [len(one["token_ids"]) for one in group["completions"]] == [TOKENS, TOKENS]
    [step] = read_metrics(run).to_pylist()
    assert step["learn/grad_norm"] > 0 and step["sync/logprob_gap_mean"] < 1e-4
    before, after = (AutoModelForCausalLM.from_pretrained(one, dtype=torch.float32) for one in (base, run / "model"))
    mixers = [name for name, weight in after.state_dict().items() if "attn." in name and weight.dim() == 2]
    assert mixers and not any(after.state_dict()[name].equal(before.state_dict()[name]) for name in mixers)
