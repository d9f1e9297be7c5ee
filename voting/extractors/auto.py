"""The default extractor, `auto`, which recognizes the common answer formats without configuration.

Explicit formats are tried first: a JSON field, answer tags, a box, "####" and "the answer is". The fallbacks are a
multiple-choice letter, a yes or no, and the result stated in plain sentences. A record, function call, SQL query or
program gives no answer unless the completion also marks one explicitly.
"""

from __future__ import annotations

import re

from quorum.registry import Options
from quorum.text.literals import read_literal

from ..answers.spelling import to_halfwidth
from ..ineligible import NOTHING
from .boxed import extract_boxed, last_match, remove_code_blocks
from .claims import check_claim
from .conclusion import UNANSWERED, extract_conclusion
from .json_record import is_blank, leaves, read_record
from .programs import split_at_program
from .repetition import MIN_LOOP_CHARACTERS
from .reply import around_reasoning, split_explanation, split_thinking
from .sentence import (
    IMPOSSIBLE,
    IN_GROUPS,
    is_formula,
    phrase,
    phrases,
    read_clause,
    stated_name,
    stated_quantity,
    with_english_scales,
)
from .stated import ChoiceOptions, extract_choice, read_value, statement_at
from .structure import Structure, closing_bracket, find_structures

_BOX = "\\boxed{"
_ONLY_BOX = re.compile(r"\\boxed\{(-?[0-9]+(?:[./][0-9]+)?|[(\[][0-9]+, ?[0-9]+[)\]])\}[)\]$.\s\\]*")
_MAX_CHARACTERS = 200_000
"""Only this many characters at the end of a completion are read."""
# The size of a local search, for example at the end of a thinking block.
_WINDOW_CHARACTERS = 800
_END = re.compile(r"</s>|<eo[as]>|<\|(?:endoftext|im_end|eot_id|end_of_text|return)\|>")
_QUESTION_MARKERS = ("Question", "Problem", "Q", "Exercise", "User", "Human", "Instruction", "<|im_start|>user")
_NEXT_QUESTION = re.compile(
    rf"(?m:^[#* \t]*+|\s###\s?)(?:{'|'.join(_QUESTION_MARKERS[:-1])})\b[ \d]*[*]*\s*:|<\|im_start\|>user"
)
"""Matches the start of a new question, which base models often invent after they have answered."""
# `extract_auto` returns the content of a completion's only box directly, unless one of these substrings occurs. Each
# indicates an end-of-text marker, a new question or a format that has priority over a box. It is paired with one of its
# rare characters, because searching for that character first is faster.
_FAST_PATH_BLOCKERS = (
    *(('"', 'nswer"'), (">", "nswer>")),
    *((sign[0], sign) for sign in ("</s>", "<eo", "<|", *_QUESTION_MARKERS[1:-1])),  # "Q" and "<|" cover the others.
)

