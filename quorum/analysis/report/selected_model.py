"""Says which model a run's `model/` holds, why the run selected it, and whether it is verified."""

from __future__ import annotations

from quorum.orchestration.guard.guard import HEALTH
from quorum.orchestration.guard.selection import NO_CHECKPOINT, SAMPLED
from quorum.orchestration.records.export_evidence import UNVERIFIED, is_verified, review_command
from quorum.orchestration.records.jsonl import needs_reference
from quorum.orchestration.records.model_folder import has_model
from quorum.orchestration.records.review_conclusion import is_reviewed
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.selection_record import ACCURACY, Selection, read_selection

from ...utils.terminal import counted, shell_quote
from ..evaluation import model_name

_MEASURES = {
    ACCURACY: "accuracy on the held-out answers",
    SAMPLED: "sampled accuracy on the held-out answers",
    HEALTH: "label-free estimate of accuracy",
}


def export_outcome(run: RunReader) -> list[str]:
    """Say briefly which model the run has exported, whether it is unverified, and whether the run ended early."""
    if (selection := run.selection) is None:
        return [*_describe_unselected(run), *_describe_unverified(run)[:1]]
    reason = "" if selection.step >= selection.candidates[-1] else ", because no later model was judged better"
    said = [f"model/ holds {model_name(selection.step)}{reason}.", *_describe_unverified(run)[:1]]
    if selection.stop_reason:
        said.append(f"A sign of collapse ended training after {counted(selection.candidates[-1], 'step')}.")
    return said


def describe_export(run: RunReader) -> list[str]:
    """Return the opening sentences of the summary, or none if the run does not train."""
    said = _describe_selection(run, run.selection) if run.selection else _describe_unselected(run)
    return [*said[:1], *_describe_unverified(run), *said[1:]]


def _describe_unverified(run: RunReader) -> list[str]:
    if not run.has_export or is_verified(run, run.judged_step) or is_reviewed(run.path, run.judged_step):
        return []
    return [UNVERIFIED, f"To check it, run `{review_command(run, shell_quote(run.path))}`."]


def _describe_unselected(run: RunReader) -> list[str]:
    """Say what `model/` holds if the run has not finished with a selection."""
    if run.config.run.mode == "rollout_only" or run.is_evaluation_only:
        return []
    if run.has_export:
        reason = ", because no evaluation could rank the models" if run.config.selects_model else ""
        return [f"model/ holds the last model, after {counted(run.steps_done, 'step')}{reason}."]
    if not has_model(run.path):
        return ["The run has not exported a model."]
    earlier = read_selection(run.path)
    name = "the last model" if earlier is None else model_name(earlier.step)
    return [f"model/ still holds {name} from before the run was resumed."]


def _describe_selection(run: RunReader, selection: Selection) -> list[str]:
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
    unsaved = [step for step, objection in selection.ruled_out.items() if objection == NO_CHECKPOINT]
    for step in sorted({*unsaved[-1:], *sorted(selection.ruled_out)[-1:]}):
        said.append(f"{model_name(step).capitalize()} was ruled out, because {selection.ruled_out[step]}.")
    if first > run.start_step:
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
