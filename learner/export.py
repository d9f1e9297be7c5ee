"""The policy as others load it: the names, shapes and buffers of its weights, and a Hugging Face directory of them.

transformers keeps the experts of a layer in one parameter, and renames what older model families call otherwise. It
undoes both when it saves; samplers load what it saves, so what is sent to them goes the same way.
"""

from __future__ import annotations

import json
import math
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from quorum.configs.schema import ModelSection
from quorum.errors import DataError
from quorum.learner.checkpoint import beside, writing
from quorum.learner.lora import Weight, base_name, name_of, published_weights, write_adapter
from quorum.learner.zero import ZeroEngine, shape_of
from quorum.types import AdapterMerge, TensorMeta
from quorum.wire import adapter_names


@dataclass(frozen=True, eq=False)
class Part:
    """Weights that are read together, and the tensors that are published of them."""

    tensors: tuple[TensorMeta, ...]
    weights: tuple[Weight, ...]
    """In the model; several where one tensor is made of them."""
    model: nn.Module | None = None
    """Whose conversion turns the weights into the tensors; None where they are the same."""

    @property
    def sources(self) -> list[Tensor]:
        """What has to be gathered to read it."""
        return [source for weight in self.weights for source in weight.sources]

    def read(self) -> list[tuple[str, Tensor]]:
        """The tensors by name, while their sources are gathered."""
        held = {weight.name: weight.read() for weight in self.weights}
        made = list(held.values())
        if self.model is not None:
            saved = _as_saved(self.model, held)
            made = [saved[meta.name] for meta in self.tensors]
        return [(meta.name, one.to(getattr(torch, meta.dtype))) for meta, one in zip(self.tensors, made, strict=True)]


def published_parts(model: nn.Module, dtype: str) -> list[Part]:
    """All that samplers need of a model, in its order: tied weights once, adapters merged.

    Args:
        model: may be partitioned; nothing is read.
        dtype: the samplers' type. Buffers keep their own: a router's bias is more precise than its weights.

    Raises:
        DataError: what transformers saves cannot be told part by part.
    """
    named = {name for name, _ in model.named_buffers()}
    buffers = [Weight(base_name(n), tuple(b.shape), (b,)) for n, b in model.state_dict().items() if n in named]
    types = {buffer.name: name_of(buffer.sources[0].dtype) for buffer in buffers}
    weights = {weight.name: weight for weight in [*published_weights(model), *buffers]}
    shells = {name: torch.empty(weight.shape, device="meta") for name, weight in weights.items()}
    parts = []
    for names in _saved_together(model, shells):
        group = {name: shells[name] for name in names}
        saved = _as_saved(model, group)
        metas = [TensorMeta(name, types.get(names[0], dtype), tuple(shell.shape)) for name, shell in saved.items()]
        is_converted = list(map(id, saved.values())) != list(map(id, group.values()))  # more than the name differs
        parts.append(Part(tuple(metas), tuple(weights[name] for name in names), model if is_converted else None))
    if missing := _as_saved(model, shells).keys() ^ {meta.name for part in parts for meta in part.tensors}:
        raise DataError(
            f"{type(model).__name__} is saved in parts that depend on each other: {', '.join(sorted(missing))}"
        )
    return parts


def _saved_together(model: nn.Module, shells: Mapping[str, Tensor]) -> list[list[str]]:
    """Names of weights, each once; several where one saved tensor is made of them."""
    groups: list[list[str]] = []
    of_saved: dict[str, list[str]] = {}
    for name, shell in shells.items():
        saved = _as_saved(model, {name: shell})
        group = next((of_saved[one] for one in saved if one in of_saved), None)
        if group is None:
            groups.append(group := [])
        group.append(name)
        of_saved.update(dict.fromkeys(saved, group))
    return groups


def _as_saved(model: Any, state: dict[str, Tensor]) -> dict[str, Tensor]:
    """What transformers would write for a part of a model's state; `state` itself where it converts nothing."""
    from transformers import PreTrainedModel
    from transformers.core_model_loading import revert_weight_conversion

    return revert_weight_conversion(model, state) if isinstance(model, PreTrainedModel) else state


