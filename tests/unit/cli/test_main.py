"""Tests of the command line's help, error messages and exit codes."""

import errno
import io
import os
import re
import signal
import subprocess
import sys

import pytest
import typer

from quorum.cli.main import COMMAND_GROUPS, COMMANDS, load_command, one_line_errors, run
from quorum.errors import ConfigError, DataError, Interrupted, QuorumError, StageError


def exit_of(function: object, capsys: pytest.CaptureFixture[str]) -> tuple[int, str]:
    with pytest.raises((typer.Exit, SystemExit)) as caught:
        function()
    code = getattr(caught.value, "exit_code", getattr(caught.value, "code", None))
    return code, capsys.readouterr().err


def raising(error: BaseException) -> object:
    @one_line_errors
    def command() -> None:
        raise error

    return command


@pytest.mark.parametrize("message", ["The rank failed", "The rank failed."])
def test_notes_follow_the_error_as_sentences(message, capsys):
    error = StageError(message)
    error.add_note("No restarts are left.")
    error.add_note("Resume the run.")
    assert exit_of(raising(error), capsys)[1].endswith("The rank failed. No restarts are left. Resume the run.\n")


def test_every_listed_command_can_be_loaded_and_has_help() -> None:
    for name in COMMANDS:
        assert len(load_command(name).help) > 40, name


def test_help_lists_every_command_under_its_task(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        run(["--help"])
    text = capsys.readouterr().out
    assert caught.value.code == 0
    listed = re.findall(r"^  (\w+) |^ +--- (.+) -+$", text.partition("Commands:")[2].partition("\n\n")[0], re.MULTILINE)
    expected = [word for heading, group in COMMAND_GROUPS.items() for word in (heading, *group)]
    assert [name or heading for name, heading in listed] == expected
    assert all(summary in text for _, summary in COMMANDS.values()), "a summary is too long and was cut off"
    assert "Exit codes" in text


def test_the_four_examples_in_the_help_parse(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        run(["--help"])
    examples = re.findall(r"^ +quorum (\w+) ([^#\n]*)", capsys.readouterr().out, re.MULTILINE)
    assert len(examples) == 4
    for name, arguments in examples:
        load_command(name).make_context(name, arguments.split())


def test_data_help_shows_whole_descriptions(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        run(["data", "--help"])
    lines = capsys.readouterr().out.partition("Commands:\n")[2].splitlines()
    assert len(lines) == 4 and all(re.search(r"\w\.$", line) for line in lines)


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (ConfigError("run.dir: missing"), 2, "quorum: error: configuration: run.dir: missing\n"),
        (DataError("no prompts in a.jsonl"), 3, "quorum: error: no prompts in a.jsonl\n"),
        (StageError("sampler s0 died"), 5, "quorum: error: sampler s0 died\n"),
        (QuorumError("odd"), 1, "quorum: error: odd\n"),
        (Interrupted(15), 143, "quorum: stopped by SIGTERM\n"),
        (KeyboardInterrupt(), 130, "quorum: interrupted\n"),
        (KeyError("x"), 1, "quorum: error: unexpected KeyError: 'x' (add --traceback for details)\n"),
    ],
)
def test_an_error_is_one_line_and_the_exit_code_of_its_class(
    error: BaseException, code: int, line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert exit_of(raising(error), capsys) == (code, line)


def test_a_mistyped_command_names_the_right_one(capsys: pytest.CaptureFixture[str]) -> None:
    code, text = exit_of(lambda: run(["trian"]), capsys)
    assert code == 2
    assert "train" in text and "Traceback" not in text


@pytest.mark.parametrize(
    ("typed", "written"),
    [
        ("--learner.learning_rate=2e-6", "learner.learning_rate=2e-6"),
        ("--num-generations=8", "rollout.completions_per_prompt=8"),
        ("--num_train_epochs", "run.num_epochs=VALUE"),
        ("--num_train_epochs=1", "run.num_epochs=1"),
        ("--config", "only the file name, without an option"),
        ("--resume_from_checkpoint", "--resume RUN"),
    ],
)
def test_setting_passed_as_an_option_shows_the_correct_syntax(typed, written, capsys) -> None:
    with pytest.raises(SystemExit) as ended:
        run(["train", "demo", typed, "3"])
    assert ended.value.code == 2 and f"write {written}" in capsys.readouterr().err


def test_the_traceback_is_shown_when_asked_for_even_after_the_command(capsys: pytest.CaptureFixture[str]) -> None:
    code, quiet = exit_of(lambda: run(["train", "no_such_preset"]), capsys)
    assert (code, quiet.count("\n")) == (2, 1) and "Traceback" not in quiet
    code, loud = exit_of(lambda: run(["train", "no_such_preset", "--traceback"]), capsys)
    assert code == 2 and "Traceback" in loud


def test_the_version_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        run(["--version"])
    assert re.fullmatch(r"quorum \d+\.\d+\.\d+\n", capsys.readouterr().out)


@pytest.mark.slow
def test_closed_output_pipe_is_not_an_error() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    words = [sys.executable, "-m", "quorum", "experiment", "--list"]
    done = subprocess.run(words, stdout=writing, stderr=subprocess.PIPE, timeout=60, check=False)
    os.close(writing)
    assert (done.returncode, done.stderr) == (128 + signal.SIGPIPE, b"")


def test_error_is_reported_on_a_full_disk(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    class Full(io.StringIO):
        def flush(self) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(sys, "stdout", Full())
    with pytest.raises(typer.Exit) as caught:
        raising(ConfigError("no such preset"))()
    assert caught.value.exit_code == ConfigError.exit_code
    assert capsys.readouterr().err == "quorum: error: configuration: no such preset\n"
