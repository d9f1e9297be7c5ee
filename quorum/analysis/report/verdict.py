"""Answers the question "Did training help?" for the text summary and the report."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import NamedTuple

from quorum.data.ground_truth.answer_kinds import AnswerKind, answer_kind
from quorum.orchestration.monitoring.audit.audit_scores import left_out_notes
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.export_evidence import review_command
from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.setup.evaluation_passes import is_judged_by_samples

from ...stats import omitted_sources
from ...utils.terminal import counted, shell_quote
from ..charts import share
from ..evaluation import (
    MANY_CUT_OFF,
    NO_SIGNAL,
    NO_SIGNAL_ADVICE,
    TRUNCATION_ADVICE,
    Between,
    Change,
    EvaluationPair,
    Measure,
    compare_evaluations,
    has_earlier_tie_rule,
    is_control,
    lacks_signal,
    model_name,
    wrong_labels_caveat,
)
from .review_record import describe_review
from .run_view import RunView

TITLE = "Did training help?"
WORSE, CUT_OFF = "The model got worse", "Accuracy rose, but"
WARNINGS = ("Warning", WORSE, CUT_OFF, NO_SIGNAL.capitalize())
"""The beginnings of the sentences that the report highlights."""
TABLE_HEAD = ("", "before", "after", "change in points [95% interval]")
MAX_SOURCES_SHOWN = 6
"""The table has a row for each evaluation set if there are at most this many sets."""
MIN_UNANSWERED = 0.01
"""The table gives details on missing answers if at least this fraction of the completions has no answer."""
MIN_HEALTH_GAIN = 0.02
"""A smaller gain in the label-free estimate is within its usual noise."""
NEARLY_ALL = 0.9
"""The summary warns if the model gives the same answer to more than this fraction of the prompts."""
MIN_PROMPTS_FOR_SAME_ANSWER = 10
"""The fewest held-out prompts for a warning that the model always gives one answer. Fewer could agree by chance."""
MANY_PROMPTS = 100
"""The conclusion states the number of held-out prompts if there are fewer than this."""
_MAX_ANSWER_CHARACTERS = 40


class Verdict(NamedTuple):
    """The sentences and figures that say whether training helped."""

    sentences: list[str]
    """The conclusion, which comes first."""
    rows: list[tuple[str, str, str, str]]
    """The rows of a table with the columns of TABLE_HEAD."""
    notes: list[str]
    """Sentences that follow the table: its limits, and the command to run next."""
    next_command: str = ""
    """The command that the notes advise, if any."""


def verdict(view: RunView, between: Between = None) -> Verdict:
    """Judge whether training helped, from the evaluations at the steps in `between` or else those of its export."""
    found = compare_evaluations(view, between)
    found = found and replace(found, prompt_kind=view.prompt_kind)
    is_trained = view.config.run.mode != "rollout_only" and view.steps_done > 0
    rows, notes = ([], []) if found is None else (_table_rows(found), _comparison_notes(view, found))
    opening = [f"{NO_SIGNAL.capitalize()}.", NO_SIGNAL_ADVICE] if lacks_signal(view) else []
    is_trained &= not opening
    opening = [*describe_wrong_labels(view), *opening]
    opening += _scope_sentences(view, found)
    review = describe_review(view.path, view.start_step)
    command = ""
    if not view.evaluations:
        said = [*review] or ["Accuracy is unknown because no evaluation was scored against ground truth."]
        said += _describe_unlabeled_last_model(view) if found is None else []
        said += [] if found is None else _describe_gain_from_answering(view, found)
        if is_trained and not review:
            said.append("Rising agreement is not evidence of improvement, because it also rises on wrong answers.")
            command = review_command(view, shell_quote(view.path))
            advice = f"To find out whether training helped, run `{command}`."
            notes += (
                [advice] if view.holds_out_prompts else [advice, "FILE must hold prompts that were not trained on."]
            )
        said += [] if found is None else [*_describe_changed_answers(found), *_describe_same_answer(found)]
        return Verdict(opening + said, rows, notes, command)
    if found is None or (average := found.change("average")) is None:
        said = _describe_uncompared(view)
    else:
        said = [
            *_describe_accuracy(found, average, is_judged_by_samples(view.config)),
            *_describe_same_answer(found),
            *_describe_answering(found),
        ]
        said += _describe_worse_sources(found)
        notes += _missing_greedy_notes(view, found)
    if answer_kind(view.config.voting) is AnswerKind.TEXT:
        said.append(
            "Accuracy says little about free text, because it counts only answers that match the ground truth in full. "
            "Judge the run by the similarity to the ground truth (eval/reference_similarity)."
        )
    if view.evaluations[0]["step"] == 0 < view.baseline_step:
        notes.append(f"Before the parent's training, the accuracy was: {_format_scores(view, view.evaluations[0])}.")
    notes += left_out_notes(view.evaluations[-1].get("num_unusable_references", 0))
    if has_earlier_tie_rule(view):
        notes.append(
            "An earlier release scored this run. Its maj@n counts a tied vote as wrong, which inflates a gain."
        )
    newest = max(checkpoint_steps(view.path), default=0)
    if found is None and not view.has_export and newest > view.evaluations[-1]["step"]:
        command = f"quorum export {shell_quote(view.path)} OUT --step {newest}"
        notes.append(f"To judge the last checkpoint, run `{command}` and then `quorum eval` on OUT.")
    elif is_trained and view.config.run.mode == "train" and not is_control(view):
        command = f"quorum controls {shell_quote(view.path / 'config.yaml')}"
        notes.append(
            f"To see what training achieves without the vote, with format-only or random rewards, run `{command}`."
        )
    return Verdict(opening + said + review, rows, notes, command)


def _scope_sentences(view: RunView, found: EvaluationPair | None) -> list[str]:
    """Say where the figures describe other models or prompts than a reader expects."""
    said = []
    if found is not None and view.has_export and found.last.step != view.judged_step:
        said.append(f"These figures describe {found.last.model_name}, which was not exported.")
    if found is not None and view.start_step:
        if found.first.step == view.start_step:
            subject = "The fork is compared" if view.evaluations else "The table compares the fork"
            said.append(f"{subject} with its starting point, {found.first.model_name}.")
        elif found.first.step < view.start_step:
            said.append(f"These figures include the parent's training, up to step {view.start_step}.")
    if view.prompt_kind == "training" and (found is not None or view.evaluations):
        said.append("The run evaluated its training prompts, so these figures may not hold for new prompts.")
    elif view.partial_overlap and (found is not None or view.evaluations):
        num_shared, total = view.partial_overlap
        said.append(
            f"Training included {num_shared:,} of the {total:,} evaluation prompts, so these figures may not hold for "
            "new prompts."
        )
    return said


def describe_wrong_labels(view: RunView) -> list[str]:
    """Return the sentence that opens a verdict if most pseudo-labels were wrong."""
    caveat = wrong_labels_caveat(view)
    return [f"Warning: {caveat}."] if caveat else []


def describe_change(before: float, after: float, *, is_clear: bool = True) -> str:
    """Describe how a fraction changed, as in "rose from 50% to 60%". A change that is not clear is within noise."""
    if share(before) == share(after):
        return f"stayed at {share(after)}"
    span = f"from {share(before)} to {share(after)}"
    return f"{'rose' if after > before else 'fell'} {span}" if is_clear else f"went {span}, which is within noise"


def _describe_accuracy(found: EvaluationPair, average: Change, by_samples: bool) -> list[str]:
    """Say whether the model got better or worse. `average` is the change in the accuracy of one sampled answer.

    A gain counts only with greedy decoding, unless the model is judged `by_samples`.
    """
    greedy = found.change("greedy")
    changes = {} if greedy is None else {"Greedy": greedy}
    if greedy is None or not (found.first.is_greedy and found.last.is_greedy):
        changes["Sampled"] = average
    facts = [
        f"{name} accuracy {describe_change(one.before, one.after, is_clear=bool(one.direction))}."
        for name, one in changes.items()
    ]
    if average.num_prompts < MANY_PROMPTS:
        facts.append(f"This result rests on only {counted(average.num_prompts, f'{found.prompt_kind} prompt')}.")
    cut_off = [f"{CUT_OFF} {caveat}."] if (caveat := found.truncation_caveat()) else []
    directions = {change.direction for change in changes.values()}
    caught_up = []
    if average.direction > 0 and (over := found.change("average", baseline="greedy")) and over.after <= over.before:
        baseline = f"{found.first.model_name} already reached {share(over.before)} with greedy decoding"
        caught_up = [f"Sampling at best caught up with greedy decoding: {baseline}."]
    deciding = average if by_samples and greedy is None else greedy
    if deciding is not None and deciding.direction > 0:
        mixed = ["The result is mixed."] if -1 in directions else []
        return [*(cut_off + mixed or ["The model improved."]), *facts]
    if -1 in directions:
        return [f"{WORSE} with greedy decoding." if 1 in directions else f"{WORSE}.", *facts, *caught_up]
    if 1 not in directions:
        return ["There is no clear change in accuracy.", *facts]
    unproven = "The model improved when sampling, but a gain with greedy decoding has not been shown."
    return [*cut_off, *(caught_up or [unproven]), *facts]


def _describe_same_answer(found: EvaluationPair) -> list[str]:
    """Warn if the later model gives one answer to nearly all prompts, unless that answer is nearly always right."""
    is_greedy = bool(found.answer_pairs("greedy"))
    pairs = found.answer_pairs("greedy" if is_greedy else "majority")
    counts = Counter(new for _, new in pairs if new is not None)
    if len(pairs) < MIN_PROMPTS_FOR_SAME_ANSWER or not counts:
        return []
    [(answer, count)] = counts.most_common(1)
    accuracy = found.last.mean("greedy" if is_greedy else "majority")
    if count <= NEARLY_ALL * len(pairs) or (accuracy or 0.0) > NEARLY_ALL:
        return []
    earlier = sum(old == answer for old, _ in pairs) / len(pairs)
    shown = answer if len(answer) <= _MAX_ANSWER_CHARACTERS else f"{answer[:_MAX_ANSWER_CHARACTERS]}..."
    said = [
        f"Warning: {found.last.model_name} gives the same answer, {shown!r}, to {share(count / len(pairs))} of the "
        f"{found.prompt_kind} prompts.",
        f"{found.first.model_name.capitalize()} {'already ' * (earlier > NEARLY_ALL)}gave that answer to "
        f"{share(earlier)} of them.",
    ]
    return said if accuracy is None else [*said, "The final accuracy mostly shows how often that answer is right."]


def _describe_answering(found: EvaluationPair) -> list[str]:
    """Say whether the model answers more often, and whether its answers are right more often, if either changed."""
    measures: tuple[Measure, ...] = ("answered", "greedy_answered")
    answering = next((one.direction for one in map(found.change, measures) if one and one.direction), 0)
    right = change.direction if (change := found.change("right_if_answered")) else 0
    answered = found.change("answered")
    if not answering and not (right and answered and _has_unanswered(answered)):
        return []
    words = {1: "more", -1: "less"}
    return [
        f"The model answers {words[answering]} often."
        if answering
        else "There is no clear change in how often the model answers.",
        f"When it answers, it is right {words[right]} often."
        if right
        else "There is no clear change in how often its answers are right.",
    ]


def _describe_gain_from_answering(view: RunView, found: EvaluationPair) -> list[str]:
    """Warn if the label-free estimate rose, but not among the completions that have an answer."""
    answering = found.change("answered")
    before, after = view.health.get(found.first.step), view.health.get(found.last.step)
    if answering is None or answering.direction <= 0 or before is None or after is None or after <= before:
        return []
    # The estimate covers only the prompts that the earlier model answered at least once.
    first, last = found.first.values["answered"], found.last.values["answered"]
    covered = [name for name in last if first.get(name)]
    if not covered:
        return []
    growth = sum(last[name] for name in covered) / sum(first[name] for name in covered)
    if after > growth * before + MIN_HEALTH_GAIN:
        return []
    return [
        f"Warning: the label-free estimate {describe_change(before, after)} only because the model answers more "
        "often. Its answers may be worse than before."
    ]


def _changes_by_source(found: EvaluationPair) -> dict[str, Change]:
    """Return the change in accuracy on each evaluation set, if there are several. Prefer greedy to sampled accuracy."""
    names = sorted(set(found.last.sources.values()))
    measure: Measure = "greedy" if found.change("greedy") else "average"
    return {name: change for name in names if len(names) > 1 and (change := found.change(measure, name))}


def _describe_worse_sources(found: EvaluationPair) -> list[str]:
    worse = [name for name, change in _changes_by_source(found).items() if change.direction < 0]
    return [f"Warning: accuracy fell on {_list_sources(worse)}."] if worse else []


def _list_sources(names: list[str]) -> str:
    more = f" and {len(names) - MAX_SOURCES_SHOWN} more" if len(names) > MAX_SOURCES_SHOWN else ""
    return f"the evaluation set{'s' * (len(names) > 1)} {', '.join(names[:MAX_SOURCES_SHOWN])}{more}"


def _describe_changed_answers(found: EvaluationPair) -> list[str]:
    greedy = found.answer_pairs("greedy")
    pairs = greedy or found.answer_pairs("majority")
    if not pairs:
        return []
    changed = f"changed on {sum(old != new for old, new in pairs):,} of {len(pairs):,} {found.prompt_kind} prompts"
    if not greedy:
        return [f"The majority answer {changed}.", "That count includes sampling noise, for lack of greedy answers."]
    gained = sum(old is None and new is not None for old, new in pairs)
    return [f"The greedy answer {changed}" + (f", including {gained:,} that had no answer before." if gained else ".")]


def _describe_uncompared(view: RunView) -> list[str]:
    """Describe a judged model that has no score, or that is no later than the baseline."""
    step, name = view.judged_step, model_name(view.judged_step)
    scored = {row["step"]: row for row in view.evaluations}
    if step not in scored:
        return [
            f"The accuracy of the export is unknown, because {name} has no scored evaluation.",
            "To measure it, run `quorum eval` on model/.",
        ]
    scores = f"accuracy on its {scored[step]['eval/num_prompts']:,} {view.prompt_kind} prompts was: "
    scores += _format_scores(view, scored[step])
    if view.selection is None or max(scored) == step or step > view.baseline_step:
        return [
            f"There is nothing to compare, because only the evaluation after {step} steps was scored. The {scores}."
        ]
    outcome = "The fork added nothing" if view.start_step else "Training did not help"
    said = [f"{outcome}, so the export is {name}.", f"The export's {scores}."]
    last = compare_evaluations(view, (view.baseline_step, max(scored)))
    assert last is not None
    for title, change in (("greedy", last.change("greedy")), ("sampled", last.change("average"))):
        if change is not None:
            how = describe_change(change.before, change.after, is_clear=bool(change.direction))
            said.append(f"In {last.last.model_name}, which was not exported, {title} accuracy {how}.")
            break
    return [*said, *_describe_same_answer(replace(last, prompt_kind=view.prompt_kind))]


def _describe_unlabeled_last_model(view: RunView) -> list[str]:
    """Describe the answers of the last model, if the run has exported the model from which it started."""
    last_step = max(view.evaluation_files, default=0)
    if view.selection is None or last_step <= view.baseline_step:
        return []
    last = compare_evaluations(view, (view.baseline_step, last_step))
    assert last is not None
    return _describe_same_answer(replace(last, prompt_kind=view.prompt_kind))


def _format_scores(view: RunView, row: Row) -> str:
    n = row["macro"]["num_completions"]
    names = {"greedy": "greedy", "average": f"avg@{n}", "majority": f"maj@{n}"}
    if view.config.evaluation.temperature == 0:
        names = {"average": "greedy"}
    values = {title: row.get(f"eval/{name}_accuracy") for name, title in names.items()}
    return ", ".join(f"{title} {share(value)}" for title, value in values.items() if value is not None)


def _comparison_notes(view: RunView, found: EvaluationPair) -> list[str]:
    """Say which models and prompts were compared, and what may distort the comparison."""
    first, last = found.first, found.last
    count = len({last.questions.get(name, name) for name in first.sources.keys() & last.sources.keys()})
    notes = [f"The table compares {first.model_name} with {last.model_name} on {count:,} {found.prompt_kind} prompts."]
    if last.num_unscored:
        notes.append(f"It omits {last.num_unscored:,} more without usable ground truth.")
    omitted = omitted_sources([*last.sources.values()], [last.questions.get(name, name) for name in last.sources])
    if omitted:
        notes.append(f"The means leave out {_list_sources(omitted)}, for having too few prompts.")
    if len(set(last.sources.values())) - len(omitted) > 1:
        notes.append(f"All {'other ' * bool(omitted)}evaluation sets have equal weight.")
    if found.num_candidates > 1:
        notes.append(
            f"The same prompts served to choose among {found.num_candidates} trained models, which favors the chosen "
            "one. The intervals are widened to allow for that."
        )
    if last.step < view.steps_done and not view.has_export:
        notes.append(f"It does not cover the later training, up to {view.steps_done} steps.")
    for evaluation in (first, last):
        cut_off = max(evaluation.mean("cut_off") or 0.0, evaluation.mean("greedy_cut_off") or 0.0)
        if cut_off >= MANY_CUT_OFF:
            return [
                *notes,
                f"The length limit cut off up to {share(cut_off)} of the completions of {evaluation.model_name}, "
                f"which can hide right answers. {TRUNCATION_ADVICE}",
            ]
    return [*notes, TRUNCATION_ADVICE] if found.truncation_caveat() else notes


def _missing_greedy_notes(view: RunView, found: EvaluationPair) -> list[str]:
    missing = [one.model_name for one in (found.first, found.last) if not one.values["greedy"]]
    if not missing or is_judged_by_samples(view.config):
        return []
    return [
        f"The run has no greedy accuracy for {' or '.join(missing)}. To measure it, run "
        f"`quorum eval MODEL DATA --preset {shell_quote(view.path / 'config.yaml')} --temperature 0`."
    ]


def _table_rows(found: EvaluationPair) -> list[tuple[str, str, str, str]]:
    first, last, n = found.first, found.last, found.last.num_completions or "n"
    greedy, is_sampled = found.change("greedy"), not (first.is_greedy and last.is_greedy)
    by_source = _changes_by_source(found)
    shown = by_source.items() if len(by_source) <= MAX_SOURCES_SHOWN else ()
    sources = [(f"  on {name} ({counted(change.num_prompts, 'prompt')})", change) for name, change in shown]
    changes = [("Greedy accuracy", greedy), *(sources if greedy else [])]
    if is_sampled:
        changes += [(f"Sampled accuracy (avg@{n})", found.change("average")), *([] if greedy else sources)]
        changes += [(f"Majority-vote accuracy (maj@{n})", found.change("majority"))]
    rows = [_row(title, change) for title, change in changes if change]
    if is_sampled and (answered := found.change("greedy_answered")) and _has_unanswered(answered):
        rows += [_row("Greedy completions with an answer", answered), *_unanswered_rows(found, is_greedy=True)]
    if answered := found.change("answered"):
        rows.append(_row(f"{'Sampled' if is_sampled else 'Greedy'} completions with an answer", answered))
        if _has_unanswered(answered):
            rows += [*_unanswered_rows(found, is_greedy=False), *_accuracy_of_answers_rows(found, answered)]
    return rows


def _has_unanswered(answered: Change) -> bool:
    return min(answered.before, answered.after) <= 1 - MIN_UNANSWERED


def _unanswered_rows(found: EvaluationPair, *, is_greedy: bool) -> list[tuple[str, str, str, str]]:
    """Split the completions without an answer into those that were cut off and those that ended by themselves."""
    answered = found.change("greedy_answered" if is_greedy else "answered")
    cut_off = found.change("greedy_cut_off" if is_greedy else "cut_off")
    assert answered and cut_off
    parts = {
        "  cut off by the length limit": (cut_off.before, cut_off.after),
        "  finished without an answer": (1 - answered.before - cut_off.before, 1 - answered.after - cut_off.after),
    }
    rows = [(title, share(abs(before)), share(abs(after)), "") for title, (before, after) in parts.items()]
    return [row for row in rows if row[1:3] != ("0%", "0%")]


def _accuracy_of_answers_rows(found: EvaluationPair, answered: Change) -> list[tuple[str, str, str, str]]:
    """Give the accuracy among the completions that have an answer.

    A model that starts to answer harder prompts can lower this accuracy without getting worse on any prompt. A second
    row therefore uses only the prompts that have an answer in both evaluations, and only that row has an interval.
    """
    average, same = found.change("average"), found.change("right_if_answered")
    if average is None:
        return []
    pairs = ((average.before, answered.before), (average.after, answered.after))
    before, after = (share(right / given) if given else "-" for right, given in pairs)
    rows = [("Accuracy among completions with an answer", before, after, "")]
    return [*rows, _row(f"  on the {same.num_prompts:,} prompts answered both times", same)] if same else rows


def _row(title: str, change: Change) -> tuple[str, str, str, str]:
    points, low, high = (round(100 * x, 1) + 0.0 for x in change.difference)
    return title, share(change.before), share(change.after), f"{points:+.1f} [{low:+.1f}, {high:+.1f}]"