_FIELD = re.compile(r'"(?:final[ _]?)?answer"\s*:\s*(?:"((?:[^"\\]|\\.)*)"|([^",}\n]+))', re.IGNORECASE)
_RECORD_LIST = re.compile(r"""\[\s*+\{\s*+["']""")
_ANSWER_KEY = re.compile(r"""["']\w*answer["']\s*:""", re.IGNORECASE)
_RECORD_FIELD = re.compile(
    r"""["']?(?<!\w)(\w++)["']?\s*+:\s*+(?:"((?>[^"\\]|\\.)*+)"|'((?>[^'\\]|\\.)*+)'|(?=([\[{]))|([^"',}\n]++))"""
)
_RESULT_KEY = re.compile(r"(?i)(?:final_?|correct_?)?(?:result|choice|solution|option)")
_COMMENT_KEY = re.compile(
    r"(?i)\w*(?:reason|explan|step|thought|think|rationale|confiden|work|calcul|question|unit)\w*"
)
"""Matches the name of a field that only accompanies an answer, such as "reasoning"."""
_TOTAL_KEY = re.compile(r"(?i)answer|result|total")
_PLAIN_VALUE = re.compile(r"-?[0-9][0-9./]*%?|[A-J]|[A-Z][a-z]+")
_BLANK = re.compile(
    r"(?>\\(?:[hv]?phantom|hspace)\{[^{}]*\}|\\(?:boxed|fbox|framebox|text[a-z]*|math[a-z]+|q?quad|underline|displaystyle)"
    r"|\\[,;:! ()\[\]_]|[\s{}$_~.*?])*+"
)
"""Matches LaTeX that displays no value, such as an empty box or a blank to fill in."""
_TAG = re.compile(
    r"""<answer>((?:(?!</?answer>).)*)(?:</answer>|\Z)|\b(?:final_?)?answer\((?:["']([^"'\n]+)["']|([-0-9.,/]+|[A-J]))\)"""
    r"|\bfinish\[([^\]\n]+)\]",
    re.IGNORECASE | re.DOTALL,
)
"""Matches `<answer>` tags, or a final call in the style of an agent, such as `Answer("B")` or `finish[7]`."""
_SOLUTION = re.compile(r"<solution>((?>(?!</?solution>).)*+)(?:</solution>|\Z)", re.IGNORECASE | re.DOTALL)
_TAGGED = ("nswer>", "NSWER>", "nswer(", "inish[")
_HASHES = re.compile(r"####[ \t]*(\S[^\n]*)(?<!:)(?=\s*(?:\n|\Z))")
_NO_VALUE = (
    r"(?![a-z])(?! (?:based|correct(?:ly)?|right|wrong|found|given|because)\b)"
    r"(?: (?:most )?(?:likely|probably|therefore))?(?:[ \t*_]*+[:：])?"
)
_ASIDE = r"(?: to [^\n.:]{1,80}?(?=[\s*_])| \([^()\n]{1,40}\))?[\s*_\]】]*+"
_COLON = r"[:：=]|—|-(?= )"
STATED = re.compile(
    rf"(?i)(?<![a-z0-9-])(?=\w)(?<!find the )(?<!get the )(?<!this )"
    rf"(?:{phrase('answer')}{_ASIDE}(?:{phrase('answer_is')}{_NO_VALUE}|{_COLON})"
    rf"|{phrase('answer_elsewhere')}(?:】[:：]?"
    rf"|(?: [^\W\d_]+){{0,2}}?{_ASIDE}(?:{phrase('answer_elsewhere_is')}{_NO_VALUE}|{_COLON})"
    r"| (?=\(?(?-i:[A-J])\)?(?:[ .।'’]|\Z))))"
)
_HEADED = re.compile(
    rf"(?im)^[#*_> \t✅]*(?:final |correct )?(?:{phrase('answer')}|{phrase('answer_elsewhere')})[*_ ]*[:：]"
)
_BLOCK = re.compile(r"[ *_]*\n+([^\n]*[a-z][^\n]*\.[ ]*\n[^\n]*[a-z][^\n]*)\s*\Z")
"""Matches several lines of sentences after an answer heading."""
_TAKEN_BACK = phrases("taken_back")
_DENIED = re.compile(r"(?i)not \W*[0-9]")
_WORKED = re.compile(r"\W*(?:step [0-9]|1[.)] [^\n]*\n+ *2[.)] )", re.IGNORECASE)
"""Matches the start of a step-by-step solution. An "Answer:" before it is only a heading."""
_SYMBOLS = re.compile(r"[ :]*([\[\](){}<>](?: ?[\[\](){}<>])*)\s*\.?\s*(?:\n|\Z)")
_EQUATION = re.compile(r"(?:[a-z]|(?:(?![x-z])[a-z]|[^A-Za-z=\\])+)\s*=\s*[-−$€£.,0-9]+")
_MORE_MATH = re.compile(r"[0-9\\]")
_MATH = re.compile(r"\\\((.+?)\\\)|\$([^$]+)\$")
_CALCULATED = re.compile(r"[-+*/×÷().,$0-9\s]+=\s*\$?(-?[0-9][0-9.,]*)")
_MONEY = re.compile(
    r"(?:[A-Z]{1,2}(?=\$))?\$?([-−]?\\?[$€£¥₹]\s?[-−]?[0-9.,]*[0-9])\$?|\[([-−]?[0-9]+(?:[./][0-9]+)?)\]"
)
"""Matches an amount with a currency sign, or a single number in square brackets."""
_LAST_SIDE = re.compile(r"(?:\\text\{[^{}]*\}|[A-Za-z][A-Za-z ]*)\s*=(?:(?:[^=,]|,[0-9])*=)*\s*((?:[^=,]|,[0-9])+)")
"""Matches a named calculation such as "Total = 3 + 4 = 7", and captures the text after the last equals sign."""
_COPULA = re.compile(r"[」』]?(?:です|である|입니다|이다)\Z|\A[「『](?=.*[」』])")
_WORD = re.compile(r"(?<![^\W\d_])(?!(?:sin|cos|tan|cot|sec|csc|ln|log|exp|sqrt|max|min|pi|mod)(?![a-z]))[^\W\d_]{2}")
"""Matches the start of a word of two or more letters, except for function names such as "sin"."""
_SYMBOL = re.compile(r"[a-z]\(|[πθ√∞≤≥≠∪∈±]")
_VERB = re.compile(r" (?:is|are|was|were|has|have|had|will|would|should|can|could|must|does|do|did|may|might) ")
_FINAL_STATEMENT = re.compile(
    r"(?i)(?:\A|, (?=so|thus|therefore|hence))[#*_ ]*+(?:(?:so|thus|therefore|hence),? )?(?:the )?"
    r"(?:final |correct )?answer\b"
)
"""Matches a statement of the answer that begins or concludes a sentence."""
_ONE_CASE = re.compile(r"(?i)\b(?:if|when|for example)\b")
"""Matches a word that limits a sentence to some inputs of a program, as in "The answer is 1 if n is 0"."""
_SENTENCE = re.compile(r"[^\n]+?(?:[.!?] |$)", re.MULTILINE)
_DIGIT = re.compile("[0-9]")
_QUOTED_AMOUNT = re.compile(r"[-$€£]?[0-9][0-9.,/]*%?(?: [a-z]+)?\.?|\(?[A-J](?:[.)](?: .*)?)?")
"""Matches an amount or a choice, which prose may put in double quotes."""
_OPENS = re.compile(r"(?:for|to|if|when|after|given|in|with|since) ", re.IGNORECASE)
"""Matches the first word of an introductory clause, as in "after the discount, it costs 8"."""
_MAX_ANSWER_SPACES = 4
"""Text after "the answer is" that has more spaces than this is treated as a sentence, not as the answer itself."""

