"""The plain-text summary of a run: what it did, its results, warnings and output files."""

from __future__ import annotations

import re
import shutil
import textwrap
from collections import Counter, defaultdict
from pathlib import Path
from statistics import fmean

from quorum.orchestration.monitoring.account import read_account
from quorum.orchestration.monitoring.alarms import ADVICE, MAX_GAP_LIMIT, TOOL_LIMITS
from quorum.orchestration.monitoring.tool_metrics import CALL_SHARE, FAILURE_PARTS, FAILURE_SHARE
from quorum.orchestration.planning.measured_steps import run_tradeoffs
from quorum.orchestration.planning.tradeoffs import tradeoff_lines
from quorum.orchestration.records.fork_record import read_fork
from quorum.orchestration.records.guard_record import GuardRecord
from quorum.orchestration.records.run_dir import is_locked
from quorum.orchestration.setup.reward_text import describe_run

from ...utils.terminal import counted, shell_quote
from ..charts import number, share
from ..evaluation import Between
from . import time_account
from .rewards import describe_rewards, label_warnings
from .run_view import RunView, SamplePrompt
from .selected_model import describe_export, export_outcome
from .time_account import clock
from .verdict import NEARLY_ALL, TABLE_HEAD, TITLE, WARNINGS, Verdict, describe_change, describe_wrong_labels, verdict

WIDTH = 100
MAX_CLOSING_LINES = 19
"""The most lines that end a run, not counting the RESULT line."""
COLLAPSE_SHARE = 0.5
"""The summary warns of a collapse if the same answer wins the vote on more than this fraction of the prompts.

The warning also requires that the fraction is over 1.5 times its value at the start of the run.
"""
_TURN = re.compile(
    r"<\|im_(?:start|end)\|>(?:user)?|<\|start_header_id\|>(?:user<\|end_header_id\|>)?|<\|eot_id\|>"
    r"|<(?:start|end)_of_turn>(?:user)?"
)
"""Matches the tokens that start or end a turn in common chat templates."""
_HEADER = re.compile(r"(?:assistant|model)(?:<\|end_header_id\|>)?(?: ?<\w+>)?")
"""Matches the header that a chat template puts before the model's answer."""


def sentences(view: RunView) -> list[str]:
    """Return the sentences that summarize what a run did, its training metrics and any warnings.

    The run does not need to have evaluations or ground-truth scores.
    """
    parts = [*describe_export(view), _describe_training(view), *describe_rewards(view)]
    if (fork := read_fork(view.path)) is not None:
        parts.append(fork.describe(fork.parent))
    if hours := view.info.get("reached_hours"):
        parts.append(f"The time limit of run.max_hours={hours:g} ended the training.")
    parts += [sentence for _, sentence in view.changes]
    if agreement := view.agreement():
        parts.append(f"Agreement with the majority answer {describe_change(*agreement)} during training.")
    if similarities := view.compared_values(view.series("eval/reference_similarity")):
        change = describe_change(*similarities)
        parts.append(f"The similarity of {view.prompt_kind} answers to the ground truth {change}.")
    if labels := view.label_accuracy():
        parts.append(
            f"Pseudo-label accuracy, measured against ground truth, was {labels[0]} in the first steps and {labels[1]} "
            "in the last steps."
        )
    if not view.evaluations and len(view.health) > 1 and (health := view.compared_values(view.health)):
        parts.append(
            f"The label-free estimate (eval/health) {describe_change(*health)}. It cannot detect errors "
            "that the base model already makes, so it can rise while the true accuracy falls."
        )
    return [*parts, *_describe_tools(view), *_describe_warnings(view), *label_warnings(view)]


def ending(view: RunView) -> str:
    """Describe the run's status in a short phrase, such as "finished" or "failed after 3 of 8 steps"."""
    state, message = view.info.get("state", "running"), view.info.get("message", "")
    where = f"after {_steps_done(view)}"
    if state == "done":
        return "finished"
    if state == "running":
        return f"still running {where}" if is_locked(view.path) else f"still running or killed {where}"
    return f"{state} {where}" + (f" ({message})" if message else "")


