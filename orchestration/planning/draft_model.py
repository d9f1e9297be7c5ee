"""Estimates the size of the draft model that a sampler uses for speculative decoding."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import NamedTuple

from quorum.configs.schema import ModelSection, RunConfig
from quorum.errors import DataError
from quorum.rollout.engines.vllm_options import draft_model

from .kv_cache import TokenMixer
from .shape import ModelShape, read_shape


class DraftSize(NamedTuple):
    """The parameters of a draft model, and its layers that need a KV cache."""

    num_parameters: float = 0.0
    mixers: tuple[tuple[TokenMixer, int], ...] = ()


def draft_size(config: RunConfig, target: ModelShape) -> DraftSize:
    """Return the size of the run's draft model, which is zero if the samplers load none.

    A draft head, such as EAGLE's or a checkpoint's own MTP layer, is often no model that transformers can build. It
    then counts as one layer of the `target`, with an embedding and an output layer.
    """
    options = config.rollout.engine.options
    match options.get("speculative_config"):
        case {"model": str(path)} if Path(path).is_dir():
            shape = _read_draft(path, None)
        case _ if named := draft_model(options):
            shape = _read_draft(*named)
        case {"method": str(method)} if method.endswith("mtp"):
            shape = None
        case _:
            return DraftSize()
    if shape is not None:
        return DraftSize(shape.num_parameters, tuple(shape.mixers))
    embeddings = 2 * target.vocabulary * target.hidden
    mixer = max((one for one, _ in target.mixers), key=lambda one: one.cached_heads)
    return DraftSize(target.num_parameters / target.layers + embeddings, ((mixer, 1),))


@cache
def _read_draft(path: str, revision: str | None) -> ModelShape | None:
    try:
        return read_shape(ModelSection(path=path, revision=revision))
    except DataError:
        return None