_CHOICES = ChoiceOptions(letters="ABCDEFGHIJ")
_LETTER = re.compile(
    r"(?:a (?=[a-z])|la |the |die )?(?:(?:option|choice|alternativa|letra|opción|opção) )?(?:\\text\w*\{)?"
    r"\(?([A-J])\)?\}?(?:[.:)]+(?:[\s\x80-\uffff][^=]*)?|\s\([^()=]*\))?",
    re.IGNORECASE,
)
_LETTERS = re.compile(
    r"\(?[A-J]\)?(?:(?:,| and| or|, and|, or) \(?[A-J]\)?)+|\([A-J]\) [^()\n]*\([A-J]\) |[A-J]\) [^()\n]* [A-J]\) "
)
_OPTION = re.compile(
    r"(?:\*\*|__)\(?([A-J]|[a-j](?=\)))[.:)]+\s[^*_\n]+(?:\*\*|__)"
    r"|\boption \(?([a-j])\)|:[ \t]*+\n\s*+[*_(]{0,3}([a-j])\)\s+[A-Za-z]"
)
_OPTION_LINE = re.compile(r"^[*_( \t]*+([A-J])[.)]\s+\S", re.MULTILINE)
_LETTER_ALONE = re.compile(r"[*_(]*([A-J])[*_).:]*\s*")
_FINAL_LETTER = re.compile(r"[*_(]*([A-HJ])[*_).]*")
"""Matches a line that holds only a multiple-choice letter. "I" is omitted, because it usually starts a sentence."""
_BOLD_LETTER = re.compile(
    r"(?:A )?[^\W\d_]{2}(?>(?!\bnot\b|[.!?] )[^\n*])*+(?:(?<=:)\s++)?\*\*(?:(?i:option|choice) )?\(?([A-J])"
    r"(?:[.)] (?![A-Z]\.)[^*\n]++\*\*|(?<![0-9°] \*\*.)(?<![0-9°]\*\*.)[.)]?\*\*(?=\.|[ \t]*+(?:\n|\Z)))"
    r"(?![^\n]*\*\*\(?[A-J]\b|\s*+\*\*\(?[A-J][.)])"
)
"""Matches a sentence whose answer is a bold multiple-choice letter, as in "it is known for **B. peace**"."""
_BOLD_OPTION = re.compile(r"\*\*(?:Option|Choice) \(?([A-J])\)?\*\* (?:as )?the (?:correct|right|best)\b")
_CHOSEN = re.compile(
    r"(?:conclusion|qed|therefore|thus|hence|so|result|\A(?=[=→⇒]))[\s,:=>*⇒→-]{1,8}(?:(?:option|choice) )?"
    r"\(?(?-i:([A-J]))\W*\Z|\boption (?-i:([A-J]))\) [^.!?]* is (?:true|correct|right)\W*\Z"
    r"|\b(?:ist|is|es|est) \(?(?-i:([A-J]))\)? (?:die|der|das|the|la|el|le) (?:\w+ )?"
    r"(?:antwort|option|answer|choice|respuesta)"
    r"|(?:옵션|선택지|选项|選択肢) ?(?-i:([A-J]))(?=[가이是が])[^A-J]*\Z"
    r"|(?:^|[.!?] |\bis )\((?-i:([A-J]))\)(?: [^()]*|\W*)\Z",
    re.IGNORECASE,
)
"""Matches a multiple-choice letter that ends the last line, as in "Conclusion: D" or "(C) 4 minutes"."""

