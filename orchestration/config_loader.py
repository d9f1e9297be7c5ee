"""Loads run configurations and checks that the plug-ins they name exist and have valid options."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorum.configs.dictionaries import Overrides, Source, as_override, split_settings
from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig
from quorum.registry import Registry


def registries() -> Mapping[str, Registry]:
    """Return each registry of plug-ins, keyed by the setting that chooses from it, such as `voting.rule`."""
    from quorum.learner.algorithms import ALGORITHMS, LOSSES
    from quorum.rollout.engines import ENGINES
    from quorum.voting.equivalence import EQUIVALENCES
    from quorum.voting.extract import EXTRACTORS
    from quorum.voting.rules import VOTE_RULES
    from quorum.voting.sources import LABEL_SOURCES

    from .guard.guard import DETECTORS
    from .monitoring.trackers.registry import SINKS

    return {
        "rollout.engine": ENGINES,
        "voting.extractor": EXTRACTORS,
        "voting.equivalence": EQUIVALENCES,
        "voting.labels": LABEL_SOURCES,
        "voting.rule": VOTE_RULES,
        "learner.algorithm": ALGORITHMS,
        "learner.loss": LOSSES,
        "guard.detectors": DETECTORS,
        "guard.safe_labels": LABEL_SOURCES,
        "report.sinks": SINKS,
    }


def load_run_config(source: Source | Mapping[str, Any], overrides: Overrides = ()) -> RunConfig:
    """Load a configuration, import its plug-ins and validate their names and options. Raise ConfigError if invalid."""
    base, settings = split_settings(source, overrides)
    return load_config(base, list(map(as_override, settings)), registries=registries())
