r"""Normalizes the notation of answers: LaTeX layout, Unicode symbols and alternative names for the same sign.

All functions are pure and run in linear time. They handle only notation, for example that `\,` is a space and `1{,}000`
is 1000. They never evaluate an answer.
"""

from __future__ import annotations

import re
from collections.abc import Collection

# ---- Converting Unicode symbols to LaTeX

_CHARACTERS = str.maketrans(
    {
        **dict.fromkeys("\u2212\u2010\u2011\u2012\u2013\ufe63\uff0d", "-"),
        **dict.fromkeys("\u00a0\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a\u202f\u205f\u3000", " "),
        **dict.fromkeys("\u200b\u200c\u200d\u2060\ufeff\u200e\u200f", ""),
        **dict.fromkeys("\u201c\u201d", '"'),
        **dict.fromkeys("\u2018\u2019\u2032", "'"),
        **dict.fromkeys("\u00b7\u22c5\u2219\u2022", r"\cdot "),
        **dict.fromkeys("\u2044\u2215", "/"),
        **dict.fromkeys("\u27e8\u2329\u3008", r"\langle "),
        **dict.fromkeys("\u27e9\u232a\u3009", r"\rangle "),
        "\u00d7": r"\times ",
        "\u00f7": r"\div ",
        "\u03c0": r"\pi ",
        "\u221e": r"\infty ",
        "\u2264": r"\le ",
        "\u2265": r"\ge ",
        "\u2260": r"\ne ",
        "\u2248": r"\approx ",
        "\u2261": r"\equiv ",
        "\u222a": r"\cup ",
        "\u2229": r"\cap ",
        "\u2208": r"\in ",
        "\u2205": r"\emptyset ",
        "\u00b1": r"\pm ",
        "\u2213": r"\mp ",
        "\u00b0": r"^\circ ",
        "\u2220": r"\angle ",
        "\u25b3": r"\triangle ",
        "\u211d": r"\mathbb{R}",
        "\u00bd": r"\frac{1}{2}",
        "\u2153": r"\frac{1}{3}",
        "\u2154": r"\frac{2}{3}",
        "\u00bc": r"\frac{1}{4}",
        "\u00be": r"\frac{3}{4}",
        "\u215b": r"\frac{1}{8}",
        "\u2026": r"\ldots ",
        "\u20ac": r"\euro ",
        "\u00a3": r"\sterling ",
        "\u00a5": r"\yen ",
        "\u00a2": r"\cent ",
    }
)
_RAISED = str.maketrans(
    "\u2070\u00b9\u00b2\u00b3\u2074\u2075\u2076\u2077\u2078\u2079\u207a\u207b\u207f", "0123456789+-n"
)
_LOWERED = str.maketrans("\u2080\u2081\u2082\u2083\u2084\u2085\u2086\u2087\u2088\u2089", "0123456789")
_RAISED_RUN = re.compile("[\u2070\u00b9\u00b2\u00b3\u2074-\u2079\u207a\u207b\u207f]+")
_LOWERED_RUN = re.compile("[\u2080-\u2089]+")
_ROOT = re.compile("\u221a *(?:([0-9.]+|[A-Za-z])|(?=[({]))")


def unicode_to_latex(text: str) -> str:
    r"""Rewrite Unicode minus signs, spaces, roots, superscripts and similar symbols as ASCII LaTeX.

    Letters of other scripts and unknown characters are unchanged.

    Example:
        >>> unicode_to_latex("\u22122\u221a3"), unicode_to_latex("x\u00b2 \u2264 \u00bd")
        ('-2\\sqrt{3}', 'x^{2} \\le  \\frac{1}{2}')
    """
    if text.isascii():
        return text
    text = _RAISED_RUN.sub(lambda run: "^{" + run.group().translate(_RAISED) + "}", text)
    text = _LOWERED_RUN.sub(lambda run: "_{" + run.group().translate(_LOWERED) + "}", text)
    text = _ROOT.sub(lambda root: rf"\sqrt{{{root.group(1)}}}" if root.group(1) else r"\sqrt", text)
    return text.translate(_CHARACTERS)


# ---- Normalizing LaTeX

