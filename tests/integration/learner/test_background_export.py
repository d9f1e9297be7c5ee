"""A model that is written while training continues has the weights from the moment of its capture."""

import numpy as np
import pytest

from tests.support.integration.gradient_cases import Case, make_groups
from tests.support.integration.learner_processes import Ranks, make_batch

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]
CASES = {
    "one rank": Case(num_ranks=1, precision="float32"),
    "ZeRO-3": Case(zero_stage=3, precision="float32"),
    "LoRA": Case(lora_rank=4, precision="float32"),
}


@pytest.mark.parametrize("name", CASES)
def test_updates_after_the_capture_do_not_reach_the_folder(name, tmp_path):
    config = CASES[name].config(tmp_path / "base", "learner.fused_kernels=false", "learner.learning_rate=1e-2")
    batch = make_batch(make_groups(np.random.default_rng(0), [3, 4]))
    with Ranks(config) as ranks:
        ranks.step(batch)
        ranks.all("export", str(tmp_path / "before"))
        ranks.all("begin_export", str(tmp_path / "captured"))
        ranks.step(batch)
        ranks.all("finish_export", str(tmp_path / "captured"))
        ranks.all("export", str(tmp_path / "after"))
    before, captured, after = (
        (tmp_path / one / "model.safetensors").read_bytes() for one in ("before", "captured", "after")
    )
    assert before == captured != after
