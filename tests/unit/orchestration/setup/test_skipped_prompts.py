"""Tests that `evaluation.skip_prompts` selects the prompts that an earlier run did not evaluate."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from quorum.configs.load import load_config
from quorum.errors import ConfigError
from quorum.migration import earlier_sample_rank
from quorum.orchestration.records.evaluation_identity import record_evaluation_settings
from quorum.orchestration.setup.evaluation_passes import evaluated_prompts
from tests.support.builders import make_prompt


def questions(**settings):
    """Return the evaluated questions of two data sets, each of which holds two copies of ten questions."""
    prompts = [
        replace(make_prompt(), data_source=source, text=f"{source} {index % 10}", prompt_id=f"{source}-{index}")
        for source in "ab"
        for index in range(20)
    ]
    config = load_config("demo", [f"evaluation.{name}={value}" for name, value in settings.items()])
    return {prompt.text for prompt in evaluated_prompts(config, SimpleNamespace(prompts=prompts))}


def test_skipping_leaves_exactly_the_unused_questions():
    used = questions(max_prompts=3)
    assert len(used) == 6
    assert questions(skip_prompts=3) == questions() - used
    assert questions(skip_prompts=3, max_prompts=2) == questions(max_prompts=5) - used


def test_skipping_every_question_is_refused():
    with pytest.raises(ConfigError, match="below the set's 10 distinct prompts"):
        questions(skip_prompts=10)


def test_sample_follows_the_questions_unless_the_run_has_evaluated_an_earlier_sample(tmp_path):
    config = load_config("demo", ["evaluation.max_prompts=5", f"run.dir={tmp_path}"])
    plain = [replace(make_prompt(), prompt_id=str(n), text=f"{n}?", question_hash=f"{n:020}") for n in range(50)]
    wrapped = [replace(prompt, text=f"Q: {prompt.text}") for prompt in plain]

    def sample(prompts):
        return [prompt.prompt_id for prompt in evaluated_prompts(config, SimpleNamespace(prompts=prompts))]

    assert sample(plain) == sample(wrapped)
    kept = {prompt.prompt_id for prompt in sorted(plain, key=lambda prompt: earlier_sample_rank(prompt.text))[:5]}
    assert set(sample(plain)) != kept
    record_evaluation_settings(tmp_path, 0, [prompt for prompt in plain if prompt.prompt_id in kept], None)
    assert set(sample(plain)) == kept


def test_run_of_0_10_keeps_its_sample_without_variants(tmp_path):
    config = load_config("demo", ["evaluation.max_prompts=5", f"run.dir={tmp_path}"])
    hashes = [f"{n // 2:020}{n % 2:012}" for n in range(50)]
    prompts = [replace(make_prompt(), prompt_id=one, text=f"{one}?", question_hash=one) for one in hashes]
    assert evaluated_prompts(config, SimpleNamespace(prompts=prompts)) == prompts[:5]
    record_evaluation_settings(tmp_path, 0, prompts[:10:2], None)
    assert evaluated_prompts(config, SimpleNamespace(prompts=prompts)) == prompts[:10:2]
