"""Says which model a run has selected for `model/`, why it did so, and what the selection can miss."""

from __future__ import annotations

from quorum.orchestration.guard.guard import HEALTH
from quorum.orchestration.records.jsonl import needs_reference
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.selection_record import ACCURACY

from ...utils.terminal import counted, shell_quote
from ..evaluation import model_name

_MEASURES = {ACCURACY: "accuracy on the held-out answers", HEALTH: "label-free estimate of accuracy"}


def selection_outcome(run: RunReader) -> list[str]:
    """Say briefly which model the run has exported, and whether it ended early."""
    if (selection := run.selection) is None:
        return []
    reason = "" if selection.step == selection.candidates[-1] else ", because no later model was judged better"
    said = [f"model/ holds {model_name(selection.step)}{reason}."]
    if selection.stop_reason:
        said.append(f"A sign of collapse ended training after {counted(selection.candidates[-1], 'step')}.")
    return said


def describe_selection(run: RunReader) -> list[str]:
    """Return the opening sentences of the summary, or none if the run did not select a model."""
    if (selection := run.selection) is None:
        return []
    first, last = selection.candidates[0], selection.candidates[-1]
    num_left = len(selection.candidates) - len(selection.ruled_out)
    measure = _MEASURES.get(selection.basis, selection.basis)
    if not selection.ruled_out:
        reason = f"it has the highest {measure} of {counted(num_left, 'evaluated model')}"
    elif num_left > 1:
        reason = f"it has the highest {measure} of the {num_left} evaluated models that were not ruled out"
    else:
        reason = "every other evaluated model was ruled out"
    said = [f"model/ holds {model_name(selection.step)}, because {reason}."]
    if selection.ruled_out:
        step, objection = max(selection.ruled_out.items())
        said.append(f"{model_name(step).capitalize()} was ruled out, because {objection}.")
    if first:
        said.append(f"Warning: a resume changed the evaluation, so no model before step {first} was a candidate.")
    if selection.stop_reason:
        said.append(f"A sign of collapse ended training after {counted(last, 'step')}: {selection.stop_reason}.")
    if selection.basis != ACCURACY and not needs_reference(selection.basis):
        said.append(
            "The selection used no ground truth. It can miss a model that settles on varied wrong answers which the "
            "base model also gave, and it can overlook new right answers."
        )
    if selection.step != last:
        said.append(f"To get the last weights, run `quorum export {shell_quote(run.path)} OUT --step {last}`.")
    return said