_VERDICT = re.compile(
    r"\W*(?:(No|True|False)\b(?=[*_]*(?:[.,!:;]|\s+[–—-]|\s*\Z))"
    r"|(Yes)\b(?=[*_]*(?:[.!]|,? (?:because|since|as)\b|(?:[^0-9.!\n]|\b[12][0-9]{3}\b|(?<=\bthe )[0-9.,]+%? (?=[a-z])"
    r"|[0-9.,]+ is (?:an?|not|indeed|even|odd|prime|(?:divisible by|\w+er than) [0-9.,]*[0-9])\b)*(?:[.!\n]|\Z))))"
    r"(?!\W{1,3}(?:wait|problem|worries|i\b|of course|let|here|please|that['’]s (?:right|correct)))",
    re.IGNORECASE,
)
"""Matches a yes, no, true or false that opens a reply.

A "yes" is not matched if its sentence goes on to give a number. In "Yes, 16 + 71 equals 87", the answer is 87. A number
that is clearly not the answer, such as a year, does not prevent the match.
"""
_HENCE_VERDICT = re.compile(
    r"\b(?:so|thus|therefore|hence),? \W{0,2}(yes|no)\b(?=,)"
    r"|(?:^|\n)\W{0,6}(?:in )?conclusion\W{1,6}(yes|no)\b(?=[,.])"
    r"|\b(?:statement|claim|that|this|it)(?:['’]s| is) \W{0,2}(true|false)\b",
    re.IGNORECASE,
)
_ONE_WORD = re.compile(
    r"(?=[^\W_])(?:[\w.+/'-]{1,6}|(?:(?![\u3040-\ud7af])[\w.+/'-]){1,40})"
    r"|[A-Z][\w.'-]*(?: (?:[A-Z&][\w.'-]*|of|the|and|in|de|la|von|van)){0,3} [A-Z][\w.'-]*"
    r"|[\w'-]+(?:, [\w'-]+){2,12}|(?=.{5,30}\Z)(?![Nn]o )[\w'-]+(?: [\w'.-]+){1,2}"
)
"""Matches a single word, a proper name, or a short list or phrase."""
_SIGN_OFF = re.compile(r"(?i)\W*+(?:done|hope \w+ helps)\W*")
_COMMAND = re.compile(r"\\(?:begin|end)\{\w+\}|\\[A-Za-z]+")
_NO_ANSWERS = frozenset(
    "sure ok okay hello hi thanks thank sorry certainly unknown none i i'm we you it it's that that's this let let's "
    "not please there".split()
)


@around_reasoning
def extract_auto(text: str, options: Options | None = None) -> str | None:
    r"""Extract the final answer from a completion in any common format. Return None if the text is ambiguous.

    Args:
        text: The text of one completion.
        options: Unused.

    Returns:
        The answer as written in a box, in tags or after "answer is". If the completion has only plain sentences, the
            number that they give as their result, or else the name, object or direction that they conclude with.

    Example:
        >>> extract_auto("51 + 29 = 80."), extract_auto(r"So \boxed{7}."), extract_auto("<answer>5</answer>")
        ('80', '7', '5')
        >>> extract_auto("That makes 12 stickers for each of the 6 friends.")
        '12'
    """
    start = text.find(_BOX)
    only = _ONLY_BOX.fullmatch(text, start) if start >= 0 else None
    if only:  # Fast path for the most common format.
        for character, sign in _FAST_PATH_BLOCKERS:
            place = text.find(character)
            if place >= 0 and text.find(sign, max(0, place - len(sign))) >= 0:
                break
        else:
            return only[1]
    thoughts, said = _thinking_and_reply(text)
    parts = split_explanation(_before_end(text)) if ">" in text else None
    if parts and _marks_answer(parts.preamble) and not _marks_answer(parts.reply):
        said = f"{parts.preamble}\n{parts.reply}"
    elif parts and _SIGN_OFF.fullmatch(said):
        said = ""
    if thoughts and not any(map(str.isalnum, said)):
        ending = thoughts[-_WINDOW_CHARACTERS:]
        return _clean_answer(_read_box(ending) or _read_answer_heading(ending) or "")
    asks = any(word in said for word in _QUESTION_MARKERS)  # This test is much faster than the regex search.
    starts = (question.start() for question in _NEXT_QUESTION.finditer(said)) if asks else ()
    first = next((at for at in starts if any(map(str.isalnum, said[:at])) and not _follows_bullet_list(said, at)), None)
    return (_try_solution_tags(said[:first]) if first else None) or _try_solution_tags(said)


