"""Complete runs with external label sources: a teacher, a paraphrase, a table and the ground truth."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.jsonl import read_ledger
from quorum.types import Role
from tests.support.integration.demo_data import write_data
from tests.support.integration.exact_runs import K
from tests.support.integration.label_runs import PROMPTS, ROUNDS, TEACHER_K, TRAINED, arguments, rows_of
from tests.support.integration.run_helpers import Finished, history, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]


def taught(run: Path, data: Path, steps: int, *overrides: str) -> list[str]:
    """Return arguments for a run with the initial policy as teacher, dynamic sampling, 8 votes and 4 trained."""
    return arguments(
        run,
        data,
        steps,
        f"voting.labels={{name: teacher, options: {{num_completions: {TEACHER_K}}}}}",
        "voting.elect.min_agreement=0.75",
        f"voting.batch.max_rounds={ROUNDS}",
        f"voting.train={{num_completions: {TRAINED}, choose: stratified}}",
        *overrides,
    )


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("sources")
    write_data(directory / "data")
    write_data(directory / "wrong", corrupted=True)
    return directory


@pytest.fixture(scope="module")
def taught_run(root: Path) -> Finished:
    done = quorum(*taught(root / "taught", root / "data", 3))
    assert done.code == 0, done.output[-3000:]
    return done


def test_teacher_sets_the_labels_and_its_winning_cluster_is_rewarded(taught_run: Finished, root: Path) -> None:
    rows, teachers = rows_of(root / "taught"), rows_of(root / "taught", Role.TEACHER)
    assert len(teachers) == len(rows)
    assert {len(row["completions"]) for row in teachers} == {TEACHER_K}
    assert {row["provenance"] for row in rows if row["pseudo_label"] is not None} == {"teacher"}
    for row in rows:
        votes = Counter(number for number in row["jury"] if number >= 0)
        if row["rewards"] is None:
            assert row["end_state"] in ("dropped:below_threshold", "dropped:no_label")
            continue
        [(winner, size)] = votes.most_common(1)
        assert row["agreement"] == pytest.approx(size / TEACHER_K) and row["agreement"] >= 0.75
        assert row["rewards"] == [float(number == winner) for number in row["cluster"]]
        assert sum(row["train_mask"]) == TRAINED


def test_dropped_groups_are_replaced_and_recorded_in_the_ledger(taught_run: Finished, root: Path) -> None:
    ends = Counter((row.step, row.end_state.value.partition(":")[0]) for row in read_ledger(root / "taught"))
    assert {step: ends[step, "trained"] for step in range(3)} == {0: PROMPTS, 1: PROMPTS, 2: PROMPTS}
    assert sum(ends[step, "dropped"] for step in range(3)) > 0
    metrics = read_metrics(root / "taught").to_pylist()
    assert max(row["vote/num_rounds"] for row in metrics) > 1
    assert all(row["learn/num_tokens"] > 0 for row in metrics)


def test_prompt_and_paraphrase_label_each_other(root: Path) -> None:
    rows = [json.loads(line) for line in (root / "data" / "train.jsonl").read_text().splitlines()]
    data = root / "views"
    data.mkdir()
    with open(data / "train.jsonl", "w", encoding="utf-8") as file:
        for row in rows:
            turned = "Calculate " + " + ".join(
                reversed(row["prompt"].removeprefix("Calculate ").rstrip(".").split(" + "))
            )
            file.write(json.dumps({"prompt": row["prompt"], "other": turned + "."}) + "\n")
    source = f"data.train=[{{path: {data / 'train.jsonl'}, columns: {{paraphrase: other}}}}]"
    done = quorum(*arguments(root / "cross", data, 1, "voting.labels=cross_view", source))
    assert done.code == 0, done.output[-3000:]
    groups = {row["group_id"]: row for row in rows_of(root / "cross")}
    for group_id, row in groups.items():
        other = groups[group_id ^ 1]
        assert len(row["jury"]) == K
        assert sorted(row["representatives"]) == sorted(other["representatives"])
        answers = [row["representatives"][number] if number >= 0 else None for number in row["jury"]]
        theirs = [other["representatives"][number] if number >= 0 else None for number in other["cluster"]]
        assert answers == theirs


def test_label_table_is_used_regardless_of_the_ground_truth(root: Path) -> None:
    data = root / "data" / "train.jsonl"
    made = quorum(
        "label", "data/demo/base", str(data), f"evaluation.data.0.size={2 * PROMPTS}", "--n", "16", "--preset", "demo",
        "--out", str(root / "labels"),
    )  # fmt: skip
    assert made.code == 0, made.output[-3000:]
    histories = []
    for name in ("data", "wrong"):
        run = root / f"table-{name}"
        table = f"voting.labels={{name: table, options: {{path: {root / 'labels' / 'labels.parquet'}, missing: drop}}}}"
        source = f"data.train=[{{path: {root / name / 'train.jsonl'}, size: {2 * PROMPTS}}}]"
        done = quorum(*arguments(run, root / name, 2, table, source, "learner.num_ranks=1"))
        assert done.code == 0, done.output[-3000:]
        assert {row["provenance"] for row in rows_of(run) if row["pseudo_label"] is not None} == {"table"}
        histories.append(history(run))
    assert histories[0] == histories[1]
