"""Tests for detecting text encodings and for escaping terminal control characters."""

from __future__ import annotations

import pytest

from quorum.utils.terminal import escape_control_characters
from quorum.utils.text_files import read_text
from tests.support.rows import rows

GERMAN = "prompt\nWie groß wäre die Fläche in m²? Kosten: 3 €\n"


def written(tmp_path, data: bytes):
    path = tmp_path / "a.txt"
    path.write_bytes(data)
    return path


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32", "utf-16-le", "utf-16-be", "cp1252"], ids=str
)
@pytest.mark.parametrize("text", [GERMAN, "plain\n", "Où est l’été ? Combien coûte « ça » ?\n"])
def test_text_is_read_whatever_it_was_saved_as(tmp_path, encoding, text):
    assert read_text(written(tmp_path, text.encode(encoding))) == text


@pytest.mark.ci
def test_non_utf8_bytes_late_in_a_file_set_its_encoding(tmp_path):
    text = "a line of text\n" * 200_000 + "Größe\n"
    assert read_text(written(tmp_path, text.encode("cp1252"))) == text


@pytest.mark.parametrize(("text", "encoding"), rows("code_pages"))
def test_another_code_page_is_refused_with_the_line(tmp_path, text, encoding):
    with pytest.raises(ValueError, match=r"^line 3: not UTF-8 text.*iconv"):
        read_text(written(tmp_path, b"first\nsecond\n" + text.encode(encoding)))


def test_a_stray_byte_in_utf8_text_is_refused(tmp_path):
    with pytest.raises(ValueError, match="line 2: not UTF-8"):
        read_text(written(tmp_path, "Fläche\nGr".encode() + b"\xf6sse und \xe9\n"))


def test_control_and_direction_characters_are_escaped():
    assert escape_control_characters("a\x1b[2Jb\x07\u202ec\x9b") == r"a\x1b[2Jb\x07\u202ec\x9b"


def test_text_in_any_script_is_not_escaped():
    text = "Größe 你好\tमस्ते\n👩‍🔧 ‌می‌خواهم"
    assert escape_control_characters(text) == text
