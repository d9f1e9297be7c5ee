"""Makes a rendered prompt readable for the person who judges its answers."""

from __future__ import annotations

from ...text.rendered_turns import rendered_turns


def readable_prompt(text: str) -> str:
    r"""Replace the special tokens of a chat template with the names of the speakers. Other text is unchanged.

    Example:
        >>> readable_prompt("<|im_start|>user\n1+2?<|im_end|>\n<|im_start|>assistant\n")
        'User:\n1+2?'
    """
    turns = [f"{role.capitalize()}:\n{said}" if role else said for role, said in rendered_turns(text)]
    return "\n\n".join(turns)
