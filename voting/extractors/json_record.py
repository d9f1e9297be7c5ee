"""The `json` extractor, which takes a whole JSON object or list (a record) as a completion's answer.

A record is returned in a canonical form, so two records are the same answer exactly when their strings are equal. The
`tool_call` extractor also uses this module's parsing functions.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any

from pydantic import field_validator

from quorum.registry import Options
from quorum.utils.strict_json import parse_json

from ..ineligible import NOTHING
from .reply import after_thinking, around_reasoning

MAX_CHARACTERS = 100_000
"""A JSON answer or list of tool calls with more characters than this casts no vote."""
MAX_DEPTH = 32
"""A JSON answer whose brackets nest deeper than this casts no vote."""

RECORD_START = (
    r"""\{\s*+(?:["'}\u201c\u2018]|/[/*]|#\s|\w++[\w -]{0,60}+\s*+:|\Z)"""
    r"""|\[\s*+(?:[\[\]{"]|/[/*]|#\s|\Z|(?:-?[0-9][0-9.eE+-]*+|true|false|null)\s*+[,\]])"""
)
"""Matches the start of a JSON object or list, even a malformed one. It does not match `{x}` or `[sic]`."""
_RECORD_START = re.compile(RECORD_START)
_TOKEN = re.compile(r""""(?>[^"\\]|\\.)*+"?|'(?>[^'\\]|\\.)*+'?|(?P<open>[\[{(])|(?P<close>[\]})])""", re.DOTALL)
_AFTER_KEY = re.compile(r'[{,]\s*+"[^"]*+"\s*+:\s*+\Z')
_LIST_END = re.compile(r"\s*+,?\s*+\]")
_CITATION = re.compile(r"\[[0-9]{1,3}\]")
_AFTER_WORD = re.compile(r"[\w.] ?\Z")


class JsonOptions(Options):
    """Options of the `json` extractor."""

    json_schema: dict[str, Any] | None = None
    """A JSON Schema. A completion whose record does not satisfy it casts no vote. If unset, any record can vote."""
    fields: tuple[str, ...] = ()
    """The fields to vote on, such as `[name, address.city]`. Other fields, such as the model's reasoning, are ignored.
    In a list, the fields are selected from each item. If empty, all fields count.
    """

    @field_validator("fields", mode="before")
    @classmethod
    def _accept_one_field(cls, value: Any) -> Any:
        return (value,) if isinstance(value, str) else value

    @field_validator("fields")
    @classmethod
    def _check_fields(cls, names: tuple[str, ...]) -> tuple[str, ...]:
        if wrong := [name for name in names if "" in name.split(".")]:
            raise ValueError(f"The field name {wrong[0]!r} has an empty part. Write it in the form address.city.")
        return names

    @field_validator("json_schema")
    @classmethod
    def _check_schema(cls, schema: dict[str, Any] | None) -> dict[str, Any] | None:
        if schema is None:
            return None
        from jsonschema import SchemaError

        validator = _validator(schema)
        try:
            validator.check_schema(schema)
        except SchemaError as error:
            raise ValueError(f"The JSON Schema is invalid at {error.json_path}: {error.message}.") from error
        if schema and not schema.keys() & validator.VALIDATORS.keys():
            raise ValueError(
                f"The JSON Schema would accept every record, because none of its keys {list(schema)} is a constraint. "
                "Write it in the form {type: object, properties: {age: {type: integer}}, required: [age]}."
            )
        for path, value in leaves(schema):
            if path[-1:] == ("$ref",) and isinstance(value, str):
                _check_reference(schema, value)
        return schema

    @cached_property
    def validator(self) -> Any:
        """The `jsonschema` validator for `json_schema`, or None if there is no schema."""
        return None if self.json_schema is None else _validator(self.json_schema)


def _check_reference(schema: dict[str, Any], reference: str) -> None:
    from referencing import Registry
    from referencing.exceptions import Unresolvable
    from referencing.jsonschema import DRAFT202012

    if not reference.startswith("#"):
        raise ValueError(
            f"The JSON Schema refers to another document, {reference!r}, which Quorum does not load. Copy that "
            "schema into $defs and refer to it as #/$defs/NAME."
        )
    try:
        Registry().resolver_with_root(DRAFT202012.detect(schema).create_resource(schema)).lookup(reference)
    except Unresolvable as error:
        raise ValueError(
            f"The JSON Schema refers to {reference!r}, but does not define it. Correct the $ref or add the definition."
        ) from error


def _validator(schema: dict[str, Any]) -> Any:
    from jsonschema.validators import Draft202012Validator, validator_for
    from referencing import Registry

    # With its default registry, jsonschema would download the schemas that this one refers to.
    return validator_for(schema, default=Draft202012Validator)(schema, registry=Registry())


@around_reasoning
def extract_json(text: str, options: JsonOptions | None = None) -> str | None:
    """Extract the last JSON object, or list of objects, from a completion and return it in canonical form.

    A list of plain values is read only if the text contains no object.

    Returns:
        Compact JSON with sorted keys. The result is None if the record is malformed, unfinished, empty, too large or
            rejected by the schema. An earlier record, or a part of the broken record, is never used instead.

    Example:
        >>> extract_json('Here it is: {"name": "Ann", "age": 31.0}')
        '{"age":31,"name":"Ann"}'
        >>> extract_json('{"name": "Ann", "home": {"city": "Rome"}') is None
        True
    """
    record = read_record(after_thinking(text))
    selected = _select(record, options.fields if options else ())
    if all(is_blank(value) for _, value in leaves(selected)):
        return None
    try:
        answer = canonical_json(selected)
    except ValueError:
        return None
    return answer if _fits_schema(record, options) else None


@around_reasoning
def read_empty_record(text: str, options: JsonOptions | None = None) -> str | None:
    """Return `NOTHING` if a completion's record is well formed but empty, and None otherwise.

    A bare `{}` gives None, because it does not say what is missing.

    Example:
        >>> [read_empty_record(text) for text in ('{"people": []}', "[]", "{}", '{"people": [')]
        ['', '', None, None]
    """
    record = read_record(after_thinking(text))
    selected = _select(record, options.fields if options else ())
    is_empty = selected not in (None, {}) and all(is_blank(value) for _, value in leaves(selected))
    return NOTHING if is_empty and _fits_schema(record, options) else None


def json_advice(texts: Sequence[str], options: JsonOptions) -> str | None:
    """Return a warning if none of a group's records has one of the selected fields, which suggests a wrong name."""
    for name in options.fields:
        records = filter(None, (read_record(after_thinking(text)) for text in texts))
        lacks_field = (all(value == {} for _, value in leaves(_select(record, (name,)))) for record in records)
        if next(lacks_field, False) and all(lacks_field):
            return (
                f"voting.extractor.options.fields selects the field {name!r}, but none of a prompt's records has it. "
                "Unless the field is optional, correct its name or ask for it in the prompt."
            )
    return None


def _select(value: Any, fields: Sequence[str]) -> Any:
    """Return the parts of a JSON value that the dotted names in `fields` select. Without names, return all of it."""
    if not fields or value is None:
        return value
    if isinstance(value, list):
        return [_select(item, fields) for item in value]
    selected = {}
    for key, inner in value.items() if isinstance(value, dict) else ():
        if key in fields:
            selected[key] = inner
        elif below := [name.removeprefix(f"{key}.") for name in fields if name.startswith(f"{key}.")]:
            selected[key] = _select(inner, below)
    return selected


def read_record(text: str) -> Any:
    """Parse the last JSON object or list in a text. Return None if there is none, or if it is malformed."""
    try:
        return parse_json(_last_record(text))
    except ValueError:
        return None


def is_blank(value: Any) -> bool:
    """Return whether a JSON value is null, a blank string or an empty container."""
    return value in (None, [], {}) or not str(value).strip()


def _fits_schema(record: Any, options: JsonOptions | None) -> bool:
    if options is None or options.validator is None:
        return True
    return all(_lacks_only_ignored_fields(error, options.fields) for error in options.validator.iter_errors(record))


def _lacks_only_ignored_fields(error: Any, fields: Sequence[str]) -> bool:
    """Return whether a schema violation only concerns missing fields that do not vote, which ground truth may omit."""
    if not fields or error.validator != "required":
        return False
    parent = "".join(f"{key}." for key in error.absolute_path if isinstance(key, str))
    missing = [f"{parent}{key}." for key in error.validator_value if key not in error.instance]
    return not any(path.startswith(f"{name}.") or name.startswith(path) for path in missing for name in fields)


def _last_record(text: str) -> str:
    """Return the last JSON object or list in the text, unparsed, or "" if there is none.

    The result is also "" if that value seems to be a fragment of a larger one, such as one item of a list.
    """
    found, is_whole, end = "", False, 0
    while start := _RECORD_START.search(text, end):
        before = text[end : start.start()]
        end = bracket_end(text, start.start())
        span = text[start.start() : end]
        if "{" in found and "{" not in span:
            continue
        if found[:1] == span[0] and before.strip() in ("", ","):
            # Consecutive records are the items of a list without brackets.
            is_whole = is_whole and span == found
        elif _CITATION.fullmatch(span) and (found or _AFTER_WORD.search(before[-2:])):
            is_whole = False
        else:
            is_whole = not _AFTER_KEY.search(before[-200:]) and not _LIST_END.match(text, end)
        found = span
    return found if is_whole else ""


def bracket_end(text: str, start: int) -> int:
    """Return the index after the bracket that closes the one at `text[start]`. Brackets in quoted strings are ignored.

    Raises:
        ValueError: The bracket is not closed within `MAX_CHARACTERS`, or brackets nest deeper than `MAX_DEPTH`.
    """
    depth = 0
    for token in _TOKEN.finditer(text, start, start + MAX_CHARACTERS):
        depth += bool(token["open"]) - bool(token["close"])
        if depth == 0:
            return token.end()
        if depth > MAX_DEPTH:
            break
    raise ValueError(f"The bracket at index {start} is unclosed, or its content is too long or too deeply nested.")


def canonical_json(value: Any) -> str:
    """Write a value as compact JSON with sorted keys. Raises ValueError for NaN, infinity or invalid Unicode."""
    return (
        json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode().decode()
    )


def leaves(value: Any, path: tuple[str | int, ...] = ()) -> Iterator[tuple[tuple[str | int, ...], Any]]:
    """Yield (path, value) for each plain value and each empty container in parsed JSON.

    Example:
        >>> list(leaves({"a": [1, {}]}))
        [(('a', 0), 1), (('a', 1), {})]
    """
    if isinstance(value, dict | list) and value:
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(inner, (*path, key))
    else:
        yield path, value
