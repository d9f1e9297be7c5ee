"""Hashes the prefixes of a prompt, so that the driver can find prompts that start alike without their tokens."""

from __future__ import annotations

import hashlib

from . import Int32Array

PROMPT_BLOCK_TOKENS = 16
"""Different prompts share a prefix in the learner in whole blocks of this many tokens."""


def prefix_hashes(token_ids: Int32Array) -> tuple[int, ...]:
    """Return a 64-bit hash of each prefix of a prompt that consists of whole blocks and omits the last token."""
    digest, hashes = hashlib.blake2b(digest_size=8), []
    for end in range(PROMPT_BLOCK_TOKENS, len(token_ids), PROMPT_BLOCK_TOKENS):
        digest.update(token_ids[end - PROMPT_BLOCK_TOKENS : end].tobytes())
        hashes.append(int.from_bytes(digest.digest()))
    return tuple(hashes)