_END = r"(?![A-Za-z])"
_LAYOUT: tuple[tuple[re.Pattern[str], str], ...] = tuple(
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(?<=[0-9])(?:\{,\}|,\\!|\\[,!;:])\s*(?=[0-9]{3}(?![0-9]))", ""),
        (r"(?<=[0-9])\{,\}(?=[0-9])", "."),
        (r"\\!", ""),
        (r"(?<!\\)\\(?:[,;:> ]|(?:q?quad|enspace|thinspace)" + _END + r")|(?<!\\)~|\\hspace\{[^{}]*\}", " "),
        (r"\\(?:left|right|middle)" + _END + r"\s*\.?", ""),
        (r"\\(?:[bB]igg?[lrm]?|(?:display|text|script)style|limits|nolimits|large|Large|huge|Huge|small)" + _END, ""),
        (r"\\(?:text)?color\s*\{[^{}]*\}|\\(?:boxed|fbox|underline|mathstrut|boldmath|rm|bf|it)" + _END, ""),
        (r"(\\[A-Za-z]+)\s+\{", r"\1{"),
        (r"\}\s+\{", "}{"),
        (r"\{([^{}]*)\\over" + _END + r"([^{}]*)\}", r"\\frac{\1}{\2}"),
        (r"\{([^{}]*)\\choose" + _END + r"([^{}]*)\}", r"\\binom{\1}{\2}"),
        (r"\\[dt]binom" + _END, r"\\binom"),
        (r"^(?:\{\})?[_^]\{?([0-9n]+)\}?C_\{?([0-9kr]+)\}?$", r"\\binom{\1}{\2}"),
        (r"\\log_(?:e|\{e\})" + _END, r"\\ln"),
        (r"\{:\}", ":"),
        (r"\\[dtc]frac" + _END, r"\\frac"),
        (r"\\frac\s*([0-9A-Za-z])\s*([0-9A-Za-z])", r"\\frac{\1}{\2}"),
        (r"\\frac\s*([0-9A-Za-z])\s*\{", r"\\frac{\1}{"),
        (r"(\\frac\s*\{[^{}]*\})\s*([0-9A-Za-z])", r"\1{\2}"),
        (r"\\sqrt\s*([0-9A-Za-z])", r"\\sqrt{\1}"),
        (r"\\(?:geqslant|geq)" + _END + r"|>=", r"\\ge "),
        (r"\\(?:leqslant|leq)" + _END + r"|<=", r"\\le "),
        (r"\\neq" + _END + r"|!=", r"\\ne "),
        (r"\\lt" + _END, "<"),
        (r"\\gt" + _END, ">"),
        (r"\\[lr]vert" + _END, "|"),
        (r"\\(?:varnothing)" + _END + r"|\\\{\s*\\\}", r"\\emptyset"),
        (r"\\lbrace" + _END, r"\\{"),
        (r"\\rbrace" + _END, r"\\}"),
        (r"\\varepsilon" + _END, r"\\epsilon"),
        (r"\\varphi" + _END, r"\\phi"),
        (r"\\(?:therefore|because|checkmark|blacksquare|square|qed)" + _END, ""),
        (r"\\degree" + _END, r"^\\circ "),
        (r"\^\s*\{\s*\\circ\s*\}", r"^\\circ "),
        (r"(?<![A-Za-z\\])US\\?\$|\\textdollar" + _END, r"\\$"),
        (r"(?<=[0-9)}])\s*\*\*\s*(?=[0-9({A-Za-z-])|(?<=[A-Za-z])\*\*(?=[0-9({])", "^"),
        (r"\^\s*(?:\{\\prime\}|\\prime" + _END + ")", "'"),
        (r"(?<![A-Za-z])([A-Za-z])'+(?![A-Za-z])", r"\1_{prime}"),
    )
)
_FONT = re.compile(
    r"\\(text(?:bf|it|rm|sf|tt|normal|sc)?|math(?:rm|bf|it|sf|tt)|boldsymbol|bm|mbox|emph|operatorname|hat)"
    r"\s*\{((?:[^{}]|\{[^{}]*\})*)\}"
)
_SYMBOL_FONTS = frozenset({"mathbf", "mathit", "mathsf", "boldsymbol", "bm"})
_UNIT_VECTOR = re.compile(r"\\?[ijk](?:math)?")
_FORMULA_SIGN = re.compile(r"[-=<>+^_/,\\0-9]")
_LETTER = re.compile(r"[A-Za-z]")
_WORDS_FOR_SIGNS: tuple[tuple[re.Pattern[str], str], ...] = tuple(
    (re.compile(pattern, re.IGNORECASE), replacement)
    for pattern, replacement in (
        (r"\s*(?:\\text\{\s*(?:\\?%|percent(?:age)?|pct)\s*\}|(?<![A-Za-z])percent" + _END + r"|(?<!\\)%)", r"\\%"),
        (r"\\text\{\s*(?:positive )?infinity\s*\}|(?<![A-Za-z\\])infinity" + _END, r"\\infty "),
        (r"(?:\\text\{\s*(?:negative|minus)\s*\}|^(?:negative|minus)) *(?=[0-9.\\])", "-"),
        (r"\(\s*(?:\\text\{\s*mod\s*\}|mod" + _END + r")\s*([^()]*)\)", r"\\pmod{\1}"),
        (r"_\s*\{\s*\\text\{\s*two\s*\}\s*\}", "_{2}"),
        (r"_\s*\{\s*\\text\{\s*(?:eight)\s*\}\s*\}", "_{8}"),
        (r"_\s*\{\s*\\text\{\s*(?:sixteen)\s*\}\s*\}", "_{16}"),
    )
)
_FUNCTION = re.compile(
    r"(?<![A-Za-z\\])(arcsin|arccos|arctan|sinh|cosh|tanh|sin|cos|tan|cot|sec|csc|ln|log|exp|sqrt)"
    r"(?=\s*[(^_\\{]|\s+[A-Za-z0-9](?![A-Za-z]))"
)
_PI = re.compile(r"(?<![A-Za-z\\])pi(?![A-Za-z])")
_SPACED_THOUSANDS = re.compile(r"(?<![0-9.,/}])([1-9][0-9]{0,2}(?: [0-9]{3})+)(?![0-9/])")
_THOUSANDS = re.compile(r"(?<![0-9.,])[1-9][0-9]{0,2}(?:,[0-9]{3})+(?!,?[0-9])")
_COMMA = re.compile(r",(?!\s)")
_ROOT_OF_PARENTHESES = re.compile(r"\\sqrt\s*\(([^()]*)\)")
_SINGLE_IN_BRACES = re.compile(r"(?<![\w\\}\])^])\{\s*([A-Za-z0-9.]+)\s*\}")
_AFTER_DIGIT_IN_BRACES = re.compile(r"(?<=[0-9+\-*])\{([A-Za-z])\}")
_PREFIX = re.compile(
    r"(?:about|approximately|roughly)\s+(?=[-0-9\\$])|"
    r"(?:the |my )?(?:final )?answer(?: is)?\s*[:=]?\s+|\\text\{[^{}]*answer[^{}]*\}\s*|=\s*",
    re.IGNORECASE,
)
_APPROXIMATELY = re.compile(r"\s*\\approx\s*")
_SPACE = re.compile(r"\s+")
_BARE_DOLLAR = re.compile(r"(?<!\\)\$")
_PRICE = re.compile(r"[-+]?\s*\$\s*[-+]?[0-9.]")
_CLOSES_A_NUMBER = frozenset("0123456789})")
_ANY_BRACKET = re.compile(r"[(\[]|\\\{|\\langle")


