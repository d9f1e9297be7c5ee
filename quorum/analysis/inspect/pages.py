"""Renders the HTML pages of `quorum inspect`.

The pages list a run's prompts, show the completions of one or two prompts, and compare two runs or step ranges. They
have no inline scripts, and all text from a run is escaped.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from typing import Any
from urllib.parse import parse_qsl, urlencode

import numpy as np

from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.records.step_ranges import parse_steps

from ...errors import DataError
from ...types import EndState, Role
from ...utils.terminal import counted
from ..report.report_page import html_table, page
from .group_view import group_part, group_url, share
from .index import ORDERS, PAGE_SIZE, VERDICTS, RoleIndex, RunIndex, Selection
from .step_numbers import FORM_MARK, shown_steps

STYLE_URL = "style.css"
SCRIPT_URL = "forms.js"
SCRIPT = 'addEventListener("pageshow", () => [...document.forms].forEach((form) => form.reset()));'
"""Resets the forms after Back. A browser would otherwise show the next page's choices above this page's results."""
_SCRIPT_TAG = f'<script src="{SCRIPT_URL}" defer></script>'
_VERDICT_HTML = {1: '<b class="right">right</b>', 0: '<b class="wrong">wrong</b>', 2: "tie", -1: ""}
_LIST_COLUMNS = (
    *("step", "group", "prompt", "source", "agreement", "margin", "label", "final state", "majority", "label flip"),
    *("answers", "tokens"),
)
_COMPARE_COLUMNS = ("prompt", "step", "label", "agreement", "mean tokens", "majority", "")
_ALL_GROUPS_LINK = '<a href="./">All groups</a>'
_STILL_READING = "The earlier steps are still being read. Filters and links wait for them. Reload to see label flips."
_ROLE_NAMES = {
    Role.TRAIN: "Training completions (train)",
    Role.EVAL: "Sampled completions of the evaluations (eval)",
    Role.GREEDY: "Greedy completions of the evaluations (greedy)",
}
_FIELD_LABELS = {
    "low": "min. agreement (%)",
    "high": "max. agreement (%)",
    "verdict": "majority answer",
    "flipped": "label flipped",
    "state": "final state",
    "source": "data source",
    "text": "prompt contains",
    "sort": "sort by",
    "a": "compare",
    "b": "with",
}
"""Labels of the form fields whose query parameter is not self-explanatory."""


def document(title: str, body: str) -> str:
    """Wrap `body` in an HTML document that links to the server's style sheet."""
    return page(title, body, STYLE_URL)


def _link(url: str, text: object) -> str:
    return f'<a href="{escape(url)}">{text}</a>'


def _pagination_links(number: int, num_rows: int, url: Callable[[int], str]) -> str:
    """Render the "previous" and "next" links of page `number`. `url` converts a page number to its URL."""
    links = [_link(url(number - 1), "previous")] if number > 1 else []
    links += [_link(url(number + 1), "next")] if number * PAGE_SIZE < num_rows else []
    return f"<p>{' '.join(links)}</p>"


def _select(name: str, values: Iterable[str], chosen: str) -> str:
    def option(value: str) -> str:
        attributes = ("" if value else ' value=""') + (" selected" if value == chosen else "")
        return f"<option{attributes}>{escape(value or 'any')}</option>"

    label = _FIELD_LABELS.get(name, name)
    return f'<label>{label} <select name="{name}">{"".join(map(option, values))}</select></label> '


def _field(name: str, size: int, value: object) -> str:
    shown = "" if value is None else escape(str(value))
    return f'<label>{_FIELD_LABELS.get(name, name)} <input name="{name}" size="{size}" value="{shown}"></label> '


def _group_identifier(number: int, role: Role, row: Row) -> str:
    """Return a group's identifier, RUN:ROLE:STEP:GROUP. RUN is 0 for the main run and 1 for the comparison run."""
    return f"{number}:{role.value}:{row['step']}:{row['group_id']}"


def _side_by_side_link(a: str, b: str) -> str:
    return _link("pair?" + urlencode({"a": a, "b": b}), "side by side")


def _tokens(index: RoleIndex, row: Row) -> str:
    mean = index.tokens(row["step"])[row["row"]]
    return "" if np.isnan(mean) else f"{mean:.0f}"


# ---- The group list