@around_reasoning
def read_unmarked_record(text: str, options: Options | None = None) -> str | None:
    """Return the likely answer in a well-formed JSON object that marks none, or None if there is no such object.

    The value is too uncertain to become a label, but it tells whether the completion agrees with other answers. It is
    the last value that is not commentary, preferably from a field such as "total". An empty record gives `NOTHING`.

    Example:
        >>> [read_unmarked_record(text) for text in ('{"total": 12, "unit": "kg"}', '{"people": []}', '{"total": 1')]
        ['12', '', None]
    """
    if '"' not in text or "{" not in text:
        return None
    said = _thinking_and_reply(text)[1]
    if {found.extractor for found in find_structures(said)} != {"json"}:
        return None
    paths = [([key for key in path if isinstance(key, str)], value) for path, value in leaves(read_record(said))]
    fields = [(keys[-1], value) for keys, value in paths if keys and not _COMMENT_KEY.fullmatch(keys[0])]
    if not fields:
        return None
    value = ([field for field in fields if _TOTAL_KEY.search(field[0])] or fields)[-1][1]
    return NOTHING if is_blank(value) else _clean_answer(str(value))


def _thinking_and_reply(text: str) -> tuple[str, str]:
    """Split a completion into (thinking, reply), without any text after an end-of-text marker."""
    return split_thinking(_before_end(text))


def _before_end(text: str) -> str:
    text = text[-_MAX_CHARACTERS:]
    if '"' in text:
        text = text.replace('"""', "")
    first_tag = text.find("<")
    end = _END.search(text, first_tag) if first_tag >= 0 else None
    return text[: end.start()] if end else text


def _marks_answer(text: str) -> bool:
    forms = (_read_json_field, _read_tags, _SOLUTION.search, _read_box, _read_gsm8k_line, _read_stated)
    return any(read(text) is not None for read in forms)


def _follows_bullet_list(text: str, place: int) -> bool:
    """Return whether the line before the position `place` is a bullet point.

    A "Question:" line normally starts a new question that the model invented after its answer. After a bulleted list of
    facts, such a line only restates the original problem, so the text that follows must still be read.
    """
    return (
        text[max(0, place - _WINDOW_CHARACTERS) : place]
        .rstrip()
        .rpartition("\n")[2]
        .lstrip()
        .startswith(("- ", "* ", "• "))
    )


def _try_solution_tags(text: str) -> str | None:
    """Return the answer in the last `<solution>` tags, or else the answer in any other format.

    Some prompts ask for the whole worked solution in these tags. Sentences in them are therefore searched for their
    result. Answer tags, and an answer that is marked after the solution, take priority.
    """
    tags = list(_SOLUTION.finditer(text)) if "olution>" in text or "OLUTION>" in text else []
    if not tags or not (content := tags[-1][1].strip()) or _read_json_field(text) or _read_tags(text):
        return _try_formats(text)
    for part in (text[tags[-1].end() :], content):
        if any(read(part) is not None for read in (_read_box, _read_gsm8k_line, _read_stated)):
            return _try_formats(part)
    is_worked = "\n" in content or (" " in content and content.endswith("."))
    return (_try_formats(content) if is_worked else None) or _clean_answer(_tag_content(content))


def _try_formats(text: str) -> str | None:
    """Try each answer format in priority order and return the first answer found, or None.

    If a format is present but ambiguous, as in "The answer is A or B", later formats are not tried and the result is
    None.
    """
    forms = (
        _read_json_field,
        _read_tags,
        _read_box,
        _read_final_literal,
        _read_around_structures,
        _read_gsm8k_line,
        _read_final_letter,
        _read_stated,
        _read_choice,
        _read_yes_no,
        extract_conclusion,
        _read_whole_text,
    )
    text = with_english_scales(text)
    if around := split_at_program(text):
        return _clean_answer(_read_beside_program(*around) or "")
    if "```output" in text:
        text = remove_code_blocks(text)
    for form in forms:
        if (answer := form(text)) is not None:
            if form is extract_conclusion:
                answer = check_claim(text, answer)
            return _clean_answer(answer)
    return None


