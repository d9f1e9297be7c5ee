"""Voting turns the k completions of a prompt into answers, a pseudo-label and rewards.

In a script or notebook, start with `from quorum import vote`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from quorum.configs.schema import Plugin, VotingSection
    from quorum.registry import Entry, Options

    from .api import VotedGroup, Voting, vote
    from .equivalence import EQUIVALENCES, pairwise
    from .extract import EXTRACTORS
    from .inputs import as_groups
    from .resolve import StepContext
    from .rules import VOTE_RULES, VoteRule
    from .sources import LABEL_SOURCES, LabelSource
    from .tally import Jury
    from .variants import variant

__all__ = [
    "EQUIVALENCES",
    "EXTRACTORS",
    "LABEL_SOURCES",
    "VOTE_RULES",
    "Entry",
    "Jury",
    "LabelSource",
    "Options",
    "Plugin",
    "StepContext",
    "VoteRule",
    "VotedGroup",
    "Voting",
    "VotingSection",
    "as_groups",
    "pairwise",
    "variant",
    "vote",
]

_HOMES = {
    "quorum.configs.schema": ("Plugin", "VotingSection"),
    "quorum.registry": ("Entry", "Options"),
    "quorum.voting.equivalence": ("EQUIVALENCES", "pairwise"),
    "quorum.voting.extract": ("EXTRACTORS",),
    "quorum.voting.api": ("VotedGroup", "Voting", "vote"),
    "quorum.voting.inputs": ("as_groups",),
    "quorum.voting.variants": ("variant",),
    "quorum.voting.resolve": ("StepContext",),
    "quorum.voting.rules": ("VOTE_RULES", "VoteRule"),
    "quorum.voting.sources": ("LABEL_SOURCES", "LabelSource"),
    "quorum.voting.tally": ("Jury",),
}


def __getattr__(name: str) -> Any:
    """Import an exported name on first use, so that importing a single submodule stays fast."""
    for home, names in _HOMES.items():
        if name in names:
            from importlib import import_module

            return getattr(import_module(home), name)
    raise AttributeError(f"module 'voting' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
