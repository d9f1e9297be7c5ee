"""Assembles the whole question of a row from its prompt, passage, input and choices.

Raise `quorum.migration.RULES` with any change to the assembled text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from quorum.configs.schema import DataSource
from quorum.errors import DataError

from .answer_columns import find_answer_field
from .cells import cell_text, decode_cell, find_phrase, squeeze
from .choices import CHOICE_COLUMNS, CORRECT_COLUMN, SCORED_COLUMNS, Choices, find_choices, is_listed_in, labels_in
from .columns import MISSING, PASSAGE_COLUMNS, Row, fold, lookup, prompt_columns, read_question, require, top_level
from .conversation import KNOWN_USER_TURN, ParsedPrompt
from .prompt_template import fill_template, template_fields

MAX_CHARACTERS = 5_000_000
"""A longer prompt is refused before its text is hashed or searched."""
_INPUT_COLUMNS = ("input", "instances", "text")
PART_COLUMNS = CHOICE_COLUMNS.union(PASSAGE_COLUMNS, _INPUT_COLUMNS, ("instruction", "system"))
"""The normalized names of all columns that may be added to a prompt."""
_PASSAGE_FIELDS = ("title", "text", "content", "sentences", "contexts")
"""The fields of a passage record that are shown. Other fields may be annotations that reveal the answer."""
_ANSWER_CUE = re.compile(r"\n+(?:Answer|A):\s*\Z|\Z")


class Question(NamedTuple):
    """The whole question of a row."""

    asked: ParsedPrompt
    choices: Choices | None = None
    labels: tuple[str, ...] = ()
    """The label under which the model sees each choice. Empty if it sees no labels."""
    columns: tuple[str, ...] = ()
    """The normalized names of the further columns that the question includes."""
    withheld: tuple[str, ...] = ()
    """The names in `voting.columns` whose content the question would otherwise include."""


def whole_question_columns(source: DataSource, others: Iterable[str] = ()) -> frozenset[str]:
    """Return the columns that `read_whole_question` needs, together with `others`."""
    wanted = prompt_columns(source).union(others)
    # A column is read under one spelling only, and a setting's spelling takes precedence.
    for names in (top_level(template_fields(source.prompt_template)), PART_COLUMNS):
        taken = set(map(fold, wanted))
        wanted |= {name for name in names if fold(name) not in taken}
    return wanted


def read_whole_question(row: Row, source: DataSource, setting: str = "prompt") -> Question:
    """Return a row's question, built from the source's template or else from the columns of a known layout.

    Args:
        setting: "prompt" or "paraphrase", which selects the column that holds the question itself.

    Raises:
        DataError: The prompt is missing, invalid or far too long, or the template includes an answer.
    """
    question = _build_question(row, source, setting)
    size = sum(len(turn.content) for turn in question.asked.turns())
    if size > MAX_CHARACTERS:
        raise DataError(
            f"{row.where}: the prompt has {size:,} characters, but the limit is {MAX_CHARACTERS:,}. Shorten or remove "
            "this row."
        )
    return question


def _build_question(row: Row, source: DataSource, setting: str) -> Question:
    if source.prompt_template is not None:
        return _from_template(row, source, setting)
    whole = _from_layout(row, source, setting)
    shown, withheld = whole, list[str]()
    for name in source.hidden_columns:
        is_asked = any(one and f"{fold(one)}.".startswith(f"{fold(name)}.") for _, one in source.columns)
        if not is_asked and not PART_COLUMNS.isdisjoint(fold(name).split(".")):
            row = row._replace(values=_without_field(row.values, fold(name)))
            if (rest := _from_layout(row, source, setting)).asked != shown.asked:
                shown, withheld = rest, [*withheld, name]
    if whole.choices and not shown.choices:  # The ground truth may still be an index into the choices.
        shown = shown._replace(choices=whole.choices, labels=labels_in(user_text(shown.asked), whole.choices))
    return shown._replace(withheld=tuple(withheld)) if withheld else whole


def read_own_question(row: Row, source: DataSource, setting: str = "prompt") -> str:
    """Return the text that a row's template or prompt column gives, alone. A chat gives its last user turn."""
    if source.prompt_template is not None:
        return user_text(_from_template(row, source, setting).asked)
    without_input = row._replace(values=_without_field(row.values, "input"))
    is_instruction = fold(source.columns.prompt) == "instruction"
    return user_text(_read_prompt_column(without_input if is_instruction else row, source, setting))


