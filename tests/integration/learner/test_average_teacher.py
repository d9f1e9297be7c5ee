"""Complete runs whose teacher is the policy's moving average, with votes weighted by the learner's scores."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorum.types import Role
from tests.support.integration.demo_data import write_data
from tests.support.integration.exact_runs import K
from tests.support.integration.label_runs import PROMPTS, arguments, rows_of
from tests.support.integration.run_helpers import Finished, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(400)]

STEPS, TEACHER_K = 3, 4


def averaged(run: Path, data: Path) -> list[str]:
    return arguments(
        run,
        data,
        STEPS,
        f"voting.labels={{name: momentum, options: {{num_completions: {TEACHER_K}}}}}",
        "voting.rule={name: majority, options: {weight: self_certainty}}",
        "learner.average_decay=0.5",
        "learner.updates_per_step=2",
        "learner.old_logprobs=recompute",
    )


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("average")
    write_data(directory / "data")
    return directory


@pytest.fixture(scope="module")
def averaged_run(root: Path) -> Finished:
    done = quorum(*averaged(root / "whole", root / "data"))
    assert done.code == 0, done.output[-3000:]
    return done


def test_the_teacher_samples_from_the_average_of_every_version(averaged_run: Finished, root: Path) -> None:
    """Checksums are compared at every weight sync, and the teacher's samplers reject requests for other versions."""
    teachers = rows_of(root / "whole", Role.TEACHER)
    for step in range(STEPS):
        own = [row for row in teachers if row["step"] == step]
        spans = {span["version"] for row in own for c in row["completions"] for span in c["spans"]}
        assert len(own) == PROMPTS and spans == {step}


def test_scores_weight_the_policy_votes_and_each_external_vote_counts_one(averaged_run: Finished, root: Path) -> None:
    for row in rows_of(root / "whole"):
        assert row["weights"] == row["self_certainties"] and len(row["weights"]) == K
        assert all(weight > 0 for weight in row["weights"]) and all(entropy > 0 for entropy in row["entropies"])
        assert len(row["jury"]) == TEACHER_K
        if row["pseudo_label"] is None:
            continue
        votes = [0.0] * len(row["sizes"])
        for cluster, weight in [*zip(row["cluster"], row["weights"], strict=True), *((j, 1.0) for j in row["jury"])]:
            if cluster >= 0:
                votes[cluster] += weight
        assert row["representatives"][votes.index(max(votes))] == row["pseudo_label"]