def _read_beside_program(before: str, after: str) -> str | None:
    """Return the answer that a reply marks outside its program, other than in the explanation of that program."""
    for text in (after, before):
        if answer := _read_json_field(text) or _read_tags(text) or _read_box(text):
            return answer
    if answer := _read_final_literal(after) or _read_gsm8k_line(after) or _read_final_letter(after):
        return answer
    ending = "\n".join([line for line in after.splitlines() if line.strip(" `")][-2:])
    opening = before.strip().partition("\n")[0]
    for text in (ending, opening):
        for sentence in reversed(list(_SENTENCE.finditer(text))):
            if _FINAL_STATEMENT.search(sentence[0]) and not _ONE_CASE.search(sentence[0]):
                return _read_stated(text[sentence.start() :])
    return None


def _clean_answer(answer: str) -> str | None:
    """Remove thousands separators from a number. Return None for a blank answer, such as an empty box."""
    answer = answer.strip()
    if not answer or (("\\" in answer or "_" in answer) and _BLANK.fullmatch(answer)):
        return None
    return answer.replace(",", "") if "," in answer and IN_GROUPS.fullmatch(answer) else answer


def _read_final_literal(text: str) -> str | None:
    """Return the quoted string or the container that is the whole reply, or all that follows "the answer is".

    A JSON record is left to the extractor `json`.
    """
    if not text.rstrip("`*.\n ").endswith(("'", '"', "]", ")", "}")):
        return None
    marker = last_match(STATED, text)
    written = text[marker.end() if marker else 0 :].strip().removeprefix("**").strip()
    literal = read_literal(written) or read_literal(written.rstrip(".*"))
    if literal is None or literal.may_be_mathematics:
        return None
    is_container = not isinstance(literal.value, str)
    is_record = is_container and ('{"' in written or (marker is None and ("{" in written or '"' in written)))
    if is_record or _MONEY.fullmatch(written.strip("*.")):
        return None
    is_quoted_prose = '"' in written and isinstance(literal.value, str) and _QUOTED_AMOUNT.fullmatch(literal.value)
    return str(literal.value) if is_quoted_prose else literal.text


def _read_around_structures(text: str) -> str | None:
    """Return the final answer of a completion that contains a JSON record, a function call or an SQL query.

    The answer must be in a field such as "answer", or be stated before or after the record, call or query. Return "" if
    no answer is found there. Return None if the text has no record, call or query.
    """
    if not (found := find_structures(text)):
        return None
    before, after = text[: min(one.start for one in found)], text[max(one.end for one in found) :]
    if answer := _read_gsm8k_line(after) or _read_stated(after) or _read_answer_field(text, found):
        return answer
    if (marker := last_match(STATED, before)) is None:
        return ""
    statement = statement_at(before, marker.end()).strip(" *$")
    return statement if _PLAIN_VALUE.fullmatch(statement) else ""


def _read_answer_field(text: str, structures: list[Structure]) -> str | None:
    """Return the value of the answer field, such as "best_answer", if the text has exactly one JSON-like record.

    `structures` holds the positions of the records, function calls and queries in `text`. A field such as "result"
    counts as the answer only if all other fields are commentary, such as "reasoning".
    """
    records = [one for one in structures if one.extractor == "json"]
    if not records or any(one.start < records[0].start or one.end > records[0].end for one in structures):
        return None
    fields, position, end = {}, records[0].start, records[0].end
    while field := _RECORD_FIELD.search(text, position, end):
        position = closing_bracket(text, field.end()) if field[4] else field.end()
        fields[field[1]] = text[field.end() : position] if field[4] else field[2] or field[3] or field[5]
    named = [key for key in fields if key.lower().endswith("answer")]
    others = named or [key for key in fields if not _COMMENT_KEY.fullmatch(key)]
    value = fields[others[-1]] if named or (len(others) == 1 and _RESULT_KEY.fullmatch(others[0])) else None
    return None if value is None or value.strip() in ("null", "None") else value


def _read_json_field(text: str) -> str | None:
    """Return the value of the last "answer" field of a JSON object in the text, or None if there is no such field.

    The JSON may contain unescaped backslashes. A list or object is returned whole. The result is "" (ambiguous) if the
    text lists several objects that each have an "answer" field.
    """
    if '"' not in text or (last := last_match(_FIELD, text)) is None:
        return None
    if (records := _RECORD_LIST.search(text, 0, last.start() + 1)) is not None:
        end = closing_bracket(text, records.start())
        if end > last.start() and len(_ANSWER_KEY.findall(text, records.start(), end)) > 1:
            return ""
    if last[2] is not None and last[2].startswith(("{", "[")):
        whole = text[last.start(2) : closing_bracket(text, last.start(2))]
        return whole if sum(map(whole.count, "([{")) == sum(map(whole.count, ")]}")) else ""
    value = last[1] if last[1] is not None else last[2]
    return value.replace('\\"', '"').replace("\\\\", "\\").strip().removesuffix("null")


