"""Recovers the turns of a prompt that a chat template has rendered."""

from __future__ import annotations

import re

_ROLE = r"(system|developer|user|assistant|model|tool|ipython)"
_HEADER = re.compile(
    rf"(?:<\|(?:im_start|start_header_id|start_of_role|header_start|start)\|>|<start_of_turn>|<\|turn>){_ROLE}\b"
    rf"|<[|\uff5c]{_ROLE}[|\uff5c]>",
    re.IGNORECASE,
)
"""Matches the start of a turn in common chat templates."""
_MARKER = re.compile(
    r"<[|\uff5c][\w\u2581]+[|\uff5c]>|<end_of_turn>|<turn\|>|^(?:<s>|<bos>|\[gMASK\]<sop>)|</s>\s*(?:<s>)?$"
    r"|<think>\s*(?:</think>\s*)?$"
)
_MISTRAL = {"[INST]": "<|user|>", "[/INST]": "<|assistant|>", "[SYSTEM_PROMPT]": "<|system|>", "[/SYSTEM_PROMPT]": ""}


def rendered_turns(text: str) -> list[tuple[str, str]]:
    """Split a rendered prompt into (role, text) pairs. Text outside a known chat template has the role ""."""
    if "[/INST]" in text and not _HEADER.search(text):
        for token, header in _MISTRAL.items():
            text = text.replace(token, header)
    opening, *parts = _HEADER.split(text)
    if not parts:
        return [("", text)]
    roles = [(role or other_role).lower() for role, other_role in zip(parts[::3], parts[1::3], strict=True)]
    contents = [_MARKER.sub("", content).strip() for content in (opening, *parts[2::3])]
    return [(role, said) for role, said in zip(["", *roles], contents, strict=True) if said]
