"""Tests of the workloads of `quorum bench pipeline --workload natural`."""

import pytest

from quorum.benchmarks.components.pipeline_natural import natural_config
from quorum.errors import ConfigError


@pytest.mark.parametrize(("workload", "skips"), [("natural", False), ("natural-defaults", True)])
def test_only_the_default_settings_skip_completions(tmp_path, workload, skips):
    config = natural_config(tmp_path, 3, 0, workload)
    assert config.learner.skip.enabled is skips
    assert config.learner.learning_rate == 0
    assert len(set((tmp_path / "prompts.jsonl").read_text().splitlines())) == 3 * 8


def test_an_unknown_workload_is_refused_before_any_file_is_written(tmp_path):
    with pytest.raises(ConfigError, match=r"'spread'.*natural or natural-defaults.*--against trl"):
        natural_config(tmp_path, 3, 0, "spread")
    assert not list(tmp_path.iterdir())
