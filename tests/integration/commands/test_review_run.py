"""`quorum review` on a real run, whose base model, checkpoints and final model must generate answers."""

from __future__ import annotations

import shutil
from pathlib import Path

import pyarrow.parquet as pq
import pytest

import quorum
from quorum.offline import review as reviews
from tests.support.integration import run_helpers
from tests.support.integration.exact_runs import SAVED_EVERY, STEPS, data_folder

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1200)]


def logprob_sums(folder: Path, pattern: str) -> dict[str, float]:
    """Return the log-probability of each prompt's greedy completion in the one file that matches `pattern`."""
    [file] = folder.glob(pattern)
    return {
        row["prompt_text"]: sum(row["completions"][0]["rollout_logprobs"]) for row in pq.read_table(file).to_pylist()
    }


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
    assert cached.items == stored.items
    # A few steps change no greedy answer, so only the log-probabilities show that the right weights were loaded.
    generated = [logprob_sums(run, f"review/answers/step-{step:06}-*") for step in (0, STEPS)]
    for step, found in zip((0, STEPS), generated, strict=True):
        assert found == pytest.approx(logprob_sums(main_run.path, f"groups/greedy-step-{step:06}.*"), abs=1e-4)
    assert generated[0] != pytest.approx(generated[1], abs=1e-3)
