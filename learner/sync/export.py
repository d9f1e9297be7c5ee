"""Converts the policy's weights to the checkpoint layout that samplers load, and writes Hugging Face directories.

A model's layout in memory can differ from its layout on disk. On loading, transformers fuses a layer's experts into one
parameter, and renames the weights of some older model families. On saving, it undoes both changes. Samplers expect the
layout on disk, so this module undoes the changes for the weights that are sent to samplers too.
"""

from __future__ import annotations

import json
import logging
import math
import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from quorum.configs.schema import ModelSection
from quorum.errors import DataError, one_line
from quorum.sync.messages import AdapterMerge, TensorMeta
from quorum.sync.wire import adapter_names, bucket_checksums
from quorum.text.tokenizer import find_model_file, open_tokenizer
from quorum.utils.storage import remove_directory

from ..checkpoint import temporary_path, weight_write_errors
from ..host_memory import HostMemory
from ..model.lora import Weight, base_name, name_of, published_weights, write_adapter
from ..model.sampler_parity import PHIMOE_NAME
from ..zero import ZeroEngine, shape_of

_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, eq=False)
class Part:
    """The smallest set of model weights that can be converted to checkpoint format independently of the others.

    Usually a part holds one weight. If transformers combines several weights into one tensor when it saves the model,
    those weights form one part.
    """

    tensors: tuple[TensorMeta, ...]
    weights: tuple[Weight, ...]
    """The in-memory weights from which this part's checkpoint tensors are made. Usually there is just one."""
    model: nn.Module | None = None
    """The model that owns these weights. It is set only if transformers must rename or reshape them for saving."""

    @property
    def sources(self) -> list[Tensor]:
        """The parameters and buffers that `read` uses. Under ZeRO-3, gather them before calling `read`."""
        return [source for weight in self.weights for source in weight.sources]

    def read(self) -> list[tuple[str, Tensor]]:
        """Return this part's checkpoint tensors as (name, tensor) pairs. Under ZeRO-3, gather `sources` first."""
        held = {weight.name: weight.read() for weight in self.weights}
        made = list(held.values())
        if self.model is not None:
            saved = _as_saved(self.model, held)
            made = [saved[meta.name] for meta in self.tensors]
        return [(meta.name, one.to(getattr(torch, meta.dtype))) for meta, one in zip(self.tensors, made, strict=True)]


def published_parts(model: nn.Module, dtype: str) -> list[Part]:
    """List the tensors to send to the samplers, divided into parts that can each be gathered and converted separately.

    Tied weights appear once, and LoRA adapters are merged into their base weights.

    Args:
        model: the model. It may be sharded by ZeRO-3, because this function reads no weight.
        dtype: the samplers' dtype. Buffers keep their own dtype, because some need more precision, such as the bias of
            a mixture-of-experts router.

    Raises:
        DataError: transformers cannot convert the parts to their saved layout one at a time.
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
        is_converted = list(map(id, saved.values())) != list(map(id, group.values()))  # Renaming keeps the tensors.
        parts.append(Part(tuple(metas), tuple(weights[name] for name in names), model if is_converted else None))
    if missing := _as_saved(model, shells).keys() ^ {meta.name for part in parts for meta in part.tensors}:
        raise DataError(
            f"Cannot send or export {type(model).__name__} one part at a time, as Quorum does to save memory. When "
            f"transformers saves this model, it builds these tensors from several parts: {', '.join(sorted(missing))}. "
            "Choose a model of another family."
        )
    return parts


def _saved_together(model: nn.Module, shells: Mapping[str, Tensor]) -> list[list[str]]:
    """Partition the weights' names, so that weights which transformers saves in one tensor are in the same list.

    Args:
        model: the model that the weights belong to.
        shells: a meta tensor (a shape without data) for each weight, by name.
    """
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
    """Return the tensors that transformers would save for `state`, which is a subset of the model's state dict."""
    from transformers import PreTrainedModel
    from transformers.core_model_loading import revert_weight_conversion

    return revert_weight_conversion(model, state) if isinstance(model, PreTrainedModel) else state


