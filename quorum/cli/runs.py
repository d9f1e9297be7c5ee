"""Commands that work on an existing run: `quorum report`, `inspect`, `export` and `trust`."""

from __future__ import annotations

from typing import Annotated

import typer

from ..errors import ConfigError, StorageError
from ..utils.terminal import counted, print_escaped
from .common import AnyRun, Run


def report(
    run: AnyRun,
    other: Annotated[
        str | None, typer.Argument(metavar="[OTHER]", help="A second finished run, to compare with the first.")
    ] = None,
    between: Annotated[
        tuple[int, int] | None,
        typer.Option(
            metavar="STEP STEP",
            help="The steps of the two evaluations to compare.  [default: the run's start and its exported model]",
        ),
    ] = None,
) -> None:
    """Write a run's report.html and print its summary. The run may be finished, killed or still running.

    The report is one self-contained file with plots, the configuration, sample completions before and after training,
    and the prompts whose majority answer turned right or wrong. This command does not need Ray, torch or vLLM.

    RUN can also be the URL of a run's copy (run.copy_to). The report is then written to the working directory.

    With two runs, the command only prints how OTHER's exported model compares with RUN's. Both are graded again on
    the questions that their evaluations share, with one ground truth and the lower of their token limits.
    """
    from quorum.orchestration.jobs.client import run_directory
    from quorum.orchestration.records.store import is_url

    from ..analysis.report.report import story, write_remote_report, write_report

    if other is not None:
        from ..experiments.run_pair import compare_two_runs

        if between is not None:
            raise ConfigError(f"--between compares two steps of one run, but {other} is a second run. Remove one.")
        print_escaped(compare_two_runs({name: run_directory(name) for name in (run, other)}))
        return
    if is_url(run):
        summary, page = write_remote_report(run, between)
        print_escaped(f"{summary}\n\nOther commands, except `quorum train --resume`, need a local copy of this run.")
        print_escaped(f"report: {page}")
        return
    path = run_directory(run)
    print_escaped(story(path, between))  # Print the summary first, in case the page cannot be written.
    print_escaped(f"report: {write_report(path, between)}")


def inspect(
    run: AnyRun,
    against: Annotated[str | None, typer.Option(metavar="RUN", help="Another run to compare with.")] = None,
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port on 127.0.0.1. Use 0 for any free port.")] = 0,
    browser: Annotated[bool, typer.Option("--browser/--no-browser", help="Open the page in a browser.")] = True,
) -> None:
    """Browse a run's prompts, completions and votes in a local web page.

    The server listens only on 127.0.0.1, needs the random token in the printed link, and runs until you press Ctrl-C.
    If the run is still training, reload the page to see new steps. This command does not need Ray, torch or vLLM.
    """
    from quorum.orchestration.jobs.client import run_directory

    from ..analysis.inspect.server import InspectServer, serve

    paths = run_directory(run), run_directory(against) if against else None
    serve(InspectServer(*paths, port=port), open_browser=browser)


def export(
    run: Run,
    out: Annotated[
        str | None,
        typer.Argument(metavar="OUT", help="Directory to create for the weights, configuration and tokenizer."),
    ] = None,
    overrides: Annotated[
        list[str] | None, typer.Argument(help="Overrides for where the learner runs, such as cluster.device=cpu.")
    ] = None,
    out_option: Annotated[str | None, typer.Option("--out", help="Alternative to the OUT argument.")] = None,
    step: Annotated[
        int | None,
        typer.Option("--step", min=1, help="Export the model after this many steps."),
    ] = None,
) -> None:
    """Export one of a run's models as a Hugging Face model directory.

    The default is the newest checkpoint, or the best model if the run has checkpoint.export=best.
    A model in the run's models/ is copied. For any other, the run's learner ranks load and verify the checkpoint.
    If the run's cluster has ended, the learner runs on this machine.
    """
    words = [*([out] if out_option is not None and out is not None else []), *(overrides or [])]
    target = out_option or out
    if not target:
        raise ConfigError("The output directory is missing. Use: quorum export RUN OUT")
    from quorum.orchestration.driver.export_model import export as run_export

    exported = run_export(run, target, step=step, overrides=words)
    print_escaped(f"Exported the policy after {counted(exported, 'step')}: {target}")


def trust(run: Run) -> None:
    """Allow someone else's run to execute code, download from the Hub or write through symbolic links.

    A run's configuration can name plug-ins and models, so opening an unknown run could execute its author's code.
    Quorum therefore refuses these actions until you approve them. Runs that you started on this machine need no
    approval.

    This command prints each plug-in, download and symbolic link that the run uses, and approves it. If these change
    later, run the command again.
    """
    from quorum.configs import trust
    from quorum.configs.load import load_stored
    from quorum.orchestration.records.remote_groups import reading_approvals
    from quorum.orchestration.records.run_config import stored_config
    from quorum.orchestration.records.run_dir import resolve_run
    from quorum.orchestration.setup.resume.edited_settings import edited_settings

    path = resolve_run(run)
    edited = load_stored(path, edited_settings(path).tree, allows_conflicts=True)
    of_settings = [*trust.needs(stored_config(path), path), *trust.needs(edited)]
    needs = [*dict.fromkeys(of_settings), *reading_approvals(path)]
    wanted = trust.missing(needs)
    trust.renew([need for need in needs if need not in wanted])
    if not wanted:
        print_escaped(f"{path}: this run needs no approval.")
        return
    for need in wanted:
        print_escaped(f"Approved: the run {need.text}")
    if not trust.agree(wanted):
        raise StorageError(
            f"Cannot save the approval because {trust.consent_file()} is not writable. Instead, set "
            f'{trust.TRUSTED}="{trust.consents()}" in the environment.'
        )
    print_escaped(f"Saved the approval in {trust.consent_file()}")
