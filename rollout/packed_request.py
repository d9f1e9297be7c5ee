"""Serializes a generation request compactly and without loss, for the transfer from the driver to a sampler."""

from __future__ import annotations

import pickle
from operator import attrgetter

import numpy as np

from quorum.types import GroupKey, GroupRequest, Prompt, Role, SamplingSettings

_PACKED_SEPARATELY = ("key", "prompt", "sampling")
_REQUEST = tuple(name for name in GroupRequest.__dataclass_fields__ if name not in _PACKED_SEPARATELY)
_PROMPT = tuple(name for name in Prompt.__dataclass_fields__ if name != "token_ids")
_SAMPLING = tuple(SamplingSettings.__dataclass_fields__)
_REQUEST_VALUES, _PROMPT_VALUES, _SAMPLING_VALUES = (attrgetter(*names) for names in (_REQUEST, _PROMPT, _SAMPLING))


def packed_request(request: GroupRequest) -> GroupRequest | bytes:
    """Serialize a generation request to bytes, which Ray sends to a sampler faster than nested objects.

    A request that holds a Ray actor handle is returned unchanged, because only Ray can pickle the handle.
    """
    if request.voter is not None:
        return request
    tokens = np.ascontiguousarray(request.prompt.token_ids, np.int32).tobytes()
    branch, role, group_id = request.key  # plain values avoid a class lookup by name on every pickle
    parts = _REQUEST_VALUES(request), _SAMPLING_VALUES(request.sampling), _PROMPT_VALUES(request.prompt), tokens
    return pickle.dumps((branch, role.value, group_id, *parts), pickle.HIGHEST_PROTOCOL)


def unpacked_request(packed: GroupRequest | bytes) -> GroupRequest:
    """Restore a request that `packed_request` serialized."""
    if isinstance(packed, GroupRequest):
        return packed
    branch, role, group_id, request, sampling, prompt, tokens = pickle.loads(packed)
    return GroupRequest(
        key=GroupKey(branch, Role(role), group_id),
        prompt=Prompt(token_ids=np.frombuffer(tokens, np.int32), **dict(zip(_PROMPT, prompt, strict=True))),
        sampling=SamplingSettings(**dict(zip(_SAMPLING, sampling, strict=True))),
        **dict(zip(_REQUEST, request, strict=True)),
    )
