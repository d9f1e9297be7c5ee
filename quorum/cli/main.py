"""The `quorum` command. A subcommand's module is imported only when it is called, so that `--help` starts quickly."""

from __future__ import annotations

import atexit
import importlib
import os
import select
import shutil
import signal
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup

from .. import __version__
from ..errors import ConfigError, Interrupted, QuorumError
from ..utils.progress import Heartbeat
from ..utils.signals import HANDLED, exit_on_signal
from ..utils.terminal import print_status

COMMAND_GROUPS = {
    "Train": {
        "train": ("train:train", "Train a model on unlabeled prompts, or resume a run."),
        "plan": ("plan:plan", "Estimate a run's memory, GPU split and cost before it starts."),
        "top": ("top:top", "Watch a run live: samplers, learner, last metrics, alarms."),
        "report": ("runs:report", "Write a run's HTML report and print its summary."),
        "eval": ("models:evaluate", "Evaluate a model: avg@n, maj@n, pass@k with 95% intervals."),
        "export": ("runs:export", "Write a model of a run as a Hugging Face directory."),
    },
    "Run jobs on a cluster": {
        "submit": ("submit:submit", "Submit a run as a Ray job that restarts if its driver dies."),
        "status": ("submit:status", "Show the status of submitted runs."),
        "logs": ("submit:logs", "Print or follow the log of a submitted run."),
        "stop": ("submit:stop", "Save a checkpoint and stop a submitted run."),
        "resume": ("submit:resume", "Resume a submitted run. For a local run, use train --resume."),
        "scale": ("scale:scale", "Change the number of samplers of a live run."),
    },
    "Measure throughput": {
        "bench": ("bench:bench", "Measure the throughput of your run or of one component."),
    },
    "Set up": {
        "install": ("install:install", "Install the pinned versions of vLLM, DeepSpeed and Ray."),
        "doctor": ("doctor:doctor", "Check this machine and show how to fix what is missing."),
        "data": ("data:app", "Prepare data sets, find overlap with test sets, make subsets."),
    },
    "Check whether training helps": {
        "inspect": ("runs:inspect", "Browse a run's rollouts in a local web page."),
        "review": ("review:review", "Judge about 50 answers to find out whether training helped."),
        "controls": ("experiment:controls", "Train a configuration and two controls, and compare them."),
        "experiment": ("experiment:experiment", "Train and compare several configurations and seeds."),
        "probe": ("models:probe", "Train briefly to predict whether a full run will help."),
    },
    "Advanced": {
        "vote": ("vote:vote", "Compare vote rules on stored rollouts."),
        "label": ("models:label", "Make a table of pseudo-labels with any model."),
        "distill": ("distill:distill", "Train offline on stored groups: SFT, DPO or ScPO."),
        "replay": ("replay:replay", "Repeat stored steps and check that the results are identical."),
        "guard": ("guard:guard", "Run the collapse detectors on saved metrics."),
        "trust": ("runs:trust", "Approve the code and downloads that someone else's run uses."),
    },
}
"""The commands under each heading of `quorum --help`. The everyday ones come first."""
COMMANDS = {name: entry for group in COMMAND_GROUPS.values() for name, entry in group.items()}
"""Maps each command name to its "module:function" in this package and its one-line help."""
LONG_COMMANDS = (
    "train",
    "export",
    "eval",
    "probe",
    "report",
    "controls",
    "experiment",
    "vote",
    "label",
    "distill",
    "replay",
)
"""The commands that print progress from start to end. `bench` and `review` do so only while they compute."""

_EPILOG = """\b
Examples:
  quorum train --model NAME --data prompts.csv         # your own prompts
  quorum train guessing                                # the demo, on CPUs
  quorum train --resume runs/my-run                    # after Ctrl-C
  quorum submit my.yaml run.dir=/shared/runs/a --address http://HEAD:8265

\b
Exit codes:
  0 success   1 unexpected error   2 invalid configuration   3 invalid data   4 missing resources
  5 a stage failed (finished groups and the last checkpoint are kept), or a replay differs
  6 stopped by the guard (checkpoint saved)
  130 Ctrl-C, 143 SIGTERM (checkpoint saved)
"""

_STOPPED = {128 + signum for signum in HANDLED}
_show_traceback = False


class LazyGroup(TyperGroup):
    """Lists the commands in `COMMANDS` and imports a command's module only when that command is run."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.commands = {name: TyperCommand(name, help=summary) for name, (_, summary) in COMMANDS.items()}

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Group the commands by task. Headings go in the second column, so scripts find only names in the first."""
        rows = []
        for heading, group in COMMAND_GROUPS.items():
            rows.append(("", f"--- {heading} ".ljust(36, "-")))
            rows += [(name, summary) for name, (_, summary) in group.items()]
        with formatter.section("Commands"):
            formatter.write_dl(rows)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name, command, rest = super().resolve_command(ctx, args)
        return name, load_command(name) if name else command, rest


