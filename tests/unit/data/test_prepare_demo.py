"""Tests for the demo's base model: its tokenizer, its noisy traces, and its training and evaluation prompts."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from quorum.configs.load import load_config
from quorum.data.prepare.demo import MAX_TERM, NUM_TERMS, noisy_trace, render_prompt, sample_terms
from quorum.data.sources.reasoning_gym_source import generate_rows

REPOSITORY = Path(__file__).parents[3]
MAX_BASE_BYTES = 3_000_000


def test_traces_are_never_about_held_out_prompts():
    rng = random.Random(0)
    held_out = frozenset(render_prompt(sample_terms(random.Random(0), frozenset())) for _ in range(1))
    assert render_prompt(sample_terms(rng, held_out)) not in held_out


def test_training_and_held_out_prompts_are_disjoint_and_worded_as_in_training():
    pytest.importorskip("cellpylib", reason="reasoning-gym is part of the full stack")
    config = load_config("demo")
    train = {row["question"] for row in generate_rows(config.data.train[0])}
    held_out = [row["question"] for row in generate_rows(config.evaluation.data[0])]
    assert len(set(held_out)) == len(held_out) == 400
    assert train.isdisjoint(held_out)
    for question in held_out[:50]:
        terms = [int(term) for term in question.removeprefix("Calculate ").removesuffix(".").split(" + ")]
        assert question == render_prompt(terms)
        assert len(terms) == NUM_TERMS and max(terms) <= MAX_TERM


@pytest.mark.stack
def test_the_shipped_tokenizer_covers_every_character_and_gives_the_text_back():
    pytest.importorskip("transformers")
    from quorum.configs.schema import ModelSection
    from quorum.data.model_files import load_tokenizer

    tokenizer = load_tokenizer(ModelSection(path=str(REPOSITORY / "data/demo/base")))
    for text in ("Calculate 4 + 7 + 9 + 2 + 10.", "11, 20, 22, \\boxed{32}", "Any ASCII: ~!@#$%^&*()[]{}<>\n\"'"):
        ids = tokenizer(text)["input_ids"]
        assert tokenizer.unk_token_id not in ids
        assert tokenizer.decode(ids, skip_special_tokens=True) == text
    assert len(tokenizer("Calculate 4 + 7 + 9 + 2 + 10.")["input_ids"]) == 12
    assert tokenizer.chat_template is None


def test_shipped_model_is_small_and_complete():
    from quorum.configs.schema import ModelSection
    from quorum.data.model_files import check_model_dir

    directory = REPOSITORY / "data/demo/base"
    facts = check_model_dir(ModelSection(path=str(directory)))
    assert 500_000 < facts.num_parameters < 1_200_000
    assert sum(file.stat().st_size for file in directory.rglob("*") if file.is_file()) <= MAX_BASE_BYTES


def test_a_trace_without_noise_is_the_running_totals():
    assert noisy_trace([4, 7, 9, 2, 10], random.Random(0), 0.0) == "11, 20, 22, \\boxed{32}"


def test_no_total_falls_below_zero():
    rng = random.Random(0)
    assert not any("-" in noisy_trace([0] * 5, rng, 0.9) for _ in range(300))
