"""The contract of every guard detector in the registry."""

from __future__ import annotations

import random

import pytest

from quorum.configs.schema import Plugin
from quorum.errors import ConfigError
from quorum.orchestration.guard.guard import DETECTORS, make_detectors
from quorum.orchestration.monitoring.metrics import METRICS
from quorum.orchestration.records.jsonl import needs_reference

EVERY = sorted(DETECTORS)


def metrics_of(name: str) -> list[str]:
    options = DETECTORS[name].options()
    return [getattr(options, field) for field in ("metric", "agreement") if hasattr(options, field)]


def random_rows(name: str, seed: int = 3) -> list[dict[str, float]]:
    generator = random.Random(seed)
    return [{metric: generator.random() for metric in metrics_of(name)} for _ in range(120)]


@pytest.mark.parametrize("name", EVERY)
def test_detector_watches_only_registered_label_free_metrics(name: str) -> None:
    assert metrics_of(name) and set(metrics_of(name)) <= METRICS.keys()
    assert not any(needs_reference(metric) for metric in metrics_of(name))


@pytest.mark.parametrize("name", EVERY)
def test_detector_gives_no_reading_without_its_metric(name: str) -> None:
    detector, _ = make_detectors([Plugin(name=name)])[name]
    assert detector.update({}, 0) is None
    assert detector.update(dict.fromkeys(metrics_of(name)), 1) is None


@pytest.mark.parametrize("name", EVERY)
def test_readings_are_deterministic_and_in_range(name: str) -> None:
    first, second = (make_detectors([Plugin(name=name)])[name][0] for _ in range(2))
    readings = [first.update(row, step) for step, row in enumerate(random_rows(name))]
    assert readings == [second.update(row, step) for step, row in enumerate(random_rows(name))]
    read = [reading for reading in readings if reading is not None]
    assert read and all(0.0 <= reading.level <= 1.0 and reading.reason for reading in read)
    assert all(reading.onset <= step for step, reading in enumerate(readings) if reading is not None)


@pytest.mark.parametrize("name", EVERY)
def test_constant_metric_never_trips_the_detector(name: str) -> None:
    detector, _ = make_detectors([Plugin(name=name)])[name]
    row = dict.fromkeys(metrics_of(name), 0.4)
    readings = [detector.update(row, step) for step in range(200)]
    assert [reading.level for reading in readings if reading is not None and reading.level > 0] == []


@pytest.mark.parametrize(
    ("plugin", "said"),
    [
        (Plugin(name="modal"), "unknown detector 'modal'"),
        (Plugin(name="health", options={"los": 0.1}), "los"),
        (Plugin(name="health", options={"weight": 2.0}), "weight"),
        (Plugin(name="health", options={"metric": "eval/nothing"}), "not registered"),
        (Plugin(name="health", options={"metric": "eval/average_accuracy"}), "needs reference answers"),
    ],
)
def test_invalid_detector_configuration_is_rejected(plugin: Plugin, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        make_detectors([plugin])