def _steps_done(view: RunView) -> str:
    section = view.config.run
    return (
        counted(view.steps_done, "step") if section.is_open_ended else f"{view.steps_done} of {section.num_steps} steps"
    )


def _describe_training(view: RunView) -> str:
    config, steps = view.config, view.steps_done
    if not steps:
        return f"No training step was completed. Run status: {ending(view)}."
    groups = Counter(view.series("rollout/num_groups"))  # A step may sample more prompts than it keeps.
    groups.update(view.series("rollout/num_skipped_groups"))
    planned = sum(count * view.config_at(step).rollout.completions_per_prompt for step, count in groups.items())
    saved = sum(view.series("rollout/num_saved_completions").values())
    completions = f"It generated {round(planned - saved):,} completions"
    if seconds := view.own_step_seconds():
        whose = "the fork's own" if view.start_step else "the"
        completions += f", and {whose} steps took {clock(sum(seconds))} in total"
    status = "" if ending(view) == "finished" else f" Run status: {ending(view)}."
    if config.run.mode == "rollout_only":
        return (
            f"{config.model.path} ran generation and voting for {_steps_done(view)}. "
            f"{completions}. Nothing was learned, because run.mode is rollout_only.{status}"
        )
    method = describe_run(view.path, config)
    first = view.config_at(0).rollout
    size = f"{'up to ' if first.adaptive else ''}{first.completions_per_prompt}"
    batch = (first.prompts_per_step, first.completions_per_prompt)
    when = "" if batch == (config.rollout.prompts_per_step, config.rollout.completions_per_prompt) else " at first"
    return (
        f"{config.model.path} was trained for {_steps_done(view)} {method}, using "
        f"{first.prompts_per_step} prompts x {size} completions per step{when}. "
        f"{completions}.{status}"
    )


def _describe_tools(view: RunView) -> list[str]:
    """Give the rates of tool calls and of their failures, and warn if the tools were unused or mostly failed."""
    if (calls := view.ends(CALL_SHARE)) is None:
        return []
    if not any(view.series(CALL_SHARE).values()):
        return [f"Warning: no training completion called a tool. {ADVICE[CALL_SHARE]}."]
    failures: defaultdict[int, float] = defaultdict(float)
    for name in FAILURE_PARTS:
        for step, value in view.series(name).items():
            failures[step] += value
    parts = [
        f"The fraction of completions that called a tool {describe_change(*calls)}.",
        f"In an average step, {share(fmean(failures.values()))} of the calls failed.",
    ]
    if bad := [step for step, value in failures.items() if value > TOOL_LIMITS[FAILURE_SHARE]]:
        parts.append(
            f"Warning: most tool calls failed in {counted(len(bad), 'step')}, starting with step {min(bad) + 1}. "
            f"Read the errors with `quorum inspect {shell_quote(view.path)}`."
        )
    if not calls[1]:
        parts.append("Warning: no completion called a tool in the last steps.")
    return parts