class _Command(TyperCommand):
    """A command that explains the correct syntax when a setting is passed as an option (`--run.seed=1`)."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if any(parameter.name == "overrides" for parameter in self.params):
            options = {name for parameter in self.params for name in (*parameter.opts, *parameter.secondary_opts)}
            with _report_errors():
                _refuse_settings([word for word in args if word.partition("=")[0] not in options])
        return super().parse_args(ctx, args)


def _refuse_settings(words: list[str]) -> None:
    """Raise ConfigError if a command-line argument is a setting written like an option, such as `--run.seed=1`."""
    typed = [word for word in words[: (*words, "--").index("--")] if word.startswith("--")]
    if typed:
        from quorum.configs.validation import suggest_override_syntax

        if said := [f"{word}: {instead}" for word in typed if (instead := suggest_override_syntax(word))]:
            raise ConfigError(said)


def load_command(name: str) -> Any:
    """Import the subcommand `name` and return it as a click command that prints errors without a traceback."""
    module, _, function = COMMANDS[name][0].partition(":")
    with exit_on_signal(), _report_errors():
        target = getattr(importlib.import_module(f"{__package__}.{module}"), function)
    plain: Any = {"add_completion": False, "rich_markup_mode": None, "pretty_exceptions_enable": False}
    if isinstance(target, typer.Typer):
        group = typer.Typer(help=target.info.help, no_args_is_help=True, **plain)
        for command in target.registered_commands:
            assert command.callback is not None
            group.command(command.name, short_help=command.short_help)(one_line_errors(command.callback))
        return typer.main.get_command(group)
    if name in LONG_COMMANDS:
        target = _with_heartbeat(target)
    single = typer.Typer(**plain)
    single.command(name, cls=_Command)(one_line_errors(target))
    return typer.main.get_command(single)


def _with_heartbeat(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def command(**arguments: Any) -> Any:
        with Heartbeat():
            return function(**arguments)

    return command


def one_line_errors(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `function` so that an error prints a message on stderr and exits with the error's exit code."""
    return _report_errors()(function)


@contextmanager
def _report_errors() -> Iterator[None]:
    """Catch an error in the `with` block, print its message and exit. Print a traceback only with --traceback."""
    try:
        yield
        sys.stdout.flush()
    except (SystemExit, typer.Exit, typer.Abort, typer.BadParameter):
        raise
    except BaseException as error:  # noqa: BLE001 - Ctrl-C too
        _exit_with_error(error)


def _exit_with_error(error: BaseException) -> NoReturn:
    if _show_traceback:
        traceback.print_exception(error)
    if isinstance(error, BrokenPipeError) and _discard_output_if_pipe_closed():
        raise typer.Exit(128 + signal.SIGPIPE) from None
    if isinstance(error, KeyboardInterrupt):
        print_status("interrupted")
        code = 130
    elif isinstance(error, QuorumError):
        message = str(error)
        for note in getattr(error, "__notes__", ()):
            message = f"{message.removesuffix('.')}. {note}"
        prefix = "" if isinstance(error, Interrupted) else "error: "  # a requested stop is not a failure
        print_status(f"{prefix}{'configuration: ' if isinstance(error, ConfigError) else ''}{message}")
        if "`quorum " in message and sys.stderr.isatty() and shutil.which("quorum") is None:
            here = Path(sys.executable).parent
            print_status(f"`quorum` is not on your PATH. Use {here / 'quorum'}, or run `source {here / 'activate'}`.")
        code = error.exit_code
    else:
        print_status(f"error: {_unforeseen(error)}")
        code = 1
    raise typer.Exit(code) from None


def _discard_output_if_pipe_closed() -> bool:
    """Return whether the reader of stdout (such as `head`) has closed the pipe. If so, discard further output."""
    poller = select.poll()
    poller.register(sys.stdout.fileno(), 0)
    if not any(event & select.POLLERR for _, event in poller.poll(0)):
        return False
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return True


def _unforeseen(error: BaseException) -> str:
    text = " ".join(str(error).split()) or "no message"
    if isinstance(error, ModuleNotFoundError) and _is_training_dependency(error.name or ""):
        return f"{error.name} is not installed. Run `quorum install` to install the training dependencies."
    if isinstance(error, ModuleNotFoundError):
        return f"{text}. Run `quorum doctor` to see what is missing, or add --traceback for details."
    return f"unexpected {type(error).__name__}: {text} (add --traceback for details)"


def _is_training_dependency(module: str) -> bool:
    from ..host.stack_install import pins

    return module.partition(".")[0].replace("_", "-") in pins("cuda")


def _version(wanted: bool) -> None:
    if wanted:
        print(f"quorum {__version__}")
        raise typer.Exit


app = typer.Typer(
    name="quorum",
    cls=LazyGroup,
    epilog=_EPILOG,
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


@app.callback()
def _root(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version.")
    ] = False,
    traceback: Annotated[
        bool, typer.Option("--traceback", help="Show the traceback of an error. May also follow the command.")
    ] = False,
) -> None:
    """Train language models with reinforcement learning on unlabeled prompts, using majority votes as rewards.

    Samplers (vLLM) generate several completions per prompt. A vote selects a pseudo-label, and completions that agree
    with it are rewarded. The learner (DeepSpeed ZeRO) updates the policy and sends the new weights to the samplers. All
    workers run on Ray.
    """


def run(arguments: list[str] | None = None) -> None:
    """Run the command line and exit with the command's code. Both `quorum` and `python -m quorum` call this."""
    global _show_traceback
    words = list(sys.argv[1:] if arguments is None else arguments)
    _show_traceback = "--traceback" in words
    try:
        app([word for word in words if word != "--traceback"], prog_name="quorum")
    except SystemExit as end:
        if arguments is None and end.code in _STOPPED:
            _exit_immediately(int(end.code))
        raise


def _exit_immediately(code: int) -> NoReturn:
    """Exit without the normal interpreter shutdown, which can crash after a signal has interrupted an import."""
    atexit._run_exitfuncs()
    with suppress(OSError, ValueError):  # The reader may have closed the pipe.
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)
