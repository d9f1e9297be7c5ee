"""Generates docs/reference/cli.md from the help texts of the `quorum` command."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))

from quorum.cli.main import COMMAND_GROUPS, COMMANDS, load_command  # noqa: E402

PAGE = ROOT / "docs/reference/cli.md"
HELP_WIDTH = 110
INTRODUCTION = """# Command line

This page shows the `--help` text of every `quorum` command. `python scripts/cli_page.py` generates it.

`python -m quorum` is the same as `quorum`. Add `--traceback` to any command to see where an error was raised. Commands
that take a configuration accept a YAML file or a [preset](presets.md), and [settings](settings.md) as
`section.field=value`, without leading dashes.

## Exit codes

| Code | Meaning |
|---|---|
| 0 | The command succeeded. |
| 1 | An unexpected error occurred, or `quorum experiment --check` missed a target. |
| 2 | The configuration or the command line is invalid. Nothing was started. |
| 3 | Prompts, ground truth, a model directory or a run directory cannot be used. |
| 4 | CPUs, GPUs, memory, disk space or ports are insufficient, or the cluster does not answer. |
| 5 | A stage of the run failed (the last checkpoint is kept), or a command that compares results found a mismatch. |
| 6 | The collapse guard stopped the run and saved a checkpoint. A run that selects its model exits with 0 instead. |
| 129, 130, 143 | SIGHUP, Ctrl-C or SIGTERM arrived. A run first saves a checkpoint, unless a second signal follows. |

## Commands

| Command | Purpose |
|---|---|
"""


def page() -> str:
    """Return the Markdown text of docs/reference/cli.md."""
    rows = []
    for heading, group in COMMAND_GROUPS.items():
        rows.append(f"| **{heading}** | |\n")
        rows += [f"| [`quorum {name}`](#quorum-{name}) | {summary} |\n" for name, (_, summary) in group.items()]
    sections = [section for name in COMMANDS for section in _sections(f"quorum {name}", load_command(name))]
    return "".join([INTRODUCTION, *rows, *sections])


def _sections(name: str, command: Any) -> Iterator[str]:
    """Yield a section for the command and for each of its subcommands.

    The help text is indented, so that Markdown shows it verbatim. Its width is fixed, so that the page does not depend
    on the terminal.
    """
    context = command.context_class(command, info_name=name, terminal_width=HELP_WIDTH, max_content_width=HELP_WIDTH)
    lines = [f"    {line}".rstrip() for line in command.get_help(context).splitlines()]
    yield f"\n### {name}\n\n" + "\n".join(lines) + "\n"
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from _sections(f"{name} {word}", subcommand)


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