def _read_tags(text: str) -> str | None:
    tags = list(_TAG.finditer(text)) if any(sign in text for sign in _TAGGED) else []
    content = next(filter(None, tags[-1].groups()), "").strip() if tags else ""
    return _tag_content(content) if content else None


def _tag_content(content: str) -> str:
    """Return the result of a calculation, the content of a box, or else `content` itself."""
    if read_literal(content):
        return content
    calculated = _CALCULATED.fullmatch(content)
    return calculated[1] if calculated else extract_boxed(content) or content


def _read_box(text: str) -> str | None:
    r"""Return the content of the last box, unless a multiple-choice letter is given as the answer after the box.

    For example, `\boxed{12}. The answer is (C)` gives "C". The result is "" if the text ends in an empty box.
    """
    if (last := text.rfind("box")) < 0:
        return None
    chosen = _read_stated(text[last:]) if "nswer" in text[last:] else None
    if chosen and _LETTER_ALONE.fullmatch(chosen):
        return chosen
    content = extract_boxed(text)
    is_empty = content is None and (start := text.rfind("\\", 0, last)) >= 0 and _BLANK.fullmatch(text, start)
    return "" if is_empty else content


def _read_final_letter(text: str) -> str | None:
    """Return the multiple-choice letter that stands alone on the last line, unless another letter is stated earlier."""
    before, _, line = text.rstrip().rpartition("\n")
    if not before or (letter := _FINAL_LETTER.fullmatch(line.strip())) is None:
        return None
    listed = _OPTION_LINE.match(before.rpartition("\n")[2])
    if listed and ord(listed[1]) + 1 == ord(letter[1]):  # The text was cut off while listing the options.
        return None
    stated = _read_stated(text)
    return stated if stated and _LETTER_ALONE.fullmatch(stated) else letter[1]


def _read_gsm8k_line(text: str) -> str | None:
    """Return the value of a GSM8K-style "#### 72" line. A Markdown heading without a value gives None."""
    marked = last_match(_HASHES, text) if "####" in text else None
    if marked is None:
        return None
    value = marked[1].strip(" *.")
    return letter[1].upper() if (letter := _LETTER.fullmatch(value)) else stated_quantity(to_halfwidth(value)) or None


def _read_stated(text: str) -> str | None:
    """Return the value after the last "answer is", "Answer:" or answer heading."""
    marker = last_match(STATED, text)
    if marker and not text[marker.end() :].strip(" *_:\n"):  # The text was cut off while repeating the answer.
        marker = last_match(STATED, text[: marker.start()])
    if marker is None or _WORKED.match(text, marker.end()):
        return None
    if symbols := _SYMBOLS.match(text, marker.end()):
        return symbols[1] if len(symbols[1]) < MIN_LOOP_CHARACTERS else ""
    if (back := _TAKEN_BACK.search(text, marker.end())) and (instead := extract_conclusion(text[back.end() :])):
        return instead
    return _read_bold_letter(text, marker.end()) or _read_statement(text, marker.end())


def _read_bold_letter(text: str, start: int) -> str | None:
    """Return the bold multiple-choice letter in the sentence at `text[start:]`, or None if it has none."""
    found = _BOLD_LETTER.match(text[start : start + _WINDOW_CHARACTERS].lstrip(" *")) if "*" in text else None
    return found[1] if found else None


def _read_statement(text: str, start: int) -> str | None:
    """Return the value that follows a phrase such as "the answer is", which ends at the position `start`."""
    is_near = len(text) - start < _WINDOW_CHARACTERS
    if is_near and (block := _BLOCK.match(text, start)) and (told := extract_conclusion(block[1])):
        return told
    statement = statement_at(text, start)
    if "\\boxed" in statement or "\\fbox" in statement:
        return extract_boxed(statement)
    if _LETTERS.match(statement.strip(" *")):
        return ""
    if "，" in statement and ", " in (several := stated_quantity(to_halfwidth(statement)) or ""):
        return several
    value = _COPULA.sub("", read_value(text, start) or "").strip()
    if _OPENS.match(value) and _DIGIT.search(statement) and not _DIGIT.search(value):
        value = statement
    if not value or value.endswith("="):
        return None
    answer = _shorten_value(value, text)
    if answer in ("", value):
        return answer
    return check_claim(statement, answer, is_marked=True)