@torch.no_grad()
def read_parts(
    parts: Sequence[Part], engine: ZeroEngine, max_bytes: int, checksums: dict[str, str] | None = None
) -> Iterator[tuple[str, Tensor]]:
    """Yield each checkpoint tensor of `parts` as a (name, tensor) pair, in the dtype in which it is sent.

    Consecutive parts are gathered together up to `max_bytes`, and a larger part is gathered alone. Under ZeRO-3 this is
    a collective: every rank must iterate to the end. On a GPU, read the tensors on the current CUDA stream.

    If `checksums` is given, each tensor's checksum is stored in it.
    """
    if engine.device.type == "cuda":
        torch.cuda.synchronize()  # The optimizer may still be writing on another stream.
    together: list[Part] = []
    used = 0
    for part in [*parts, None]:
        size = sum(math.prod(shape_of(source)) * source.element_size() for source in part.sources) if part else 0
        if together and (part is None or used + size > max_bytes):
            with engine.gathered([source for one in together for source in one.sources]):
                tensors = [named for one in together for named in one.read()]
            if checksums is not None:
                checksums.update(bucket_checksums(tensors))
            yield from tensors
            together, used, tensors = [], 0, []  # Free the tensors before the next gather.
        if part is not None:
            together.append(part)
            used += size


def adapter_matrices(parts: Sequence[Part]) -> list[Part]:
    """Return one `Part` for each LoRA matrix in `parts`, so that the adapters can be sent without the base weights.

    The matrices keep their training dtype, so that samplers compute the same merged weights as the learner.
    """
    alone = []
    for part in parts:
        for weight in part.weights:
            for name, matrix in zip(adapter_names(part.tensors[0].name), weight.sources[1:], strict=False):
                one = Weight(name, shape_of(matrix), (matrix,))
                alone.append(Part((TensorMeta(name, name_of(matrix.dtype), one.shape),), (one,)))
    return alone


def plan_merges(parts: Sequence[Part]) -> tuple[AdapterMerge, ...]:
    """Describe how samplers rebuild each tensor of `parts` from the base checkpoint and the LoRA matrices.

    Raises:
        DataError: the base checkpoint stores an adapted weight in another shape than the model holds it.
    """
    merges = []
    for part in parts:
        first, has_adapter = part.weights[0], any(len(weight.sources) > 1 for weight in part.weights)
        if has_adapter and [meta.shape for meta in part.tensors] != [weight.shape for weight in part.weights]:
            raise DataError(
                f"Cannot send the LoRA adapter of {first.name} separately, because the base checkpoint stores this "
                "weight in another shape. Set sync.lora=merged."
            )
        base_dtype = name_of(first.sources[0].dtype)
        scale = first.scale if has_adapter else None
        merges += [
            AdapterMerge(meta, base_dtype, scale, first.is_transposed, first.dither_key) for meta in part.tensors
        ]
    return tuple(merges)


# ---- Compatibility with transformers 4. It looks for the RoPE and tokenizer settings under older names than
# transformers 5 writes, and silently uses a default if a name is missing.

_NEOX = {"rope_theta": "rotary_emb_base", "partial_rotary_factor": "rotary_pct"}
_RENAMED = {
    "gpt_neox": _NEOX,
    "gpt_neox_japanese": _NEOX,
    "modernbert-decoder": {"rope_theta": "global_rope_theta", "rope_local_base_freq": "local_rope_theta"},
}
"""For each model type with nonstandard RoPE setting names, maps the usual name to its name in transformers 4."""
_BY_LAYER_TYPE = ("gemma3_text", "gemma3n_text", "olmo3", "modernbert-decoder")
"""Model types whose RoPE settings depend on the layer type in transformers 4.

OLMo 3 is listed too, although all of its layer types use the same base frequency.
"""
_THREE_FIELDS = ("phi3", "phi4_multimodal")
"""Model types whose `rope_scaling` must have exactly the keys `type`, `short_factor` and `long_factor`."""


