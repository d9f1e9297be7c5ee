"""The `quorum` command. A subcommand's file is imported only when it is called, so that help is instant."""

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
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup

from quorum import __version__
from quorum.errors import ConfigError, Interrupted, QuorumError
from quorum.orchestration.cli.common import say
from quorum.signals import HANDLED, nothing_begun

COMMANDS = {
    "train": ("train:train", "Train a model on unlabeled prompts, or resume a run."),
    "probe": ("models:probe", "Go or no go: does self-training have a chance on these prompts?"),
    "submit": ("submit:submit", "Run it as a job of a Ray cluster; retried when its driver dies."),
    "status": ("submit:status", "Show how submitted runs stand."),
    "logs": ("submit:logs", "Print or follow the log of a submitted run."),
    "stop": ("submit:stop", "End a submitted run, with a checkpoint."),
    "resume": ("submit:resume", "Go on with a submitted run that is over."),
    "scale": ("scale:scale", "Give a live run more or fewer samplers."),
    "top": ("top:top", "Watch a run live: samplers, learner, last metrics, alarms."),
    "eval": ("models:evaluate", "Measure a model: avg@n, maj@n, pass@k with 95% intervals."),
    "data": ("data:app", "Prepare the papers' data sets; overlap with tests; subsets."),
    "label": ("models:label", "Make a table of pseudo-labels with any model."),
    "vote": ("vote:vote", "Vote again on stored rollouts and compare rules side by side."),
    "export": ("runs:export", "Write a checkpoint of a run as a Hugging Face directory."),
    "replay": ("replay:replay", "Vote and learn stored steps again and compare, bit for bit."),
    "experiment": ("experiment:experiment", "Compare arms and seeds that share one base model."),
    "distill": ("distill:distill", "Train offline on stored groups: SFT, DPO or ScPO."),
    "report": ("runs:report", "Write report.html of a run and print its summary."),
    "guard": ("guard:guard", "What the collapse guard makes of stored metrics."),
    "trust": ("runs:trust", "Allow what somebody else's run would execute or fetch."),
    "inspect": ("runs:inspect", "Browse a run's rollouts in a local web page."),
    "plan": ("plan:plan", "Memory, balance and cost of a run before any GPU is taken."),
    "bench": ("bench:bench", "Reproduce a measured figure and print its RESULT line."),
    "install": ("install:install", "Install vLLM, DeepSpeed, Ray and what they need, pinned."),
    "doctor": ("doctor:doctor", "Say what this machine has, what is missing and the fix."),
}
"""Name -> (module of this package:function, one line of help)."""

_EPILOG = """\b
Examples:
  quorum install                             the pinned stack, into this environment
  quorum doctor                              what this machine can run
  quorum train demo                          a tiny model teaches itself addition
  quorum train my.yaml --dry-run             resolved configuration and plan
  quorum train my.yaml rollout.num_samplers=4 learner.learning_rate=1e-6
  quorum plan srt --gpus 8                   what fits, which split, how long a step
  quorum train --resume runs/my-run          go on after a crash, kill or Ctrl-C
  quorum submit my.yaml run.dir=/shared/runs/a --address http://HEAD:8265
                                             as a job of a Ray cluster
  quorum status; quorum logs a --follow; quorum stop a; quorum resume a
                                             submitted runs, by name
  quorum scale runs/my-run --samplers 8      more or fewer samplers for a live run
  quorum top runs/my-run                     who works and who waits, live
  quorum eval runs/my-run/model test.jsonl   avg@n and maj@n of the result
  quorum probe MODEL prompts.jsonl           is it worth training, and when would it collapse
  quorum data prepare dapo aime24            prompts, and their references apart
  quorum label MODEL prompts.jsonl --n 32    a table of pseudo-labels to train on
  quorum vote runs/my-run --rule majority --rule soft,min_agreement=0.5
                                             what other rules would have made of it
  quorum export runs/my-run out --step 100   a checkpoint as a model to load
  quorum replay runs/my-run --steps 50..100  vote and learn again, bit for bit
  quorum distill runs/my-run --method dpo --out runs/dpo
                                             what offline training would make of it
  quorum report runs/my-run                  one self-contained HTML file
  quorum guard --replay runs/my-run          when would which detector have tripped
  quorum inspect runs/my-run                 its prompts and completions, in a browser
  quorum trust runs/theirs                   allow what a run from elsewhere executes or fetches

\b
Exit codes:
  0 ok   2 configuration   3 data   4 resources   1 unforeseen
  5 a stage failed (finished groups and the last checkpoint are kept), or a replay differs
  6 stopped by the guard (checkpoint saved)
  130 Ctrl-C, 143 SIGTERM (checkpoint saved)
"""

_STOPPED = {128 + signum for signum in HANDLED}
_show_traceback = False


class LazyGroup(TyperGroup):
    """Lists commands from `COMMANDS`; imports a command's module when it is resolved, not when it is listed."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.commands = {name: TyperCommand(name, help=summary) for name, (_, summary) in COMMANDS.items()}

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name, command, rest = super().resolve_command(ctx, args)
        return name, load_command(name) if name else command, rest


class _Command(TyperCommand):
    """Answers a setting that is typed as an option, `--learner.learning_rate=1e-6`, with how it is written."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if any(parameter.name == "overrides" for parameter in self.params):
            options = {name for parameter in self.params for name in (*parameter.opts, *parameter.secondary_opts)}
            with _reported():
                _refuse_settings([word for word in args if word.partition("=")[0] not in options])
        return super().parse_args(ctx, args)


