"""Serves the web page of `quorum review`, on which a person marks the correct answers.

The page shows only extracted answers. Whole completions could reveal the model by their length or style.
"""

from __future__ import annotations

import threading
from html import escape
from pathlib import Path
from urllib.parse import parse_qs

from ...errors import DataError, StorageError
from ...utils.terminal import escape_control_characters
from ..inspect.group_view import formula
from ..inspect.pages import document
from ..inspect.server import LocalHandler, LocalServer, RefusedForm
from ..report.report_page import html_table, indented_record, prose
from .items import Item, Reply, shared_ends
from .judgements import Mark
from .prompt_text import readable_prompt
from .result import TABLE_HEAD
from .session import Review

_ASSETS = {"/review.js": "text/javascript", "/review.css": "text/css"}
_ASSET_TAGS = '<link rel="stylesheet" href="review.css"><script src="review.js" defer></script>'
_JUDGED_ELSEWHERE = (
    "Nothing was saved, because this prompt was judged after its page had been opened. The stored judgement is shown "
    "below. To replace it, choose again."
)
_MAX_FORM_BYTES = 1 << 16
_CLOSE_SECONDS = 1.0
"""The time that the browser gets to load the last page's style sheets before the server stops."""


class ReviewServer(LocalServer):
    """Shows the selected prompts of a review one at a time, stores the judgements and then shows the verdict."""

    def __init__(self, review: Review, port: int = 0) -> None:
        self.review = review
        self._shared_ends = shared_ends([readable_prompt(item.prompt.text) for item in review.items])
        super().__init__(port, _Handler)

    def answer(self, target: str) -> str | None:
        """Render the page for a URL path, or return None if the path is unknown."""
        path, selected = target.partition("?")[0], self.review.selected
        self.review.judgements.refresh()
        if path in ("/", "/result", "/closed"):
            # An interim result would reveal which model gave the answers that were just judged.
            if pending := self.review.pending:
                return self._prompt_page(selected.index(pending[0]))
            return self._result_page(is_closed=path == "/closed")
        index = {f"/prompt-{number + 1}": number for number in range(len(selected))}.get(path)
        return None if index is None else self._prompt_page(index)

    def submit(self, form: dict[str, list[str]]) -> str:
        """Carry out a submitted form, and return the relative URL of the page to show next.

        Raises:
            DataError: the form is invalid.
            RefusedForm: the form would replace a judgement that its page did not show.
            StorageError: the judgements could not be stored.
        """
        [action, *_], ticked = form.get("action", [""]), set(form.get("correct", []))
        if action == "close":
            threading.Timer(_CLOSE_SECONDS, self.shutdown).start()
            return "closed"
        item = next((item for item in self.review.selected if [item.key] == form.get("prompt")), None)
        if item is None or action not in ("save", "none", "skip"):
            raise DataError("The form does not belong to this review. Go back and reload the page.")
        indices, judgements = list(range(len(item.answers))), self.review.judgements
        if action == "save" and not (ticked and ticked <= set(map(str, indices))):
            raise DataError('No answer is ticked. Go back and tick the correct answers, or choose "None is correct".')
        judgements.refresh()
        [shown, *_] = form.get("stored", [self._stored_marks(item)])
        if shown != self._stored_marks(item):
            raise RefusedForm(self._prompt_page(self.review.selected.index(item), warning=_JUDGED_ELSEWHERE))
        if action == "skip" and not judgements.has_all(item):
            # The page did not show the earlier judgements of this prompt, so skipping it must not erase them.
            indices = [index for index in indices if not judgements.find(item, index)]
        marks = (Mark(item, i, None if action == "skip" else action == "save" and str(i) in ticked) for i in indices)
        judgements.add(marks)
        return self.next_url()

    def _stored_marks(self, item: Item) -> str:
        """Return a prompt's judgements as its page shows them. A form sends them back, to reveal a change since."""
        judgements = self.review.judgements
        verdicts = [judgements.is_correct(item, index) for index in range(len(item.answers))]
        return "-".join(map(str, verdicts)) if judgements.has_all(item) else "pending"

    def next_url(self) -> str:
        """Return the relative URL of the first pending prompt, or else of the result.

        Each prompt has a separate URL, so that Back and a reload show the prompt that the user saw there.
        """
        self.review.judgements.refresh()
        pending = self.review.pending
        return f"prompt-{self.review.selected.index(pending[0]) + 1}" if pending else "result"

    def _prompt_page(self, index: int, warning: str = "") -> str:
        review = self.review
        item, total = review.selected[index], len(review.selected)
        done, (start, end), text = total - len(review.pending), self._shared_ends, readable_prompt(item.prompt.text)
        parts = [_visible(part) for part in (text[:start], text[start : len(text) - end], text[len(text) - end :])]
        links = f'<a href="prompt-{index}" data-key="arrowleft"><kbd>&larr;</kbd> Previous</a>' if index else ""
        if review.judgements.has_all(item):
            following = f"prompt-{index + 2}" if index + 1 < total else "./"
            links += f'<a href="{following}" data-key="arrowright">Next <kbd>&rarr;</kbd></a>'
        form = _form(
            f'<input type="hidden" name="prompt" value="{item.key}">'
            f'<input type="hidden" name="stored" value="{self._stored_marks(item)}">'
            f"<fieldset><legend>Tick every correct answer</legend>{self._choices(item)}</fieldset>"
            f'<p class="note" id="stored">{self._describe_stored(item)}</p>'
            '<p class="note warning" id="unsaved" hidden>Not stored yet. Save, or undo the change to leave.</p>'
            '<div class="actions"><button name="action" value="save" data-key="enter">Save <kbd>Enter</kbd></button>'
            '<button name="action" value="none" data-key="0">None is correct <kbd>0</kbd></button>'
            '<button name="action" value="skip" data-key="s">Cannot tell <kbd>S</kbd></button>'
            f"<nav>{links}</nav></div>"
        )
        form = f'<p class="warning">{warning}</p>{form}' if warning else form
        body = (
            f'{_ASSET_TAGS}<header><h1>Prompt {index + 1} of {total}</h1><span class="sub">{done} judged</span>'
            f'</header><progress max="{total}" value="{done}" aria-label="Judged prompts"></progress>'
            f'<div class="card prompt"><span>{parts[0]}</span>{parts[1]}<span>{parts[2]}</span></div>{form}'
            '<p class="note">The answers come from the model before training and from checkpoints, in random order. '
            "Each button stores its judgement immediately, so you can stop and continue later."
            f"</p>{self._skipped_links()}"
        )
        return document(f"Review: prompt {index + 1} of {total}", body)

    def _describe_stored(self, item: Item) -> str:
        judgements = self.review.judgements
        if not judgements.has_all(item):
            return ""
        verdicts = {judgements.is_correct(item, index) for index in range(len(item.answers))}
        if True in verdicts:
            return "Stored: the ticked answers are correct."
        return "Stored: cannot tell." if None in verdicts else "Stored: none is correct."

    def _skipped_links(self) -> str:
        judgements = self.review.judgements
        links = [
            f'<a href="prompt-{number}">{number}</a>'
            for number, item in enumerate(self.review.selected, 1)
            if judgements.has_all(item)
            and any(judgements.is_correct(item, i) is None for i in range(len(item.answers)))
        ]
        return f'<p class="note" id="skipped">Prompts marked "Cannot tell": {", ".join(links)}</p>' if links else ""

    def _choices(self, item: Item) -> str:
        # Ticks on a partly judged prompt would reveal that the other answer comes from a newer checkpoint.
        judgements, choices = self.review.judgements, ""
        for index, (reply, *_) in enumerate(item.answers):
            checked = " checked" if judgements.has_all(item) and judgements.is_correct(item, index) else ""
            choices += (
                f'<label class="card choice"><input type="checkbox" name="correct" value="{index}" '
                f'data-key="{index + 1}"{checked}><span>{_answer_html(reply)}</span><kbd>{index + 1}</kbd></label>'
            )
        return choices

    def _result_page(self, *, is_closed: bool = False) -> str:
        result = self.review.compare()
        rows = [map(escape, row) for row in result.table_rows()]
        notes = "".join(f"<li>{escape(note)}</li>" for note in (*self.review.notes, *result.notes()))
        back = f'<a href="prompt-{result.num_selected}" data-key="arrowleft"><kbd>&larr;</kbd> Change a judgement</a>'
        actions = _form(
            '<div class="actions"><button name="action" value="close">Close the review</button>'
            f"<nav>{back if result.num_selected else ''}</nav></div>"
        )
        title = css = str(result.final.verdict)
        if result.final.caveat:
            title, css = "better within the length limit", "undecided"
        body = (
            f'{_ASSET_TAGS}<p class="sub">Review of {escape(self.review.path.name)}</p>'
            f'<h1 class="verdict {css}">{title.capitalize()}</h1>'
            f'<p class="lead">{escape(result.headline())}</p>'
            f'<p class="card recommended">{prose(self.review.recommendation(result))}</p>'
            f"{html_table(TABLE_HEAD, rows, range(2, len(TABLE_HEAD)))}"
            '<ul class="note"><li>A gained prompt became right, and a lost prompt '
            f"became wrong.</li>{notes}</ul>"
            f"{'' if is_closed else self._skipped_links()}"
            f"{'<p>The review is closed. The result is also in your terminal.</p>' if is_closed else actions}"
        )
        return document(f"Review: {title}", body)


