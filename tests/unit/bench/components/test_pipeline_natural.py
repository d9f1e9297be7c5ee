"""Tests of the workloads of `quorum bench pipeline --workload`."""

import pytest

from quorum.bench.components.pipeline_gsm8k import gsm8k_config
from quorum.bench.components.pipeline_natural import CANDIDATES, figures, natural_config
from quorum.errors import ConfigError


@pytest.mark.parametrize(("workload", "skips"), [("natural", False), ("natural-defaults", True)])
def test_only_the_default_settings_skip_completions(tmp_path, workload, skips):
    config = natural_config(tmp_path, 3, 0, workload)
    assert config.learner.skip.enabled is skips
    assert config.learner.learning_rate == 0
    assert len(set((tmp_path / "prompts.jsonl").read_text().splitlines())) == 3 * 8


@pytest.mark.parametrize(("data", "path"), [(None, "openai/gsm8k:main"), (["/data/a b.jsonl"], "/data/a b.jsonl")])
def test_gsm8k_comes_from_the_hub_unless_a_file_is_given(tmp_path, data, path):
    config = gsm8k_config(tmp_path, 0, "gsm8k", data)
    assert [source.path for source in config.data.train] == [path]
    assert not config.learner.skip.enabled


def test_gsm8k_defaults_use_the_default_vote_and_skipping(tmp_path):
    config = gsm8k_config(tmp_path, 0, "gsm8k-defaults", None)
    assert config.voting.model_dump() == type(config.voting)().model_dump()
    assert config.learner.skip.model_dump() == type(config.learner.skip)().model_dump()


def test_an_unknown_workload_is_refused_before_any_file_is_written(tmp_path):
    with pytest.raises(ConfigError, match=r"'spread'.*natural or natural-defaults.*--against trl"):
        natural_config(tmp_path, 3, 0, "spread")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("num_tokens", [0, 100])
def test_a_speedup_from_a_skipped_update_gets_a_warning(capsys, num_tokens):
    plain = {"step": 6.0, "rollout": 2.0, "learn": 4.0, "tokens": 100, "threads": 2, "settings": CANDIDATES[0]}
    ours = {"time/step_seconds": 3.0, "time/rollout_seconds": 2.0, "time/learn_seconds": 1.0}
    ours |= {"learn/num_tokens": num_tokens, "rollout/completion_tokens_mean": 10}
    assert figures([(ours, 1e9, plain)])["over_loop"] == 2
    assert ("nothing to train on in 1 of 1 steps" in capsys.readouterr().err) == (num_tokens == 0)
