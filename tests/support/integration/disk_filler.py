"""A plug-in that fills the run's disk just before the ranks write. FULL_DISK_AT names a checkpoint, or is `model`."""

import os
import shutil
import time
from pathlib import Path

from quorum.learner.rank_group import LearnerRanks

FILLER = "filler"
SPARE_BYTES = 256 << 10
"""Enough for the run's records, but not for weights."""


def _fill(ranks):
    disk = ranks.config.run_path.parent
    (disk / FILLER).write_bytes(bytes(shutil.disk_usage(disk).free - SPARE_BYTES))


def _save(ranks, path, state, save=LearnerRanks.save):
    if Path(path).name == f".{os.environ.get('FULL_DISK_AT')}.tmp":
        _fill(ranks)
    ranks.last_save = save(ranks, path, state)
    return ranks.last_save


def _begin_export(ranks, path, begin_export=LearnerRanks.begin_export):
    if os.environ.get("FULL_DISK_AT") == "model":
        while not ranks.has_written(ranks.last_save):
            time.sleep(0.1)
        _fill(ranks)
    return begin_export(ranks, path)


LearnerRanks.save = _save
LearnerRanks.begin_export = _begin_export
