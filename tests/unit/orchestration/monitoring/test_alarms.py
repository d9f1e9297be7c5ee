"""A run's alarms cover its tools, and their advice suits its settings."""

import logging

import pytest

from quorum.orchestration.monitoring.alarms import UPDATE_LIMITS, RunAlarms
from quorum.orchestration.monitoring.tool_metrics import CALL_SHARE, FAILURE_SHARE
from quorum.utils.worker_log import EXAMPLE, relay, relaying_once
from tests.support.builders import run_config


@pytest.mark.parametrize(
    ("name", "values"), [(CALL_SHARE, [0.01, 0, 0.05, 0, 0.5, 0]), (FAILURE_SHARE, [0.5, 0.6, None, 1, 0.1, 1])]
)
def test_a_tool_alarm_repeats_after_a_recovery_but_not_after_a_resume(name, values):
    config, raised, counts = run_config(), (), []
    for value in values:
        alarms = RunAlarms(config, raised)
        counts.append(len(alarms.check({name: value})))
        raised = alarms.raised
    assert counts == [0, 1, 0, 0, 0, 1]


def test_the_failure_alarm_quotes_an_error_and_precedes_its_symptoms():
    values = {"vote/truncated_share": 1, FAILURE_SHARE: 1}
    failure, truncation = RunAlarms(run_config()).check(values, {FAILURE_SHARE: "no database"})
    assert "One example is 'no database'" in failure and "no database" not in truncation


def test_only_a_run_without_the_default_safeguards_is_advised_to_use_them():
    def advice(**learner):
        return " ".join(RunAlarms(run_config(learner=learner)).check(dict.fromkeys(UPDATE_LIMITS, 0.9)))

    without = advice(max_update_kl=None, dither=False)
    assert "max_update_kl=0.01" in without and "learner.dither=true" in without
    assert "dither=true" not in advice() and "lowers its rate" in advice()
    assert "max_update_kl=1 allows" in advice(max_update_kl=1)


def test_a_failure_on_several_samplers_is_shown_once(caplog):
    with relaying_once():
        for number, tool in enumerate("aab"):
            relay(f"sampler {number}", [(logging.WARNING, f"{tool} failed{EXAMPLE}{number}")])
    assert [text[-1] for text in caplog.messages] == ["0", "2"]
