"""Tests for building offline training data, and for the input checks of distill, label, eval and probe."""

from __future__ import annotations

import tracemalloc
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError, DataError, StorageError
from quorum.experiments import probe as prospects
from quorum.offline import label_model
from quorum.offline.distill import (
    DistillOptions,
    distill,
    majority_examples,
    preference_pairs,
    read_voted,
)
from quorum.offline.evaluate_model import evaluate
from quorum.offline.label_model import label
from tests.support.voted_run import write_run


def voted(clusters: Sequence[int], label: int, *, group_id: int = 0, cut: Sequence[int] = ()) -> dict[str, Any]:
    """A stored group whose completion i has the single token 10 + i."""
    return {
        "branch": 0,
        "group_id": group_id,
        "prompt_token_ids": [1, 2],
        "completions": [
            {"token_ids": [10 + i], "finish_reason": "length" if i in cut else "stop"} for i in range(len(clusters))
        ],
        "cluster": clusters,
        "sizes": [clusters.count(number) for number in range(max(clusters) + 1)],
        "label_cluster": label,
        "provenance": "majority",
    }


def test_sft_examples_are_the_untruncated_completions_with_the_pseudo_label() -> None:
    rows = [voted([0, 1, 0, -1, 0], 0, cut=[2]), voted([0, 1], -1, group_id=1)]
    examples, selection = majority_examples(rows)
    assert [list(map(list, one)) for one in examples] == [[[1, 2], [10]], [[1, 2], [14]]]
    assert selection.num_groups == 2 and selection.left_out == {"no label": 1}
    assert selection.provenances == {"majority": 1}


def test_pair_contrasts_the_most_and_least_common_answers_weighted_by_vote_margin() -> None:
    # The answers have 4, 2 and 1 votes among k = 8 completions, and one abstains. The weight is (4 - 1) / 8.
    [pair], _ = preference_pairs([voted([0, 0, 1, 0, 2, -1, 1, 0], 0)], min_votes=2, seed=0)
    assert list(pair.rejected_ids) == [14], "this is the only completion with the rarest answer"
    assert tuple(pair.chosen_ids) in {(10,), (11,), (13,), (17,)}
    assert pair.weight == 0.375


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        (voted([0, 0, 0, 0], 0), "all answers agree"),
        (voted([0, 0, 0, -1], 0), "all answers agree"),
        (voted([0, 0, 1, 1], -1), "no label"),
        (voted([0, 0, 1, -1], 0), "too few votes"),
        (voted([0, 0, 0, 1], 0, cut=[3]), "only cut completions"),
        (voted([0, 1, 1, 1], 0), "too few votes"),
    ],
)
def test_group_without_a_pair_reports_the_reason(row: dict[str, Any], reason: str) -> None:
    pairs, selection = preference_pairs([row], min_votes=2, seed=0)
    assert pairs == [] and selection.left_out == {reason: 1}


def test_pairs_depend_only_on_seed_and_group() -> None:
    rows = [voted([0] * 8 + [1] * 3 + [2] * 3, 0, group_id=i) for i in range(40)]
    first, _ = preference_pairs(rows, min_votes=2, seed=0)
    again, _ = preference_pairs(list(reversed(rows)), min_votes=2, seed=0)
    other, _ = preference_pairs(rows, min_votes=2, seed=1)
    assert first == list(reversed(again)) and first != other
    assert (
        len({tuple(pair.chosen_ids) for pair in first}) > 4 and len({tuple(pair.rejected_ids) for pair in first}) > 3
    ), "chosen and rejected completions are both picked at random"


def test_stored_groups_are_read_with_their_tokens_and_votes(tmp_path: Path) -> None:
    seven, three = r"\boxed{7}", r"\boxed{3}"
    write_run(tmp_path, [[seven, seven, three, "none"], [seven, three, "none", "none"]])
    rows = list(read_voted(tmp_path))
    assert [row["group_id"] for row in rows] == [0, 1]
    assert [one["token_ids"] for one in rows[0]["completions"]] == [[5, 1], [6, 1], [7, 1], [8, 1]]
    assert rows[0]["prompt_token_ids"] == [3, 4, 5] and rows[0]["cluster"] == [0, 0, 1, -1]
    assert [row["label_cluster"] for row in rows] == [0, -1], "a tie selects no label"
    assert list(read_voted(tmp_path, range(1))) == rows
    with pytest.raises(DataError, match="no completed training step"):
        next(read_voted(tmp_path, range(1, 5)))