def refused_filters_page(run: RunIndex, typed: Mapping[str, str], problem: str) -> str:
    """Render the list's form with the values that the user typed, and the reason why they cannot be applied."""
    role = next((role for role in run.roles if role.value == typed.get("role")), Role.TRAIN)
    form = _filters(run, typed, run.of(role))
    return document("Invalid filter", f'<h1>{escape(run.name)}</h1><p class="warning">{escape(problem)}</p>{form}')


def list_page(run: RunIndex, selection: Selection) -> str:
    """Render one page of the list of a run's prompts, filtered and sorted according to `selection`."""
    newest = run.newest(selection.role) if selection == Selection(role=selection.role) else None
    index = newest or run.of(selection.role)
    places = selection.places(index)
    start = (selection.page - 1) * PAGE_SIZE
    notes = "".join(f'<p class="warning">{escape(text)}</p>' for text in index.problems.values())
    count = f"{len(places):,} of {len(index.table):,} groups in {counted(len(index.files), 'step')}"
    if newest is not None:
        count = f"The newest {len(places):,} groups, from {counted(len(index.files), 'step')}"
        notes += f'<p class="note">{_STILL_READING}</p>'
    if open_steps := index.open_steps:
        step = shown_steps(open_steps[-1], index.role)
        notes += f'<p class="note">Step {step} has not finished. Reload later to see its groups.</p>'
    shown = selection.model_dump(mode="json") | {"steps": shown_steps(selection.steps, selection.role)}
    compare = "compare" if selection.role is Role.TRAIN else f"compare?role={selection.role.value}"
    body = (
        f'<h1>{escape(run.name)}</h1><p class="sub" id="role">{_ROLE_NAMES.get(selection.role, selection.role)}</p>'
        f'<p class="sub" id="count">{count}</p>{notes}'
        f'<p><a href="{compare}">Compare two steps or runs</a></p>'
        f"{_filters(run, shown, index)}"
        f"{html_table(_LIST_COLUMNS, _group_rows(index, places[start : start + PAGE_SIZE], selection))}"
        f"{_pagination_links(selection.page, len(places) + bool(newest), lambda number: selection.url(page=number))}"
    )
    return document(f"{run.name}: groups", body)


def _group_rows(index: RoleIndex, places: np.ndarray, selection: Selection) -> Iterable[tuple[str, ...]]:
    rows = index.table.take(places).to_pylist()
    prompts: dict[tuple[int, int], str] = {}
    for step in {row["step"] for row in rows}:
        numbers = [row["row"] for row in rows if row["step"] == step]
        prompts |= {(step, number): text for number, text in zip(numbers, index.prompts(step, numbers), strict=True)}
    for row in rows:
        yield (
            shown_steps(row["step"], index.role),
            _link(group_url(index.role, row, list=selection.query), row["group_id"]),
            escape(prompts[row["step"], row["row"]]),
            escape(row["data_source"] or ""),
            share(row["agreement"]),
            share(row["margin"]),
            f"<code>{escape(row['label'] or '')}</code>",
            escape(row["end_state"] or ""),
            _VERDICT_HTML[index.verdict(row)],
            "flipped" if row["flipped"] else "",
            str(row["distinct"]),
            _tokens(index, row),
        )


def _filters(run: RunIndex, shown: Mapping[str, Any], index: RoleIndex) -> str:
    """Render the list's form with the values `shown`."""
    sources = sorted(set(index.table["data_source"].unique().to_pylist()) - {None})
    return (
        '<form method="get" action="./" autocomplete="off">'
        + FORM_MARK
        + _select("role", [role.value for role in run.roles] or ["train"], index.role.value)
        + _field("steps", 7, shown.get("steps"))
        + _field("low", 4, shown.get("low"))
        + _field("high", 4, shown.get("high"))
        + _select("verdict", ["", *VERDICTS], shown.get("verdict", ""))
        + _select("flipped", ["", "yes", "no"], shown.get("flipped", ""))
        + _select("state", ["", *(state.value for state in EndState)], shown.get("state", ""))
        + _select("source", ["", *sources], shown.get("source", ""))
        + _field("text", 16, shown.get("text"))
        + _select("sort", ORDERS, shown.get("sort", "step"))
        + _select("order", ["down", "up"], shown.get("order", "down"))
        + f"<button>Show</button></form>{_SCRIPT_TAG}"
    )


# ---- One group, and two groups side by side


