"""Makes a rendered prompt readable for the person who judges its answers."""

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


def readable_prompt(text: str) -> str:
    r"""Replace the special tokens of a chat template with the names of the speakers. Other text is unchanged.

    Example:
        >>> readable_prompt("<|im_start|>user\n1+2?<|im_end|>\n<|im_start|>assistant\n")
        'User:\n1+2?'
    """
    if "[/INST]" in text and not _HEADER.search(text):
        for token, header in _MISTRAL.items():
            text = text.replace(token, header)
    opening, *parts = _HEADER.split(text)
    if not parts:
        return text
    turns = [_MARKER.sub("", opening).strip()]
    for role, other_role, content in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        if said := _MARKER.sub("", content).strip():
            turns.append(f"{(role or other_role).capitalize()}:\n{said}")
    return "\n\n".join(filter(None, turns))
