"""Tests that real ranks train on after a save without changing the checkpoint."""

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.learner.checkpoint import clear_staging
from quorum.learner.rank import Rank
from tests.support.integration.learner_batches import batches
from tests.support.integration.learner_processes import Ranks, make_config

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(240)]


class LateWriterRank(Rank):
    """A rank whose background thread gets no time before the next update."""

    def save_before_step(self, path):
        self._late_path = path

    def step(self, orders, groups):
        if path := vars(self).pop("_late_path", None):
            self.save(path, {})
            sums = super().step(orders, groups)
            self.write_saved(path)
            return sums
        return super().step(orders, groups)


@pytest.mark.parametrize("zero_stage", [2, 3])
def test_an_update_right_after_a_save_does_not_reach_the_checkpoint(model, tmp_path, zero_stage):
    first, second, *_ = batches()
    with Ranks(make_config(model, num_ranks=2, zero_stage=zero_stage), LateWriterRank) as ranks:
        ranks.step(first)
        ranks.save(tmp_path / "at once", {})
        clear_staging(tmp_path / "late")
        ranks.all("save_before_step", str(tmp_path / "late"))
        ranks.step(second)
    files = sorted((tmp_path / "at once/learner").rglob("*_states.pt"))
    late = sorted((tmp_path / "late").rglob("*_states.pt"))
    assert len(files) > 2 and [file.read_bytes() for file in files] == [file.read_bytes() for file in late]
