"""Renders a group (all completions of one prompt) as HTML or JSON.

The output shows the votes for each answer. Completions with identical text are shown only once.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import lru_cache
from html import escape, unescape
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from quorum.orchestration.monitoring.vote_metrics import by_cluster
from quorum.orchestration.records.group_table import groups_of, read_file
from quorum.voting.answers.sql_execution import RESULT
from quorum.voting.ineligible import count_ineligible

from ...errors import DataError
from ...types import Observation, Role, VersionSpan
from ..report.report_page import answer_html, cut
from .index import RoleIndex

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

# ---- Rendering text as HTML. Formulas are converted to MathML on the server, because the pages run no scripts.
#
# A formula that cannot be converted is shown as written. Model output is untrusted, so only MathML elements are kept
# from the converter's output, and only attributes that cannot load or execute anything.

_FORMULA = re.compile(
    r"\$\$(.{1,1000}?)\$\$|\\\[(.{1,1000}?)\\\]|\\\((.{1,1000}?)\\\)|(?<![\\$])\$(?=\S)([^$\n]{0,300}[^$\n\s\\])\$(?![0-9$])",
    re.DOTALL,
)
_ELEMENTS = frozenset(
    "math mrow mi mo mn mtext mspace msup msub msubsup mfrac msqrt mroot mover munder munderover mtable mtr mtd mstyle "
    "mpadded mphantom menclose mmultiscripts mprescripts none semantics".split()
)
_ATTRIBUTES = frozenset(
    "display stretchy fence separator form largeop movablelimits accent accentunder linethickness columnalign width "
    "notation mathvariant".split()
)
_MAX_FORMULAS = 300
_MAX_DEPTH = 60


@lru_cache(maxsize=4096)
def formula(latex: str) -> str | None:
    r"""Convert a LaTeX formula to MathML, or return None if it cannot be converted.

    Example:
        >>> formula("x")
        '<math display="inline"><mrow><mi>x</mi></mrow></math>'
        >>> "<script" in formula(r"\text{<script>}")
        False
    """
    from latex2mathml.converter import convert_to_element

    if latex.count("{") != latex.count("}"):
        return None
    try:
        made = convert_to_element(latex)
        return _markup(made, 0)
    except Exception:  # noqa: BLE001 - after any converter error, the formula is shown as written
        return None


def _markup(element: Element, depth: int) -> str:
    if element.tag not in _ELEMENTS or depth > _MAX_DEPTH:
        raise ValueError(
            f"Cannot display a formula: its MathML element {element.tag} is forbidden or too deeply nested."
        )
    attributes = "".join(f' {name}="{escape(value)}"' for name, value in element.attrib.items() if name in _ATTRIBUTES)
    inside = escape(unescape(element.text or "")) + "".join(_markup(child, depth + 1) for child in element)
    return f"<{element.tag}{attributes}>{inside}</{element.tag}>" + escape(unescape(element.tail or ""))


def with_formulas(text: str, answer: str | None = None) -> str:
    r"""Escape a text as HTML, render its formulas, and highlight the last occurrence of `answer`.

    Example:
        >>> with_formulas("It is 7 < 8, so 7.", "7")
        'It is 7 &lt; 8, so <mark>7</mark>.'
    """
    start = text.rfind(answer) if answer else -1
    end = start + len(answer or "")
    parts, position = [], 0
    for number, found in enumerate(_FORMULA.finditer(text)):
        if number == _MAX_FORMULAS:
            break
        parts.append(_marked(text, position, found.start(), start, end))
        made = formula(next(part for part in found.groups() if part is not None)) or escape(found[0])
        holds_answer = start >= 0 and found.start() < end and start < found.end()
        parts.append(f"<mark>{made}</mark>" if holds_answer else made)
        position = found.end()
    return "".join([*parts, _marked(text, position, len(text), start, end)])


def _marked(text: str, begin: int, stop: int, start: int, end: int) -> str:
    if start < begin or end > stop or start < 0:
        return escape(text[begin:stop])
    return f"{escape(text[begin:start])}<mark>{escape(text[start:end])}</mark>{escape(text[end:stop])}"


# ---- Rendering a group

SHOWN_CHARACTERS = 20_000
SHOWN_COMPLETIONS = 40
"""The number of distinct completions per page."""
SHOWN_ANSWERS = 60
END_CHARACTERS = 60
"""A duplicate completion is not shown in full. Only this many characters from its end are shown."""
_FACT_LABELS = {
    "label from": "label source",
    "end state": "final state",
    "jury": "external votes",
    "reference": "ground truth",
    "majority": "majority answer",
    "completions right": "correct completions",
    "change": "change in correctness",
}
"""Display names for the rows of the summary table that is shown below a prompt.

