"""Describes the values that Quorum chooses for settings, each with its reason."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Literal

from pydantic_core import to_json

from .run_sections import OPEN_END
from .schema import RunConfig
from .sections import changed

_PLAIN_PLUGIN = re.compile(r'\{"name":("\w+"),"options":\{\}\}')
"""Matches the JSON of a plug-in without options, for which the name is enough."""
ChoiceKind = Literal["planned", "provisional", "fallback"]
"""How long a choice holds.

- `planned` follows from the model, the data and the hardware. A resume on other GPUs may replace it.
- `provisional` holds until the pilot has run.
- `fallback` avoids a failure that has happened. Only the user can undo it.
"""


@dataclass(frozen=True, slots=True)
class Choice:
    """A value that Quorum has chosen for a setting."""

    setting: str
    """The setting's dotted name."""
    value: Any
    reason: str
    """A clause that follows the word "because". It is only for display."""
    kind: ChoiceKind = "planned"

    @property
    def override(self) -> str:
        """The choice as a user would write it on the command line."""
        text = self.value if isinstance(self.value, str) else to_json(self.value).decode()
        return f"{self.setting}={_PLAIN_PLUGIN.sub(lambda found: found[1], text)}"

    @property
    def text(self) -> str:
        """The choice as a message names it."""
        return "no step limit" if (self.setting, self.value) == ("run.num_steps", OPEN_END) else self.override

    def holds_in(self, config: RunConfig) -> bool:
        """Return whether the setting has the chosen value in `config`."""
        return to_json(attrgetter(self.setting)(config)) == to_json(self.value)


def choices_of(values: Mapping[str, Any], reason: str, kind: ChoiceKind = "planned") -> list[Choice]:
    """Return one choice for each setting in `values`, all with the same reason."""
    return [Choice(setting, value, reason, kind) for setting, value in values.items()]


def latest_choices(choices: Iterable[Choice]) -> list[Choice]:
    """Return the last choice of each setting."""
    return list({choice.setting: choice for choice in choices}.values())


def with_choices(config: RunConfig, choices: Iterable[Choice]) -> RunConfig:
    """Return a copy of `config` with the chosen values."""
    return changed(config, {choice.setting: choice.value for choice in choices})


def describe_choices(choices: Iterable[Choice]) -> list[str]:
    """Return one sentence for each reason, with all values that were chosen for that reason."""
    by_reason: dict[str, list[str]] = {}
    for choice in choices:
        by_reason.setdefault(choice.reason, []).append(choice.text)
    return [f"Quorum has set {' '.join(texts)}, because {reason}." for reason, texts in by_reason.items()]