def layout_template(row: Row, source: DataSource, names: Iterable[str]) -> str:
    """Return a `prompt_template` that adds the columns `names` to the prompt column, in their usual order."""
    prompt, parts = source.columns.prompt, {part for name in names for part in fold(name).split(".")}
    before = [name for name in ("system", "instruction", *PASSAGE_COLUMNS) if name in parts]
    after = [name for name in _INPUT_COLUMNS if name in parts and (name != "text" or fold(prompt) == "instruction")]
    order = [prompt, *before, *after] if fold(prompt) == "instruction" else [*before, prompt, *after]
    nested = {name: f"{prompt.rpartition('.')[0] or prompt}.{name}" for name in order}
    paths = {name: path for name, path in nested.items() if lookup(row.values, path) is not MISSING}
    paths["instances"] = "instances.0.input"
    text = "\n\n".join(f"{{{paths.get(name, name)}}}" for name in order)
    return text if CHOICE_COLUMNS.isdisjoint(parts) else text + "\n{choices}"


def _without_field(cell: Any, path: str) -> Any:
    """Return a row or record without the field that has the normalized, dotted name `path`."""
    if not isinstance(record := decode_cell(cell), Mapping):
        return cell
    first, _, rest = path.partition(".")
    kept = {key: one for key, one in record.items() if fold(key) != path}
    return {key: _without_field(one, rest) if fold(key) == first else one for key, one in kept.items()}


def _from_layout(row: Row, source: DataSource, setting: str) -> Question:
    asked = _read_prompt_column(row, source, setting)
    if not (cells := part_cells(row, source)):
        return Question(asked)
    is_instruction, choices = fold(source.columns.prompt) == "instruction", find_choices(cells)
    if is_instruction and not asked.system and isinstance(cells.get("system"), str):
        asked = asked._replace(system=cells["system"])
    own, seen = user_text(asked), "\n".join(turn.content for turn in asked.turns())
    labels = labels_in(seen, choices) if choices else ()
    if not own or (asked.text and KNOWN_USER_TURN.search(own)):  # Added text would land outside the user's turn.
        return Question(asked, choices, labels)
    parts = _missing_parts(cells, own, seen, is_instruction=is_instruction)
    before = [text for name, text in parts.items() if not is_instruction and name not in _INPUT_COLUMNS]
    text = "\n\n".join([*before, own, *list(parts.values())[len(before) :]])
    if choices is None:
        return Question(_with_user_text(asked, text), columns=tuple(parts))
    labels = labels or (labels_in(text, choices) if parts else ())
    if not labels and not is_listed_in(seen, choices):
        text, labels = _ANSWER_CUE.sub(lambda cue: f"\n{choices.render()}{cue[0]}", text, count=1), choices.letters
    return Question(_with_user_text(asked, text), choices, labels, (*parts, *choices.columns))


def part_cells(row: Row, source: DataSource) -> dict[str, Any]:
    """Return the cells that may be added to a row's prompt, by normalized name.

    If the prompt is a field of a record, the record's other fields count too. A column that a setting names does not.
    """
    column = source.columns.prompt
    parent = column.rpartition(".")[0] or column
    record = decode_cell(lookup(row.values, parent))
    cells = [(name, name, value) for name, value in row.values.items()]
    if isinstance(record, Mapping) and (parent != column or "stem" in record):
        cells += [(f"{parent}.{name}", name, value) for name, value in record.items()]
    if not (cells := [cell for cell in cells if fold(cell[1]) in PART_COLUMNS]):
        return {}
    taken = set(map(fold, top_level(name for _, name in source.columns if name))) - {CORRECT_COLUMN, *SCORED_COLUMNS}
    return {fold(name): value for path, name, value in cells if fold(path) not in taken}