def group_page(runs: Sequence[RunIndex], role: Role, step: int, group_id: int, first: int = 0, listed: str = "") -> str:
    """Render the page that shows one prompt's completions and votes at one step.

    `runs` holds the main run and, optionally, a comparison run. The page links to the same prompt at other steps of
    either run, and to its neighbors in the list whose query is `listed`. `first` is the number of distinct completions
    to skip.
    """
    index = runs[0].of(role)
    part = group_part(index, step, group_id, first, listed)
    place = index.find(step, group_id)
    here = index.table.slice(place, 1).to_pylist()[0]
    selection = Selection.parse(dict(parse_qsl(listed)) | {"role": role.value})
    places = selection.places(index)
    links = [_link(selection.url(), "Back to the list")]
    for position in np.flatnonzero(places == place):
        for name, beside in (("previous prompt", position - 1), ("next prompt", position + 1)):
            if 0 <= beside < len(places):
                row = index.table.slice(places[beside], 1).to_pylist()[0]
                links.append(_link(group_url(role, row, list=listed), name))
    links.append(_link(group_url(role, here).replace("group?", "group.json?"), "JSON"))
    visits = "".join(_render_occurrences(run, number, role, here) for number, run in enumerate(runs))
    title = f"Step {shown_steps(step, role)}, group {group_id}"
    heading = f'<h1>{title}</h1><p class="sub" id="role">{_ROLE_NAMES.get(role, role)}</p>'
    body = f"<p>{' &middot; '.join(links)}</p>{heading}{part}<h2>Other occurrences</h2><ul>{visits}</ul>"
    return document(title, body)


def other_run_page(run: RunIndex, role: Role, step: int, group_id: int, first: int) -> str:
    """Render one prompt's completions in the comparison run. `first` is the number of distinct completions to skip."""
    title = f"{run.name}, step {shown_steps(step, role)}, group {group_id}"
    part = group_part(run.of(role), step, group_id, first, run_number=1)
    heading = f'<h1>{escape(title)}</h1><p class="sub" id="role">{_ROLE_NAMES.get(role, role)}</p>'
    return document(title, f"<p>{_ALL_GROUPS_LINK}</p>{heading}{part}")


def _render_occurrences(run: RunIndex, number: int, role: Role, group: Row) -> str:
    index = run.of(role)
    table = index.table
    here = _group_identifier(0, role, group)
    made = ""
    for row in table.take(np.flatnonzero(table["question"].to_numpy() == group["question"])).to_pylist():
        if (other := _group_identifier(number, role, row)) != here:
            label = escape(row["label"] or "no label")
            step = shown_steps(row["step"], role)
            made += f"<li>{escape(run.name)}, step {step}: {label}, agreement {share(row['agreement'])} "
            made += f"{verdict} " if (verdict := _VERDICT_HTML[index.verdict(row)]) else ""
            made += f"{_side_by_side_link(here, other)}</li>"
    return made or f"<li>{escape(run.name)}: none</li>"


def pair_page(runs: Sequence[RunIndex], a: str, b: str) -> str:
    """Render two prompts side by side, each with its completions and votes.

    `a` and `b` have the form RUN:ROLE:STEP:GROUP_ID, such as `0:train:3:17`. RUN is an index into `runs`.
    """
    sides = ""
    for name in (a, b):
        try:
            number, role, step, group = name.split(":")
            run = runs[int(number)]
            part = group_part(run.of(Role(role)), int(step), int(group), run_number=int(number))
        except (ValueError, IndexError) as error:
            raise DataError(f"Expected a group as RUN:ROLE:STEP:GROUP, such as 0:train:3:17, got {name!r}.") from error
        sides += f"<div><h2>{escape(run.name)}, step {shown_steps(int(step), Role(role))}</h2>{part}</div>"
    return document("Side by side", f'<p>{_ALL_GROUPS_LINK}</p><div class="sides">{sides}</div>')


# ---- Comparing the label, agreement and correctness of each prompt between two steps or two runs


@dataclass(frozen=True, slots=True)
class _Side:
    """One of the two step ranges being compared. For each prompt, it keeps only the last result in that range."""

    number: int
    """The run's number: 0 for the main run and 1 for the comparison run."""
    name: str
    typed: str
    """The side as the form shows it."""
    index: RoleIndex
    rows: dict[int, dict[str, Any]]
    """Maps each question to its row in the index."""


