"""The `quorum review` command, which tells whether training helped from a few judged answers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from ..errors import ConfigError
from ..utils.result_line import print_result_line
from ..utils.terminal import format_table, print_escaped, print_status
from .common import AnyRun, Overrides

if TYPE_CHECKING:
    from ..analysis.review.session import Review

_Prompts = Annotated[
    str | None, typer.Option(metavar="FILE", help="Held-out prompts.  [default: the run's evaluation set]")
]
_Count = Annotated[
    int | None,
    typer.Option(min=1, help="Number of prompts to judge.  [default: that of the run's last review, or else 50]"),
]
_Steps = Annotated[
    list[int] | None,
    typer.Option(
        "--step",
        min=1,
        help="Compare the model at this training step with the base model. Can be repeated.  [default: the steps that "
        "the last review named, or else the exported and the newest model, and the evaluated checkpoints]",
    ),
]
_IncludeTrained = Annotated[
    bool, typer.Option("--include-trained", help="Keep prompts that the run trained on, as in test-time training.")
]
_Grader = Annotated[
    str | None,
    typer.Option(
        metavar="MODULE:FUNCTION",
        help="Judge with a function that has the signature of a TRL or verl reward function. A score of at least 0.5 "
        "means correct.",
    ),
]
_ExportLabels = Annotated[
    str | None,
    typer.Option(metavar="FILE", help="Write the answers judged correct as a Parquet label table for training."),
]
_Page = Annotated[
    bool | None,
    typer.Option(
        "--page/--no-page",
        help="Use --page to reopen a finished review and change judgements. Use --no-page to print the result so far.  "
        "[default: serve the page if prompts are left and no other way to judge them is given]",
    ),
]


def review(
    run: AnyRun,
    overrides: Overrides = None,
    prompts: _Prompts = None,
    count: _Count = None,
    steps: _Steps = None,
    include_trained: _IncludeTrained = False,
    write_sheet: Annotated[str | None, typer.Option(metavar="CSV", help="Write the answers to judge as CSV.")] = None,
    read_sheet: Annotated[str | None, typer.Option(metavar="CSV", help="Store the marks of a filled sheet.")] = None,
    grader: _Grader = None,
    references: Annotated[bool, typer.Option("--references", help="Judge with the prompts' ground truth.")] = False,
    export_labels: _ExportLabels = None,
    page: _Page = None,
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port on 127.0.0.1. Use 0 for any free port.")] = 0,
    browser: Annotated[bool, typer.Option("--browser/--no-browser", help="Open the page in a browser.")] = True,
) -> None:
    """Find out whether training helped, by judging about 50 answers on which the base model and checkpoints disagree.

    You mark the correct answers in a local web page or a CSV sheet, without seeing which model gave them. The command
    then estimates the change in greedy accuracy with a 95% interval, and recommends a checkpoint or the base model.
    Judgements are stored in the run directory and reused by later reviews. Training never reads them.
    """
    from quorum.orchestration.jobs.client import run_directory

    from ..analysis.report.review_record import last_request, store_request
    from ..analysis.review.result import DEFAULT_COUNT
    from ..analysis.review.sheet import INSTRUCTIONS
    from ..offline import review as reviews

    if grader and references:
        raise ConfigError("--grader and --references would overwrite each other's judgements. Use only one of them.")
    path = run_directory(run)
    last_count, last_steps = last_request(path, prompts)
    count = count or last_count or DEFAULT_COUNT
    steps = steps or last_steps
    opened = reviews.review(
        path,
        prompts=prompts,
        steps=steps,
        count=count,
        include_trained=include_trained,
        overrides=overrides or (),
    )
    store_request(path, prompts, count, steps)
    for note in (*opened.notes, *(opened.read_sheet(read_sheet) if read_sheet else ())):
        print_status(note)
    if references:
        opened.judge_with_references()
    if grader:
        opened.judge_with_grader(grader)
    if write_sheet and (written := opened.write_sheet(write_sheet)):
        print_status(f"Wrote {written} prompts to {write_sheet}. {INSTRUCTIONS}")
        print_status("Save the sheet as CSV, and repeat this command with --read-sheet in place of --write-sheet.")
    elif write_sheet:
        print_status("No sheet was written, because no selected prompt is left to judge.")
    has_other_task = any((write_sheet, read_sheet, grader, references, export_labels))
    if page or (page is None and opened.pending and not has_other_task):
        _serve_page(opened, port, browser)
    if export_labels:
        print_status(
            f"Wrote {reviews.export_labels(opened, export_labels)} labels to {export_labels}. Warning: if you train on "
            "them, these prompts are no longer held out. Evaluate and review that run on other prompts."
        )
    is_judged_by_hand = not (read_sheet or grader or references or page is False)
    if opened.pending and is_judged_by_hand:
        # An interim table would reveal which model gave the answers that were just judged.
        print_escaped(f"No verdict yet. Prompts left to judge: {len(opened.pending)} of {len(opened.selected)}.")
        counts = {"num_prompts": len(opened.items), "num_selected": len(opened.selected)}
        print_result_line("review", {"verdict": None, **counts, "num_pending": len(opened.pending)})
    else:
        _print_result(opened)
        print_result_line("review", opened.compare().as_dict())


def _serve_page(opened: Review, port: int, browser: bool) -> None:
    from ..analysis.inspect.server import serve
    from ..analysis.review.page import ReviewServer

    print_status(f"Prompts left to judge: {len(opened.pending)} of {len(opened.selected)}.")
    serve(ReviewServer(opened, port), open_browser=browser)


def _print_result(opened: Review) -> None:
    from ..analysis.review.result import TABLE_HEAD

    result = opened.compare()
    print_escaped(f"{result.headline()}\n{opened.recommendation(result)}\n")
    print_escaped(format_table([TABLE_HEAD, *result.table_rows()], of_numbers=True) + "\n")
    for note in result.notes():
        print_escaped(note)
