"""A plug-in engine whose start blocks its event loop while a child process loads data, as vLLM's start does."""

import subprocess
import sys

from quorum.registry import Entry
from quorum.rollout.engines import ENGINES
from quorum.rollout.engines.fake import FakeEngine, FakeOptions

LOAD = "import sys, time; held = [time.sleep(1) or b'x' * 40_000_000 for _ in range(int(float(sys.argv[1])))]"


class ReadingEngine(FakeEngine):
    async def start(self):
        subprocess.run([sys.executable, "-c", LOAD, str(self._options.start_seconds)], check=True, timeout=120)


ENGINES["reading"] = Entry(ReadingEngine, FakeOptions)
