"""`quorum train --dry-run`: check a run and describe it, without training."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence

from quorum.configs.choices import describe_choices
from quorum.configs.load import show_config, show_override
from quorum.data.ground_truth.references import load_references
from quorum.orchestration.driver.settings import choices_in_force
from quorum.orchestration.monitoring.audit.stale_scores import stale_files
from quorum.orchestration.records.export_evidence import MIN_HELD_OUT
from quorum.orchestration.setup.checked_run import CheckedRun, check_run
from quorum.orchestration.setup.choosers.draft import Draft
from quorum.orchestration.setup.choosers.updates import cache_advice, updates_advice
from quorum.orchestration.setup.evaluation_passes import evaluated_prompts
from quorum.orchestration.setup.plan_text import note_lines, plan_lines, summary_lines
from quorum.orchestration.setup.resume.changed_data import held_out_hash

from ..errors import DataError
from ..types import Role
from ..utils.terminal import counted, print_escaped, print_status


def print_dry_run(config: str | None, overrides: list[str], resume: str | None, typed: list[str]) -> None:
    """Print the dry run's plan, summary and warnings. `typed` holds the overrides that the user wrote."""
    run = check_run(config, overrides, resume)
    resolved, checked, path = run.config, run.checked, run.resumed
    earlier = [] if path is None else choices_in_force(resolved, path)
    if sys.stdout.isatty():
        print_escaped("# To see all settings, redirect this output, as in `--dry-run > settings.yaml`.")
    else:
        print_escaped(show_config(resolved))
    automatic = [f"automatic        {line}" for line in describe_choices([*earlier, *run.choices])]
    if path is None:
        draft = Draft(resolved, run.machine)
        advice = updates_advice(draft, len(checked.train.prompts)), cache_advice(draft)
        automatic += [f"faster           {one}" for one in advice if one]
    _print_section("resource plan", [*plan_lines(resolved, checked), *automatic])
    verdict, answer_notes = _check_held_out_answers(run)
    _print_section("summary", _summary_lines(run, verdict, list(map(show_override, typed))))
    own_notes = [f"note             {note}" for note in (*run.resume_notes, *answer_notes)]
    if notes := [*own_notes, *note_lines(resolved, checked)]:
        _print_section("notes and warnings", notes)
    if checked.train.facts is not None and not sys.stdout.isatty():
        for note in checked.train.facts.withheld_notes:  # An incomplete question must not go unnoticed in a file.
            print_status(f"warning: {note}")


def _print_section(title: str, entries: Iterable[str]) -> None:
    """Print a section as YAML comments. An entry can have several lines."""
    print_escaped(f"# {title}")
    for line in "\n".join(entries).split("\n"):
        print_escaped(f"#   {line}")


def _summary_lines(run: CheckedRun, verdict: str, overrides: Sequence[str]) -> Iterator[str]:
    """Yield the summary of a dry run. `overrides` holds the settings that the user typed."""
    yield from summary_lines(run.config, run.checked, run.progress)
    yield f"verdict          {verdict}"
    if overrides:
        yield f"your overrides   {' '.join(' '.join(overrides).split())}"


def _check_held_out_answers(run: CheckedRun) -> tuple[str, list[str]]:
    """Return a sentence on the ground truth that the run's verdict will rest on, and notes about those answers."""
    config, held_out = run.config, run.checked.evaluation
    fix = "To measure whether training helps, set evaluation.data, or give at least 100 prompts and leave it unset."
    if held_out is None:
        return f"None, because no prompts are held out. {fix}", []
    try:
        references = load_references(config.evaluation.data, config.voting)
    except DataError as error:
        return f"The ground truth cannot be read: {error}", []
    evaluated = evaluated_prompts(config, held_out)
    num_answered = sum(references.get(prompt.prompt_id) is not None for prompt in evaluated)
    notes = []
    if run.resumed is None or (run.stretch and run.stretch.regrades):  # Its own note covers the new grading.
        stale = []
    else:
        stale = stale_files(run.resumed, Role.EVAL, references, held_out_hash(config, run.checked))
    if stale:
        notes.append(f"The held-out answers have changed. A resume scores {counted(len(stale), 'evaluation')} again.")
    count = sum(references.get(one) is not None for one in held_out.column("prompt_id"))
    if run.checked.num_shared:
        return f"The evaluation is not held out from training, so the export will be unverified. {fix}", notes
    text = f"{count:,} of {len(held_out.prompts):,} held-out prompts have a ground-truth answer."
    if 0 < num_answered < MIN_HELD_OUT:
        text += f" With fewer than {MIN_HELD_OUT} answers, the export will be unverified."
    return text if count else f"{text} Judge the trained model with `quorum review`.", notes