def respell(answer: str) -> str:
    r"""Normalize an answer to plain LaTeX, so that different spellings of the same formula become the same text.

    Layout commands are removed, Unicode symbols become LaTeX commands, and synonyms such as `\dfrac` and `\frac` get
    one name.

    Example:
        >>> respell("\\left( \\dfrac12,\\, 1{,}000 \\right)"), respell("\u22122\u221a3"), respell("x >= 7\u00b2")
        ('( \\frac{1}{2}, 1000 )', '-2\\sqrt{3}', 'x \\ge 7^{2}')
    """
    text = _SPACE.sub(" ", unicode_to_latex(answer)).strip()
    if "**" in text or "`" in text:
        text = _strip_markdown(text)
    for pattern, replacement in _LAYOUT if "\\" in text or not text.isalnum() else ():
        text = pattern.sub(replacement, text)
    text = _normalize_dollars(_FONT.sub(_replace_font, text))
    for pattern, replacement in _WORDS_FOR_SIGNS:
        text = pattern.sub(replacement, text)
    text = _PI.sub(r"\\pi ", _FUNCTION.sub(r"\\\1", text))
    text = _ROOT_OF_PARENTHESES.sub(r"\\sqrt{\1}", text)
    text = _AFTER_DIGIT_IN_BRACES.sub(r"\1", _SINGLE_IN_BRACES.sub(r"\1", text))
    text = _remove_thousands_separators(_SPACE.sub(" ", text).strip())
    return trim_answer(_PREFIX.sub("", text, count=1) if _PREFIX.match(text) else text)