def compare_page(runs: Sequence[RunIndex], query: Mapping[str, str]) -> str:
    """Compare two runs, or two step ranges of one run, on the questions that occur in both.

    Prompts whose label changed are listed first, followed by all others. Within each of these two parts, the prompts
    with the largest change in agreement come first.

    Args:
        runs: the main run and, optionally, the comparison run.
        query: the query parameters `a`, `b`, `role` and `page`. `a` and `b` have the form RUN:STEPS, where RUN is 0 or
            1 and STEPS is a step, a range such as 10..20, or empty for all steps.

    Raises:
        ConfigError, DataError: a parameter is invalid.
    """
    given = {name: query[name] for name in ("role", "page") if name in query}
    role = Role.TRAIN if query.keys() & {"a", "b"} else _default_role(runs)
    chosen = Selection.parse({"role": role.value, **given})
    named = {name: query.get(name, default) for name, default in _default_sides(runs, chosen.role).items()}
    left, right = (_side(runs, chosen.role, name) for name in named.values())

    def change(prompt: int) -> tuple[bool, float]:
        before, after = left.rows[prompt], right.rows[prompt]
        return before["label"] == after["label"], -abs((after["agreement"] or 0) - (before["agreement"] or 0))

    def url(number: int) -> str:
        return "compare?" + urlencode({"role": chosen.role.value, **named, "page": number})

    both = sorted((prompt for prompt in left.rows if prompt in right.rows), key=change)
    start = (chosen.page - 1) * PAGE_SIZE
    problems = dict.fromkeys(text for side in (left, right) for text in side.index.problems.values())
    warnings = "".join(f'<p class="warning">{escape(text)}</p>' for text in problems)
    body = (
        f"<p>{_ALL_GROUPS_LINK}</p><h1>{escape(left.name)} &rarr; {escape(right.name)}</h1>"
        f'<p class="sub" id="role">{_ROLE_NAMES.get(chosen.role, chosen.role)}</p>{warnings}'
        f"{_summary(left, right, both)}{_compare_form(runs, chosen.role, left.typed, right.typed)}"
        f"{html_table(_COMPARE_COLUMNS, (_compare_row(left, right, one) for one in both[start : start + PAGE_SIZE]))}"
        f"{_pagination_links(chosen.page, len(both), url)}"
    )
    return document("Comparison", body)


def refused_comparison_page(runs: Sequence[RunIndex], typed: Mapping[str, str], problem: str) -> str:
    """Render the comparison's form with the values that the user typed, and the reason why they cannot be applied."""
    role = next((role for role in Role if role.value == typed.get("role")), Role.TRAIN)
    form = _compare_form(runs, role, typed.get("a", ""), typed.get("b", ""))
    return document("Invalid comparison", f'<p>{_ALL_GROUPS_LINK}</p><p class="warning">{escape(problem)}</p>{form}')


def _compare_form(runs: Sequence[RunIndex], role: Role, a: str, b: str) -> str:
    """Render the comparison's form, with a note that lists each run's number and steps."""
    roles = [one.value for one in Role if one is role or any(one in run.roles for run in runs)]
    named = [f"{number} is {escape(run.name)}" for number, run in enumerate(runs)]
    steps = " ".join(_describe_steps(run, role) for run in runs)
    return (
        f'<form method="get" action="compare" autocomplete="off">{FORM_MARK}{_field("a", 10, a)}{_field("b", 10, b)}'
        f'<input type="hidden" name="sides_of" value="{role.value}">'
        f'<input type="hidden" name="sides" value="{escape(a)} {escape(b)}">'
        f"{_select('role', roles, role.value)}<button>Compare</button></form>{_SCRIPT_TAG}"
        '<p class="note">Enter each side as RUN or RUN:STEPS, such as 0, 0:7 or 0:10..20. '
        f"Run numbers: {'; '.join(named)}. {escape(steps)}</p>"
    )


def _describe_steps(run: RunIndex, role: Role) -> str:
    steps = [shown_steps(step, role) for step in run.of(role).files]
    if not steps:
        return f"{run.name} has no such steps."
    if role not in (Role.EVAL, Role.GREEDY):
        return f"{run.name} has the steps {steps[0]}..{steps[-1]}."
    return f"{run.name} has the steps {', '.join(steps)}, and its report describes step {run.compared_steps(role)[1]}."


