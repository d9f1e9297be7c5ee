"""`quorum review` on a real run, whose base model, checkpoints and final model must generate answers."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import quorum
from quorum.offline import review as reviews
from tests.integration import run_helpers
from tests.integration.exact_runs import SAVED_EVERY, STEPS, data_folder

pytestmark = [pytest.mark.stack, pytest.mark.all, pytest.mark.xdist_group("main"), pytest.mark.timeout(1200)]


def test_generated_answers_equal_the_stored_ones_and_are_cached(main_run, tmp_path: Path, monkeypatch) -> None:
    run, steps = shutil.copytree(main_run.path, tmp_path / "run"), [SAVED_EVERY, STEPS]
    stored = quorum.review(run, steps=[STEPS])
    for file in [*run.glob("groups/eval-*"), *run.glob("groups/greedy-*")]:
        file.unlink()
    prompts = shutil.copy(data_folder() / "test.jsonl", tmp_path)
    words = ["--prompts", prompts, "--references", *(f"--step={step}" for step in steps), "rollout.num_samplers=1"]
    done = run_helpers.quorum("review", str(run), *words, timeout=1000)
    assert done.code == 0, done.output[-3000:]
    assert [one["step"] for one in done.result["comparisons"]] == steps
    monkeypatch.delattr(reviews._AnswerSource, "_generate")
    cached = quorum.review(run, prompts=prompts, steps=[STEPS])
    assert cached.items == stored.items and cached.selected