def _describe_warnings(view: RunView) -> list[str]:
    signs = []
    record = GuardRecord(view.path)
    alarms = [row for row in record.standing if row.kind == "alarm"]
    if alarms and not (view.selection and view.selection.stop_reason):
        signs.append(
            f"Warning: the collapse guard raised {counted(len(alarms), 'alarm')}, most recently after "
            f"{alarms[-1].step} steps: {alarms[-1].reason}. Run `quorum guard --pick {shell_quote(view.path)}` to find "
            "the checkpoint with the best estimated accuracy."
        )
    if (rollback := record.last_rollback) is not None:
        signs.append(
            f"The guard rolled the run back from step {rollback.step} to step {rollback.rollback_to}. The comparison "
            "below ignores the discarded steps."
        )
    modal = view.ends("vote/modal_answer_share")
    if modal is not None and modal[1] > COLLAPSE_SHARE and modal[1] > 1.5 * modal[0]:
        signs.append(
            f"Warning: the same answer wins on {share(modal[1])} of the training prompts, which is a sign of collapse."
        )
    elif modal is not None and modal[1] > NEARLY_ALL and view.config.rollout.prompts_per_step > 1:
        signs.append(
            f"Warning: the same answer wins on {share(modal[1])} of the training prompts. Unless that answer is "
            "nearly always right, the model has collapsed."
        )
    gap = view.ends("sync/logprob_gap_mean")
    if gap is not None and gap[1] > MAX_GAP_LIMIT:
        signs.append(
            f"Warning: the sampler's and the learner's log-probabilities differ by {number(gap[1])} nats per token, "
            f"which is more than {MAX_GAP_LIMIT}."
        )
    no_label = view.ends("vote/no_label_share")
    if no_label is not None and no_label[1] > 0.5:
        signs.append(f"Warning: {share(no_label[1])} of the groups in the last steps got no pseudo-label.")
    return signs


def list_outputs(view: RunView) -> list[str]:
    """List the run's output files, one per line. Add the commands to view its plots or resume it, where relevant."""
    places = {
        "report": "report.html",
        "model": "model",
        "groups, one Parquet file per step": "groups",
        "metrics of every step": "metrics.jsonl",
        "scores against ground truth": "audit",
        "configuration": "config.yaml",
    }
    lines = [f"{what}: {view.path / name}" for what, name in places.items() if (view.path / name).exists()]
    if (view.path / "tensorboard").is_dir():
        lines.append(f"plots: tensorboard --logdir {shell_quote(view.path)}")
    state = view.info.get("state", "running")
    if state != "done" and not (state == "running" and is_locked(view.path)):
        name = view.info.get("submitted_as")
        lines.append(f"to resume: quorum {f'resume {name}' if name else f'train --resume {shell_quote(view.path)}'}")
    return lines


def story(run_dir: str | Path, between: Between = None) -> str:
    """Return a run's plain-text summary: its results, a few prompts before and after training, and its output files.

    Args:
        run_dir: the run directory.
        between: the steps of the two evaluations to compare. None selects the run's start and its export.

    Raises:
        DataError: `run_dir` is not a run, one of its files is unreadable, or a step in `between` has no scored
            evaluation.
    """
    view = RunView(run_dir)
    found = view.transitions(between)
    lines = ["", "Summary", "", *_paragraph(sentences(view)), "", TITLE, "", *_verdict_lines(verdict(view, between))]
    if found is not None:
        lines += ["", "Right and wrong, before and after", "", *(f"  {line}" for line in found.lines())]
    if samples := view.samples(between):
        is_paired = all(sample.before is not None and sample.after is not None for sample in samples)
        same = "The same prompts before and after, from the largest gain to the largest loss"
        lines += ["", same if is_paired else "Sample prompts from the first and the last step"]
    for sample in samples:
        lines += ["", *_sample_lines(sample)]
    lines += _account_lines(view)
    lines += tradeoff_lines(run_tradeoffs(view))
    lines += ["", "Output files", "", *(f"  {line}" for line in list_outputs(view))]
    return "\n".join(lines)


def closing(run_dir: str | Path) -> str:
    """Return the lines that end a run: the verdict, any warnings, the main figures, the model and the next command."""
    view = RunView(run_dir)
    found = verdict(view)
    footer = [f"model:   {view.path / 'model'}"] if (view.path / "model").exists() else []
    if spent := time_account.closing_line(read_account(view.path)):
        footer.append(f"time:    {spent}")
    footer.append(f"details: quorum report {shell_quote(view.path)}")
    footer.append(f"next:    {found.next_command or f'quorum inspect {shell_quote(view.path)}'}")
    table = _table_lines([row for row in found.rows if row[3] and not row[0].startswith(" ")])
    below = ["", *table, "", *footer] if table else ["", *footer]

    outcome = [_describe_training(view)] if view.config.run.mode == "rollout_only" else export_outcome(view)
    warnings = [one for one in (*sentences(view), *found.notes) if one.startswith("Warning")]
    # The last sentences may be dropped, so only the verdict and its first figure come before the warnings.
    opening = describe_wrong_labels(view)
    conclusion = found.sentences[len(opening) :]
    said = [*opening, *outcome, *conclusion[:2], *warnings, *conclusion[2:]]
    return "\n".join([TITLE, *_shortened(said, MAX_CLOSING_LINES - 1 - len(below)), *below])