def trim_answer(text: str) -> str:
    r"""Strip outer whitespace and braces, trailing punctuation or line breaks, and a leading `\approx`.

    Example:
        >>> trim_answer(r"{\frac{1}{2}}. "), trim_answer("12\\\\"), trim_answer(r"\approx 3")
        ('\\frac{1}{2}', '12', '3')
    """
    while True:
        shorter = text.strip()
        if shorter.endswith((",", ";", "\\\\")) or (shorter.endswith(".") and not shorter.endswith("..")):
            shorter = shorter[:-2] if shorter.endswith("\\\\") else shorter[:-1]
        elif shorter.endswith("\\") and not shorter.endswith("\\\\"):
            shorter = shorter[:-1]
        elif shorter.startswith("{") and shorter.endswith("}") and _is_one_group(shorter):
            shorter = shorter[1:-1]
        elif match := _APPROXIMATELY.match(shorter):
            shorter = shorter[match.end() :]
        if shorter == text:
            return text
        text = shorter


def _is_one_group(text: str) -> bool:
    depth = 0
    for match in re.finditer(r"\\.|[{}]", text):
        depth += {"{": 1, "}": -1}.get(match.group(), 0)
        if depth == 0:
            return match.end() == len(text)
    return False


def _strip_markdown(text: str) -> str:
    """Strip Markdown bold or code markers that enclose the whole text: "**7**" becomes "7"."""
    if text.startswith("`") and text.endswith("`") and len(text) > 2:
        return text.strip("` ")
    inner = text[2:-2]
    return inner.strip() if text.startswith("**") and text.endswith("**") and "**" not in inner else text


def _normalize_dollars(text: str) -> str:
    """Remove dollar signs that delimit math. A lone dollar sign before a number is currency, so it is escaped."""
    if "$" not in text:
        return text
    bare = _BARE_DOLLAR.sub("", text)
    is_price = len(text) - len(bare) == 1 and _PRICE.match(text)
    return _BARE_DOLLAR.sub(r"\\$", text) if is_price else bare


def _replace_font(match: re.Match[str]) -> str:
    r"""Replace a font command by its content. Words and units are wrapped in `\text{}`, and symbols stay bare."""
    font, content = match.group(1), match.group(2).strip()
    if font in ("operatorname", "hat"):
        return content.strip("\\")[0] if _UNIT_VECTOR.fullmatch(content) else match.group()
    if not _LETTER.search(content) or (font in _SYMBOL_FONTS and _FORMULA_SIGN.search(content)):
        return content
    if len(content) > 1:
        return rf"\text{{{content}}}"
    before = match.string[: match.start()].rstrip()[-1:]
    return rf"\text{{{content}}}" if font not in _SYMBOL_FONTS and before in _CLOSES_A_NUMBER else content


def _remove_thousands_separators(text: str) -> str:
    """Remove thousands separators: "1,000" becomes "1000" and "(1,000, 2)" becomes "(1000, 2)".

    In "(100,200)" the comma separates two values, so it stays.
    """
    if "," in text:
        rest = _THOUSANDS.sub("", text)
        if rest != text:
            is_spaced = not _COMMA.search(rest)
            bracket = _ANY_BRACKET.search(text)
            first = bracket.start() if bracket else len(text)
            text = _THOUSANDS.sub(
                lambda m: (
                    m.group().replace(",", "")
                    if is_spaced and (m.start() < first or "," in rest or ",0" in m.group())
                    else m.group()
                ),
                text,
            )
    return _SPACED_THOUSANDS.sub(lambda m: m.group().replace(" ", ""), text)


# ---- Converting full-width characters and non-Latin digits to ASCII

