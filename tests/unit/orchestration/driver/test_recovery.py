"""Tests the response to every failure in every phase of a run."""

import pytest

from quorum import errors
from quorum.configs.sections import changed
from quorum.errors import FailureKind, LearnerOutOfMemory, QuorumError, RankFailure, ResourceError
from quorum.orchestration.driver.recovery import SAFE_PARTS, Action, Phase, Response, Situation, choose_action
from tests.support.builders import run_config

ACTIONS = {
    "ranks": Action.RESTART_LEARNER,
    "reduce": Action.REDUCE_LEARNER_MEMORY,
    "all": Action.RESTART_ALL,
    **{f"[{part}]": action for action, part in SAFE_PARTS.items()},
}
# Each cell lists the responses to a failure that keeps recurring, until the run stops. Brackets mark safe mode.
TABLE = """
class and kind                  | START             | FIRST_STEPS                 | LATER
RankFailure KILLED              | ranks ranks ranks | ranks ranks ranks           | ranks ranks ranks
RankFailure OTHER               |                   | ranks ranks ranks           | ranks ranks ranks
RankFailure DEVICE              | [learner]         | [learner] ranks ranks ranks | ranks ranks ranks
RankFailure START_TIMEOUT       | ranks             | ranks ranks ranks           | ranks ranks ranks
RankFailure GPU_START_TIMEOUT   | ranks [learner]   | ranks [learner] ranks ranks | ranks ranks ranks
LearnerOutOfMemory DEVICE       | [learner]         | reduce [learner]            | reduce
LearnerOutOfMemory OTHER        |                   | reduce                      | reduce
LearnerError ENGINE_MEMORY      | [memory]          | [memory]                    |
ResourceError ENGINE_START      |                   |                             |
ResourceError KILLED            | all all all       | all all all                 | all all all
ResourceError START_TIMEOUT     | all               | all                         | all
ResourceError GPU_START_TIMEOUT | all [engine]      | all [engine]                | all
ResourceError DEVICE            | [engine] [memory] | [engine] [memory]           |
ResourceError ENGINE_MEMORY     | [memory] [engine] | [memory] [engine]           |
RolloutError DEVICE             | [engine] [memory] | [engine] [memory]           |
RolloutError ENGINE_MEMORY      | [memory] [engine] | [memory] [engine]           |
WeightSyncError ENGINE_MEMORY   | [memory] [engine] | [memory] [engine]           |
"""
CLASSES = [name for name, one in vars(errors).items() if isinstance(one, type) and issubclass(one, QuorumError)]
ROWS = {f"{name} OTHER": ["", "", ""] for name in CLASSES} | {
    failure.strip(): cells for failure, *cells in (line.split("|") for line in TABLE.strip().splitlines()[1:])
}
CONFIG = run_config()


def responses(error, phase, config=CONFIG):
    """Return the actions that the run takes if `error` follows each of them."""
    earlier, can_halve = (), True
    while (action := choose_action(error, Situation(config, phase, can_halve, earlier))) is not Action.STOP:
        earlier += (Response(error.kind, action),)
        assert len(earlier) < 10, "the run never stops"
        can_halve &= action is not Action.REDUCE_LEARNER_MEMORY
        if action in SAFE_PARTS:
            config = changed(config, {"run.safe_mode": (*config.safe_parts, SAFE_PARTS[action])})
    return [response.action for response in earlier]


@pytest.mark.parametrize("failure", ROWS)
def test_the_responses_to_a_failure_in_each_phase(failure):
    name, kind = failure.split()
    error = QuorumError.__new__(getattr(errors, name)).of_kind(FailureKind[kind])
    for phase, cell in zip(Phase, ROWS[failure], strict=True):
        assert responses(error, phase) == [ACTIONS[word] for word in cell.split()], phase
        for mode in ("never", "always"):
            assert not set(responses(error, phase, changed(CONFIG, {"run.safe_mode": mode}))) & set(SAFE_PARTS)


def test_the_table_has_every_kind():
    assert {failure.split()[1] for failure in ROWS} == {kind.name for kind in FailureKind}


@pytest.mark.parametrize("kind", FailureKind)
def test_a_learner_without_restarts_stops_at_its_first_failure(kind):
    config = changed(CONFIG, {"learner.max_restarts": 0})
    for error in (RankFailure("x"), LearnerOutOfMemory("x")):
        assert responses(error.of_kind(kind), Phase.FIRST_STEPS, config) == []


def test_a_slow_learner_does_not_use_up_the_second_start_of_the_engines():
    kind = FailureKind.GPU_START_TIMEOUT
    situation = Situation(CONFIG, Phase.START, earlier=(Response(kind, Action.RESTART_LEARNER),))
    assert choose_action(ResourceError("late").of_kind(kind), situation) is Action.RESTART_ALL


@pytest.mark.parametrize(
    ("failure", "phases"),
    [
        ("ResourceError ENGINE_START", [Phase.START]),
        ("ResourceError OTHER", []),  # For example, Ray did not start, or a download lacked disk space.
        ("RolloutError DEVICE", [Phase.START, Phase.FIRST_STEPS]),
        ("WeightSyncError OTHER", [Phase.FIRST_STEPS]),
        ("ResourceError GPU_START_TIMEOUT", [Phase.START]),
        ("ResourceError START_TIMEOUT", []),
        ("ResourceError KILLED", []),
        ("RankFailure DEVICE", []),
        ("Interrupted OTHER", []),
    ],
)
def test_only_early_failures_of_samplers_end_tensor_parallelism(failure, phases):
    name, kind = failure.split()
    error = QuorumError.__new__(getattr(errors, name)).of_kind(FailureKind[kind])
    retried = (Response(error.kind, Action.RESTART_ALL),)
    actions = {
        at: choose_action(error, Situation(CONFIG, at, earlier=retried, can_split_samplers=True)) for at in Phase
    }
    assert [phase for phase, action in actions.items() if action is Action.SPLIT_SAMPLERS] == phases