def _form(content: str) -> str:
    return f'<form method="post" action="./" autocomplete="off">{content}</form>'


def _visible(text: str) -> str:
    """Escape untrusted text as HTML, and spell out the control characters that could hide or reorder it."""
    return escape(escape_control_characters(text))


def _answer_html(reply: Reply) -> str:
    shown = f"<code>{_visible(indented_record(reply.text) or reply.text)}</code>"
    if reply.canonical != reply.text:
        return f"{shown}<small>Result: {_visible(reply.canonical)}</small>"
    is_latex = len(reply.text) < 300 and "\\" in reply.text and indented_record(reply.text) is None
    return shown + ((formula(reply.text) or "") if is_latex else "")


class _Handler(LocalHandler):
    server: ReviewServer

    def do_GET(self) -> None:
        if self.path in _ASSETS:
            self.send(200, Path(__file__).with_name(self.path[1:]).read_text(encoding="utf-8"), _ASSETS[self.path])
        elif self.path == "/":
            self._redirect(*self.locked(self.server.next_url))
        else:
            super().do_GET()

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        size = int(length) if length.isdecimal() and len(length) < 10 else 0
        form = parse_qs(self.rfile.read(min(size, _MAX_FORM_BYTES)).decode("ascii", "replace"))
        try:
            code, text = self.locked(lambda: self.server.submit(form))
        except StorageError as error:
            code, text = 500, document("Not saved", f'<p class="warning">{escape(str(error))}</p>')
        self._redirect(code, text)

    def _redirect(self, code: int, text: str) -> None:
        """Send the browser to the URL `text` after a success, and otherwise send `text` as the error page."""
        if code == 200:
            self.send(303, "", location=text)
        else:
            self.send(code, text)
