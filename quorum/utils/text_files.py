"""Detects the encoding of text files.

The supported encodings are UTF-8, UTF-16, UTF-32 and Windows-1252. UTF-32 needs a byte order mark. Windows-1252 is
accepted only if the text cannot be mistaken for a similar code page.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import BinaryIO

# Byte order marks and their encodings. UTF-32 is listed before UTF-16, because the little-endian mark of UTF-32 begins
# with that of UTF-16.
_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
# The non-ASCII letters of each language that Windows-1252 covers. Text in another code page that is misread as
# Windows-1252 usually mixes letters from several of these sets.
_WESTERN = (
    "äöüßéèàêç",  # German with its loan words
    "àâæçéèêëîïôœùûüÿ",  # French
    "áéíñóúü",  # Spanish
    "áâãàçéêíóôõúü",  # Portuguese
    "àèéìíîòóùú",  # Italian
    "àèéíïòóúüç",  # Catalan
    "æøåéèêòóôâü",  # Danish, Norwegian
    "åäöéàü",  # Swedish, Finnish
    "áéèëêïíóöúü",  # Dutch
)
_CENTRAL = ("ąćęłńóśźż", "áčďéěíňóřšťúůýž", "áäčďéíĺľňóôŕšťúýž", "áéíóöőúüű", "ăâîșțşţ", "čćđšž", "äöüß")
_TURKISH = ("çğıöşüâîû",)
# Other code pages whose text can be mistaken for Windows-1252, each with the alphabets of its languages.
_SIMILAR_CODE_PAGES = (("cp1250", _CENTRAL), ("cp1254", _TURKISH), ("cp850", _WESTERN))
# Matches a symbol between two letters, which indicates a wrong code page. For example, "z³oty" is misread Polish.
_INSIDE_A_WORD = re.compile(r"(?<=[^\W\d_])(?:[^\w\s\x00-\x7f’‘·]|[ªº¹²³¼½¾])(?=[^\W\d_])")
# Matches an accented capital after a lowercase letter, which indicates a wrong code page ("ÚtÚ" for "été").
_CAPITAL_INSIDE_WORD = re.compile(r"[a-zß-ÿ][À-ÖØ-Þ]")
# Matches standalone accents and box-drawing characters, which indicate a wrong code page.
_NO_TEXT = re.compile(r"[¨¯¸\u02c0-\u02dd\u2500-\u259f]")
_LONG_RUN = re.compile(r"[^\x00-\x7f]{4}")
_SAMPLE = 4096
_CHUNK = 1 << 20


def read_text(path: Path) -> str:
    """Read a text file in its detected encoding, dropping any byte order mark.

    Raises:
        OSError: The file cannot be read.
        ValueError: The encoding cannot be determined. The message gives the line and the fix.
    """
    return path.read_bytes().decode(find_encoding(lambda: path.open("rb")))


def find_encoding(opened: Callable[[], BinaryIO]) -> str:
    """Detect the encoding of a byte stream and return its Python codec name. This may read the whole stream.

    Args:
        opened: A function that opens the stream from the start each time it is called.

    Raises:
        ValueError: The text is neither Unicode nor unambiguous Windows-1252.
    """
    with opened() as stream:
        chunk = stream.read(_SAMPLE)
        marked = next((name for mark, name in _MARKS if chunk.startswith(mark)), None) or _unmarked_utf16(chunk)
        if marked is not None:
            return marked
        decoder, line = codecs.getincrementaldecoder("utf-8")(), 1
        try:
            while chunk:
                decoder.decode(chunk)
                line += chunk.count(b"\n")
                chunk = stream.read(_CHUNK)
            decoder.decode(b"", final=True)
            return "utf-8"
        except UnicodeDecodeError as error:
            line += error.object.count(b"\n", 0, error.start)
    with opened() as stream:
        if _is_western(stream.read()):
            return "cp1252"
    raise ValueError(
        f"line {line}: not UTF-8 text, and the file's encoding cannot be determined. Save the file as UTF-8. If you "
        "know its encoding, convert it with `iconv -f CODE_PAGE -t UTF-8 FILE`."
    )


def _unmarked_utf16(head: bytes) -> str | None:
    """Return the UTF-16 codec for a file that starts with `head` and has no byte order mark, or None if not UTF-16.

    UTF-16 is recognized by the zero byte next to each ASCII character.
    """
    even, odd = head[::2], head[1::2]
    if odd.count(0) > 0.6 * len(odd) and not even.count(0):
        return "utf-16-le"
    if even.count(0) > 0.6 * len(even) and not odd.count(0):
        return "utf-16-be"
    return None


def _is_western(data: bytes) -> bool:
    """Return whether the bytes can safely be read as Windows-1252.

    The decoded text must be plausible, and no similar code page may give a different text that is also plausible.
    """
    if (text := _plausible(data, "cp1252", _WESTERN)) is None:
        return False
    others = (_plausible(data, page, alphabets) for page, alphabets in _SIMILAR_CODE_PAGES)
    return all(other is None or other == text for other in others)


def _plausible(data: bytes, page: str, alphabets: Sequence[str]) -> str | None:
    """Decode `data` with the code page `page`, and return the text if it looks like real text, otherwise None.

    `alphabets` holds the non-ASCII letters of each language that the text may be in.
    """
    try:
        text = data.decode(page)
    except UnicodeDecodeError:
        return None
    letters = {letter for letter in set(text.lower()) if letter.isalpha() and not letter.isascii()} - set("ªºµ")
    is_one_language = any(letters <= set(alphabet) for alphabet in alphabets)
    is_odd = any(odd.search(text) for odd in (_INSIDE_A_WORD, _CAPITAL_INSIDE_WORD, _NO_TEXT, _LONG_RUN))
    return text if is_one_language and not is_odd else None