def _refuse_settings(words: list[str]) -> None:
    """Raises ConfigError for those that begin with dashes."""
    typed = [word for word in words[: (*words, "--").index("--")] if word.startswith("--")]
    if typed:
        from quorum.configs.problems import way_to_write

        if said := [f"{word}: {instead}" for word in typed if (instead := way_to_write(word))]:
            raise ConfigError(said)


def load_command(name: str) -> Any:
    """The click command of one entry of `COMMANDS`, its functions guarded by `one_line_errors`."""
    module, _, function = COMMANDS[name][0].partition(":")
    with nothing_begun(), _reported():
        target = getattr(importlib.import_module(f"{__package__}.{module}"), function)
    plain: Any = {"add_completion": False, "rich_markup_mode": None, "pretty_exceptions_enable": False}
    if isinstance(target, typer.Typer):
        group = typer.Typer(help=target.info.help, no_args_is_help=True, **plain)
        for command in target.registered_commands:
            assert command.callback is not None
            group.command(command.name)(one_line_errors(command.callback))
        return typer.main.get_command(group)
    single = typer.Typer(**plain)
    single.command(name, cls=_Command)(one_line_errors(target))
    return typer.main.get_command(single)


def one_line_errors(function: Callable[..., Any]) -> Callable[..., Any]:
    """`function` with its errors turned into one line on stderr and the exit code of their class."""
    return _reported()(function)


@contextmanager
def _reported() -> Iterator[None]:
    """End the command on an error in the body: exit code of its class, no traceback unless asked for."""
    try:
        yield
        sys.stdout.flush()
    except (SystemExit, typer.Exit, typer.Abort, typer.BadParameter):
        raise
    except BaseException as error:  # noqa: BLE001 - Ctrl-C too
        _end(error)


def _end(error: BaseException) -> NoReturn:
    if _show_traceback:
        traceback.print_exception(error)
    if isinstance(error, BrokenPipeError) and _is_unread():
        raise typer.Exit(128 + signal.SIGPIPE) from None
    if isinstance(error, KeyboardInterrupt):
        say("interrupted")
        code = 130
    elif isinstance(error, QuorumError):
        notes = "".join(f"; {note}" for note in getattr(error, "__notes__", ()))
        prefix = "" if isinstance(error, Interrupted) else "error: "  # a requested stop is not a failure
        say(f"{prefix}{'configuration: ' if isinstance(error, ConfigError) else ''}{error}{notes}")
        if "`quorum " in f"{error}{notes}" and sys.stderr.isatty() and shutil.which("quorum") is None:
            here = Path(sys.executable).parent
            say(f"`quorum` is {here / 'quorum'}; `source {here / 'activate'}` puts it on the path")
        code = error.exit_code
    else:
        say(f"error: {_unforeseen(error)}")
        code = 1
    raise typer.Exit(code) from None


def _is_unread() -> bool:
    """Whether nobody reads the output any more, `head` say, which has enough. What is left of it is then dropped."""
    poller = select.poll()
    poller.register(sys.stdout.fileno(), 0)
    if not any(event & select.POLLERR for _, event in poller.poll(0)):
        return False
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return True


def _unforeseen(error: BaseException) -> str:
    text = " ".join(str(error).split()) or "no message"
    if isinstance(error, ModuleNotFoundError) and _is_of_the_stack(error.name or ""):
        return f"{error.name} is not installed; `quorum install` installs what a run needs, and asks first"
    if isinstance(error, ModuleNotFoundError):
        return f"{text}; `quorum doctor` says what is missing and how to install it (--traceback shows where)"
    return f"unforeseen {type(error).__name__}: {text} (--traceback shows where)"


def _is_of_the_stack(module: str) -> bool:
    from quorum.stack_install import pins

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
        bool, typer.Option("--traceback", help="Show the traceback of an error; works after the command too.")
    ] = False,
) -> None:
    """Self-rewarded training of reasoning language models: no labels, majority votes, RL on Ray, vLLM and DeepSpeed.

    Samplers (vLLM) draw k completions per prompt, a vote elects a pseudo-label, agreement with it is the reward,
    ZeRO learners (DeepSpeed) update the policy, and the new weights go back to the samplers. All actors run on Ray.
    """


def run(arguments: list[str] | None = None) -> None:
    """Entry point of the console script and of `python -m quorum`. Exits with the command's code."""
    global _show_traceback
    words = list(sys.argv[1:] if arguments is None else arguments)
    _show_traceback = "--traceback" in words
    try:
        app([word for word in words if word != "--traceback"], prog_name="quorum")
    except SystemExit as end:
        if arguments is None and end.code in _STOPPED:
            _leave(int(end.code))
        raise


def _leave(code: int) -> NoReturn:
    """End at once. Of what a signal stopped in the middle of an import, the interpreter's own end may crash."""
    atexit._run_exitfuncs()
    with suppress(OSError, ValueError):  # nobody reads it any more
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)
