"""Parses ground-truth answers from data sets, and detects the answer format that a prompt requests."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from decimal import Decimal
from functools import lru_cache
from typing import Any, NamedTuple

from ..sources.conversation import parsed, restore_backslashes

_ANSWER_KEYS = ("target", "answer", "answers", "ground_truth", "value", "text", "label")
"""Keys under which a nested record may store its answer, in order of preference."""
_MARKED = re.compile(r"####[ \t]*([^\n]*\S)\s*\Z")
"""Matches the GSM8K-style final line of a worked solution, such as "#### 72"."""
_STATED = re.compile(
    r"(?:\b(?:answer|antwort|respuesta|r\u00e9ponse|risposta|resposta|\u043e\u0442\u0432\u0435\u0442)|\u7b54\u6848|\u7b54)"
    r"[*_]*(?:\s+(?:is|ist|es|est|\u00e8|\u00e9)\b\s*:?|\s*[:\uff1a]|\u662f|\u4e3a)[*_\s]*",
    re.IGNORECASE,
)
"""Matches the words that introduce a final answer, such as "answer is:" or "**Answer:**", in several languages."""
_SIGN_OFF = re.compile(
    r"(?:(?<=[.!$}])[ \t]+|\n)[*_(]*(?:(?:I|we) (?:hope|trust)|hope(?:fully| th| it)|(?:please )?let me know|feel free"
    r"|thanks|thank you|good luck|Q\.?E\.?D|\u220e)[^\n0-9]*\s*\Z",
    re.IGNORECASE,
)
"""Matches a closing remark after the answer, such as "I hope it is correct."."""
_SENTENCE_END = re.compile(r"\n|(?<=[^\W_]{2}|.[0-9$)}%*])[.!]\s+(?=[A-Z][a-z' ])")
_TAGGED = re.compile(r"<answer>\s*(.*?)\s*</answer>", re.DOTALL)
_BARE_BOX = re.compile(r"\\boxed\s+([^\s$]+)")
_WORKED_SOLUTION = re.compile(
    r"(?im)(?:^|[.!?]\s+)(?:so|thus|therefore|hence)\b|[0-9]\s*[-+*/\u00d7\u00f7x]\s*\$?[0-9.,]+\s*=\s*\$?[0-9]"
)
"""Matches evidence that a text is a worked solution: a concluding word such as "therefore", or a calculation."""
_NUMBER = re.compile(r"(?<![\w.,/])([-\u2212]?\$?[0-9][0-9,]*(?:[./][0-9]+)?)(?![0-9]*[\w^/])")
_PLAIN_WORD = re.compile(r"(?<!\\)\b[^\W\d_]{3}")
_LETTER_PAIR = re.compile(r"(?<!\\)\b[^\W\d_]{2}")
_MAX_ANSWER_WORDS = 50
"""A text with more words than this is a proof or an explanation, not a short answer."""
_MISSING_VALUES = frozenset(("", "nan", "null", "\\n", "n/a", "<na>", "#n/a", "#div/0!", "#value!", "#ref!", "#num!"))
"""Lowercase cell values that mean the row has no answer. "None" is not among them, because it is a common answer."""
_WORDS = {True: ("true", "yes"), False: ("false", "no")}


def is_no_answer(value: Any) -> bool:
    """Return whether a cell marks a missing answer: None, NaN, an empty string or a placeholder such as "n/a"."""
    if isinstance(value, float):
        return value != value
    return value is None or (isinstance(value, str) and value.strip().lower() in _MISSING_VALUES)


def accepted_answers(value: Any) -> tuple[str, ...]:
    """Return every answer that counts as correct, given the `value` in a row's ground-truth column.

    The first answer is the one to display.

    - For a list, each item is accepted.
    - For a list of numbers, the whole list is accepted too, because it may be one answer, such as two roots.
    - For a worked solution, the final answer is extracted. It is taken from the last box, from a closing "the answer
      is" or "####", or from the last sentence.
    """
    if isinstance(value, str):
        inner = parsed(value)
        is_structured = isinstance(inner, dict) or (bool(inner) and all(isinstance(one, str) for one in inner))
        if is_structured and (found := accepted_answers(inner)) != (_as_json(inner),):
            return found
        value = restore_backslashes(value)
        return (_final_answer(value) or value,)
    if isinstance(value, bool):
        return _WORDS[value]
    if isinstance(value, Mapping):
        held = next((value[key] for key in _ANSWER_KEYS if value.get(key) is not None), None)
        if held is None:
            return (_as_json(value),)
        others = [one for name in ("aliases", "normalized_aliases") for one in value.get(name) or ()]
        return tuple(dict.fromkeys([*accepted_answers(held), *map(str, others)]))
    if isinstance(value, (list, tuple)) and value:
        each = [answer for one in value for answer in accepted_answers(one)]
        is_texts = all(isinstance(one, str) for one in value)
        return tuple(dict.fromkeys(each if is_texts or len(value) == 1 else [_as_json(value), *each]))
    return (_as_json(value),)


def _final_answer(solution: str) -> str | None:
    """Return the final answer of a worked solution, or None if the text is not a solution or marks no answer."""
    text = _SIGN_OFF.sub("", solution)
    if found := last_box(text) or _stated_answer(text):
        return found
    if marked := _MARKED.search(text) or _TAGGED.search(text) or _BARE_BOX.search(text):
        return marked[1]
    return text.strip() if _NUMBER.fullmatch(text.strip("$. \n")) and text != solution else _final_number(text)


def _stated_answer(text: str) -> str | None:
    """Return the text after the last "answer is" or "Answer:", so "The answer is 42." gives "42".

    Return None if there is no such phrase, or if more lines follow the answer. As an exception, a number or formula may
    be followed by more text if that text has no digits.
    """
    markers = list(_STATED.finditer(text))
    rest = text[markers[-1].end() :].strip() if markers else ""
    first, *later = _SENTENCE_END.split(rest, maxsplit=1)
    if later and not _LETTER_PAIR.search(first) and not any(map(str.isdigit, later[0])):
        rest = first
    return None if "\n" in rest else rest.rstrip("*_.\u3002 ") or None


def is_unread_solution(answer: str) -> bool:
    """Return whether a ground-truth answer looks like a whole worked solution instead of a short final answer."""
    has_empty_mark = answer.rstrip().endswith("####") or ("\\boxed{" in answer and not last_box(answer))
    num_words = len(_PLAIN_WORD.findall(answer))
    is_worked = num_words > 2 and "=" in answer and _WORKED_SOLUTION.search(answer) is not None
    return has_empty_mark or is_worked or num_words > _MAX_ANSWER_WORDS


def _final_number(text: str) -> str | None:
    """Return the final result of a worked solution, such as "20" for "So she has 8 + 12 = 20 apples."

    The number is taken from the last sentence. If that sentence has an "=", only the text after the last "=" counts.
    Return None if there is not exactly one number there, or if the text is not a worked solution.
    """
    if not (_WORKED_SOLUTION.search(text) and _PLAIN_WORD.search(text)):
        return None
    last = re.split(r"(?<=[.!?])\s+|\n", text.strip())[-1].rpartition("=")[2]
    numbers = _NUMBER.findall(last)
    return str(numbers[0]).replace(",", "").replace("$", "") if len(numbers) == 1 else None


def _as_json(value: Any) -> str:
    """Serialize a value as JSON, writing whole floats and decimals as integers (72.0 and 72.00 become 72)."""
    if isinstance(value, Decimal):
        return f"{value.normalize():f}"
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return json.dumps(value, default=str)


def last_box(text: str) -> str | None:
    """Return the content of the last LaTeX box, including nested braces, or None if it is missing or unclosed."""
    _, box, rest = text.rpartition("\\boxed{")
    depth = 1 if box else 0
    for place, letter in enumerate(rest if box else ""):
        depth += {"{": 1, "}": -1}.get(letter, 0)
        if depth == 0:
            return rest[:place].strip()
    return None


# ---- Detecting the answer format that a prompt requests: a box, a line after "####", tags and so on
#
# The detected format decides how much of the suffix is appended, so a change here changes the rendered prompts. Raise
# `quorum.migration.RULES` with any such change.

AUTO_EXTRACTOR = "auto"
"""Name of the answer extractor that accepts every answer format."""
MARKS = ("####", "\\boxed{", "</answer>", '"Answer:"', "Answer: $")
"""Substrings, such as "####", whose presence in a prompt shows that the prompt asks for an answer format.

