"""The pilot judges majorities by the group size of training."""

from contextlib import nullcontext

import pytest

from quorum.configs.load import load_config
from quorum.errors import NothingToLearn
from quorum.orchestration.driver.pilot import check_pilot
from tests.support.run_builder import make_tally


@pytest.mark.parametrize(
    ("size", "num_prompts", "num_decided", "stops"),
    [(4, 30, 1, True), (8, 30, 1, False), (8, 30, 0, False), (8, 100, 2, False), (16, 100, 0, True)],
)
def test_rare_majorities_in_small_groups_need_not_stop_training_with_larger_ones(size, num_prompts, num_decided, stops):
    config = load_config("auto", ["model.path=m", "data.train.0.path=p.csv", f"rollout.completions_per_prompt={size}"])
    tallies = [make_tally(n, list("1123" if n < num_decided else "1234")) for n in range(num_prompts)]
    with pytest.raises(NothingToLearn, match="have a majority") if stops else nullcontext():
        check_pilot(config, tallies, [1] * 4 * num_prompts)
