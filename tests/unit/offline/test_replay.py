"""Tests for replay that need no Ray actors: step ranges, allowed overrides and the comparison of results."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorum.cli.replay import _algorithm, _table, _verdict
from quorum.configs.load import dump_config, load_config
from quorum.configs.schema import RunConfig, VotingSection
from quorum.errors import ConfigError, DataError
from quorum.offline.replay import (
    Replay,
    Span,
    StepReplay,
    StoredStep,
    VoteComparison,
    batch_of,
    compare_votes,
    find_span,
    read_step,
    replay_config,
    vote_on,
)
from quorum.offline.revote import make_step_record
from quorum.orchestration.records.group_table import closed_files, to_batch
from quorum.types import EndState, GroupScores, UpdateStats
from quorum.voting.api import Voting
from tests.support.voted_run import write_run

SEVEN, THREE = r"\boxed{7}", r"\boxed{3}"
TEXTS = [[SEVEN, SEVEN, THREE, "none"], [SEVEN, THREE], [THREE, THREE, SEVEN]]


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """Create a run with one completed step. Its second group is a tie and is dropped."""
    write_run(tmp_path, TEXTS)
    return tmp_path


def ledger_of(stored: StoredStep) -> Any:
    """Build a stub ledger that has only the token hashes, which are all that the comparison reads."""
    return {(one.branch, one.group_id): SimpleNamespace(tokens_hash=one.content_hash()) for one in stored.groups}


TRAINED = [EndState.TRAINED] * 3


def again(stored: StoredStep, ledger: Any = None) -> VoteComparison:
    with Voting(VotingSection()) as voting:
        return compare_votes(stored, vote_on(stored, voting, {}), ledger or ledger_of(stored), TRAINED)


def test_unchanged_vote_matches_and_rebuilds_the_training_batch(run: Path) -> None:
    stored = read_step(run, 0)
    compared = again(stored)
    assert compared.is_equal and (compared.num_groups, compared.num_kept) == (3, 2)
    with Voting(VotingSection()) as voting:
        batch = batch_of(stored, vote_on(stored, voting, {}))
    assert [receipt.group_id for receipt in batch.receipts] == [0, 2]
    assert batch.receipts[0].rewards == (1.0, 1.0, 0.0, 0.0)
    assert batch.num_tokens == 2 * (4 + 3)


def test_a_changed_reward_and_changed_tokens_on_disk_are_found(run: Path) -> None:
    path = closed_files(run)[0].path
    ledger = ledger_of(read_step(run, 0))
    rows = pq.read_table(path).to_pylist()
    rows[2]["rewards"][0] = 0.5
    rows[0]["completions"][1]["token_ids"][0] += 1
    pq.write_table(pa.Table.from_pylist(rows, schema=pq.read_schema(path)), path)
    compared = again(read_step(run, 0), ledger)
    assert {part for part, count in compared.differing.items() if count} == {"rewards", "tokens"}


def test_a_column_that_an_earlier_release_did_not_write_is_not_compared(run: Path) -> None:
    path = closed_files(run)[0].path
    pq.write_table(pq.read_table(path).drop_columns(["is_paid", "label_cluster"]), path)
    assert again(read_step(run, 0)).is_equal


def test_recomputed_learner_scores_weight_the_replayed_votes(run: Path) -> None:
    """One confident answer outweighs two uncertain ones."""
    stored = read_step(run, 0)
    section = VotingSection.model_validate({"rule": {"name": "majority", "options": {"weight": "self_certainty"}}})
    certain = [(0.1, 0.1, 5.0, 0.0), (1.0, 2.0), (1.0, 1.0, 1.0)]
    scores = [GroupScores(entropies=tuple(1.0 for _ in one), self_certainties=one) for one in certain]
    with Voting(section) as voting:
        votes = vote_on(stored, voting, {}, scores)
    assert [vote.pseudo_label for vote in votes] == ["3", "3", "3"]
    assert votes[0].tally.self_certainties == certain[0] and votes[0].tally.weights == certain[0]


@pytest.mark.parametrize(
    ("settings", "parts"),
    [
        ({"rewards": ["vote", "self_certainty"]}, {"scores", "rewards"}),
        ({"rule": {"name": "majority", "options": {"weight": "self_certainty"}}}, {"scores"}),
        ({"rule": {"name": "majority", "options": {"weight": "low_entropy"}}}, {"scores"}),
    ],
)
def test_rounding_of_learner_scores_is_not_reported_as_other_answers_or_labels(run: Path, settings, parts) -> None:
    stored = read_step(run, 0)

    def vote(error: float):
        values = [tuple(1 + n / 10 + n * error for n in range(len(texts))) for texts in TEXTS]
        with Voting(VotingSection.model_validate(settings)) as voting:
            return vote_on(stored, voting, {}, [GroupScores(entropies=one, self_certainties=one) for one in values])

    records = list(map(make_step_record, stored.groups, vote(0.0), TRAINED))
    stored = replace(stored, rows=pa.Table.from_batches([to_batch(0, 0, stored.groups, records)]))
    compared = compare_votes(stored, vote(1e-6), ledger_of(stored), TRAINED)
    assert {part for part, count in compared.differing.items() if count} == parts
    assert "All answers and labels match" in _verdict(
        replace(made(), steps=(replace(made().steps[0], votes=compared),))
    )
    assert "All answers and labels match" not in _verdict(made(votes=2))


def test_external_labels_reuse_the_stored_tallies(run: Path) -> None:
    stored = read_step(run, 0)
    section = VotingSection.model_validate({"labels": {"name": "table", "options": {"path": "gone.parquet"}}})
    with Voting(section) as voting:
        votes = vote_on(stored, voting, {})
    assert [vote.tally.answers for vote in votes] == [tally.answers for tally in stored.tallies]


def test_incomplete_step_is_rejected(run: Path) -> None:
    with pytest.raises(DataError, match="no stored groups for step 5"):
        read_step(run, 4)


def test_span_runs_between_checkpoints_or_lists_the_available_ones(run: Path) -> None:
    for step in (2, 6):
        (run / "checkpoints" / f"step-{step:06d}").mkdir(parents=True)
    (run / "checkpoints" / "latest").write_text("step-000006\n")
    assert find_span(run, 2, None) == Span(2, 6, has_end=True)
    assert find_span(run, 0, 1) == Span(0, 1, has_end=False)
    assert find_span(run, 0, 6) == Span(0, 6, has_end=True)
    with pytest.raises(ConfigError, match=r"after these steps: 0, 2, 6 .* `--steps 2\.\.4`"):
        find_span(run, 3, 4)
    with pytest.raises(ConfigError, match="nothing to replay"):
        find_span(run, 6, None)


def test_algorithm_option_becomes_a_config_override() -> None:
    assert _algorithm("rloo") == 'learner.algorithm={"name": "rloo", "options": {}}'
    assert _algorithm("x,a=[1, 2],b=true") == 'learner.algorithm={"name": "x", "options": {"a": [1, 2], "b": true}}'
    with pytest.raises(ConfigError, match="option=value"):
        _algorithm("rloo,scale")


def test_overrides_are_restricted_and_only_result_changing_ones_are_reported(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(dump_config(load_config("demo")))
    config, changed = replay_config(tmp_path, ["timeouts.learn_seconds=5", "cluster.cpus_per_rank=2"])
    assert isinstance(config, RunConfig) and config.deadlines.learn_seconds == 5 and changed == ()
    overrides = ["learner.learning_rate=1e-3", "voting.elect.min_agreement=0.5"]
    assert set(replay_config(tmp_path, overrides)[1]) == {"learner.learning_rate", "voting.elect.min_agreement"}
    with pytest.raises(ConfigError, match="rollout.num_samplers"):
        replay_config(tmp_path, ["rollout.num_samplers=3"])
    with pytest.raises(ConfigError, match="voting.labels"):
        replay_config(tmp_path, ["voting.labels=ground_truth"])


def test_extractor_cannot_change_with_external_labels(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(dump_config(load_config("demo", ["voting.labels=ground_truth"])))
    with pytest.raises(ConfigError, match="voting.extractor"):
        replay_config(tmp_path, ["voting.extractor=last_number"])
    assert replay_config(tmp_path, ["voting.extractor=last_number", "voting.labels=vote"])[1]


def test_rollout_only_run_cannot_be_replayed(tmp_path: Path) -> None:
    config = load_config("demo", ["run.mode=rollout_only"])
    (tmp_path / "config.yaml").write_text(dump_config(config))
    with pytest.raises(ConfigError, match="did not train"):
        replay_config(tmp_path, [])


def made(differing: Sequence[str] | None = (), votes: int = 0, loss: float = 0.25) -> Replay:
    step = StepReplay(
        step=4,
        votes=VoteComparison(8, 7, {"rewards": votes, "tokens": 0}),
        stats=UpdateStats(step=4, version=5, num_updates=1, loss=loss, num_tokens=9),
        before={"learn/loss": 0.25, "learn/num_tokens": 9.0},
        after={"learn/loss": loss, "learn/num_tokens": 9.0, "learn/kl_mean": 0.0},
    )
    names = None if differing is None else tuple(differing)
    return Replay(Span(4, 5, names is not None), (), (step,), "abcd", 41, names, 1.0)


def test_the_verdict_names_what_differs() -> None:
    assert made().is_equal and "step 5: EQUAL" in _verdict(made()) and "all 41 tensors" in _verdict(made())
    assert "no checkpoint after 5 steps" in _verdict(made(None)) and made(None).is_equal
    unlogged = replace(made(), steps=(replace(made().steps[0], before={}),))
    assert "logged no metrics for step 5" in _verdict(unlogged) and "logged no metrics" not in _verdict(made())
    text = _verdict(made(["lm_head.weight"], votes=2, loss=0.5))
    for part in (
        "DIFFERENT",
        "learn/loss of step 5",
        "votes of step 5",
        "1 of 41 tensors, starting with lm_head.weight",
    ):
        assert part in text
    assert not made(["x"]).is_equal and not made(votes=1).is_equal and not made(loss=0.5).is_equal
    changed = replace(made(["x"]), changed=("learner.algorithm.name",), differing_tensors=None)
    assert "changed settings (learner.algorithm.name)" in _verdict(changed)
    table = _table(made(votes=2, loss=0.5))
    assert "2 rewards" in table and "0.25 > 0.5" in table and "9 =" in table
