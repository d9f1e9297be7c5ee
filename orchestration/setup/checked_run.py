"""Resolves and checks a new or resumed run. Every command that starts actors begins here."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from quorum.configs.choices import Choice, with_choices
from quorum.configs.load import stored_values
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.configs.sections import changed
from quorum.configs.trust import run_of_config
from quorum.errors import ConfigError, QuorumError
from quorum.host.machine import gc_reduced

from ..records.fork_files import ForkFiles
from ..records.fork_record import run_of_checkpoint
from ..records.input_record import BASE_MODEL, InputRecord
from ..records.remote_fetch import check_copy_to, check_takeover
from ..records.run_config import stored_config
from ..records.settings_log import Authorship
from ..records.store import is_url
from ..records.stretches import Stretch
from ..records.trained_questions import inherited_questions
from .choosers.draft import Progress
from .machine import Machine
from .preflight import Preflight, Purpose, preflight
from .resolve import resolve
from .resume.changed_data import held_out_notes, label_hashes, label_notes
from .resume.config import resume_notes
from .resume.fork import fork_directory, plan_fork
from .resume.fork_data import held_out_questions
from .resume.model_versions import commit_choices, model_versions
from .resume.run_split import with_split_ids
from .resume.steering import new_stretch


@dataclass(frozen=True, slots=True)
class CheckedRun:
    """A run that has passed its checks and can start."""

    config: RunConfig
    """The configuration to store. It includes `choices`."""
    choices: Sequence[Choice]
    """The values that were chosen for this start. Earlier choices of a resumed run are not included."""
    checked: Preflight
    resumed: Path | None
    """The directory of the resumed run, or None for a new run."""
    resume_notes: list[str]
    machine: Machine
    inputs: InputRecord
    """The record that the run stores for its next resume to compare with."""
    authorship: Authorship
    stretch: Stretch | None = None
    """The stretch that a resume begins, if it changes the settings or the rules."""
    progress: Progress = field(default_factory=Progress)
    fork: ForkFiles | None = None
    """The files that a fork inherits. Its directory does not exist yet, so `resumed` is that of its parent."""


def check_run(
    source: str | Path | RunConfig | None,
    overrides: Sequence[str] = (),
    resume: str | Path | None = None,
    purpose: Purpose = "train",
    *,
    with_pilot: bool = False,
) -> CheckedRun:
    """Resolve a run for the detected hardware, and check it. `resume` may also name a checkpoint to fork from.

    See `resolve` for the other arguments.
    """
    if resume is not None and (parent := run_of_checkpoint(resume)):
        return _check_fork(source, overrides, parent, resume)
    with_pilot = with_pilot or purpose == "train"
    with gc_reduced():  # The checks import PyTorch and transformers.
        run = resolve(source, overrides, resume=resume, with_learner=purpose != "evaluate", with_pilot=with_pilot)
        refuse_secrets(run.config.model_dump(mode="json"), stored=stored_values(run.resumed))
        checked = preflight(run, purpose)
    models, notes = model_versions(run.config, run.resumed) if purpose in ("train", "evaluate") else ({}, [])
    if models and (commit := commit_choices(run.config, models[BASE_MODEL])):
        run = replace(run, config=with_choices(run.config, commit), choices=[*run.choices, *commit])
    num_evaluated = 0 if checked.evaluation is None else len(checked.evaluation.prompts)
    inputs = InputRecord(models, label_hashes(checked), checked.num_shared, num_evaluated)
    stretch = None
    if run.resumed:
        stretch = new_stretch(run.resumed, run.config, checked.prompts_hash, has_other_data=run.has_other_data)
        notes += resume_notes(run.resumed, run.config, checked.prompts_hash, stretch)
        notes += [] if run.has_other_data else held_out_notes(run.resumed, run.config, checked)
        checked = replace(checked, notes=(*checked.notes, *label_notes(run.resumed, inputs.labels)))
    if purpose == "train":
        check_copy_to(run.config, new_run=run.resumed is None)
        if run.resumed and not is_url(str(resume)):
            check_takeover(run.config, overrides)
        run = replace(run, config=with_split_ids(run.config))
    assert run.machine is not None and run.authorship is not None, "The checks refuse an incomplete run."
    authorship = replace(run.authorship, choices=run.choices)
    started = CheckedRun(run.config, run.choices, checked, run.resumed, notes, run.machine, inputs, authorship)
    return replace(started, stretch=stretch, progress=run.progress)


def _check_fork(
    source: str | Path | RunConfig | None, overrides: Sequence[str], parent: Path, checkpoint: str | Path
) -> CheckedRun:
    """Check a fork as the resume of a temporary directory, so that a refusal leaves nothing behind."""
    directory = fork_directory(parent, checkpoint, overrides)
    files = plan_fork(parent, checkpoint, overrides)
    if (home := run_of_config(source)) and home.samefile(parent):
        source = None
    others = [word for word in overrides if word.partition("=")[0].strip() != "run.dir"]
    with files.trial(Path(directory).absolute()) as trial:
        try:
            run = check_run(source, others, trial)
        except QuorumError as error:
            files.release()
            _rename_in(error, str(trial), str(parent))
            raise
        if run.stretch is not None and run.stretch.has_other_data:
            files.take_other_data(held_out_questions(stored_config(trial), trial), inherited_questions(trial))
    notes = [files.record.describe(str(parent)), *(note.replace(str(trial), directory) for note in run.resume_notes)]
    config = changed(run.config, {"run.dir": directory})
    return replace(run, config=config, resumed=parent, resume_notes=notes, fork=files)


def _rename_in(error: QuorumError, old: str, new: str) -> None:
    """Replace a path in the message of `error`."""
    if isinstance(error, ConfigError):
        error.problems = tuple(problem.replace(old, new) for problem in error.problems)
    else:
        error.args = (str(error).replace(old, new),)
