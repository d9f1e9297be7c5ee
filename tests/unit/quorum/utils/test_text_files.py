"""Tests for reading text files and for escaping terminal control characters."""

from __future__ import annotations

import pytest

from quorum.utils.terminal import escape_control_characters
from quorum.utils.text_files import read_text

GERMAN = "prompt\nWie groß wäre die Fläche in m²? Kosten: 3 €\n"


def written(tmp_path, data: bytes):
    path = tmp_path / "a.txt"
    path.write_bytes(data)
    return path


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_utf8_is_read_with_or_without_its_mark(tmp_path, encoding):
    assert read_text(written(tmp_path, GERMAN.encode(encoding))) == GERMAN


def test_a_stray_byte_late_in_a_file_is_refused_with_the_text_around_it(tmp_path):
    with pytest.raises(ValueError, match="not UTF-8 text, at .*Gr\ufffdsse.*iconv"):
        read_text(written(tmp_path, GERMAN.encode() * 9999 + b"Gr\xf6sse\n"))


def test_control_and_direction_characters_are_escaped():
    assert escape_control_characters("a\x1b[2Jb\x07\u202ec\x9b") == r"a\x1b[2Jb\x07\u202ec\x9b"


def test_text_in_any_script_is_not_escaped():
    text = "Größe 你好\tमस्ते\n👩‍🔧 ‌می‌خواهم"
    assert escape_control_characters(text) == text