def test_all_conflicting_options_are_reported_before_reading_the_run(tmp_path: Path) -> None:
    options = DistillOptions(method="sft", batch_size=6, micro_batch_size=4, min_votes=1, epochs=0)
    with pytest.raises(ConfigError) as caught:
        distill(tmp_path / "no-run", tmp_path, options)
    assert len(caught.value.problems) == 4
    with pytest.raises(ConfigError, match="min_votes"):
        distill(tmp_path / "no-run", tmp_path / "out", replace(options, batch_size=8, epochs=1))


def test_unwritable_output_is_reported_before_reading_the_run(tmp_path: Path) -> None:
    pytest.importorskip("trl")
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageError, match="file"):
        distill(tmp_path / "no-run", tmp_path / "file" / "out", DistillOptions(method="sft"))


def test_data_without_answers_is_refused_before_anything_starts(tmp_path: Path) -> None:
    (tmp_path / "test.jsonl").write_text('{"prompt": "1 + 1?"}\n')
    with pytest.raises(DataError, match="test.jsonl"):
        evaluate("no-such-model", str(tmp_path / "test.jsonl"), out=tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_label_rejects_a_rule_that_needs_learner_scores(tmp_path: Path) -> None:
    rule = "voting.rule={name: majority, options: {weight: self_certainty}}"
    with pytest.raises(ConfigError, match="quorum label"):
        label("m", "p.jsonl", num_completions=4, temperature=1.0, out=tmp_path / "labels", overrides=[rule])
    assert not (tmp_path / "labels").exists()


def test_label_ignores_training_only_settings_of_a_preset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def opened(config: RunConfig, live: object, *, can_continue: bool) -> None:
        assert config.rollout.adaptive is None
        raise LookupError

    monkeypatch.setattr(label_model, "open_session", opened)
    preset = tmp_path / "mine.yaml"
    preset.write_text(
        "extends: adaptive\nvoting: {train: {entropy_iqr: 0.75, num_completions: 8}}\nrollout: {stop_decided: true}\n"
        "data: {train: [{path: p.jsonl, share: 0.3}, {path: q.jsonl}]}\n"
    )
    with pytest.raises(LookupError):
        label("m", "p.jsonl", num_completions=4, temperature=1.0, out="2026", preset=str(preset))


@pytest.mark.parametrize(("overrides", "size"), [([], 5 * 64), (["data.train.0.size=7"], 7)])
def test_probe_generates_only_as_many_prompts_as_it_needs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overrides: list[str], size: int
) -> None:
    seen: list[RunConfig] = []
    monkeypatch.setattr(prospects, "train", lambda config, live: seen.append(config))
    monkeypatch.setattr(prospects, "outlook", lambda path: None)
    monkeypatch.setattr(prospects, "with_majority_check", lambda *_: None)
    monkeypatch.setattr(prospects, "resolve_run", lambda path: path)
    prospects.run_trial(
        "m",
        "reasoning_gym:basic_arithmetic",
        num_steps=5,
        num_prompts=10,
        out=tmp_path / "probe",
        preset="demo",
        overrides=overrides,
    )
    [config] = seen
    assert config.data.train[0].size == size and config.evaluation.data[0].size == 10
    assert config.evaluation.data[0].seed >= size, "no prompt is both trained on and evaluated on"


def test_examples_take_at_most_eight_bytes_per_token():
    def rows():
        for number in range(20):
            row = voted([0] * 8, 0, group_id=number)
            yield row | {"completions": [one | {"token_ids": list(range(1000, 3000))} for one in row["completions"]]}

    tracemalloc.start()
    examples, _ = majority_examples(rows())
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(examples) == 160 and held < 8 * 160 * 2000