def _shortened(said: list[str], max_lines: int) -> list[str]:
    """Wrap sentences for the terminal. Drop the last ones if they do not fit, and count the warnings among them."""
    width = min(WIDTH, max(80, shutil.get_terminal_size((WIDTH, 0)).columns))
    lines = _paragraph(said, width)
    num_kept = len(said)
    while len(lines) > max_lines:
        num_kept -= 1
        num_warnings = sum(one.startswith(WARNINGS) for one in said[num_kept:])
        more = counted(num_warnings, "more warning") if num_warnings else "more"
        lines = _paragraph([*said[:num_kept], f"The report has {more}."], width)
    return lines


def _paragraph(parts: list[str], width: int = WIDTH) -> list[str]:
    """Join sentences and wrap them into indented lines. A command in backticks stays on one line, for copying."""
    text = re.sub("`[^`]*`", lambda command: command[0].replace(" ", "\0"), " ".join(parts))
    return [
        "  " + line.replace("\0", " ")
        for line in textwrap.wrap(text, width - 2, break_long_words=False, break_on_hyphens=False)
    ]


def _table_lines(rows: list[tuple[str, str, str, str]]) -> list[str]:
    rows = [TABLE_HEAD, *rows] if rows else []
    width = max((len(row[0]) for row in rows), default=0)
    return [f"  {title:{width}}  {before:>6}  {after:>6}  {change}".rstrip() for title, before, after, change in rows]


def _account_lines(view: RunView) -> list[str]:
    account = read_account(view.path)
    if not (rows := time_account.account_table(view, account)):
        return []
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["", time_account.TITLE, "", *_paragraph([time_account.describe_total(account)]), ""]
    for part, *cells in rows:
        figures = "  ".join(map(str.rjust, cells, widths[1:]))
        lines.append(f"  {part:{widths[0]}}  {figures}".rstrip())
    return lines


def _verdict_lines(found: Verdict) -> list[str]:
    blocks = (_paragraph(found.sentences), _table_lines(found.rows), _paragraph(found.notes))
    return [line for block in blocks if block for line in ("", *block)][1:]


def _sample_lines(sample: SamplePrompt) -> list[str]:
    reference = (
        ""
        if sample.reference is None
        else f"   [ground truth, used for scoring only: {_truncate(sample.reference, 160)}]"
    )
    lines = [f"  prompt: {extract_question(sample.prompt_text, 160)}{reference}"]
    for title, group in (("before", sample.before), ("after ", sample.after)):
        if group is not None:
            # Records and queries often differ only near their end, so each long answer gets its own line.
            separator = "\n" + 17 * " " if any(len(answer) > 24 for answer in group.votes) else ", "
            vote = separator.join(f"{_truncate(answer, 90)} x{size}" for answer, size in group.vote())
            lines.append(f"    {title} vote: {vote}")
            lines += [f"           {_truncate(group.texts[index], 90)}" for index in group.representative_indices(2)]
    return lines


def _truncate(text: str, width: int) -> str:
    flat = " ".join(text.split())
    return flat if len(flat) <= width else flat[: width - 3] + "..."


def extract_question(text: str, width: int) -> str:
    """Return the user's last message in a chat-formatted prompt, cut to its last `width` characters."""
    *turns, last = [" ".join(turn.split()) for turn in _TURN.split(text)]
    flat = next((turn for turn in reversed(turns) if turn and not _HEADER.fullmatch(turn)), last)
    return flat if len(flat) <= width else "..." + flat[3 - width :]
