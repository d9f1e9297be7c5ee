"""Completes the names of the settings in advice about a data source, so that they work as overrides.

The code that reads a source does not know its place in the configuration. It starts a message with the source's path,
and advises to "set columns.id=COLUMN".
"""

from __future__ import annotations

import os
import re
from fnmatch import fnmatchcase

from quorum.configs.schema import DataSource, RunConfig

_ADVICE = re.compile(rf"(?<=\b[sS]et )(?:{'|'.join(DataSource.model_fields)})(?:\.\w+)?=(?:'[^']*'|\S*\w)")


def with_full_names(message: str, config: RunConfig) -> str:
    """Prefix each advised setting with the place of the source that `message` is about, such as `data.train.0`."""
    paths = {f"data.train.{index}": source.path for index, source in enumerate(config.data.train)}
    for index, source in enumerate(config.evaluation.data):
        # An automatic held-out part inherits the settings of its training source.
        if source.part != "held_out" or source.path not in paths.values():
            paths[f"evaluation.data.{index}"] = source.path
    places = [place for place, path in paths.items() if len(paths) == 1 or _is_about(message, path)]
    return _ADVICE.sub(lambda advice: " ".join(f"{place}.{advice[0]}" for place in places) or advice[0], message)


def _is_about(message: str, path: str) -> bool:
    """Return whether `message` starts with a source's `path`, or with a file in that folder or matching that glob."""
    if re.match(rf"{re.escape(path.rstrip('/'))}[:, /]", message):
        return True
    return not os.path.exists(path) and fnmatchcase(message, f"{path}[:, ]*")
