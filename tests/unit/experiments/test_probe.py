"""Tests that `quorum probe` tries the settings of `quorum train`, and says no more than its evidence."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.configs.schema import RunConfig
from quorum.experiments import probe
from quorum.orchestration.setup.resolve import resolve
from tests.support.defaults import DEFAULTS

MODEL = str(Path(__file__).parents[3] / "data/demo/guessing")


@pytest.mark.slow
@pytest.mark.parametrize(("overrides", "updates", "steps"), [([], 4, 10), (["run.num_steps=16"], 1, 16)])
def test_trial_has_the_settings_of_the_full_run(tmp_path, monkeypatch, overrides, updates, steps) -> None:
    data = tmp_path / "prompts.jsonl"
    data.write_text("".join(json.dumps({"prompt": f"{number} + 1"}) + "\n" for number in range(300)))
    seen: list[RunConfig] = []
    monkeypatch.setattr(probe, "train", lambda config, live: seen.append(config))
    for name in ("outlook", "with_majority_check", "resolve_run"):
        monkeypatch.setattr(probe, name, lambda *_: None)
    out = tmp_path / "run"
    probe.run_trial(MODEL, str(data), num_steps=None, num_prompts=100, out=out, preset=DEFAULTS, overrides=overrides)
    trial = resolve(seen[0], with_pilot=True)
    words = [f"run.dir={out}", f"model.path={MODEL}", f"data.train=[{{path: {data}}}]", *overrides]
    full = resolve(DEFAULTS, words, with_pilot=True)
    assert trial.error is None and full.error is None
    for section in ("learner", "rollout", "voting", "guard"):
        assert getattr(trial.config, section) == getattr(full.config, section)
    assert (trial.config.learner.updates_per_step, trial.config.run.num_steps) == (updates, steps)


def test_objection_is_not_presented_as_a_prediction_of_failure() -> None:
    trial = probe.TrialResult(0.9, 0.6, 0.4, 8, (0.4, 0.4), None)
    *_, finding, limit = trial.text().splitlines()
    assert finding.startswith("inconclusive: ") and limit.startswith("This does not predict that a full run fails.")
