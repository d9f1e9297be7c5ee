"""Resolves and checks a new or resumed run. Every command that starts actors begins here."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from quorum.configs.choices import Choice, with_choices
from quorum.configs.load import stored_values
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.host.machine import gc_reduced

from ..records.input_record import BASE_MODEL, InputRecord
from ..records.layout_record import LayoutRecord
from ..records.remote_fetch import check_copy_to
from ..records.stretches import Stretch
from .machine import Machine
from .preflight import Preflight, Purpose, preflight
from .resolve import resolve
from .resume.changed_data import held_out_notes, label_hashes, label_notes
from .resume.config import resume_notes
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
    layout: LayoutRecord
    inputs: InputRecord
    """Like `layout`, a record that the run stores for its next resume to compare with."""
    stretch: Stretch | None = None
    """The stretch that a resume begins, if it changes the settings or the rules."""


def check_run(
    source: str | Path | RunConfig | None,
    overrides: Sequence[str] = (),
    resume: str | Path | None = None,
    purpose: Purpose = "train",
    *,
    with_pilot: bool = False,
) -> CheckedRun:
    """Resolve a run for the detected hardware, and check it. See `resolve` for the arguments."""
    with_pilot = with_pilot or purpose == "train"
    with gc_reduced():  # The checks import PyTorch and transformers.
        run = resolve(source, overrides, resume=resume, with_learner=purpose != "evaluate", with_pilot=with_pilot)
        refuse_secrets(run.config.model_dump(mode="json"), stored=stored_values(run.resumed))
        checked = preflight(run, purpose)
    models, notes = model_versions(run.config, run.resumed) if purpose in ("train", "evaluate") else ({}, [])
    if models and (commit := commit_choices(run.config, models[BASE_MODEL])):
        run = replace(run, config=with_choices(run.config, commit), choices=[*run.choices, *commit])
    inputs = InputRecord(models, label_hashes(checked))
    stretch = None
    if run.resumed:
        stretch = new_stretch(run.resumed, run.config, checked.prompts_hash)
        notes += resume_notes(run.resumed, run.config, checked.prompts_hash, stretch)
        notes += held_out_notes(run.resumed, run.config, checked)
        checked = replace(checked, notes=(*checked.notes, *label_notes(run.resumed, inputs.labels)))
    if purpose == "train":
        check_copy_to(run.config, new_run=run.resumed is None)
        run = replace(run, config=with_split_ids(run.config))
    assert run.machine is not None and run.layout is not None, "The checks refuse a run whose machine is unknown."
    return CheckedRun(run.config, run.choices, checked, run.resumed, notes, run.machine, run.layout, inputs, stretch)
