"""Repeat a run's first updates, and compare `learn/update_kl` with the exact KL divergence.

    python scripts/benchmarks/update_kl.py RUN [--precision bfloat16] [--steps 4]

The script prints one line per update, with the seconds that the estimate and the whole update took. The exact KL sums
over the vocabulary at every trained token. It uses the learner's weights, but always computes in float32.
"""

from __future__ import annotations

import argparse
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from transformers import AutoModelForCausalLM

from quorum.configs.sections import changed
from quorum.learner.batching import plan_step
from quorum.learner.rank import Rank, RankSettings
from quorum.learner.update_size import UpdateKL
from quorum.orchestration.records.group_table import groups_of, read_groups
from quorum.orchestration.records.run_config import stored_config
from quorum.types import Completion, RolloutGroup, ScoreReceipt, TrainingBatch

Prefix = tuple[int, ...]


def stored_batch(run: Path, step: int) -> TrainingBatch:
    """Return the groups that a run trained on in one step, with their rewards."""
    table = read_groups(run, step)
    groups, receipts = [], []
    for group, row in zip(groups_of(table), table.select(["rewards", "train_mask"]).to_pylist(), strict=True):
        if row["rewards"]:
            texts = [one.token_ids.tobytes() for one in group.completions]
            receipt = ScoreReceipt(
                group_id=group.group_id,
                prompt_tokens=len(group.prompt_token_ids),
                completion_tokens=tuple(len(one.token_ids) for one in group.completions),
                trained=tuple(row["train_mask"]),
                truncated=(False,) * len(texts),
                rewards=tuple(row["rewards"]),
                reward_hash="",
                originals=tuple(map(texts.index, texts)),
            )
            groups.append(group)
            receipts.append(receipt)
    return TrainingBatch(step=step, branch=0, groups=tuple(groups), receipts=tuple(receipts))


def prefixes(group: RolloutGroup, completion: Completion) -> list[Prefix]:
    """Return the tokens that precede each token of a completion."""
    tokens = (*group.prompt_token_ids.tolist(), *completion.token_ids.tolist())
    return [tokens[:end] for end in range(len(group.prompt_token_ids), len(tokens))]


@torch.no_grad()
def distributions(model: Any, weights: Mapping[str, torch.Tensor], wanted: list[Prefix]) -> torch.Tensor:
    """Load `weights` into `model`, and return the log-probabilities of all tokens after each prefix in `wanted`."""
    model.load_state_dict(weights)
    longest = sorted(set(wanted) - {prefix[:-1] for prefix in wanted})
    padded = torch.nn.utils.rnn.pad_sequence([torch.tensor(prefix) for prefix in longest], batch_first=True)
    hidden = model.base_model(padded).last_hidden_state
    places = {prefix[: end + 1]: (row, end) for row, prefix in enumerate(longest) for end in range(len(prefix))}
    logits: torch.Tensor = model.get_output_embeddings()(torch.stack([hidden[places[prefix]] for prefix in wanted]))
    return logits.log_softmax(-1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", type=Path)
    parser.add_argument("--precision", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--steps", type=int, default=4)
    options = parser.parse_args()
    settings = {"learner.num_ranks": 1, "learner.precision": options.precision, "rollout.dtype": options.precision}
    config = changed(stored_config(options.run), settings)
    rank = Rank(RankSettings(config, 0, "cpu"))
    rank.start(*rank.open_rendezvous())
    plain = AutoModelForCausalLM.from_pretrained(config.model.path, dtype=torch.float32)
    measure, seconds = UpdateKL.measure, []

    def timed(*arguments: Any) -> float:
        began, value = time.perf_counter(), measure(*arguments)
        seconds.append(time.perf_counter() - began)
        return value

    for step in range(options.steps):
        batch = stored_batch(options.run, step)
        counts = Counter(one for group in batch.groups for own in group.completions for one in prefixes(group, own))
        old = distributions(plain, rank._model.state_dict(), list(counts))
        began = time.perf_counter()
        with mock.patch.object(UpdateKL, "measure", timed):
            sums = rank.step(plan_step(batch, config)[0], dict(enumerate(batch.groups)))
        took = time.perf_counter() - began
        by_prefix = (old.exp() * (old - distributions(plain, rank._model.state_dict(), list(counts)))).sum(-1)
        exact = float(by_prefix @ torch.tensor([*counts.values()]).float()) / counts.total()
        print(
            f"step {step}: estimate {sums.update_kl:.5f}, exact {exact:.5f}, lost share {sums.lost_share}, "
            f"{seconds[-1]:.2f} s of {took:.1f} s",
            flush=True,
        )


if __name__ == "__main__":
    main()