_DIGIT = re.compile(r"(?![0-9])\d")
"""Matches a decimal digit of any script other than ASCII."""
_WIDTH = str.maketrans(
    {
        **{chr(0xFF01 + code): chr(0x21 + code) for code in range(94)},
        "\u3000": " ",
        "\u3002": ".",
        "\u3001": ",",
        "\u3010": "[",
        "\u3011": "]",
        "\uff61": ".",
        "\u066b": ".",
        "\u066c": ",",
        "\u066a": "%",
        "\uffe5": "\u00a5",
        "\uffe1": "\u00a3",
    }
)


def to_halfwidth(text: str) -> str:
    """Convert full-width letters, punctuation and non-Latin digits to their ASCII equivalents.

    Example:
        >>> to_halfwidth("\uff08\uff14\uff0c\uff15\uff09"), to_halfwidth("25\uff05")
        ('(4,5)', '25%')
    """
    return text if text.isascii() else _DIGIT.sub(lambda digit: str(int(digit[0])), text.translate(_WIDTH))


MATH = (("$$", "$$"), ("\\[", "\\]"), ("\\(", "\\)"), ("$", "$"))
"""The pairs of opening and closing LaTeX math delimiters."""

# ---- Splitting LaTeX at the top level, outside all brackets

SEPARATORS = frozenset({",", ";", "and", "or"})
RELATIONS = frozenset({"=", "<", ">", r"\le", r"\ge", r"\ne", r"\approx", r"\equiv", r"\in"})

_TOKEN = re.compile(
    r"\\text\{\s*,?\s*(?P<word>and|or)\s*\}|\\[A-Za-z]+|\\.|[()\[\]{},;=<>:|&]|(?<!\^)[-+]"
    r"|(?<![A-Za-z])(?P<bare>and|or)(?![A-Za-z])"
)
_OPENING = frozenset({"(", "[", "{", r"\{", r"\langle", r"\begin"})
_CLOSING = frozenset({")", "]", "}", r"\}", r"\rangle", r"\end"})


def top_level(text: str) -> list[tuple[str, int, int]]:
    r"""Return (token, start, end) for each operator or separator that is outside all brackets.

    `\text{ and }` and `\text{ or }` are returned as "and" and "or". The result is empty if the brackets are unbalanced.
    Any closing bracket matches any opening one, to allow for half-open intervals.

    Example:
        >>> [token for token, _, _ in top_level(r"(1, 2], x = 3 \text{ or } y")]
        [',', '=', 'or']
    """
    depth = 0
    found = []
    for match in _TOKEN.finditer(text):
        token = match.group("word") or match.group("bare") or match.group()
        if token in _OPENING:
            depth += 1
        elif token in _CLOSING:
            depth -= 1
            if depth < 0:
                return []
        elif depth == 0:
            found.append((token, match.start(), match.end()))
    return found if depth == 0 else []


def split(text: str, tokens: Collection[str]) -> list[str]:
    r"""Split text at the given tokens where they are outside all brackets. Empty parts are dropped.

    Example:
        >>> split(r"1, (2, 3), \text{ and } 4", SEPARATORS)
        ['1', '(2, 3)', '4']
    """
    parts, start = [], 0
    for token, begin, end in top_level(text):
        if token in tokens:
            parts.append(text[start:begin].strip())
            start = end
    return [part for part in (*parts, text[start:].strip()) if part]


def split_enclosing_brackets(text: str) -> tuple[str, str, str] | None:
    r"""Return (opening bracket, content, closing bracket) if one pair encloses the whole text, and None otherwise.

    Example:
        >>> split_enclosing_brackets("[0, 1)")
        ('[', '0, 1', ')')
        >>> split_enclosing_brackets("(1)(2)") is None
        True
        >>> split_enclosing_brackets(r"\{1, 2\}")
        ('\\{', '1, 2', '\\}')
    """
    first = _TOKEN.match(text)
    if first is None or first.group() not in _OPENING - {r"\begin"}:
        return None
    depth = 0
    for match in _TOKEN.finditer(text):
        depth += (match.group() in _OPENING) - (match.group() in _CLOSING)
        if depth == 0:
            if match.end() != len(text):
                return None
            return first.group(), text[first.end() : match.start()].strip(), match.group()
    return None
