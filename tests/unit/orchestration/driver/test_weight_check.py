"""Tests when the weight check stops a run, with a learner and samplers whose scores the tests set."""

import math
from types import SimpleNamespace

import numpy as np
import pytest

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import FailureKind, WeightSyncError
from quorum.orchestration.driver import weight_check
from quorum.orchestration.driver.weight_check import WeightCheck
from quorum.registry import Entry
from quorum.rollout.engines import ENGINES
from quorum.sync.messages import ScoredText

FIRST = np.full(128, -3.0)
BASE = {"run": {"dir": "x"}, "model": {"path": "x"}, "data": {"train": [{"path": "x.jsonl"}]}}


class Rig:
    def __init__(self, path, monkeypatch, **settings):
        self.learner_scores, self.sampler_scores = FIRST, {}
        supervisor = SimpleNamespace(in_state=lambda _: [], reset_health_timers=lambda: None)
        actors = SimpleNamespace(
            learner=self, pool=SimpleNamespace(supervisor=supervisor), plan=SimpleNamespace(num_ranks=1, device="cpu")
        )
        prompts = SimpleNamespace(prompts=[SimpleNamespace(token_ids=np.array([1]))])
        config = changed(RunConfig.model_validate(BASE), settings)
        monkeypatch.setitem(ENGINES, "mine", Entry(lambda *_: None))
        self.check = WeightCheck(config, actors, path, prompts)
        monkeypatch.setattr(weight_check, "_score_on", self._score_on)

    def score_text(self, prompt, context_length):
        return ScoredText(((1, 2),), 1, tuple(self.learner_scores))

    def _score_on(self, *_):
        return self.sampler_scores, {} if self.sampler_scores else {"s0": "out of memory"}

    def run(self, step, *differences, movement=0.0, decoding=0.0, **options):
        self.learner_scores = FIRST - movement
        self.sampler_scores = {
            f"s{number}": weight_check.SamplerScores(self.learner_scores + one, decoding)
            for number, one in enumerate(differences)
        }
        self.check.score_learner()
        self.check.verify(step, **options)


@pytest.fixture
def rig(tmp_path, monkeypatch):
    return lambda **settings: Rig(tmp_path, monkeypatch, **settings)


@pytest.mark.parametrize("difference", [4.0, math.nan, -math.inf])
def test_garbage_after_the_first_sync_is_a_device_failure(rig, difference):
    with pytest.raises(WeightSyncError, match="Sampler s1 does not compute") as raised:
        rig().run(0, 0.03, difference, is_first_sync=True)
    assert raised.value.kind is FailureKind.DEVICE


@pytest.mark.parametrize("difference", [0.4, math.nan])
@pytest.mark.parametrize("step", [0, 5])
def test_wrong_decode_passes_are_a_device_failure(rig, difference, step):
    made = rig()
    made.run(0, 0.03, decoding=0.25, is_first_sync=True)
    with pytest.raises(WeightSyncError, match="Sampler s0 generates with other probabilities") as raised:
        made.run(step, 0.03, decoding=difference)
    assert raised.value.kind is FailureKind.DEVICE


@pytest.mark.parametrize(
    ("difference", "movement", "message"),
    [
        (0.1, 2.0, None),  # The noise has tripled.
        (0.25, 0.25, None),  # The learner has not moved far enough to tell.
        (0.5, 20.0, None),  # The model has diverged, and its rounding errors have grown.
        (0.5, 0.5, "has not followed"),
        (3.0, 3.0, "has not followed"),
        (3.0, 0.0, "does not compute"),
    ],
)
def test_later_differences_are_judged_against_the_first_one(rig, difference, movement, message):
    run = rig()
    run.run(0, 0.03)
    if message is None:
        run.run(5, difference, movement=movement)
        assert run.check.checked_step == 5
    else:
        with pytest.raises(WeightSyncError, match=message):
            run.run(5, difference, movement=movement)


def test_a_resume_keeps_the_first_difference_unless_the_conditions_have_changed(rig):
    rig().run(0, 0.03)
    with pytest.raises(WeightSyncError, match="has not followed"):
        rig().run(5, 0.5, movement=0.5, is_first_sync=True)
    rig(**{"rollout.engine.options": {"enforce_eager": True}}).run(5, 0.5, movement=0.5, is_first_sync=True)


def test_a_damaged_calibration_is_measured_again(rig, tmp_path):
    (tmp_path / "weight_check.json").write_text("{")
    run = rig()
    run.run(3, 0.03)
    with pytest.raises(WeightSyncError, match="has not followed"):
        run.run(5, 0.5, movement=0.5)


@pytest.mark.parametrize("option", ["kv_cache_dtype", "quantization"])
def test_a_gross_gap_of_quantized_samplers_stops_the_run_with_its_cause(rig, option):
    run = rig(**{"rollout.engine.options": {option: "fp8"}})
    with pytest.raises(WeightSyncError, match=f"without rollout.engine.options.{option}") as raised:
        run.run(0, 0.6, is_first_sync=True)
    assert raised.value.kind is not FailureKind.DEVICE  # Safe mode would keep the option.
    run.run(0, 0.3, is_first_sync=True)
    run.run(5, 0.6)
    with pytest.raises(WeightSyncError, match="does not compute") as raised:
        run.run(10, 1.5)
    assert raised.value.kind is FailureKind.DEVICE


def test_other_engines_draw_one_warning(rig, caplog):
    run = rig(**{"rollout.engine.name": "mine"})
    run.run(0, 4.0)
    run.run(5, 4.0)
    assert caplog.text.count("The run continues, because") == 1


def test_samplers_that_cannot_score_end_the_checks_and_not_the_run(rig, caplog):
    run = rig()
    run.run(0)
    assert run.check.is_due(1)
    run.run(1)
    assert not run.check.is_due(5) and "out of memory" in caplog.text


@pytest.mark.parametrize(("every", "due"), [(0, []), (1, [5, 10, 15]), (8, [8, 16])])
def test_verify_every_sets_the_interval(rig, every, due):
    check = rig(**{"sync.verify_every": every}).check
    assert [step for step in range(1, 17) if check.is_due(step)] == due