def _read_prompt_column(row: Row, source: DataSource, setting: str) -> ParsedPrompt:
    value = require(row, getattr(source.columns, setting), setting)
    if isinstance(record := decode_cell(value), Mapping):
        value = record.get("stem", value)
    values = row.values if source.prompt_template is None else {**row.values, "input": None}
    is_continued = source.continue_final_message
    return read_question(values, value, source.columns.prompt, row.where, is_continued=is_continued)


def _from_template(row: Row, source: DataSource, setting: str) -> Question:
    names = tuple(map(fold, template_fields(source.prompt_template)))
    asked, own = ParsedPrompt("", system=cell_text(row.values.get("system_prompt"))), None
    value = lookup(row.values, source.columns.prompt)
    if fold(source.columns.prompt) in names and value is not MISSING and value and not isinstance(value, int | float):
        asked = _read_prompt_column(row, source, setting)
        own = user_text(asked)
    text, choices = fill_template(row, source, own, find_choices(part_cells(row, source)))
    if not text.strip():
        raise DataError(f"{row.where}: the columns that prompt_template names are empty. Remove this row.")
    if choices is None:
        return Question(_with_user_text(asked, text), columns=names)
    labels = choices.letters if choices.render() in text else labels_in(text, choices)
    return Question(_with_user_text(asked, text), choices, labels, (*names, *(choices.columns if labels else ())))


def _missing_parts(cells: Mapping[str, Any], own: str, seen: str, *, is_instruction: bool) -> dict[str, str]:
    """Return the instruction, passages and input that a prompt lacks, by column and in that order.

    `own` is the prompt's last user turn, and `seen` is the text of all its turns.
    """
    parts: dict[str, str] = {}
    for name in ("instruction", *PASSAGE_COLUMNS, *_INPUT_COLUMNS):
        # Elsewhere, a column `text` often holds a reply or a whole training example.
        if name not in cells or (name == "text" and (not is_instruction or "input" in cells)):
            continue
        value = decode_cell(cell := cells[name])
        if name == "instances":  # Self-Instruct lists pairs of an input and an output.
            value = cell = _first_input(value)
        if find_answer_field(value):
            continue
        lines = (
            _passage_lines(value, " | " if name == "table" else " ") if name in PASSAGE_COLUMNS else [cell_text(cell)]
        )
        text, known = "\n".join(lines).strip(), squeeze("\n".join([seen, *parts.values()]))
        is_example = name not in PASSAGE_COLUMNS and " " in own and squeeze(own) in squeeze(text)
        is_new_input = is_instruction and (name == "instances" or (name == "input" and not isinstance(cell, str)))
        is_missing = any(not find_phrase(known, squeeze(line)) for line in lines if line.strip())
        if text and not is_example and (is_missing or is_new_input):
            parts[name] = text
    return parts


def _first_input(instances: Any) -> Any:
    match instances:
        case [{"input": first}, *_] | {"input": [first, *_]}:
            return first
    return None


def _passage_lines(value: Any, separator: str) -> list[str]:
    """Return the lines of a passage, which may be a text, a list or a record. `separator` joins inner lists."""
    if isinstance(value, Mapping):
        fields = [value[name] for name in _PASSAGE_FIELDS if name in value]
        if all(isinstance(one, list) and len(one) == len(fields[0]) for one in fields):  # Each title precedes its text.
            fields = [one for group in zip(*fields, strict=True) for one in group]
        value = fields
    if not isinstance(value, list | tuple):
        return [cell_text(value)]
    return [separator.join(map(str.strip, _passage_lines(one, separator))) for one in value]


def user_text(asked: ParsedPrompt) -> str:
    """Return the text of a prompt's last user turn."""
    return next((turn.content for turn in reversed(asked.turns()) if turn.role == "user"), "")


def _with_user_text(asked: ParsedPrompt, text: str) -> ParsedPrompt:
    """Return a prompt with `text` in place of its last user turn."""
    if not asked.messages:
        return asked._replace(text=text)
    last = max((index for index, turn in enumerate(asked.messages) if turn.role == "user"), default=None)
    turns = (replace(turn, content=text) if index == last else turn for index, turn in enumerate(asked.messages))
    return asked._replace(messages=tuple(turns))
