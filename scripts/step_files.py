#!/usr/bin/env python3
"""List the source files that the driver executes during a training step with simulated samplers.

The list covers the files in orchestration/ and quorum/. For each file, the script prints how many lines belong to
functions that ran, and how many lines the file has in total.
"""

from __future__ import annotations

import inspect
import sys
import tempfile
import threading
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
COUNTED = ("orchestration", "quorum")


def main() -> None:
    """Trace two training steps after a warm-up step, and print each source file that ran with its line counts."""
    sys.path.insert(0, str(ROOT))
    from quorum.bench.models import write_prompts
    from quorum.bench.simulated import SimulatedLearner, simulated_run

    ran: set[CodeType] = set()

    def note(frame: FrameType, event: str, _: Any) -> None:
        if event == "call":
            ran.add(frame.f_code)

    with tempfile.TemporaryDirectory(prefix="quorum-") as folder:
        prompts = Path(folder) / "prompts.jsonl"
        write_prompts(prompts, 64, seed=0)
        words = (f"run.dir={folder}/run", f"model.path={ROOT / 'data/demo/base'}", f"data.train.0.path={prompts}")
        sizes = ("run.num_steps=5", "rollout.prompts_per_step=4", "rollout.completions_per_prompt=4")
        with simulated_run(SimulatedLearner(0.05), *words, *sizes) as loop:
            loop.step()
            threading.setprofile(note)
            sys.setprofile(note)
            loop.step()
            loop.step()
            sys.setprofile(None)
            threading.setprofile(None)
    _print_files(ran)


def _print_files(ran: set[CodeType]) -> None:
    # The line numbers of the functions that ran, by file.
    lines: dict[Path, set[int]] = {}
    for code in ran:
        path = Path(code.co_filename).resolve()
        if path.is_relative_to(ROOT) and path.relative_to(ROOT).parts[0] in COUNTED:
            # Skip lambdas and comprehensions.
            body, first = inspect.getsourcelines(code) if code.co_name[0] != "<" else ([], 0)
            lines.setdefault(path, set()).update(range(first, first + len(body)))
    sizes = {path: len(path.read_text(encoding="utf-8").splitlines()) for path in sorted(lines)}
    for path, size in sizes.items():
        print(f"{len(lines[path]):5} of {size:5} {path.relative_to(ROOT)}")
    num_run = sum(map(len, lines.values()))
    print(f"{len(sizes)} files; {num_run:,} lines of functions that run, {sum(sizes.values()):,} lines in all")


if __name__ == "__main__":
    main()