def _default_role(runs: Sequence[RunIndex]) -> Role:
    """Return `EVAL` if the runs have evaluations to compare, because those ask the same prompts at known steps."""
    has_evaluations = all(Role.EVAL in run.roles for run in runs)
    return Role.EVAL if has_evaluations and (len(runs) > 1 or len(runs[0].of(Role.EVAL).files) > 1) else Role.TRAIN


def _default_sides(runs: Sequence[RunIndex], role: Role) -> dict[str, str]:
    """Return the evaluations that the report compares. For other roles, return both runs or one run's two halves."""
    if role in (Role.EVAL, Role.GREEDY):
        first, last = zip(*(run.compared_steps(role) for run in runs), strict=True)
        if len(runs) > 1:
            return {"a": f"0:{last[0]}", "b": f"1:{last[1]}"}
        later = last[0] if last[0] > first[0] else max(runs[0].of(role).files, default=0)  # It exported its start.
        return {"a": f"0:{first[0]}", "b": f"0:{later}"}
    steps = [*runs[0].of(role).files]
    if len(runs) > 1 or len(steps) < 2:
        return {"a": "0:", "b": f"{len(runs) - 1}:"}
    middle = steps[len(steps) // 2]
    return {"a": f"0:{steps[0]}..{middle}", "b": f"0:{middle}.."}


def _side(runs: Sequence[RunIndex], role: Role, name: str) -> _Side:
    number, _, steps = name.partition(":")
    if number not in map(str, range(len(runs))):
        raise DataError(
            f"Cannot compare {name!r}. Use the form RUN:STEPS, such as 0:10..20. RUN is a run's number, from 0 (the "
            f"main run) to {len(runs) - 1}."
        )
    index, wanted = runs[int(number)].of(role), parse_steps(steps or "0..")
    numbers = index.table["step"].to_numpy()
    visits = np.flatnonzero((numbers >= wanted.start) & (numbers < wanted.stop))
    last = dict(zip(index.table["question"].take(visits).to_pylist(), visits.tolist(), strict=True))
    rows = index.table.take(np.array([*last.values()], dtype=np.int64)).to_pylist()
    shown = shown_steps(steps, role)
    span = f"{'step' if shown.isdigit() else 'steps'} {shown}" if steps else "all steps"
    typed = f"{number}:{shown}" if steps else number
    return _Side(int(number), f"{runs[int(number)].name}, {span}", typed, index, dict(zip(last, rows, strict=True)))


def _summary(left: _Side, right: _Side, both: list[int]) -> str:
    if not both:
        return '<p class="warning">The two sides have no prompt in common.</p>'
    rows = []
    for side in (left, right):
        visits = [side.rows[prompt] for prompt in both]
        agreements = [row["agreement"] for row in visits if row["agreement"] is not None]
        verdicts = Counter(map(side.index.verdict, visits))
        mean = sum(agreements) / len(agreements) if agreements else None
        rows.append((escape(side.name), share(mean), *(share(verdicts[one] / len(both)) for one in VERDICTS.values())))
    count = f'<p class="sub" id="count">{counted(len(both), "prompt")} in both, compared at their last occurrence</p>'
    num_apart = sum(left.rows[prompt]["step"] != right.rows[prompt]["step"] for prompt in both)
    if left.number != right.number and num_apart:
        count += f'<p class="note">For {num_apart:,} of them, the two results come from different steps.</p>'
    return count + html_table(("", "mean agreement", "majority right", "majority wrong", "tie", "not audited"), rows)


def _compare_row(left: _Side, right: _Side, question: int) -> Iterable[str]:
    before, after = left.rows[question], right.rows[question]
    prompt = left.index.prompts(before["step"], [before["row"]])[0]
    columns = [
        (
            shown_steps(row["step"], index.role),
            "none" if row["label"] is None else f"<code>{escape(row['label'])}</code>",
            share(row["agreement"]),
            _tokens(index, row),
            _VERDICT_HTML[index.verdict(row)],
        )
        for index, row in ((left.index, before), (right.index, after))
    ]
    changes = (old if old == new else f"{old} &rarr; {new}" for old, new in zip(*columns, strict=True))
    pair = _side_by_side_link(
        _group_identifier(left.number, left.index.role, before),
        _group_identifier(right.number, right.index.role, after),
    )
    return escape(prompt), *changes, pair
