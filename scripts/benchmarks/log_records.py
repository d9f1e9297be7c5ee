"""Measure how much faster completions are logged to disk when several prompts' completions share one write.

Run it as `python -m scripts.benchmarks.log_records [DIR]`.
"""

from __future__ import annotations

import sys
import tempfile
import time

import numpy as np

from quorum.bench.models import random_group
from quorum.orchestration.records.group_log import GroupLogWriter

NUM_GROUPS = 64


def main() -> None:
    """Print the milliseconds that it takes to log one prompt's completions, for several sizes of writes."""
    for completions, tokens in ((16, 4), (32, 1000)):
        groups = [random_group(n, [tokens] * completions, np.random.default_rng(n)) for n in range(NUM_GROUPS)]
        for size in (1, 4, 16):
            with tempfile.TemporaryDirectory(dir=sys.argv[1] if len(sys.argv) > 1 else None) as folder:
                log = GroupLogWriter(folder, 0)
                wall, cpu = time.perf_counter(), time.process_time()
                for start in range(0, NUM_GROUPS, size):
                    log.append_all(0, *groups[start : start + size])
                wall, cpu = time.perf_counter() - wall, time.process_time() - cpu
                log.close()
            each = f"{wall / NUM_GROUPS * 1e3:.2f} ms per group, {cpu / NUM_GROUPS * 1e3:.2f} of CPU"
            print(f"{completions} x {tokens} tokens, {size} groups in a record: {each}", flush=True)


if __name__ == "__main__":
    main()