def with_older_rope(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a model configuration whose RoPE settings both transformers 4 and transformers 5 can read.

    Version 5 stores these settings in `rope_parameters`. This function adds the keys of version 4 next to it:
    `rope_theta`, `rope_scaling` and `partial_rotary_factor`. Nested configurations are converted too.
    """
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
    """Return a tokenizer configuration whose class name and special-token key transformers 4 understands.

    Args:
        config: the configuration that transformers 5 wrote.
        named: the tokenizer class to declare, or None to keep the one that was written.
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
    """Convert RoPE parameters to the `rope_scaling` value that transformers 4 expects. `kind` is the model type.

    The result is None if the model uses no RoPE scaling. The caller must write that None to the configuration, because
    some model types enable scaling when the key is absent.
    """
    scaling = {name: value for name, value in rope.items() if name not in ("rope_theta", "partial_rotary_factor")}
    if scaling.get("rope_type", "default") == "default":
        return None
    if kind in _THREE_FIELDS:
        return {"type": scaling["rope_type"], **{name: scaling[name] for name in ("short_factor", "long_factor")}}
    return scaling


# ---- The Hugging Face directory

GATHER_BYTES = 1 << 28
"""The number of bytes of sharded parameters that a model export gathers at a time under ZeRO-3."""
BASE_FILES = (
    "*processor_config.json",
    "chat_template.json",
    "*.model",
    "*.tiktoken",
    "vocab.*",
    "merges.txt",
    "added_tokens.json",
    "*.py",
    "LICENSE*",
    "NOTICE*",
    "USE_POLICY*",
)
"""Patterns for the base model's files that an export keeps.

tekken.json is left out, because transformers would prefer it and then ignore the exported chat template.
"""
_MTP_COUNTS = ("num_nextn_predict_layers", "num_mtp_layers", "num_mtp_modules", "mtp_num_hidden_layers")
"""The configuration keys that count multi-token prediction (MTP) layers, which transformers does not load."""
_MTP_WEIGHT = re.compile("mtp|nextn|eh_proj")


def collect_state(
    model: nn.Module, engine: ZeroEngine, dtype: str, *, keep: bool, memory: HostMemory | None = None
) -> dict[str, Tensor]:
    """Return the model's weights on the CPU, with the names and shapes that a Hugging Face checkpoint uses.

    Under ZeRO-3, all ranks must call this together to gather the shards. Ranks that do not need the result pass
    `keep=False` and get an empty dictionary. The tensors lie in `memory`, if that is given.
    """
    parts = published_parts(model, dtype)
    state = _empty_state([meta for part in parts for meta in part.tensors], memory or HostMemory()) if keep else {}
    for name, tensor in read_parts(parts, engine, GATHER_BYTES):
        if keep:
            state[name].copy_(tensor)
    return state


def _empty_state(metas: Sequence[TensorMeta], memory: HostMemory) -> dict[str, Tensor]:
    pairs = zip(metas, memory.take([meta.num_bytes for meta in metas]), strict=True)
    return {meta.name: block.view(getattr(torch, meta.dtype)).view(meta.shape) for meta, block in pairs}


def write_model(
    model: Any,
    state: dict[str, Tensor] | None,
    section: ModelSection,
    dtype: str,
    path: Path,
    adapter: dict[str, Tensor] | None = None,
) -> None:
    """Write weights, configuration, special tokens and tokenizer to `path`. No partial directory is left there.

    The model and tokenizer configurations can be read by transformers 4, transformers 5 and vLLM.

    Args:
        model: the policy's Hugging Face model.
        state: the result of `collect_state`, or None to save the weights that `model` holds.
        section: the model settings, which locate the tokenizer.
        dtype: the weights' dtype, for the configuration.
        path: the output directory. An existing one is replaced.
        adapter: the result of `lora.collect_adapter`. If it is not empty, it is written to `path`/adapter in peft's
            format.

    Raises:
        StorageError: a file could not be written.
    """
    staged = temporary_path(path)
    with ExitStack() as cleanup, weight_write_errors(path):
        cleanup.callback(shutil.rmtree, staged, ignore_errors=True)  # A failed export must not keep the disk full.
        remove_directory(staged)
        staged.mkdir(parents=True)
        _drop_generation_defaults(model)
        is_converted = state is not None  # transformers must not convert the state a second time.
        names = model.config.architectures
        model.save_pretrained(staged, state_dict=state, save_original_format=not is_converted)
        if names == [PHIMOE_NAME]:  # Saving has replaced the name with one that vLLM does not know.
            model.config.architectures = names
            model.config.save_pretrained(staged)
        _rewrite(staged / "config.json", lambda values: with_older_rope({**values, "dtype": dtype}))
        if not any(_MTP_WEIGHT.search(name) for name, _ in model.named_parameters()):
            _rewrite(staged / "config.json", _without_mtp_layers)
        tokenizer = _write_tokenizer(section, staged)
        _copy_base_files(section, staged, tokenizer.chat_template)
        if adapter:
            write_adapter(model, _with_checkpoint_names(model, adapter), section.path, staged / "adapter")
        for weights in staged.rglob("*.safetensors"):  # safetensors ignores the umask and lets only the owner read.
            with suppress(OSError):  # Some mounted stores have no permissions.
                shutil.copymode(staged / "config.json", weights)
        remove_directory(path)
        staged.rename(path)


def _without_mtp_layers(config: dict[str, Any]) -> dict[str, Any]:
    """Return a model configuration that declares no multi-token prediction layer."""
    nested = {name: _without_mtp_layers(value) for name, value in config.items() if isinstance(value, dict)}
    return config | nested | {name: 0 for name in _MTP_COUNTS if config.get(name)}


def _with_checkpoint_names(model: Any, adapter: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return LoRA matrices under two names each, if transformers took the model out of a multimodal checkpoint.

    peft looks for a layer's name in memory, and vLLM for its name in the checkpoint. Each skips the other name.
    """
    probe = {"model.probe": torch.empty(0)}
    if "model.language_model.probe" not in _as_saved(model, probe):
        return adapter
    prefix = "base_model.model.model."
    return adapter | {name.replace(prefix, f"{prefix}language_model."): one.clone() for name, one in adapter.items()}


def _write_tokenizer(section: ModelSection, directory: Path) -> Any:
    """Save the tokenizer that training used, and return it."""
    from transformers.models.auto.tokenization_auto import get_tokenizer_config

    tokenizer = open_tokenizer(section.path, section.revision, section.trust_remote_code)
    tokenizer.save_pretrained(directory)
    named = get_tokenizer_config(section.path, revision=section.revision).get("tokenizer_class")
    is_misnamed = named and named.removesuffix("Fast") != type(tokenizer).__name__.removesuffix("Fast")
    if is_misnamed and tokenizer.is_fast:
        named = "PreTrainedTokenizerFast"  # This class follows the saved tokenizer.json exactly.
    _rewrite(directory / "tokenizer_config.json", lambda values: with_older_tokenizer(values, named))
    return tokenizer


def _copy_base_files(section: ModelSection, directory: Path, chat_template: object) -> None:
    """Copy those `BASE_FILES` of the base model that `directory` lacks.

    The file chat_template.json is skipped if it only repeats `chat_template`, the tokenizer's template. It would
    otherwise override the exported template, which includes the run's prompt format.
    """
    from huggingface_hub import snapshot_download

    base = Path(section.path)
    if not base.is_dir():
        try:
            snapshot_download(section.path, revision=section.revision, allow_patterns=list(BASE_FILES))
        except Exception as error:  # noqa: BLE001 - no failure of the Hub may cost the trained model.
            _LOG.warning("The export gets only the cached files of %s: %s", section.path, one_line(error))
        if config := find_model_file(section.path, section.revision, "config.json"):
            base = config.parent
    for file in (file for pattern in BASE_FILES for file in base.glob(pattern) if file.is_file()):
        if file.name == "chat_template.json" and json.loads(file.read_bytes()).get("chat_template") == chat_template:
            continue
        if not (directory / file.name).exists():
            shutil.copyfile(file, directory / file.name)


def _drop_generation_defaults(model: Any) -> None:
    """Keep only the special tokens of the model's generation config, because no run has sampled with the rest."""
    from transformers import GenerationConfig

    names = ("bos_token_id", "eos_token_id", "pad_token_id")
    model.generation_config = GenerationConfig(**{name: getattr(model.generation_config, name, None) for name in names})


def _rewrite(file: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    values = change(json.loads(file.read_text(encoding="utf-8")))
    file.write_text(json.dumps(values, indent=2, sort_keys=True, ensure_ascii=False) + "\n", encoding="utf-8")
