"""Tests that the published summary metrics match what the current code computes from the published curves."""

import json

import pytest

from quorum.configs.experiment import load_experiment
from quorum.experiments.figures import FIGURES
from quorum.experiments.report import RESULTS, SUMMARY, gather
from quorum.experiments.runner import arm_runs
from quorum.experiments.stored_runs import stored_runs
from tests.unit.docs.pages import ROOT


@pytest.mark.slow
@pytest.mark.parametrize("source", ["methods", "batch-size", "headline", "adaptive"])
def test_the_summary_follows_from_the_published_runs(tmp_path, source):
    """After an intended change to the guard, `quorum experiment methods --publish` updates the summary in seconds."""
    name, experiment = load_experiment(source, FIGURES)
    runs = arm_runs(name, experiment, tmp_path)
    earlier = stored_runs(ROOT / RESULTS / f"{name}.parquet", runs)
    assert len(earlier) == len(runs)
    figures = gather(name, experiment, runs, command="", machine="", earlier=earlier).figures
    summary = json.loads((ROOT / RESULTS / SUMMARY).read_text())
    assert {key: summary.get(key) for key in figures} == pytest.approx(figures, abs=1e-6)