The keys are the rows' internal names, which the JSON output uses. An unlisted row is shown under its internal name.
"""


def share(value: float | None) -> str:
    """Format a fraction as a percentage, or return "" for None."""
    return "" if value is None else f"{100 * value:.1f}%"


def group_url(role: Role, row: Mapping[str, Any], **more: int | str) -> str:
    """Return the URL of the page that shows one prompt's completions, such as `/group?role=train&step=3&group=17`.

    `row` supplies the `step` and `group_id`. Keyword arguments become query parameters, unless they are empty.
    """
    more = {name: value for name, value in more.items() if value}
    return "group?" + urlencode({"role": role.value, "step": row["step"], "group": row["group_id"], **more})


def group_part(
    index: RoleIndex, step: int, group_id: int, first: int = 0, listed: str = "", run_number: int = 0
) -> str:
    """Render one prompt with its vote counts and one page of its completions.

    Identical completions are merged into one entry. `first` is the number of entries to skip before the page starts.
    `listed` is the query of the list that led here, which the links keep. `run_number` is 1 for the comparison run.

    Raises:
        DataError: `step` has no group with the ID `group_id`.
    """
    view = _Group(index, step, group_id)
    lines = "".join(
        f"<tr><th>{_FACT_LABELS.get(name, name)}</th><td>{view.render_fact(name, str(value))}</td></tr>"
        for name, value in view.facts.items()
        if value is not None
    )
    prompt = view.render_text(view.columns["prompt_text"] or "")
    shown, left = view.render_completions(first)
    links = []
    if first:
        links.append((max(0, first - SHOWN_COMPLETIONS), "previous completions"))
    if left:
        links.append((first + SHOWN_COMPLETIONS, f"{left:,} more distinct completions"))
    urls = {text: escape(group_url(index.role, view.row, first=at, list=listed, run=run_number)) for at, text in links}
    pages = " ".join(f'<a href="{url}">{text}</a>' for text, url in urls.items())
    return f"<pre>{prompt}</pre><table>{lines}</table>{view.votes()}{shown}<p>{pages}</p>"


def group_json(index: RoleIndex, step: int, group_id: int) -> str:
    """Return one prompt, its completions and the result of their vote as JSON.

    The completions are listed under the answer that they gave. Identical completions share one entry, which holds their
    text and their indices.

    Raises:
        DataError: `step` has no group with the ID `group_id`.
    """
    view = _Group(index, step, group_id)
    answers = [
        {
            "answer": None if number < 0 else view.columns["representatives"][number],
            **({"result": result} if (result := view.result(number)) else {}),
            "votes": len(places),
            "is_elected": view.is_elected(number),
            "completions": [
                {"text": text, "completions": identical, **view.tool_calls(identical[0])}
                for text, identical in view.by_text(places).items()
            ],
        }
        for number, places in view.clusters.items()
    ]
    found = {
        "role": index.role.value,
        "step": step,
        "group": group_id,
        "prompt_id": view.row["prompt_id"],
        "prompt": view.columns["prompt_text"],
        **{name.replace(" ", "_").replace("-", "_"): value for name, value in view.facts.items()},
        "agreement": view.row["agreement"],
        "margin": view.row["margin"],
        "answers": answers,
    }
    return json.dumps(found, ensure_ascii=False, indent=1)


def _describe_ineligible(answers: Sequence[str | None] | None) -> str | None:
    """List the answers that could block the label but not win, as in "nothing x5, 12 x2". Return None if none exist."""
    counts = sorted(count_ineligible(answers).items(), key=lambda item: -item[1])[:SHOWN_ANSWERS]
    return ", ".join(f"{cut(answer, 60) or 'nothing'} x{count}" for answer, count in counts) or None


class _Group:
    """Loads one prompt's completions and votes from disk, and renders them as HTML."""

    def __init__(self, index: RoleIndex, step: int, group_id: int) -> None:
        place = index.find(step, group_id)
        if place is None:
            raise DataError(f"This step has no group {group_id}. Choose a group from the list.")
        self.row: dict[str, Any] = index.table.slice(place, 1).to_pylist()[0]
        """The summary values, such as agreement and label, that the list page shows for this prompt."""
        stored = read_file(index.files[step].path, row=self.row["row"])
        summary = stored.drop_columns(["completions", "observations", "tool_values"])
        self.columns: dict[str, Any] = summary.to_pylist()[0]
        self._completions = groups_of(stored)[0].completions
        self.clusters = by_cluster(self.columns["cluster"] or [-1] * len(self._completions))
        self._has_formulas = index.has_short_answers
        audit = index.audited(self.row)
        majority = {True: "right", False: "wrong", None: "not audited"}[audit.get("is_correct")]
        self.facts = {
            "pseudo-label": self.columns["pseudo_label"],
            "agreement": share(self.row["agreement"]),
            "margin": share(self.row["margin"]),
            "label from": self.columns["provenance"],
            "end state": self.columns["end_state"],
            "ineligible answers": _describe_ineligible(self.columns["ineligible"]),
            "ineligible external votes": _describe_ineligible(self.columns["jury_ineligible"]),
            "jury": self.columns["jury_provenance"] or None,
            "reference": audit.get("reference"),
            "majority": "tie" if self.row["is_tied"] else majority,
            "completions right": share(audit.get("average_accuracy")),
            "change": audit.get("change"),
        }

    def render_text(self, text: str, answer: str | None = None) -> str:
        """Render a prompt or a completion as HTML, and highlight the last occurrence of `answer`.

        LaTeX formulas are typeset only if the run expects short answers, as opposed to JSON, SQL or free text.
        """
        text = cut(text, SHOWN_CHARACTERS)
        if self._has_formulas:
            return with_formulas(text, answer)
        start = text.rfind(answer) if answer else -1
        return _marked(text, 0, len(text), start, start + len(answer or ""))

    def render_fact(self, name: str, value: str) -> str:
        is_structured = name in ("pseudo-label", "reference") and not self._has_formulas
        return answer_html(value) if is_structured else escape(value)

    def result(self, number: int) -> str | None:
        """If the answer with index `number` is an SQL query, return a summary of its result rows. Otherwise None."""
        places = self.clusters.get(number)
        stored = self._column_value("answers", places[0]) if places else None
        return stored if stored and RESULT.fullmatch(stored) else None

    def is_elected(self, number: int) -> bool:
        """Return whether the vote chose the answer with index `number` as the pseudo-label."""
        return number >= 0 and number == self.columns["label_cluster"]

    def by_text(self, places: list[int]) -> dict[str, list[int]]:
        """Map each distinct text to the indices of the completions with that text, most frequent text first.

        Only the completions whose indices are in `places` are included.
        """
        identical: dict[str, list[int]] = {}
        for place in places:
            identical.setdefault(self._completions[place].transcript, []).append(place)
        return dict(sorted(identical.items(), key=lambda item: (-len(item[1]), item[1][0])))

    def tool_calls(self, place: int) -> dict[str, Any]:
        """Return the JSON entry that lists the tool calls of completion `place`, or no entry if it made none."""
        calls = [asdict(one) for seen in self._completions[place].observations for one in seen.results]
        return {"tool_calls": calls} if calls else {}

    def votes(self) -> str:
        """Render an HTML table that shows each answer's vote count as a bar."""
        total, counts = len(self._completions), {number: len(places) for number, places in self.clusters.items()}
        lines = "".join(
            f'<tr><td>{self._render_answer(number)}</td><td><meter min="0" max="{total}" value="{count}"></meter></td>'
            f"<td>{count} of {total}</td></tr>"
            for number, count in [*counts.items()][:SHOWN_ANSWERS]
        )
        if rest := [*counts.values()][SHOWN_ANSWERS:]:
            lines += f"<tr><td>{len(rest):,} other answers</td><td></td><td>{sum(rest)} of {total}</td></tr>"
        return f'<table class="answers">{lines}</table>'

    def _render_answer(self, number: int) -> str:
        """Render the answer with index `number` as HTML. LaTeX is shown both as source and as a typeset formula."""
        if number < 0:
            return "no answer"
        answer = self.columns["representatives"][number]
        if not self._has_formulas:
            result = self.result(number)
            return answer_html(answer) + (f' <span class="note">{escape(result)}</span>' if result else "")
        typeset = formula(answer) if len(answer) < 300 and any(sign in answer for sign in "\\^_") else None
        return f"<code>{escape(cut(answer, 200))}</code>" + (f" {typeset}" if typeset else "")

    def render_completions(self, first: int) -> tuple[str, int]:
        """Render one page of completions, grouped by answer. Return (HTML, number of entries on later pages).

        Identical completions are merged into one entry. `first` is the number of entries to skip.
        """
        made, position, end = "", 0, first + SHOWN_COMPLETIONS
        for number, places in self.clusters.items():
            identical = [*self.by_text(places).values()]
            inside = "".join(map(self._completion, identical[max(0, first - position) : max(0, end - position)]))
            position += len(identical)
            if inside:
                elected = ' <span class="tag won">pseudo-label</span>' if self.is_elected(number) else ""
                title = f"{self._render_answer(number)} x{len(places)}{elected}"
                made += f'<section class="cluster"><h3>{title}</h3>{inside}</section>'
        return made, max(0, position - end)

    def _completion(self, identical: list[int]) -> str:
        """Render the first of several identical completions in full, and list the duplicates in a collapsed section."""
        place, *others = identical
        text = self.render_text(self._completions[place].text, self._column_value("answers", place))
        count = f" and {len(others):,} identical" if others else ""
        turns = "".join(map(_render_turn, self._completions[place].observations))
        made = f'<p class="note">{self._facts(place, count)}</p>{turns}<pre>{text}</pre>'
        if not others:
            return made
        lines = "".join(
            f"<li>{self._facts(other)} <code>{escape(self._completions[other].text[-END_CHARACTERS:])}</code></li>"
            for other in others[:SHOWN_COMPLETIONS]
        )
        rest = f"<li>{len(others) - SHOWN_COMPLETIONS:,} more</li>" if len(others) > SHOWN_COMPLETIONS else ""
        return f"{made}<details><summary>identical completions</summary><ul>{lines}{rest}</ul></details>"

    def _column_value(self, name: str, place: int) -> Any:
        return self.columns[name][place] if self.columns[name] else None

    def _facts(self, place: int, count: str = "") -> str:
        made = self._completions[place]
        reward, weight, entropy = (self._column_value(name, place) for name in ("rewards", "weights", "entropies"))
        facts = [
            f"#{made.index}{count}",
            "no reward" if reward is None else f"reward {reward:g}",
            "not trained on" if self._column_value("train_mask", place) is False else "",
            self._column_value("outcomes", place),
            "" if weight is None else f"vote weight {weight:.3g}",
            made.finish_reason,
            f"{len(made.token_ids)} tokens",
            f"{made.num_observation_tokens} tokens of tool output" if made.observations else "",
            f"mean logprob {made.rollout_logprobs.mean():.3f}" if len(made.rollout_logprobs) else "",
            "" if entropy is None else f"entropy {entropy:.3f}",
            versions(made.spans),
        ]
        return escape(" | ".join(filter(None, facts)))


def _render_turn(observation: Observation) -> str:
    """Render a turn that called tools, and each call's status and output, as HTML."""
    unread = "" if len(observation.token_ids) else " | not read by the model"
    outputs = "".join(
        f'<p class="note">tool {escape(cut(one.name, 60))} | {one.status}{unread}</p>'
        f"<pre>{escape(cut(one.output, SHOWN_CHARACTERS))}</pre>"
        for one in observation.results
    )
    return f"<pre>{escape(cut(observation.turn_text, SHOWN_CHARACTERS))}</pre><blockquote>{outputs}</blockquote>"


def versions(spans: Sequence[VersionSpan]) -> str:
    """Describe which versions of the model's weights generated a completion, for example "version 3".

    Each span is a stretch of tokens from one version. If the weights were updated during generation, the result looks
    like "version 3, 4 from token 120".
    """
    later = [f"{span.version} from token {span.start}" for span in spans[1:]]
    return ", ".join([f"version {spans[0].version}", *later]) if spans else ""
