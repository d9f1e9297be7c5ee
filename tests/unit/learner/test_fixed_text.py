"""Tests that the learner scores the weight check's text as a model with the sent weights does."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

from quorum.configs.learner_sections import LoraSection
from quorum.configs.schema import ModelSection
from quorum.learner.fixed_text import NUM_TOKENS, score_text, text_tokens
from quorum.learner.model.loading import load_policy_model
from quorum.learner.model.lora import add_adapters, dither_merges, published_weights
from quorum.learner.model.policy import Forward, Policy
from quorum.text.tokenizer import open_tokenizer
from tests.support.families import save_family

PROMPT = (3, 4, 5)


@pytest.mark.parametrize("has_adapters", [False, True])
@pytest.mark.parametrize("context_length", [40, 256])
def test_scores_equal_those_of_the_merged_and_rounded_weights(has_adapters, context_length, tmp_path):
    save_family("qwen3", tmp_path, initializer_range=0.1)
    model, received = (load_policy_model(ModelSection(path=str(tmp_path)), torch.float32) for _ in range(2))
    if has_adapters:
        add_adapters(model, LoraSection(rank=4))
        dither_merges(model, seed=0)
    for parameter in model.parameters():
        parameter.data += 0.01 * torch.randn_like(parameter)
    sent = {weight.name: weight.read().bfloat16() for weight in published_weights(model)}
    received.load_state_dict(sent)
    before = {name: weight.clone() for name, weight in model.state_dict().items()}
    policy = Policy(model, temperature=0.5)
    engine = SimpleNamespace(gathered=lambda _: nullcontext(), release=lambda: None)
    models = SimpleNamespace(model=model, engine=engine, policy=Forward(policy, policy, "cpu"))
    text = text_tokens(open_tokenizer(str(tmp_path), None, False))

    scored = score_text(models, PROMPT, text, context_length, "bfloat16")

    expected = []
    for sequence in scored.sequences:
        assert len(sequence) < context_length and sequence[:3] == PROMPT
        logprobs = received(torch.tensor([sequence])).logits[0].log_softmax(-1)
        expected += [logprobs[place - 1, sequence[place]].item() for place in range(3, len(sequence))]
    assert len(expected) == NUM_TOKENS and scored.logprobs == pytest.approx(expected, abs=1e-4)
    assert policy.temperature == 0.5 and all(one.equal(before[name]) for name, one in model.state_dict().items())


@pytest.mark.parametrize(("context_length", "num_first", "num_last"), [(512, 64, 64), (42, 10, 11)])
def test_long_prompt_keeps_its_start_and_its_generation_prompt(context_length, num_first, num_last, tmp_path):
    save_family("qwen3", tmp_path)
    model = load_policy_model(ModelSection(path=str(tmp_path)), torch.float32)
    policy = Policy(model, temperature=1.0)
    engine = SimpleNamespace(gathered=lambda _: nullcontext(), release=lambda: None)
    models = SimpleNamespace(model=model, engine=engine, policy=Forward(policy, policy, "cpu"))
    prompt = (3, 4, *[5] * 295, 6, 7, 8)

    scored = score_text(models, prompt, [9] * NUM_TOKENS, context_length, "float32")

    assert len(scored.logprobs) == NUM_TOKENS
    for sequence in scored.sequences:
        assert sequence[: sequence.index(9)] == prompt[:num_first] + prompt[-num_last:]