def _read_answer_heading(text: str) -> str | None:
    """Return the value after the last "Answer:" heading in a model's reasoning text, or None if there is none.

    The phrase "the answer is" does not count, because during reasoning it introduces only a draft.
    """
    heading = last_match(_HEADED, text)
    if heading is None:
        return None
    answer = _read_around_structures(text[heading.start() :])
    return _read_stated(text[heading.start() :]) if answer is None else answer


def _shorten_value(value: str, text: str) -> str:
    """Reduce `value`, the text after "the answer is", to the answer: "B) Paris" gives "B", "12 apples" gives "12".

    `text` is the surrounding completion, which helps to choose among several numbers. Return "" if no clear answer
    remains.
    """
    if len(value) > _WINDOW_CHARACTERS:
        return value
    if letter := _LETTER.fullmatch(to_halfwidth(value)):
        return letter[1].upper()
    if verdict := _VERDICT.match(value):
        return (verdict[1] or verdict[2]).capitalize()
    is_long = value.count(" ") > _MAX_ANSWER_SPACES
    if _DENIED.match(value) or (is_long and UNANSWERED.search(value)):
        return ""
    if IMPOSSIBLE.search(value):
        return "no solution"
    value = _strip_value(value)
    if ((value.isascii() or _SYMBOL.search(value)) and not _WORD.search(value)) or is_formula(value):
        results = read_clause(value).results if _EQUATION.fullmatch(value) else []
        return results[-1] if results else value
    if told := stated_quantity(to_halfwidth(value), to_halfwidth(text[-_WINDOW_CHARACTERS:])):
        return told
    quantities = read_clause(to_halfwidth(value)).values
    if quantities and (is_long or not value.isascii()):
        return quantities[0] if len(quantities) == 1 else ""
    named = stated_name(value) if _VERB.search(value) else value
    return named or ("" if is_long else value)


def _strip_value(value: str) -> str:
    """Remove the text around an answer: a currency sign, words around a single formula, or a calculation's steps.

    For example, "$12" gives "12", and "Total = 3 + 4 = 7" gives "7".
    """
    if (money := _MONEY.fullmatch(value)) and (amounts := read_clause(money[1] or money[2]).values):
        return amounts[0]
    around = _MATH.sub("", value)
    if len(formulas := _MATH.findall(value)) == 1 and around.strip() and not _MORE_MATH.search(around):
        value = "".join(formulas[0]).strip()
    side = _LAST_SIDE.fullmatch(value) if "=" in value else None
    return side[1].strip() if side else value


def _read_choice(text: str) -> str | None:
    """Return a multiple-choice letter that appears without "the answer is", for example in bold or on a line alone."""
    last_line = text[text.rstrip().rfind("\n") + 1 :].strip()
    if found := _CHOSEN.search(last_line) or _BOLD_OPTION.search(last_line):
        return next(letter for letter in found.groups() if letter)
    if options := {"".join(letters).upper() for letters in _OPTION.findall(text)}:
        return options.pop() if len(options) == 1 else None
    first_line = text.lstrip().partition("\n")[0]
    if alone := _LETTER_ALONE.fullmatch(first_line):
        return alone[1]
    ends = any(map(_OPTION_LINE.match, (last_line, first_line)))
    if ends and len(set(lines := _OPTION_LINE.findall(text))) == 1:
        return str(lines[0])
    return extract_choice(text, _CHOICES)


def _read_yes_no(text: str) -> str | None:
    """Return the yes, no, true or false with which the text begins or concludes, or None."""
    found = _VERDICT.match(text) or last_match(_HENCE_VERDICT, text)
    return next(word for word in found.groups() if word).capitalize() if found else None


def _read_whole_text(text: str) -> str | None:
    """Return the whole text if it is just a word, a short phrase or a formula, and None otherwise."""
    answer = text.strip(" \n*_`\"'‘’“”.。")
    is_formula = (
        "\\" in answer and "\n" not in answer and "\\[" not in answer and not _WORD.search(_COMMAND.sub("", answer))
    )
    is_word = _ONE_WORD.fullmatch(answer) is not None and answer.lower().partition(" ")[0] not in _NO_ANSWERS
    is_box = "\\boxed" in answer  # A box that gave no answer earlier is unclosed or holds a placeholder.
    return answer if is_word or (is_formula and not is_box and any(map(str.isalnum, answer))) else None
