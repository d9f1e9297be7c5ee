"""Builds report.html, a self-contained report on a run. `story` returns the plain-text summary."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from html import escape
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryDirectory

from quorum.configs.load import show_config
from quorum.configs.run_sections import RunSection
from quorum.configs.schema import Plugin
from quorum.data.prompts.preview import describe_requested_format, format_stop_conditions, format_tokens
from quorum.data.sources.identity import extractors_by_prompt
from quorum.migration import BASELINE_METRICS, migrated_interval
from quorum.orchestration.monitoring.account import read_account
from quorum.orchestration.monitoring.audit.audit_scores import PASS_RATE_BINS, figures_by_source, pooled
from quorum.orchestration.monitoring.audit.transitions import TIES
from quorum.orchestration.monitoring.metrics import HANDOVER_PARTS, METRICS, TIME_PARTS, find_metric, format_value
from quorum.orchestration.planning.measured_steps import run_tradeoffs
from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.records.remote_fetch import fetch_records
from quorum.voting.extract import ChainOptions, first_answer, make_extractor

from ...errors import ConfigError, DataError
from ...types import Role
from ...utils.outputs import has_text, require_replaceable
from ...utils.storage import write_atomic
from ..charts import Series, Shown, line_chart, number, share, stacked_chart
from ..evaluation import Between, model_name
from . import time_account
from .report_page import answer_html, card, cut, page, prose, section, table, tile, tradeoff_section
from .rewards import reward_plots
from .run_view import RunView, SampleGroup, SamplePrompt
from .summary import ending, list_outputs, sentences, story
from .time_account import clock
from .verdict import TABLE_HEAD, TITLE, WARNINGS, verdict

__all__ = ["story", "write_report"]

COMPLETIONS_SHOWN = 3
CHARACTERS_SHOWN = 1500
NARROW_CHARACTERS = 18
"""A chart of vote counts widens its answer column if any answer has more characters than this."""
CURVES = (
    ("Reward and agreement", "reward", "vote/reward_mean"),
    ("Reward and agreement", "agreement", "vote/agreement_mean"),
    ("Reward and agreement", "majority ratio", "vote/majority_ratio_mean"),
    ("Training accuracy", "pseudo-labels", "audit/label_accuracy"),
    ("Training accuracy", "majority", "audit/majority_accuracy"),
    ("Training accuracy", "average", "audit/average_accuracy"),
    ("Training accuracy", "gap", "audit/generation_verification_gap"),
    ("Training accuracy", "rewards", "audit/reward_accuracy"),
    ("Similarity to ground truth", "training", "audit/reference_similarity"),
    ("Similarity to ground truth", "evaluation", "eval/reference_similarity"),
    ("Answer collapse", "prompts that share the most frequent top answer", "vote/modal_answer_share"),
    ("Uninformative votes", "unanimous groups", "vote/unanimous_share"),
    ("Uninformative votes", "groups without a label", "vote/no_label_share"),
    ("Uninformative votes", "completions without an answer", "vote/abstain_share"),
    ("Distinct answers", "per prompt", "vote/distinct_answers_per_prompt"),
    ("Distinct answers", "across prompts", "vote/distinct_answers"),
    ("Entropy of answers", "within a group", "vote/answer_entropy_mean"),
    ("Entropy of answers", "across prompts", "vote/modal_answer_entropy"),
    ("Label flips", "repeated prompts whose label changed", "vote/label_flip_share"),
    ("Completions that did not vote", "no answer found", "vote/unparsed_share"),
    ("Completions that did not vote", "invalid query", "vote/invalid_share"),
    ("Completions that did not vote", "ineligible answer", "vote/ineligible_share"),
    ("Completions that did not vote", "truncated", "vote/truncated_share"),
    ("Completions that did not vote", "timed out", "vote/timed_out_share"),
    ("Completions that did not vote", "error", "vote/error_share"),
    ("Entropy", "nats per token", "learn/entropy_mean"),
    ("KL to the reference model", "nats per token", "learn/kl_mean"),
    ("Completion length", "tokens", "rollout/completion_tokens_mean"),
    ("Truncated completions", "reached the length limit", "rollout/truncated_share"),
    ("Sampler-learner mismatch", "mean |log-probability gap|", "sync/logprob_gap_mean"),
    ("Gradient norm", "before clipping", "learn/grad_norm"),
    ("Update size", "KL per token", "learn/update_kl"),
    ("GPU utilization", "generation", "gpu/rollout_utilization_share"),
    ("GPU utilization", "learning", "gpu/learn_utilization_share"),
    ("GPU utilization", "MFU of learning", "learn/mfu_share"),
    ("Rollout throughput", "completion tokens per second", "rollout/tokens_per_second"),
)
"""(plot title, curve label, metric) for every curve. The curves of one plot must be adjacent."""
NOTES = {
    "Reward and agreement": "The majority ratio is the fraction of completions that give the most common answer, "
    "whether or not it became the label.",
    "Training accuracy": "Scored against ground truth by the audit, separately from training. The gap is majority "
    "accuracy minus average accuracy.",
    "Similarity to ground truth": "The fraction of matching fields for records and tool calls, or chrF for free text.",
    "Answer collapse": "A rise towards 100% means that the policy gives the same answer to every prompt.",
    "Entropy of answers": "In nats. The entropy across prompts falls towards 0 when one answer wins on every prompt.",
    "Sampler-learner mismatch": "Measured on trained tokens before the update. A jump can mean that the samplers do "
    "not have the learner's weights.",
}


def write_report(run_dir: str | Path, between: Between = None) -> Path:
    """Write report.html into a run's directory. The run may be finished, killed or still running.

    Args:
        run_dir: the run directory.
        between: the steps of the two evaluations to compare. None selects the run's start and its export.

    Returns:
        The path of the report.

    Raises:
        DataError: `run_dir` is not a run, one of its files is unreadable, or a step in `between` has no scored
            evaluation.
        StorageError: the report cannot be written.
    """
    view = RunView(run_dir)
    path = view.path / "report.html"
    write_atomic(path, render(view, between))
    return path


def write_remote_report(url: str, between: Between = None) -> tuple[str, Path]:
    """Report on a run's copy in an object store, without downloading its weights.

    Return the text summary and the path of the report, which is NAME-report.html in the working directory.
    """
    with TemporaryDirectory() as folder:
        run = fetch_records(url, Path(folder))
        path, url = Path(f"{run.name}-report.html").absolute(), url.rstrip("/")
        require_replaceable(path, "a report of Quorum", has_text("<summary>config.yaml"))
        write_atomic(path, render(RunView(run), between).replace(escape(str(run)), escape(url)))
        return story(run, between).replace(str(run), url), path


def render(view: RunView, between: Between = None) -> str:
    """Return the complete report as an HTML document."""
    sources = ", ".join(source.path for source in view.config.data.train)
    config = f"<pre>{escape(show_config(view.config))}</pre>"
    changed, found = _changed_sections(view, between), verdict(view, between)
    body = [
        f"<h1>{escape(view.path.name)}</h1>",
        f'<p class="sub">{escape(view.config.model.path)} on {escape(sources)} &middot; {escape(ending(view))}</p>',
        _paragraph(sentences(view)),
        section(
            TITLE,
            _paragraph(found.sentences)
            + _tiles(view, between)
            + table(TABLE_HEAD, found.rows, {1, 2, 3}, css="verdict")
            + _paragraph(found.notes, "note"),
        ),
        section("Curves", _plots(view), "A dashed line marks each change of the run." if view.changes else ""),
        section("Evaluation", _evaluation_table(view), "Accuracy in percent, with 95% intervals over prompts."),
        section(
            "The same prompts, before and after",
            "".join(map(_render_sample, view.samples(between))),
            "Ordered from the largest gain to the largest loss.",
        ),
        *changed,
        _threshold_section(view),
        _extraction_section(view),
        _account_section(view),
        tradeoff_section(run_tradeoffs(view)),
        section("Model input", _first_prompt(view)),
        section("Metrics", _metric_table(view)),
        section("Output files", f"<ul>{''.join(f'<li>{escape(line)}</li>' for line in list_outputs(view))}</ul>"),
        section("Configuration", f"<details><summary>config.yaml, including all defaults</summary>{config}</details>"),
    ]
    return page(f"Quorum: {view.path.name}", "\n".join(part for part in body if part))


def _paragraph(texts: Iterable[str], css: str = "lead") -> str:
    """Render sentences as a paragraph with the CSS class `css`, and highlight the warnings among them."""
    parts = []
    for sentence in texts:
        kind = ' class="warning"' if sentence.startswith(WARNINGS) else ""
        parts.append(f"<span{kind}>{prose(sentence)}</span>")
    return f'<p class="{css}">{" ".join(parts)}</p>' if parts else ""


def _model_tiles(view: RunView, between: Between) -> list[str]:
    """Render the scores of the model that the verdict describes."""
    first, last = view.compared_steps(between)
    scored = {row["step"]: row for row in view.evaluations}

    def model_tile(title: str, before: float, after: float) -> str:
        return tile(title, share(after), model_name(last) if first == last else f"from {share(before)}")

    if not scored:
        health = view.compared_values(view.health, between)
        return [model_tile("Label-free estimate (eval/health)", *health)] if health else []
    if first not in scored or last not in scored:
        return []
    n = scored[last]["macro"]["num_completions"]
    titles = {"greedy": "greedy accuracy", "average": f"avg@{n}", "majority": f"maj@{n}"}
    return [
        model_tile(f"{_evaluation_name(view)} {title}", scored[first][name], scored[last][name])
        for kind, title in titles.items()
        if (name := f"eval/{kind}_accuracy") in scored[first] and name in scored[last]
    ]


def _tiles(view: RunView, between: Between) -> str:
    tiles = _model_tiles(view, between)
    if ends := view.agreement():
        tiles.append(tile("Agreement", share(ends[1]), f"from {share(ends[0])}"))
    if labels := view.label_accuracy():
        value, _, prompts = labels[1].partition(" ")
        tiles.append(tile("Pseudo-label accuracy", value, f"{prompts}, from {labels[0]}"))
    tiles.append(tile("Steps", f"{view.steps_done:,}", _planned_length(view.config.run)))
    if seconds := view.own_step_seconds():
        total = sum(seconds)
        tiles.append(tile("Training time", clock(total), f"{number(total / len(seconds))} s per step"))
    return f'<div class="tiles">{"".join(tiles)}</div>'


def _account_section(view: RunView) -> str:
    account = read_account(view.path)
    if not (rows := time_account.account_table(view, account)):
        return ""
    head, *body = rows
    return section(
        time_account.TITLE, table(head, body, set(range(1, len(head)))), time_account.describe_total(account)
    )


# ---- Curves


def _plots(view: RunView) -> str:
    chart = partial(line_chart, marks=view.changes)
    cards = [_evaluation_plot(view)]
    for curve in view.earlier_evaluations():
        title = f"{_evaluation_name(view)} accuracy, as measured up to step {curve[-1]['step']}"
        note = "A resume then changed the held-out prompts or their sampling. Do not compare the two curves."
        cards.append(card(title, chart(_accuracy_lines(curve), shown=share), note))
    cards += [card(title, chart(_lines(view, names)), note) for title, names, note in reward_plots(view)]
    for title, curves in groupby(CURVES, key=itemgetter(0)):
        names = {metric: label for _, label, metric in curves}
        shown = share if any(METRICS[name].unit == "share" for name in names) else number
        cards.append(card(title, chart(_lines(view, names), shown=shown), NOTES.get(title, "")))
    cards += [
        _stacked("Step time by phase", _phase_lines(view), "In seconds. The phases add up to the step time."),
        _stacked(
            "Pass rates in training",
            _lines(view, PASS_RATE_BINS),
            "Each step's prompts, grouped by the fraction of their completions that are correct.",
            shown=share,
        ),
    ]
    return f'<div class="plots">{"".join(cards)}</div>' if any(cards) else ""


def _lines(view: RunView, names: Mapping[str, str]) -> list[Series]:
    """Build one chart series over steps for each metric. `names` maps a metric name to its label.

    Training steps are numbered from 1, as in the terminal. An evaluation has the number of the steps before it.
    """
    lines = []
    for name, label in names.items():
        series, shift = view.series(name), 0 if name.startswith("eval/") else 1
        lines.append(Series(label, [step + shift for step in series], [*series.values()]))
    return lines


def _phase_lines(view: RunView) -> list[Series]:
    """Build one series for each phase, with the handover as one. Steps from an older release lack some of its parts."""
    totals: defaultdict[str, Counter[int]] = defaultdict(Counter)
    for part in TIME_PARTS:
        totals["handover" if part in HANDOVER_PARTS else part].update(view.series(f"time/{part}_seconds"))
    lines = []
    for name, seconds in totals.items():
        steps = sorted(seconds)
        lines.append(Series(name, [step + 1 for step in steps], [seconds[step] for step in steps]))
    return lines


def _stacked(title: str, lines: list[Series], note: str, shown: Shown = number) -> str:
    """Render a stacked chart in a card, or return "" if the series do not all cover the same steps."""
    return card(title, stacked_chart(lines, shown=shown), note) if len({tuple(one.xs) for one in lines}) == 1 else ""


def _accuracy_lines(evaluations: Sequence[Row]) -> list[Series]:
    lines = []
    n = evaluations[-1]["macro"]["num_completions"]
    for kind, title in (("average", f"avg@{n}"), ("majority", f"maj@{n}"), ("greedy", "greedy")):
        name = f"{kind}_accuracy"
        rows = [(row["step"], row["macro"]) for row in evaluations if name in row["macro"]]
        if points := [(step, *migrated_interval(row[name], row["num_prompts"])) for step, row in rows]:
            lines.append(Series(title, *zip(*points, strict=True)))
    return lines


def _evaluation_plot(view: RunView) -> str:
    health = Series("eval/health", [*view.health], [*view.health.values()])
    if not view.evaluations:
        note = "This is no measured accuracy. The estimate cannot detect errors that the base model already makes."
        return card("Label-free estimate (eval/health)", line_chart([health], shown=share, marks=view.changes), note)
    lines = [*_accuracy_lines(view.evaluations), health]
    note = (
        "Bands are 95% intervals. eval/health estimates avg@n without labels. It is too high if the base "
        "model is systematically wrong."
    )
    return card(f"{_evaluation_name(view)} accuracy", line_chart(lines, shown=share, marks=view.changes), note)


STEPS_POOLED = 50
"""The number of final training steps whose prompts are combined in the plot of accuracy against agreement.

