"""A plug-in that fills the run's disk just before the ranks write. FULL_DISK_AT names a checkpoint, or is `model`."""

import os
import shutil
from pathlib import Path

from quorum.learner.rank_group import LearnerRanks

FILLER = "filler"
SPARE_BYTES = 256 << 10
"""Enough for the run's records, but not for weights."""


def _after_filling(write):
    def wrapper(ranks, path, *arguments):
        if Path(path).name == f".{os.environ.get('FULL_DISK_AT')}.tmp":
            disk = ranks.config.run_path.parent
            (disk / FILLER).write_bytes(bytes(shutil.disk_usage(disk).free - SPARE_BYTES))
        return write(ranks, path, *arguments)

    return wrapper


LearnerRanks.save = _after_filling(LearnerRanks.save)
LearnerRanks.export = _after_filling(LearnerRanks.export)
