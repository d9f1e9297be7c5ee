"""Compare the time to render prompts with that of `datasets.map`: `python -m scripts.benchmarks.prompts`.

Each implementation runs in a separate process with all cores. It reads a JSONL file of short questions, applies the
model's chat template and tokenizes. The script also times how long Quorum takes to reopen the file from its cache, and
to open a small file of 1,000 prompts.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from quorum.bench.harness import BenchProcess, folder
from quorum.bench.results import BenchResult
from quorum.configs.schema import DataSection, DataSource
from quorum.data.prompts.loading import load_prompts
from quorum.orchestration.cluster.diagnostics import usable_cores

FEW = 1000
LIMIT_SECONDS = 3600.0


def main() -> None:
    """Run the measurements, and print them as JSON on a line that starts with RESULT."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prompts", type=int, default=1_000_000)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="model whose tokenizer is used")
    options = parser.parse_args()
    from transformers import AutoTokenizer  # This import takes seconds, so --help skips it.

    tokenizer = AutoTokenizer.from_pretrained(options.model)

    def seconds(render: Callable[[Path, Any], None], file: Path) -> float:
        with BenchProcess(
            render.__name__, serve, render, file, tokenizer, env={"TOKENIZERS_PARALLELISM": "true"}
        ) as side:
            return float(side.wait_for_reply(LIMIT_SECONDS))

    with folder() as root:
        many, few = (_write(root / f"{count}.jsonl", count) for count in (options.prompts, FEW))
        figures = {
            "datasets_seconds": seconds(render_with_datasets, many),
            "first_seconds": seconds(render_with_quorum, many),
            "second_seconds": seconds(render_with_quorum, many),
            "few_seconds": seconds(render_with_quorum, few),
        }
    figures["first_over_datasets"] = figures["first_seconds"] / figures["datasets_seconds"]
    print(BenchResult("prompts", figures, seed=0, repeats=1))


def _write(path: Path, count: int) -> Path:
    with path.open("w", encoding="utf-8") as file:
        for number in range(count):
            file.write(json.dumps({"prompt": f"What is {number} + {number * 7 % 1009}? Think step by step."}) + "\n")
    return path


def serve(pipe: Connection, render: Callable[[Path, Any], None], file: Path, tokenizer: Any) -> None:
    """Render the prompts once and send the elapsed seconds to the parent process."""
    began = time.monotonic()
    render(file, tokenizer)
    pipe.send(time.monotonic() - began)


def render_with_quorum(file: Path, tokenizer: Any) -> None:
    """Render the prompts with Quorum, caching them next to the file."""
    source = DataSource(path=str(file))
    section = DataSection(train=(source,))
    load_prompts([source], section, tokenizer, max_prompt_tokens=512, folder=file.parent / ".prompts")


def render_with_datasets(file: Path, tokenizer: Any) -> None:
    """Render the prompts with a batched, multi-process `datasets.map`."""
    import datasets

    def render(rows: dict[str, list[str]]) -> dict[str, Any]:
        chats = ([{"role": "user", "content": text}] for text in rows["prompt"])
        texts = [tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True) for chat in chats]
        return {"text": texts, "token_ids": tokenizer(texts, add_special_tokens=False)["input_ids"]}

    datasets.disable_progress_bars()
    rows = datasets.load_dataset("json", data_files=str(file), split="train", cache_dir=str(file.parent / "cache"))
    rows.map(render, batched=True, num_proc=usable_cores(), remove_columns=["prompt"])


if __name__ == "__main__":
    from scripts.benchmarks import prompts  # Child processes cannot unpickle functions from __main__.

    prompts.main()