A single step has too few prompts for a reliable curve.
"""


def _threshold_section(view: RunView) -> str:
    """Plot the accuracy on prompts whose agreement reaches a threshold, as a function of that threshold.

    The plots cover the two compared evaluations and the last training steps.
    """
    evaluated, trained = view.threshold_curves(Role.EVAL), view.threshold_curves(Role.TRAIN)[-STEPS_POOLED:]
    curves = {f"Evaluation after {row['step']} steps": row for row in evaluated if row["step"] in view.compared_steps()}
    if trained:
        first, last = trained[0]["step"] + 1, trained[-1]["step"] + 1
        curves[f"Training, steps {first}" + (f" to {last}" if last > first else "")] = pooled(trained)
    names = {"majority_accuracy": "majority", "average_accuracy": "average", "kept_share": "prompts kept"}
    cards = []
    for title, curve in curves.items():
        # Accuracy is None at thresholds that no prompt reaches.
        kept = len([value for value in curve["majority_accuracy"] if value is not None])
        lines = [Series(label, curve["threshold"][:kept], curve[name][:kept]) for name, label in names.items()]
        chart = line_chart(lines, shown=share, x_name="minimum agreement", x_shown=share)
        cards.append(card(title, chart, f"{curve['num_prompts']:,} prompts with ground truth."))
    return section(
        "Accuracy by agreement threshold",
        f'<div class="plots">{"".join(cards)}</div>' if cards else "",
        "Each point covers the prompts whose most common answer has at least the given share of the completions. The "
        "curves show the accuracy of their majority answers, their average accuracy, and the fraction of prompts kept.",
    )


# ---- Tables


def _evaluation_table(view: RunView) -> str:
    has_greedy = any("greedy_accuracy" in row["macro"] for row in view.evaluations)
    head = ["after step", "data source", "prompts", "n", *["greedy"] * has_greedy, "avg@n", "maj@n", "pass@n"]
    rows = []
    for evaluation in view.evaluations:
        for name, figures in figures_by_source(evaluation).items():
            k = str(figures["num_completions"])
            cells = [figures.get("greedy_accuracy")] * has_greedy
            cells += [figures["average_accuracy"], figures["majority_accuracy"], figures["pass_accuracy"][k]]
            shown = [_format_accuracy(cell, figures["num_prompts"]) if cell else "" for cell in cells]
            rows.append([str(evaluation["step"]), name, f"{figures['num_prompts']:,}", k, *shown])
    return table(head, rows, {0, *range(2, len(head))})


def _format_accuracy(stored: Sequence[float], num_prompts: int) -> str:
    value, low, high = (100 * x for x in migrated_interval(stored, num_prompts))
    return f"{value:.1f}  [{low:.1f}, {high:.1f}]"


def _metric_table(view: RunView) -> str:
    rows = []
    for name in [*sorted(set(view.metrics.column_names) - METRICS.keys()), *METRICS]:
        spec, values = find_metric(name), [*view.series(name).values()]
        if spec and values and (view.health or name not in BASELINE_METRICS):
            rows.append([name, *(format_value(name, values[at]) for at in (0, -1)), spec.unit, spec.help])
    return table(["metric", "first", "last", "unit", "meaning"], rows, {1, 2})


def _first_prompt(view: RunView) -> str:
    sample = view.first_prompt
    if sample is None:
        return ""
    rows = [["prompts from " + path, f"{count:,}"] for path, count in sample.sources]
    rows.append(["requested answer format", describe_requested_format(sample)])
    rows.append(["last tokens of this prompt", format_tokens(sample.last_tokens)])
    rows.append(["a completion ends with", format_stop_conditions(sample)])
    return f"<pre>{escape(cut(sample.text, CHARACTERS_SHOWN))}</pre>" + table(["", ""], rows, set())


# ---- Prompts before and after


def _render_sample(sample: SamplePrompt) -> str:
    groups = {"Before": sample.before, "After": sample.after}
    sides = "".join(_render_group(title, group) for title, group in groups.items() if group is not None)
    above = f"<pre>{escape(cut(sample.prompt_text, CHARACTERS_SHOWN))}</pre>"
    if sample.reference is not None:
        above += f'<div class="note">Ground truth (used for scoring only): {answer_html(sample.reference)}</div>'
    return f'<div class="card sample">{above}<div class="sides">{sides}</div></div>'


def _render_group(title: str, group: SampleGroup) -> str:
    total = len(group.answers)
    wide = " wide" if any(len(answer) > NARROW_CHARACTERS for answer in group.votes) else ""
    bars = "".join(
        f'<div class="vote{" won" if answer == group.majority else ""}{wide}">{answer_html(answer)}'
        f'<i style="width:{100 * size / total:.0f}%"></i><span>{size}/{total}</span></div>'
        for answer, size in group.vote()
    )
    texts = []
    for index in group.representative_indices(COMPLETIONS_SHOWN):
        answer = group.answers[index]
        stated = "no answer" if answer is None else f"answer {cut(answer, 120)}"
        mark = " (majority)" if index in group.votes.get(group.majority, ()) else ""
        texts.append(
            f'<span class="tag{" won" if mark else ""}">completion {index}: {escape(stated)}{mark}</span>'
            f"<pre>{escape(cut(group.texts[index], CHARACTERS_SHOWN))}</pre>"
        )
    return f'<div><h3>{title}, step {group.step}</h3><div class="votes">{bars}</div>{"".join(texts)}</div>'


CHANGED_SHOWN = 25
"""The report lists prompts whose majority answer changed in correctness. Each list collapses after this many."""
CHANGED_MAX = 500


def _changed_sections(view: RunView, between: Between) -> list[str]:
    """Compare two evaluations: count the prompts that were right or wrong in each, and list those that changed.

    Raises:
        DataError: a step in `between` has no scored evaluation.
    """
    found = view.transitions(between)
    if found is None:
        return []
    old, new = found.points
    rows = [
        [f"{title} {old}", *(f"{len(part):,}" for part in parts), f"{sum(map(len, parts)):,}"]
        for title, parts in zip(("right", "wrong"), found.matrix, strict=True)
    ]
    sums = [sum(map(len, parts)) for parts in zip(*found.matrix, strict=True)]
    rows.append(["prompts", *(f"{count:,}" for count in sums), f"{found.num_prompts:,}"])
    matrix = table(["", f"right {new}", f"wrong {new}", "prompts"], rows, {1, 2, 3}, css="matrix")
    noise = " ".join(found.noise_lines())
    lost, gained = ([row.prompt_id for row in part] for part in (found.right_to_wrong, found.wrong_to_right))
    other_regressions = {
        name: "recovered" if is_right else "wrong at the end"
        for name, is_right in view.other_regressions(found).items()
    }
    return [
        section(
            "Right and wrong, before and after", matrix, f"Majority answers, evaluated {old} and {new}. {TIES} {noise}"
        ),
        _prompt_list_section(
            view,
            "Prompts that went from right to wrong",
            dict.fromkeys(lost, "turned wrong"),
            f"Right {old}, wrong {new}.",
        ),
        _prompt_list_section(view, "Other prompts that turned wrong at some point", other_regressions),
        _prompt_list_section(
            view,
            "Prompts that went from wrong to right",
            dict.fromkeys(gained, "turned right"),
            f"Wrong {old}, right {new}.",
        ),
    ]


def _prompt_list_section(view: RunView, title: str, statuses: Mapping[str, str], note: str = "") -> str:
    head = ["prompt", "ground truth", "majority answer after each evaluated step", ""]
    rows = [_prompt_row(view, prompt_id, status) for prompt_id, status in [*statuses.items()][:CHANGED_MAX]]
    listed, folded = table(head, rows[:CHANGED_SHOWN], set()), table(head, rows[CHANGED_SHOWN:], set())
    if folded:
        beyond = f", of which {CHANGED_MAX - CHANGED_SHOWN:,} are listed" if len(statuses) > CHANGED_MAX else ""
        summary = f"<summary>and {len(statuses) - CHANGED_SHOWN:,} more{beyond}</summary>"
        listed += f"<details>{summary}{folded}</details>"
    return section(f"{title} ({len(statuses):,})", listed, note)


def _prompt_row(view: RunView, prompt_id: str, status: str) -> Iterable[str]:
    history = ", ".join(
        f"{step}: {'no majority' if answer is None else cut(answer, 200)} ({'right' if is_correct else 'wrong'})"
        for step, is_correct, answer in view.histories[prompt_id]
    )
    text = cut(" ".join(view.prompt_texts.get(prompt_id, prompt_id).split()), 200)
    return text, cut(view.reference(prompt_id) or "", 200), history, status


# ---- Answer extraction: the number of answers that each extractor found, with examples

_EXAMPLES = 2
_CHARACTERS = 120
"""The number of characters shown from the end of a completion, where the answer usually is."""


def _extraction_section(view: RunView) -> str:
    """Show how many answers each extractor found, with examples, for the first and the last finished step."""
    steps = [*view.example_files()]
    rows = [row for step in dict.fromkeys((*steps[:1], *steps[-1:])) for row in _extractor_rows(view, step)]
    note = (
        "For a chain of extractors, each row names the member that found the answer. Many completions without an "
        "answer suggest that the extractor does not match the model's answer format."
    )
    return section("Answer extraction", table(["step", "extractor", "completions", "examples"], rows, {0, 2}), note)


def _extractor_rows(view: RunView, step: int) -> Iterator[list[str]]:
    default = view.config.voting.extractor
    own: Mapping[str, str] = {}
    with suppress(DataError):  # The data files may no longer exist.
        own = extractors_by_prompt(view.config)
    chains = {name: _rerunnable_chain(Plugin(name=name)) for name in set(own.values())} | {
        default.name: _rerunnable_chain(default)
    }
    counts: Counter[str] = Counter()
    examples: dict[str, list[str]] = {}
    parts = view.groups(("prompt_id", "answers", "completions.text"), steps=range(step, step + 1))
    for row in (row for part in parts for row in part.to_pylist()):
        name = own.get(row["prompt_id"], default.name)
        for completion, answer in zip(row["completions"], row["answers"] or (), strict=False):
            text, chain = completion["text"], chains[name]
            if answer is None:
                extractor_name = "no answer"
            else:
                found = None if chain is None else first_answer(text, chain)
                extractor_name = found[0] if found else name
            counts[extractor_name] += 1
            if len(shown := examples.setdefault(extractor_name, [])) < _EXAMPLES:
                end = " ".join(text[-_CHARACTERS:].split())
                shown.append(end if answer is None else f"{cut(answer, 40)} from: {end}")
    for extractor_name, count in counts.most_common():
        yield [str(step + 1), extractor_name, f"{count:,}", "; ".join(examples[extractor_name])]


def _rerunnable_chain(plugin: Plugin) -> ChainOptions | None:
    """Return the options of the answer extractor that `plugin` names, if the report can safely run that extractor.

    Only a built-in chain, which tries several extraction methods in order, qualifies. The result is None for any other
    extractor, and for a chain that needs a separate worker process. A report never imports a run's plug-ins.
    """
    with suppress(ConfigError):
        extractor = make_extractor(plugin)
        if extractor.is_linear and isinstance(extractor.options, ChainOptions):
            return extractor.options
    return None


def _evaluation_name(view: RunView) -> str:
    return "Training prompts'" if view.prompt_kind == "training" else view.prompt_kind.capitalize()


def _planned_length(section: RunSection) -> str:
    return f"in at most {section.max_hours:g} h" if section.is_open_ended else f"of {section.num_steps:,}"
