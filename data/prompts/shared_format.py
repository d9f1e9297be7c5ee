"""Describes what the prompts of a run have in common besides their question, which its exported model then adds."""

from __future__ import annotations

from dataclasses import dataclass

from ..sources.conversation import ParsedPrompt


@dataclass(frozen=True, slots=True)
class SharedFormat:
    """The system turn and the prefill of some prompts. A text is empty unless every prompt has it."""

    system: str = ""
    prefill: str = ""
    is_complete: bool = True
    """Whether these texts and the suffix turn a bare question into any of the prompts."""

    @classmethod
    def of(cls, asked: ParsedPrompt, default_system: str, *, is_bare: bool) -> SharedFormat:
        """Describe one prompt. `is_bare` says that its user turn is the row's question alone."""
        first, *others = asked.turns(default_system)
        system = first.content if first.role == "system" else ""
        roles = [turn.role for turn in (others if system else [first, *others])]
        return cls(system, asked.begun, is_bare and roles == ["user"] and not asked.tools)

    def shared_with(self, other: SharedFormat | None) -> SharedFormat:
        """Return what these prompts have in common with other prompts. None stands for no prompts."""
        if other is None or other == self:
            return self
        system = self.system if self.system == other.system else ""
        prefill = self.prefill if self.prefill == other.prefill else ""
        return SharedFormat(system, prefill, is_complete=False)
