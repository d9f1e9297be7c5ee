"""Files that commit 5283677 wrote: a three-step run with its checkpoint, a label table, a model and prompts.

`expected.json` holds the ledger rows and metrics of all five steps after that commit resumed the run itself.
"""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

ARCHIVE = Path(__file__).parents[1] / "data/run-5283677.tar.gz"
NEXT_GROUPS = ARCHIVE.with_name("run-5283677-step-3.parquet")
"""The completions of the step after the checkpoint. vLLM 0.36 would draw others from the same seeds."""
DEBIAN_ARCHIVE = ARCHIVE.with_name("run-python-3.11.2.tar.gz")
"""One step of two ZeRO-2 ranks under Debian 12's Python, which pickles the ZeRO stage as a call of `getattr`."""


def extract(path: Path, folder: Path) -> None:
    """Extract one of the tests' archives into `folder`."""
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.2 has no filters.
        archive.extractall(folder)


def unpack(folder: Path) -> dict[str, Any]:
    """Unpack runs/old, labels/, base/ and prompts.jsonl into `folder`, and return the expected results."""
    extract(ARCHIVE, folder)
    return json.loads((folder / "expected.json").read_text())
