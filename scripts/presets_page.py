"""Generates docs/reference/presets.md from the comment at the top of each preset."""

from __future__ import annotations

import re
import sys
from itertools import takewhile
from pathlib import Path

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))

from quorum.configs.load import find_file, listed_names  # noqa: E402

PAGE = ROOT / "docs/reference/presets.md"
INTRODUCTION = """# Presets

A preset is a built-in configuration. Train it with `quorum train NAME`, or put `extends: NAME` in your own file.
**Your own prompts need no preset.** Each name links to the preset's file, which gives its settings and any
commands to run first. `python scripts/presets_page.py` generates this page.
"""
SECTIONS = {
    "": "## Recipes and demos",
    "short": """## Short answers

These presets train a small pretrained model on a CPU. [Accuracy](../results/accuracy.md) has the results.""",
    "tasks": """## Structured answers

These presets make large updates. The calculator [reached 100% with every seed](../results/accuracy.md#a-calculator),
but the others [did not reliably improve the model](../results/accuracy.md#larger-updates).""",
    "climb": "## Levels of a curriculum",
    "mini": """## Toy models

A *miniature* is a toy task on digit strings, with a base model that solves it only some of the time. The model has 0.5
million parameters, two layers and one token per character. Build it and its prompts first, in about a minute:

```
python -m quorum.data.prepare.miniatures walk runs/miniatures/walk
quorum train mini/walk
```

The base model learns from 600 batches of 64 worked solutions. The last 40% of these batches contain deliberate errors.
`--noise` sets their probability, `--level` selects longer strings, and `--every-level` trains on all lengths. A
prompt's text decides whether it is held out, so no test prompt occurs in the generated training data.""",
    "paper": """## Published experiments

These presets encode the SRT paper (arXiv 2505.21444, versions v1 and v2) and the TTRL paper (arXiv 2504.16084).
The outcomes below are the papers' own. See [Reproduce a paper](../how-to/run-experiments.md#reproduce-a-paper).""",
}
"""The heading and introduction for each folder of presets."""


def description(name: str) -> str:
    """Return the first two sentences of a preset's opening comment, without any that introduces a command."""
    lines = takewhile(re.compile(r"# \S").match, find_file(name).read_text(encoding="utf-8").splitlines())
    sentences = re.split(r"(?<=\.)(?<!Fig\.) ", " ".join(line.removeprefix("# ") for line in lines))
    return " ".join(sentence for sentence in sentences[:2] if sentence.endswith("."))


def page() -> str:
    """Return the Markdown text of docs/reference/presets.md. Presets with the same description share a row."""
    tables: dict[str, dict[str, list[str]]] = {folder: {} for folder in SECTIONS}
    for name in listed_names():
        links = tables[name.rpartition("/")[0]].setdefault(description(name), [])
        links.append(f"[`{name}`](../../configs/presets/{name}.yaml)")
    parts = [INTRODUCTION]
    for folder, rows in tables.items():
        parts.append(f"\n{SECTIONS[folder]}\n\n| Preset | Purpose |\n|---|---|\n")
        parts += [f"| {', '.join(links)} | {text} |\n" for text, links in rows.items()]
    return "".join(parts)


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
