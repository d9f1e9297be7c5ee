"""The gradient check at a rank's start: it notices planted faults, raises no false alarm and leaves no trace."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from quorum.errors import FailureKind, RankFailure
from quorum.learner.micro_batches import DUMMY_TOKENS
from quorum.learner.rank import Rank
from tests.support.families import FAMILIES, SPECIAL_FAMILIES
from tests.support.integration.gradient_cases import Case, make_groups
from tests.support.integration.learner_processes import Ranks, make_batch

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]
PLAIN = "learner.fused_kernels=false"


class FaultyRank(Rank):
    """Plants a fault once the kernels have passed their own checks."""

    def _build(self, report):
        def plant_and_report(phase):
            if phase == "checking the gradient":
                self.plant()
            report(phase)

        super()._build(plant_and_report)

    def replace_forward(self, forward):
        policy = self._models.policy.policy
        policy.forward = lambda *inputs, real=policy.forward, **options: forward(real, *inputs, **options)


class PlainDummyRank(FaultyRank):
    """Runs plain layers for an empty micro-batch, as release 0.10 did."""

    def plant(self):
        def forward(real, tokens, *rest, **options):
            with torch.compiler.set_stance("force_eager" if tokens.numel() == DUMMY_TOKENS else "default"):
                return real(tokens, *rest, **options)

        self.replace_forward(forward)


class WrongCompilerRank(FaultyRank):
    """Gets twice the gradient whenever its layers run compiled."""

    def plant(self):
        def forward(real, *inputs, **options):
            logprobs, entropies = real(*inputs, **options)
            is_plain = torch._dynamo.eval_frame._stance.stance == "force_eager"
            return logprobs if is_plain else 2 * logprobs, entropies

        self.replace_forward(forward)


class UnreadSumsRank(FaultyRank):
    """Adds its gradients to a buffer that DeepSpeed no longer reads, so that the optimizer gets zeros."""

    def plant(self):
        self._engine._engine.optimizer._use_compact_grad_partition_buffer = lambda group: False


class DoubledRank(FaultyRank):
    """Counts twice if it is the last rank."""

    def plant(self):
        if self.settings.rank == self.settings.world_size - 1:
            self._engine.world_size *= 2


ONE_BUCKET = "learner.deepspeed.zero_optimization.reduce_bucket_size=1000000"
"""With several buckets, the ranks would disagree about their sizes and crash."""
FAULTS = {
    "plain dummy": (PlainDummyRank, Case(), ONE_BUCKET),
    "plain dummy with LoRA": (PlainDummyRank, Case(lora_rank=4), ONE_BUCKET),
    "wrong compiler": (WrongCompilerRank, Case(num_ranks=1), ONE_BUCKET),
    "zero gradient": (UnreadSumsRank, Case(num_ranks=1), PLAIN),
    "doubled rank": (DoubledRank, Case(num_ranks=3), PLAIN),
    "doubled rank under ZeRO-3": (DoubledRank, Case(zero_stage=3, precision="float32"), PLAIN),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_every_rank_notices_a_planted_fault(fault, tmp_path):
    kind, case, override = FAULTS[fault]
    ranks = Ranks(case.config(tmp_path, override), kind)
    try:
        address = ranks.call(0, "open_rendezvous")
        for pipe in ranks.pipes:
            pipe.send(("start", address))
        for rank in range(case.num_ranks):
            with pytest.raises(RankFailure, match="would train on a wrong gradient") as raised:
                ranks.answer(rank, "start")
            assert raised.value.kind is FailureKind.DEVICE
    finally:
        ranks.__exit__()


@pytest.mark.parametrize("family", [*FAMILIES, *SPECIAL_FAMILIES, "qwen3_5", "qwen3_5_moe"])
@pytest.mark.parametrize("layout", [Case(num_ranks=1), Case(zero_stage=3, precision="float32")], ids=["bf16", "fp32"])
def test_no_family_raises_a_false_alarm(family, layout, tmp_path):
    overrides = [PLAIN] if layout.zero_stage == 3 else []  # ZeRO-3 would compile only the output layer.
    with Ranks(replace(layout, family=family).config(tmp_path, *overrides)) as ranks:
        assert "The gradient check passed" in str(ranks.all("take_messages"))


class StateRank(Rank):
    """Reports its random state and the number of tensors in its optimizer's state."""

    def state(self):
        num_tensors = sum(map(len, self._engine._engine.basic_optimizer.state.values()))
        return torch.get_rng_state().tolist(), num_tensors


class UncheckedRank(StateRank):
    def __init__(self, settings):
        super().__init__(replace(settings, checks_gradient=False))


@pytest.mark.parametrize("case", [Case(num_ranks=1), Case(zero_stage=1), Case(zero_stage=3)], ids=["1", "2", "3"])
def test_the_check_changes_no_state_and_no_later_update(case, tmp_path):
    config = case.config(tmp_path / "base", PLAIN, "learner.learning_rate=1e-2", "learner.betas=[0.9,0.95]")
    batch = make_batch(make_groups(np.random.default_rng(0), [3, 4]))
    found = []
    for kind in (StateRank, UncheckedRank):
        with Ranks(config, kind) as ranks:
            states = ranks.all("state")
            ranks.step(batch)
            ranks.step(batch)
            found.append((states, ranks.weights(tmp_path / kind.__name__).tolist()))
    assert found[0] == found[1]


class SafeRank(Rank):
    def shortcuts(self):
        optimizer = self._engine._engine.optimizer
        shares = optimizer.single_partition_of_fp32_groups[0], optimizer.parallel_partitioned_bit16_groups[0][0]
        return "process_gradients" in vars(optimizer), shares[0].data_ptr() == shares[1].data_ptr()


@pytest.mark.parametrize(("zero_stage", "usual"), [(2, (True, False)), (1, (False, True))])
def test_safe_mode_uses_no_shortcut(zero_stage, usual, tmp_path):
    for mode, expected in (("auto", usual), ("always", (False, False))):
        config = Case(num_ranks=1, zero_stage=zero_stage).config(tmp_path, PLAIN, f"run.safe_mode={mode}")
        with Ranks(config, SafeRank) as ranks:
            assert ranks.call(0, "shortcuts") == expected
