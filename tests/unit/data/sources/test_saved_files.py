"""Tests that messy real-world data files give the same rows as a clean file, or an error that explains why not."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import random
import string

import pyarrow as pa
import pytest
from pyarrow import feather, ipc

from quorum.configs.schema import DataSource
from quorum.data.sources.rows import read_rows
from quorum.errors import DataError

ROWS = [
    {"prompt": "What is 17 + 25?", "answer": "42"},
    {"prompt": "Größe, in m²; or so?", "answer": "27"},
    {"prompt": 'Say "hi"\nthen stop.', "answer": "8"},
]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)


def table(separator=",", quoting=csv.QUOTE_MINIMAL, end="\r\n"):
    text = io.StringIO()
    writer = csv.writer(text, delimiter=separator, quoting=quoting, lineterminator=end)
    writer.writerows([list(ROWS[0]), *(row.values() for row in ROWS)])
    return text.getvalue()


def read(tmp_path, name, data, **source):
    path = tmp_path / name
    path.write_bytes(data if isinstance(data, bytes) else data.encode())
    return [
        dict(row.values) for row in read_rows(DataSource(path=str(path), **source), frozenset(["prompt", "answer"]))
    ]


SAVED = {
    "list.json": json.dumps(ROWS),
    "indented.json": json.dumps(ROWS, indent=2),
    "inside.json": json.dumps({"version": "1.1", "data": ROWS}),
    "splits.json": json.dumps({"test": [{"prompt": "no"}], "train": ROWS}),
    "pandas.json": json.dumps({name: {place: row[name] for place, row in enumerate(ROWS)} for name in ROWS[0]}),
    "lists.json": json.dumps({name: [row[name] for row in ROWS] for name in ROWS[0]}),
    "by-id.json": json.dumps({f"q{place}": row for place, row in enumerate(ROWS)}),
    "lines.json": LINES,
    "list.jsonl": json.dumps(ROWS),
    "LINES.JSONL": LINES,
    "lines.txt": LINES,
    "indented.jsonl": "\n\n".join(json.dumps(row, indent=2) for row in ROWS),
    "commas-first.json": "[" + "\n,".join(map(json.dumps, ROWS)) + "\n]",
    "quoted-name.csv": table().replace("\r\n", ",x\r\n").replace("answer,x", 'answer,"a;b"'),
    "mark.jsonl": "\ufeff" + LINES,
    "windows.jsonl": LINES.replace("\n", "\r\n"),
    "lines.jsonl.gz": gzip.compress(LINES.encode()),
    "hidden.jsonl": gzip.compress(LINES.encode()),
    "lines.jsonl.bz2": bz2.compress(LINES.encode()),
    "lines.jsonl.xz": lzma.compress(LINES.encode()),
    "table.csv": table(),
    "semicolons.csv": table(";"),
    "tabs.tsv": table("\t"),
    "excel.csv": ("sep=;\r\n" + table(";")),
    "quoted.csv": table(quoting=csv.QUOTE_ALL),
    "mac.csv": table(end="\r"),
    "title.csv": "Our questions,\r\n,\r\n" + table(),
    "notes.csv": "# exported 2026\r\n\r\n" + table(),
    "groups.csv": "Input,Output\r\n" + table(),
    "rows-of-commas.csv": table() + ",\r\n,,\r\n",
    "joined.csv": table() + "\ufeffprompt,answer\r\n",
    "ruled.csv": table("|").replace("\r\n", "\r\n|---|---|\r\n", 1),
    "named-title.csv": "Prompt\r\n" + table(),
    "padded.csv": "prompt , answer\n" + table().partition("\r\n")[2].replace(",27", ", 27 ").replace("?,", "? ,"),
    "fenced.csv": "```csv\n" + table() + "```\n",
    "unused-twice.csv": table().replace("\r\n", ",a,b\r\n").replace("answer,a,b", "answer,note,note"),
    "many-notes.csv": "# a note\r\n" * 300 + table(),
    "table.txt": table("\t").encode("utf-8-sig"),
    "split.json": json.dumps(
        {"columns": ["prompt", "answer"], "index": [0, 1, 2], "data": [[*r.values()] for r in ROWS]}
    ),
    "viewer.json": json.dumps({"features": [{"name": "prompt"}], "rows": [{"row_idx": 0, "row": r} for r in ROWS]}),
    "titled.json": json.dumps({"text": "Sums", "data": ROWS}),
    "header.csv": table().replace("prompt,answer", " Prompt , ANSWER"),
}


@pytest.mark.parametrize("name", SAVED)
def test_each_way_of_saving_gives_the_same_rows(tmp_path, name):
    rows = [{key.strip().lower(): value for key, value in row.items()} for row in read(tmp_path, name, SAVED[name])]
    assert rows == ROWS


def test_binary_tables_are_known_by_their_first_bytes(tmp_path):
    made = pa.Table.from_pylist(ROWS)
    feather.write_feather(made, tmp_path / "a.feather", compression="uncompressed")
    with ipc.new_stream(tmp_path / "b.arrow", made.schema) as stream:
        stream.write_table(made)
    with pa.output_stream(tmp_path / "c.jsonl.zst", compression="zstd") as packed:
        packed.write(LINES.encode())
    for name in ("a.feather", "b.arrow", "c.jsonl.zst"):
        assert read(tmp_path, name, (tmp_path / name).read_bytes()) == ROWS
    assert read(tmp_path, "b.csv", (tmp_path / "b.arrow").read_bytes()) == ROWS


def test_a_column_of_texts_with_commas_needs_no_quotes(tmp_path):
    assert read(tmp_path, "a.csv", "prompt\nOne, two?\nThree; four?\n") == [
        {"prompt": "One, two?"},
        {"prompt": "Three; four?"},
    ]
    assert read(tmp_path, "a.json", '["One, two?", "Three; four?"]') == [
        {"prompt": "One, two?"},
        {"prompt": "Three; four?"},
    ]


def test_a_code_block_in_a_cell_and_a_column_called_number_sign_are_data(tmp_path):
    assert read(tmp_path, "a.csv", '#,prompt\n1,"```python\nprint(1)\n```"\n2,x\n') == [
        {"prompt": "```python\nprint(1)\n```"},
        {"prompt": "x"},
    ]


def test_single_object_with_list_fields_is_one_row(tmp_path):
    row = ROWS[0] | {"choices": [{"label": "A", "text": "42"}, {"label": "B", "text": "43"}]}
    assert read(tmp_path, "a.jsonl", json.dumps(row)) == ROWS[:1]


REFUSED = {
    "archive.tar": (b"a.jsonl".ljust(257, b"\0") + b"ustar\0", "an archive of files"),
    "ragged.csv": ("prompt,answer\nOne, two?,3\n", "line 2: the header has 2 columns, but this row has 3"),
    "unquoted-break.csv": ("prompt,answer\nOne\ntwo?,3\n", "line 2: the header has 2 columns, but this row has 1"),
    "twice.csv": ("prompt,answer,Id,answer\nOne?,,1,3\n", "several columns are named 'answer'"),
    "twice-in-capitals.csv": ("Prompt,Prompt\nOne?,Two?\n", "several columns are named 'Prompt'"),
    "twice.jsonl": ('{"prompt": "One?", "prompt": "Two?"}', "line 1: an object has two values for the key 'prompt'"),
    "two-lists.json": (json.dumps(ROWS, indent=1) * 2, "line 14: not JSON (Extra data at column 2). Put all rows"),
    "commas.jsonl": (LINES.replace("}\n", "},\n"), "line 1: not JSON (Extra data"),
    "comment.jsonl": (LINES + "# The end.\n", "line 4: not JSON"),
    "root.jsonl": (LINES + r'{"prompt": "\sqrt{2}"}', "line 4: not JSON (Invalid \\escape at column 13). Write each"),
    **{
        f"deep-{depth}.jsonl": (LINES + '{"note": ' + "[" * depth + "]" * depth + "}", "line 4: the JSON is nested")
        for depth in (100, 5000)
    },
    **{
        f"{encoding}.{kind}": (text.encode(encoding), "Save the file as UTF-8")
        for encoding in ("utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252", "gbk")
        for kind, text in (("csv", "prompt\n12 × 4?\n"), ("jsonl", '{"prompt": "12 × 4?"}'))
    },
    "ascii-in-utf-16.csv": ("prompt\nOne?\n".encode("utf-16-le"), "Save the file as UTF-8"),
    "open.csv": ('prompt,answer\n"One,3\nTwo,4\n', "not CSV"),
    "cut.json": (json.dumps(ROWS)[:-1], "Check that the file is complete"),
    "cut.jsonl.gz": (gzip.compress(LINES.encode() * 99)[:60], "damaged or truncated"),
    "cyrillic.jsonl": ('{"prompt": "Сколько?"}\n'.encode("cp1251"), "not UTF-8 text"),
    "book.xlsx": (b"PK\x03\x04rest", "save the sheet as CSV"),
    "pointer.jsonl": ("version https://git-lfs.github.com/spec/v1\noid sha256:0\n", "git lfs pull"),
    "page.json": ("<!DOCTYPE html>\n<html>", "a web page, not data"),
    "uneven.json": ('{"prompt": ["a", "b"], "answer": ["c"]}', "must have equal lengths"),
    "lists.json": (json.dumps({"easy": ROWS, "hard": ROWS}), "several lists (easy, hard)"),
    "broken.jsonl": ('{"prompt": "fine"}\n\n{"prompt": broken}\n', "line 3: not JSON"),
    "numbers.jsonl": ("[1, 2]\n", "item 1 of the list at line 1: a row must be a JSON object, got int"),
    "bytes.jsonl": (b'{"prompt": "\xff\xfe"}\n', "not UTF-8"),
    "text.parquet": ("not parquet at all", "not a readable Parquet file"),
    "plain.txt": ("one\ntwo\n", "Set format"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_cannot_be_read_is_refused_with_the_cause(tmp_path, name):
    data, reason = REFUSED[name]
    with pytest.raises(DataError) as caught:
        read(tmp_path, name, data)
    assert reason in str(caught.value) and str(tmp_path / name) in str(caught.value)


@pytest.mark.parametrize("command", [r"\frac", r"\boxed", r"\times", r"\theta", r"\text", r"\textbf", r"\right"])
@pytest.mark.parametrize("row", ['{"prompt": "%s"}', '{"answer": ["%s"]}', '[{"role": "user", "content": "%s"}]'])
def test_undoubled_latex_is_refused_and_doubled_latex_is_read(tmp_path, command, row):
    with pytest.raises(DataError) as caught:
        read(tmp_path, "a.jsonl", LINES + row % f"x {command}{{2}}")
    assert "a.jsonl line 4" in str(caught.value) and str(caught.value).endswith(f"twice, as in \\{command}.")
    doubled = f"x \\{command}{{2}}"
    assert doubled in json.dumps(read(tmp_path, "a.jsonl", row % doubled))


@pytest.mark.parametrize("text", ["x = 1\neq -= 2", "x \neq 0", "$h\nu$", "id\textra\timestamp", "page\fracing"])
def test_line_breaks_and_tabs_in_json_stay(tmp_path, text):
    assert read(tmp_path, "a.jsonl", json.dumps({"prompt": text})) == [{"prompt": text}]


def test_control_character_with_a_unicode_escape_is_meant(tmp_path):
    assert read(tmp_path, "a.jsonl", r'{"prompt": "\u0009imes \\times"}') == [{"prompt": "\times \\times"}]


def test_only_quoted_text_and_prompts_keep_their_spaces(tmp_path):
    assert read(tmp_path, "a.csv", 'prompt,answer\n  x = 1, 2 \ny," 3"\n') == [
        {"prompt": "  x = 1", "answer": "2"},
        {"prompt": "y", "answer": " 3"},
    ]
    assert read(tmp_path, "a.csv", 'answer, prompt\n1, "  x "\n2, y \n') == [
        {"prompt": "  x ", "answer": "1"},
        {"prompt": "y", "answer": "2"},
    ]


def test_cell_with_the_name_of_a_prompt_column_is_no_header(tmp_path):
    (path := tmp_path / "a.csv").write_text("sentence,label\nWhy?,question\nSo.,text\n")
    rows = read_rows(DataSource(path=str(path)), None)
    assert [row.values["sentence"] for row in rows] == ["Why?", "So."]


@pytest.mark.parametrize("seed", range(5))
def test_random_prompts_are_read_back_as_the_standard_library_wrote_them(tmp_path, seed):
    rng = random.Random(seed)
    pieces = [*string.printable, *"é×≤你😀", *["\n", "\r\n", " ", '"', ",", "\\"] * 5, r"\frac", r"\neq", "\neq"]
    prompts = ["".join(rng.choices(pieces, k=rng.randint(1, 40))) for _ in range(200)]
    for others in ({}, {"answer": "7"}):
        rows = [{"prompt": prompt, **others} for prompt in prompts if prompt.strip()]
        files = {"a.json": json.dumps(rows, indent=1), "a.jsonl": "".join(json.dumps(row) + "\n" for row in rows)}
        files["unescaped.jsonl"] = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
        for number, separator in enumerate(",;\t|"):
            text = io.StringIO()
            writer = csv.DictWriter(text, list(rows[0]), delimiter=separator)
            writer.writeheader()
            writer.writerows(rows)
            files[f"{number}.csv"] = text.getvalue()
        for name, content in files.items():
            assert read(tmp_path, name, content) == rows, name