An exported model's chat template looks for them so that it does not ask for a second format. Jinja has no regular
expressions, so the template cannot use the more precise patterns below.
"""
_QUOTE = r"[\"'`\u2018\u201c]"
_PLACEHOLDER = r"(?:(?:your|the|my|final|correct|option)[\s_-]+)*(?:answer|number|result|solution|letter|value|x|n)?"
_FORMS = {
    "\\boxed{}": (
        ("box",),
        r"\\f?boxed?\s*\{[^\w\n]{0,9}" + _PLACEHOLDER + r"[^\w\n]{0,9}\}"
        r"|\b(?:in|inside|into|with|within)\b[^\n.]{0,25}\\boxed\b|\banswer\b[^\n]{0,30}\\boxed\s*\{"
        r"|\bbox (?:your|the) (?:final )?answer|\banswer in a box\b",
        "3 + 4 = 7, so it is \\boxed{ANSWER}.",
    ),
    "####": (
        ("####",),
        rf"(?:{_QUOTE}|\b(?:after|as|by|form|format|like|with):?)\s*#{{4}}(?!#)|^#{{4}}[ \t]*(?:-?\$?\d|[<\[({{])",
        "3 + 4 = 7\n#### ANSWER",
    ),
    "Answer:": (
        ("answer:", "answer is"),
        rf"{_QUOTE}(?:(?:so|the|my|best|correct|final)\s+)*answer(?:\s+is\b|:)"
        r"|\b(?:after|as|be|by|follows|form|format|with):?\s+(?:the )?(?:final )?answer:",
        "3 + 4 = 7\nAnswer: ANSWER",
    ),
    "<answer>": (("</answer>", "<answer>"), r"</answer>|<answer> tag", "3 + 4 = 7 <answer>ANSWER</answer>"),
    "JSON": (
        ("json",),
        r"\b(?:answer|enclose|format|give|output|produce|provide|put|reply|respond|return|write)\b[^\n.]{0,80}?"
        r"\b(?:a|as|in|inside|only|valid|with)\s+(?:(?:an?|only|raw|single|strict|the following|valid)\s+)*json\b",
        '{"FIELD": "ANSWER"}',
    ),
    "a letter": (
        ("letter", "a, b", "a,b"),
        r"(?-i:\$LETTER\b|\bLETTER is\b)|[<\[({]\s*letter\s*[>\])}]|\bletter (?:choice|from the)\b"
        r"|\b(?:answer|reply|respond)\s+(?:\w+\s+){0,3}letter\b"
        r"|\bletter of (?:one|the|your)\b[^\n.]{0,20}\b(?:answer|choice|option)"
        r"|\b(?:answer|choice|option)(?:'?s)?[ _]letter\b|\bis (?:one of )?A, ?B\b",
        "ANSWER",
    ),
}
"""Maps a format name to (keywords for a quick pre-check, regex that detects the request, example completion)."""
FORMAT_NAMES = tuple(_FORMS)
_PATTERNS = {name: (keywords, re.compile(asked, re.I | re.M)) for name, (keywords, asked, _) in _FORMS.items()}
_FIELD = re.compile(r"[\"'`]((?:\w*_)?(?:answer|choice|result|solution))[\"'`]", re.IGNORECASE)
_MENTIONED_HASHES = re.compile(r"[^#\s][ \t]*####(?!#)")
"""Matches "####" in the middle of a line, where it cannot be a Markdown heading."""
_SENTENCE = re.compile(r"(?<=[.!?])(?=\s)")


class RequestedFormat(NamedTuple):
    """An answer format that a prompt requests."""

    name: str
    example: str
    """An example completion in this format."""
    answer: str
    """The answer that an extractor should find in `example`."""


def requested_formats(prompt: str) -> tuple[RequestedFormat, ...]:
    r"""Return the distinct answer formats that a prompt requests, or an empty tuple if it requests none.

    Example:
        >>> [form.name for form in requested_formats('2 + 2? Output the final answer after "####".')]
        ['####']
        >>> requested_formats(r"2 + 2? Put the answer within \boxed{}.")[0].example
        '3 + 4 = 7, so it is \\boxed{7}.'
    """
    lowered = prompt.lower()
    names = [
        name
        for name, (keywords, pattern) in _PATTERNS.items()
        if any(one in lowered for one in keywords) and pattern.search(prompt)
    ]
    answer = "B" if "a letter" in names else "7"
    if len(names) > 1 and "a letter" in names:
        names.remove("a letter")  # the letter goes inside the other format
    return tuple(RequestedFormat(name, example_completion(name, answer, prompt), answer) for name in names)


def compatible_suffix(suffix: str, prompt: str, extractor: str) -> str:
    r"""Return the sentences of `suffix` to append to `prompt`, avoiding a second request for an answer format.

    `extractor` is the name of the run's answer extractor. If the prompt requests no format, the whole suffix is kept.
    Otherwise:

    - With `auto`, which reads every format, all sentences that request a format are removed.
    - Any other extractor may need the suffix's format, so only sentences that repeat the prompt's format are removed.

    Example:
        >>> compatible_suffix(r" Think. Put the answer within \boxed{}.", 'How many? Answer after "####".', "auto")
        ' Think.'
    """
    sentences = _sentences(suffix)
    if not any(names for _, names in sentences) or prompt.rstrip().endswith(suffix.strip()):
        return suffix
    asked = {form.name for form in requested_formats(prompt)}
    if not asked:
        return suffix
    return "".join(
        text for text, names in sentences if not names or (extractor != AUTO_EXTRACTOR and not names <= asked)
    )


def adds_second_format(suffix: str, prompt: str) -> bool:
    r"""Return whether appending `suffix` asks for an answer format other than the one that the prompt names.

    Example:
        >>> adds_second_format(r" Put the answer within \boxed{}.", "How many? The last line starts #### and a number.")
        True
    """
    added = {name for _, names in _sentences(suffix) for name in names} - {"a letter"}
    if not added:
        return False
    own = prompt.rstrip().removesuffix(suffix.strip())
    named = {form.name for form in requested_formats(own)} - {"a letter"}  # A letter fits inside any other format.
    if "####" in own and _MENTIONED_HASHES.search(own):
        named.add("####")
    return bool(named) and not named & added


def example_completion(name: str, answer: str, prompt: str = "") -> str:
    """Return a made-up completion that states `answer` in the answer format `name`, such as "####" or "JSON".

    For JSON, the field's name is taken from `prompt` and defaults to "answer".
    """
    field = _FIELD.search(prompt)
    return _FORMS[name][2].replace("ANSWER", answer).replace("FIELD", field[1] if field else "answer")


@lru_cache(maxsize=64)
def _sentences(suffix: str) -> tuple[tuple[str, frozenset[str]], ...]:
    """Split a suffix into sentences, each paired with the answer formats that it requests."""
    return tuple((text, frozenset(form.name for form in requested_formats(text))) for text in _SENTENCE.split(suffix))