@torch.no_grad()
def read_parts(parts: Sequence[Part], engine: ZeroEngine, max_bytes: int) -> Iterator[tuple[str, Tensor]]:
    """Every tensor by name, in the type in which it is published. A collective under ZeRO-3, to be gone through to the
    end: consecutive parts are gathered together whose sources are at most `max_bytes`; a larger one goes alone."""
    # vLLM's NCCL producer resumes this generator on alternating CUDA streams, so no stream order can be assumed.
    is_cuda = engine.device.type == "cuda"
    if is_cuda:
        torch.cuda.synchronize()  # The optimizer may still be writing on another stream.
    together: list[Part] = []
    used = 0
    for part in [*parts, None]:
        size = sum(math.prod(shape_of(source)) * source.element_size() for source in part.sources) if part else 0
        if together and (part is None or used + size > max_bytes):
            with engine.gathered([source for one in together for source in one.sources]):
                tensors = [named for one in together for named in one.read()]
                if is_cuda:
                    torch.cuda.current_stream().synchronize()  # Finish the merges and casts.
            yield from map(_record_current_stream, tensors) if is_cuda else tensors
            together, used, tensors = [], 0, []  # nothing stays beside what is gathered next
        if part is not None:
            together.append(part)
            used += size


def _record_current_stream(named: tuple[str, Tensor]) -> tuple[str, Tensor]:
    """Keep the allocator from reusing a tensor's memory until the current CUDA stream has finished reading it."""
    named[1].record_stream(torch.cuda.current_stream())
    return named


def adapters_alone(parts: Sequence[Part]) -> list[Part]:
    """The A and B matrices of published weights, each by itself, in the type in which they train: the sum is formed of
    that."""
    alone = []
    for part in parts:
        for weight in part.weights:
            for name, matrix in zip(adapter_names(part.tensors[0].name), weight.sources[1:], strict=False):
                one = Weight(name, shape_of(matrix), (matrix,))
                alone.append(Part((TensorMeta(name, name_of(matrix.dtype), one.shape),), (one,)))
    return alone


def plan_merges(parts: Sequence[Part]) -> tuple[AdapterMerge, ...]:
    """How receivers make the published tensors of adapters alone.

    Raises:
        DataError: the base model on disk has an adapter's weight in another shape.
    """
    merges = []
    for part in parts:
        first, has_adapter = part.weights[0], any(len(weight.sources) > 1 for weight in part.weights)
        if has_adapter and [meta.shape for meta in part.tensors] != [weight.shape for weight in part.weights]:
            raise DataError(f"{first.name} has an adapter and is saved in other parts; set sync.lora to merged")
        base_dtype = name_of(first.sources[0].dtype)
        scale = first.scale if has_adapter else None
        merges += [AdapterMerge(meta, base_dtype, scale, first.is_transposed) for meta in part.tensors]
    return tuple(merges)


# ---- What transformers 4 reads of a model that transformers 5 wrote: it finds the rotary embedding and the tokenizer
# under older names, and where one is missing takes a default of its own without a word.

_NEOX = {"rope_theta": "rotary_emb_base", "partial_rotary_factor": "rotary_pct"}
_RENAMED = {
    "gpt_neox": _NEOX,
    "gpt_neox_japanese": _NEOX,
    "modernbert-decoder": {"rope_theta": "global_rope_theta", "rope_local_base_freq": "local_rope_theta"},
}
"""Model types with names of their own."""
_BY_LAYER_TYPE = ("gemma3_text", "gemma3n_text", "olmo3", "modernbert-decoder")
"""Those that rotate by layer type and that transformers 4 knows; OLMo 3 has one base there."""
_THREE_FIELDS = ("phi3", "phi4_multimodal")
"""Those whose rope_scaling must have exactly these: type, short_factor, long_factor."""


def with_older_rope(config: Mapping[str, Any]) -> dict[str, Any]:
    """A configuration with rope_theta, rope_scaling and partial_rotary_factor beside each `rope_parameters`, that of a
    text model inside it too."""
    values = {name: with_older_rope(value) if _is_config(value) else value for name, value in config.items()}
    rope, kind = values.get("rope_parameters"), str(values.get("model_type", ""))
    if not rope:
        return values
    older: dict[str, Any] = {}
    if any(isinstance(value, dict) for value in rope.values()):
        if kind not in _BY_LAYER_TYPE:
            return values
        if kind != "olmo3":
            older["rope_local_base_freq"] = rope["sliding_attention"]["rope_theta"]
        rope = rope["full_attention"]
    older |= {name: rope[name] for name in ("rope_theta", "partial_rotary_factor") if name in rope}
    older["rope_scaling"] = _scaling(rope, kind)
    renamed = _RENAMED.get(kind, {})
    return {**values, **{renamed.get(name, name): value for name, value in older.items()}}


