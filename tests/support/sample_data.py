"""Small data files and tokenizers that the data tests read."""

from __future__ import annotations

import csv
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import parquet

from quorum.configs.schema import DataSection, DataSource
from quorum.data.prepare.write import Example, content_keys, write_prepared

ROWS = [{"prompt": f"What is {n} + {n}?", "answer": str(2 * n)} for n in range(5)]
VERL_ROWS = [
    {
        "data_source": "openai/gsm8k",
        "prompt": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": f"What is {n} + {n}?"}],
        "ability": "math",
        "reward_model": {"style": "rule", "ground_truth": str(2 * n)},
        "extra_info": {"index": n, "split": "train"},
    }
    for n in range(5)
]


class LetterTokenizer:
    """A character-level tokenizer that prepends `<s>` when special tokens are requested."""

    chat_template: str | None = None

    def __call__(self, texts: list[str], add_special_tokens: bool = True) -> dict[str, list[list[int]]]:
        return {"input_ids": [[1] * add_special_tokens + [ord(c) for c in text] for text in texts]}


class ChatTokenizer(LetterTokenizer):
    """A character-level tokenizer with a chat template written in Python."""

    chat_template = "<role>content"

    def apply_chat_template(self, turns: list[dict[str, str]], tokenize: bool, add_generation_prompt: bool) -> str:
        assert not tokenize
        return "".join(f"<{t['role']}>{t['content']}" for t in turns) + "<assistant>" * add_generation_prompt


def write_jsonl(path: Path, rows: list[Any]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return path


def write_csv(path: Path, rows: list[dict[str, Any]]) -> Path:
    """Write rows as CSV, with nested records serialized as JSON."""
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows({k: v if isinstance(v, str) else json.dumps(v) for k, v in row.items()} for row in rows)
    return path


def write_parquet(path: Path, rows: list[dict[str, Any]]) -> Path:
    parquet.write_table(pa.Table.from_pylist(rows), path)
    return path


def write_set(path: Path, texts: Sequence[str], answers: Iterable[str | None]) -> Path:
    """Write prompts and answers in the format of `quorum data`."""
    rows = zip(content_keys(texts), texts, answers, strict=True)
    write_prepared(path, [Example(key, text, "unit", answer) for key, text, answer in rows], {})
    return path


def data_section(**changes: Any) -> DataSection:
    return DataSection(train=(DataSource(path="unused.jsonl"),), **changes)
