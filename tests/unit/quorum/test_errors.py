"""Tests that every error can be pickled, has the right exit code and appears in the module's docstring."""

import pickle

import pytest

from quorum import errors
from quorum.errors import ConfigError, Interrupted, QuorumError, StaleSamplerError, StoppedByGuard


def tree(root: type[QuorumError] = QuorumError) -> list[type[QuorumError]]:
    return [root, *(found for child in root.__subclasses__() for found in tree(child))]


def instance(kind: type[QuorumError]) -> QuorumError:
    arguments = {ConfigError: (["a", "b"],), Interrupted: (15,), StaleSamplerError: ("s0", 3, 4)}
    arguments[StoppedByGuard] = ("collapse", 40)
    return kind(*arguments.get(kind, ("what happened",)))


@pytest.mark.parametrize("kind", tree(), ids=lambda kind: kind.__name__)
def test_every_error_survives_pickling(kind: type[QuorumError]) -> None:
    error = instance(kind)
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is kind
    assert str(copy) == str(error)
    assert copy.args == error.args
    assert copy.exit_code == error.exit_code


@pytest.mark.parametrize("kind", tree()[1:], ids=lambda kind: kind.__name__)
def test_module_docstring_lists_every_error(kind: type[QuorumError]) -> None:
    assert f" {kind.__name__} " in errors.__doc__ or f" {kind.__name__}\n" in errors.__doc__


@pytest.mark.parametrize(
    ("kind", "code"),
    [("ConfigError", 2), ("DataError", 3), ("ResourceError", 4), ("StageError", 5)],
)
def test_exit_codes_are_those_of_the_interface(kind: str, code: int) -> None:
    root = getattr(errors, kind)
    assert {error.exit_code for error in tree(root)} == {code}


def test_a_signal_exits_as_a_shell_expects() -> None:
    assert (Interrupted(2).exit_code, Interrupted(15).exit_code) == (130, 143)
    assert "SIGTERM" in str(Interrupted(15))


def test_one_configuration_problem_is_one_line_and_many_are_a_list() -> None:
    assert str(ConfigError("wrong")) == "wrong"
    assert str(ConfigError(["a", "b"])) == "2 problems:\n  - a\n  - b"


@pytest.mark.parametrize(("text", "line"), [("\n  why\nand more", "why"), ("", "ValueError"), (" \n", "ValueError")])
def test_first_line_returns_the_message_or_the_type(text: str, line: str) -> None:
    assert errors.first_line(ValueError(text)) == line


def test_failed_actor_creation_reports_the_constructor_error() -> None:
    said = """The actor died because of an error raised in its creation task, ray::Rank.__init__() (pid=7, ip=127.0.0.1)
  File "my_votes.py", line 3, in <module>
ModuleNotFoundError: No module named 'mine'"""
    assert errors.first_line(RuntimeError(said)) == "ModuleNotFoundError: No module named 'mine'"


REPORT = """1 worker(s) were killed due to the node running low on memory. Memory on the node \
(IP: 127.0.0.1, ID: ce) was 22.95GB used / 23.54GB limit (0.97)
OOM kill reason: Memory usage 8482783232B exceeded threshold of 8467520000B (33.5% of 25276178432B limit)
Ray killed 1 worker(s) based on the killing policy
Top 10 memory users: PID\tMEM(GB)\tCOMMAND
13681\t11.90\tray::Rank.update
12692\t6.07\tVLLM::EngineCore
12501\t0.41\tray::Sampler.generate
12044\t0.32\t/usr/bin/python -m quorum train demo run.dir=/tmp/pyt...
12404\t0.18\tray::Voter
Refer to the documentation on how to address the out of memory issue: https://docs.ray.io/en/latest/ray-obser.html."""


@pytest.mark.parametrize("line_of", [errors.first_line, errors.last_line])
def test_out_of_memory_report_is_condensed_to_one_line(line_of) -> None:
    assert line_of(RuntimeError(REPORT)) == (
        "killed for memory: 22.95 of 23.54 GiB were in use, most by Rank.update 11.90, VLLM::EngineCore 6.07, "
        "Sampler.generate 0.41, /usr/bin/python 0.32"
    )
    assert line_of(RuntimeError("short of memory")) == "short of memory"