def with_older_tokenizer(config: Mapping[str, Any], named: str | None) -> dict[str, Any]:
    """A tokenizer's configuration with a class that transformers 4 has, and its special tokens under the older name.

    Args:
        config: as transformers 5 writes it.
        named: class that the source's configuration names.
    """
    values = dict(config)
    if named is not None:
        values["tokenizer_class"] = named
    if values.get("tokenizer_class") == "TokenizersBackend":
        values["tokenizer_class"] = "PreTrainedTokenizerFast"
    if isinstance(values.get("extra_special_tokens"), list):
        values["additional_special_tokens"] = values.pop("extra_special_tokens")
    return values


def _is_config(value: Any) -> bool:
    return isinstance(value, dict) and "model_type" in value


def _scaling(rope: Mapping[str, Any], kind: str) -> dict[str, Any] | None:
    """None where nothing is scaled: some model types scale unless they are told."""
    scaling = {name: value for name, value in rope.items() if name not in ("rope_theta", "partial_rotary_factor")}
    if scaling.get("rope_type", "default") == "default":
        return None
    if kind in _THREE_FIELDS:
        return {"type": scaling["rope_type"], **{name: scaling[name] for name in ("short_factor", "long_factor")}}
    return scaling


# ---- The Hugging Face directory

GATHER_BYTES = 1 << 28
"""Parameters gathered at once under ZeRO-3."""


def collect_state(model: nn.Module, engine: ZeroEngine, dtype: str, *, keep: bool) -> dict[str, Tensor]:
    """A model's published tensors on the host, of the ranks that `keep` them; the others only take part in gathering. A
    collective under ZeRO-3."""
    read = read_parts(published_parts(model, dtype), engine, GATHER_BYTES)
    return {name: tensor.to("cpu", copy=True) for name, tensor in read if keep}


def write_model(
    model: Any,
    state: dict[str, Tensor] | None,
    section: ModelSection,
    dtype: str,
    path: Path,
    adapter: dict[str, Tensor] | None = None,
) -> None:
    """Write weights, configuration, generation defaults and tokenizer to `path`, complete or not at all.

    Both configurations hold what transformers 4 looks for beside what transformers 5 and vLLM read.

    Args:
        model: the policy's model; its configuration is written.
        state: of `collect_state`; None: the model holds its weights itself.
        section: where the tokenizer is.
        dtype: type of the weights.
        path: a directory there is replaced.
        adapter: of `lora.collect_adapter`; goes to `path`/adapter in peft's format, unless it is empty.

    Raises:
        StorageError: the disk refused.
    """
    from transformers import AutoTokenizer
    from transformers.models.auto.tokenization_auto import get_tokenizer_config

    staged = beside(path)
    with writing(path):
        shutil.rmtree(staged, ignore_errors=True)
        staged.mkdir(parents=True)
        keep_valid_defaults(model)
        is_converted = state is not None  # which transformers would do again
        model.save_pretrained(staged, state_dict=state, save_original_format=not is_converted)
        _rewrite(staged / "config.json", lambda values: with_older_rope({**values, "dtype": dtype}))
        tokenizer = AutoTokenizer.from_pretrained(
            section.path, revision=section.revision, trust_remote_code=section.trust_remote_code
        )
        tokenizer.save_pretrained(staged)
        named = get_tokenizer_config(section.path, revision=section.revision).get("tokenizer_class")
        _rewrite(staged / "tokenizer_config.json", lambda values: with_older_tokenizer(values, named))
        if adapter:
            write_adapter(model, adapter, section.path, staged / "adapter")
        for code in Path(section.path).glob("*.py"):
            shutil.copy(code, staged)
        if path.exists():
            shutil.rmtree(path)
        staged.rename(path)


def keep_valid_defaults(model: Any) -> None:
    """Reduce a model's generation defaults to its special tokens where transformers would refuse to save them: models
    of earlier years name a temperature without sampling, of which loading only warns."""
    from transformers import GenerationConfig

    given = model.generation_config
    if given is None:
        return
    try:
        given.validate(strict=True)
    except ValueError:
        names = ("bos_token_id", "eos_token_id", "pad_token_id")
        model.generation_config = GenerationConfig(**{name: getattr(given, name) for name in names})


def _rewrite(file: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    values = change(json.loads(file.read_text(encoding="utf-8")))
    file.write_text(json.dumps(values, indent=2, sort_keys=True, ensure_ascii=False) + "\n", encoding="utf-8")
