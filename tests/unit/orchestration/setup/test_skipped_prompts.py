"""Tests that `evaluation.skip_prompts` selects the prompts that an earlier run did not evaluate."""

from types import SimpleNamespace

import pytest

from quorum.configs.load import load_config
from quorum.errors import ConfigError
from quorum.orchestration.setup.evaluation_passes import evaluated_prompts


def questions(**settings):
    """Return the evaluated questions of two data sets, each of which holds two copies of ten questions."""
    prompts = [
        SimpleNamespace(data_source=source, text=f"{source} {index % 10}", prompt_id=f"{source}-{index}")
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
