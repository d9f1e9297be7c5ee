"""Loads and validates a base model's files."""

from __future__ import annotations

import json
import math
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from quorum.configs.schema import ModelSection
from quorum.configs.trust import PLACEHOLDER, check_name
from quorum.errors import DataError, join_names, one_line
from quorum.text.tokenizer import find_model_file, open_tokenizer
from quorum.utils.hub import use_cache_if_offline

from .prepare.hints import how_to_make

WEIGHT_PATTERNS = {"*.safetensors": "model.safetensors", "pytorch_model*.bin": "pytorch_model.bin"}
"""Maps a glob for a model's weight files to the file name that is used if the weights are not sharded.

The preferred format comes first. For sharded weights, the index file has that name plus `.index.json`.
"""
TOKENIZER_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json", "vocab.txt", "tokenizer_config.json")
"""A model directory has a tokenizer if it contains any of these files."""
# Each pair is a pattern for the Hub name of a quantized model, and the name of the same model in bfloat16.
_BFLOAT16_COPIES = (
    (re.compile(r"(?:.*/)?(gpt-oss-\d+b)"), r"unsloth/\1-BF16"),
    (re.compile(r"((?:Qwen|unsloth|zai-org)/.+?)-(?:FP8|AWQ|GPTQ-Int[48]|(?:unsloth-)?bnb-4bit)"), r"\1"),
)
_CONVERT_MXFP4 = """, or make one in the folder bfloat16-model with these lines of Python:
from transformers import AutoModelForCausalLM, AutoTokenizer, Mxfp4Config
name, to_bfloat16 = {path!r}, Mxfp4Config(dequantize=True)
model = AutoModelForCausalLM.from_pretrained(name, quantization_config=to_bfloat16, dtype="bfloat16")
model.save_pretrained("bfloat16-model")
AutoTokenizer.from_pretrained(name).save_pretrained("bfloat16-model")"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelFacts:
    """The model's properties that are needed to plan a run. They are read without loading the weights."""

    path: str
    max_positions: int | None
    """Maximum context length in tokens, or None if the model's configuration states no limit."""
    vocab_size: int
    num_attention_heads: int | None
    """Number of attention heads, or None if the model has none. Must be divisible by the tensor-parallel size."""
    num_parameters: int | None
    """Number of parameters in the weight files. None for a Hub model or for weights that are not safetensors."""
    model_type: str = ""
    """The model family, as `model_type` in config.json names it."""
    has_vision_tower: bool = False
    """Whether the checkpoint holds an image encoder in addition to the language model."""


def load_tokenizer(model: ModelSection) -> Any:
    """Load the model's tokenizer. Raises DataError if the model or its tokenizer is missing or unreadable."""
    require_model_path(model)
    _require_tokenizer_files(model)
    import transformers  # noqa: F401 - a missing package must not be reported as a damaged tokenizer

    try:
        return open_tokenizer(model.path, model.revision, model.trust_remote_code)
    except Exception as exc:  # tokenizers raises bare Exception for a damaged file.
        raise DataError(
            f"{model.path}: the tokenizer cannot be loaded ({one_line(exc)}). Copy the model's tokenizer files again."
        ) from exc


def check_model_dir(model: ModelSection) -> ModelFacts:
    """Check that a model's files are complete, and return its properties. The weights are not loaded.

    Raises:
        DataError: The model does not exist, lacks its configuration, weights, tokenizer or vocabulary size, or has a
            truncated weight file.
    """
    config, directory = _config(model), Path(model.path)
    num_parameters = None
    if directory.is_dir():
        _require_tokenizer_files(model)
        num_parameters = _count_parameters(directory)
    text = _text_part(config)
    positions = text.get("max_position_embeddings", text.get("n_positions"))
    heads = text.get("num_attention_heads", text.get("n_head"))
    vocab_size = text.get("vocab_size")
    if not isinstance(vocab_size, int) or vocab_size < 1:
        raise DataError(
            f"{model.path}: config.json gives no vocab_size. Check that model.path points to a causal language model."
        )
    return ModelFacts(
        path=model.path,
        max_positions=positions if isinstance(positions, int) else None,
        vocab_size=vocab_size,
        num_attention_heads=heads if isinstance(heads, int) else None,
        num_parameters=num_parameters,
        model_type=str(config.get("model_type", "")),
        has_vision_tower=bool(config.get("vision_config")),
    )


def check_trainable(model: ModelSection) -> None:
    """Raise DataError if the model is quantized, or is a vision-language model that the learner cannot load.

    The learner would leave quantized weights (for example FP8, AWQ or MXFP4) untrained, or send tensors that the
    samplers cannot load. It can load a model with a vision tower only if transformers treats it as a causal language
    model.

    Raises:
        DataError: The model cannot be trained or does not exist. The message names a bfloat16 copy if one is known.
    """
    config = _config(model)
    if config.get("vision_config") and "AutoModelForCausalLM" not in (config.get("auto_map") or {}):
        from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

        if (kind := config.get("model_type")) not in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES:
            raise DataError(
                f"{model.path}: this is a vision-language model ({kind}) that transformers cannot load with "
                "AutoModelForCausalLM, so Quorum cannot train it. Set model.path to a text-only model, such as the "
                "language model that this one was built from."
            )
    quantization = config.get("quantization_config") or _text_part(config).get("quantization_config")
    if not quantization:
        return
    kind = quantization.get("quant_method") if isinstance(quantization, dict) else None
    raise quantized_error(model, kind or "quantization_config in its config.json")


def quantized_error(model: ModelSection, evidence: str) -> DataError:
    """Return the error that refuses to train a quantized model."""
    message = (
        f"{model.path}: its weights are quantized ({evidence}) and cannot be "
        f"trained. Use a bfloat16 copy, {bfloat16_copy(model.path) or 'if its authors publish one'}"
    )
    if evidence == "mxfp4":
        message += _CONVERT_MXFP4.format(path=model.path)
    return DataError(message)


def bfloat16_copy(path: str) -> str | None:
    """Guess the Hub name of the bfloat16 version of the quantized model `path`. Return None if there is no guess.

    For example, "Qwen/Qwen3-8B-FP8" gives "Qwen/Qwen3-8B".
    """
    found = (match.expand(copy) for pattern, copy in _BFLOAT16_COPIES if (match := pattern.fullmatch(path)))
    return next(found, None)


def _config(model: ModelSection) -> Mapping[str, Any]:
    """Read the model's config.json from its directory or from the Hub."""
    require_model_path(model)
    if Path(model.path).is_dir():
        return _read_json(Path(model.path) / "config.json")
    from transformers import AutoConfig

    try:
        require_hub(model)
        config = AutoConfig.from_pretrained(
            model.path, revision=model.revision, trust_remote_code=model.trust_remote_code
        )
    except (OSError, ValueError, ImportError) as exc:
        raise DataError(
            f"{model.path}: not a local model directory, and loading it from the Hugging Face Hub failed: "
            f"{one_line(exc)}"
        ) from exc
    return dict(config.to_dict())


def _text_part(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the language model's section of a multimodal configuration, or the whole configuration otherwise."""
    return config["text_config"] if isinstance(config.get("text_config"), dict) else config


def _read_json(file: Path) -> dict[str, Any]:
    try:
        value = json.loads(file.read_bytes())
    except FileNotFoundError as exc:
        raise DataError(f"{file.parent}: no {file.name}; {_missing_config_hint(file.parent)}") from exc
    except (OSError, ValueError) as exc:
        raise DataError(f"{file}: cannot be read: {one_line(exc)}") from exc
    if not isinstance(value, dict):
        raise DataError(f"{file}: must hold a JSON object, got {type(value).__name__}. Copy the model's files again.")
    return value


def _missing_config_hint(directory: Path) -> str:
    """Return an error hint for a directory without config.json, such as a LoRA adapter or a parent directory."""
    if (directory / "adapter_config.json").is_file():
        base = _read_json(directory / "adapter_config.json").get("base_model_name_or_path") or "its model"
        return (
            f"this is an adapter of {base}. Merge it into the base model with peft's `merge_and_unload`, save the "
            "result with its tokenizer, and use that directory."
        )
    inner = sorted(directory.glob("*/config.json")) + sorted(directory.glob("*/*/config.json"))
    example = f", as in {join_names([str(one.parent) for one in inner], 3)}" if inner else ""
    return f"a model directory needs its config.json{example}"


def require_model_path(model: ModelSection) -> None:
    """Raise DataError unless `model.path` is an existing directory or could be a Hub name."""
    check_name(model.path)
    path = Path(model.path)
    if hint := _export_hint(path):
        raise DataError(f"{model.path}: {hint}")
    if path.is_dir():
        return
    if model.path == PLACEHOLDER:
        raise DataError(
            f"model.path is the placeholder {PLACEHOLDER!r}. This preset has no model of its own, because it is meant "
            "for `quorum eval` or `quorum bench`. Set model.path to a directory or a Hub name, or use another preset."
        )
    if how := how_to_make(path):
        raise DataError(f"the toy model {model.path} has not been created yet: {how}")
    if path.exists():
        raise DataError(f"{model.path}: model.path is a file; give the directory that holds the model")
    num_slashes = model.path.count("/")
    is_beside_others = num_slashes == 1 and path.parent.is_dir()
    if model.path.startswith((".", "/", "~")) or num_slashes > 1 or is_beside_others:
        raise DataError(
            f"{model.path}: no such model directory. Set model.path to an existing directory or a Hub name "
            "(OWNER/NAME)."
        )


def _export_hint(path: Path) -> str | None:
    """Return advice on getting a usable model if `path` is a run directory or a training checkpoint, else None."""
    if not path.exists() or (path / "config.json").exists():
        return None
    export = "Export a model with `quorum export {} OUT{}`, then set model.path=OUT."
    if (path / "run.json").is_file():
        if (path / "model/config.json").is_file():
            return f"this is a run directory, not a model. Set model.path={path / 'model'} to use its final model."
        return "this is a run directory without a final model. " + export.format(shlex.quote(str(path)), "")
    what = "this is a training checkpoint, not a model. "
    step = ""
    for place in (path, *path.absolute().parents[:4]):
        if found := re.fullmatch(r"step-0*(\d+)", place.name):
            step = f" --step {found[1]}"
        if place.name == "checkpoints" and (place.parent / "run.json").is_file():
            return what + export.format(shlex.quote(str(place.parent)), step)
    if (path / "state.json").is_file() and (path / "learner").is_dir():  # a checkpoint that was copied out of its run
        return what + export.format("RUN", step) + " RUN is the directory of the run that saved the checkpoint."
    return None


def _require_tokenizer_files(model: ModelSection) -> None:
    def has(name: str) -> bool:
        return find_model_file(model.path, model.revision, name) is not None

    if not has("tokenizer.json") and has("tekken.json"):
        raise DataError(
            f"{model.path}: its only tokenizer is tekken.json, which has no chat template. Use a copy of the model "
            "that also has tokenizer.json, tokenizer_config.json and the chat template in Hugging Face's format."
        )
    if Path(model.path).is_dir() and not any(map(has, TOKENIZER_FILES)):
        raise DataError(
            f"{model.path}: no tokenizer in the model directory (looked for {', '.join(TOKENIZER_FILES)}); "
            "copy the base model's tokenizer files into it"
        )


def _count_parameters(directory: Path) -> int | None:
    """Count the parameters in the safetensors files that the model loads. Return None for other weight formats."""
    files = weight_files(directory)
    if any(file.suffix != ".safetensors" for file in files):
        return None
    return sum(math.prod(entry["shape"]) for file in files for entry in read_safetensors_header(file).values())


def weight_files(directory: Path) -> list[Path]:
    """Return the weight files that a model loads. Raise DataError if there are none or a shard is missing."""
    there = ((sorted(directory.glob(pattern)), name) for pattern, name in WEIGHT_PATTERNS.items())
    files, name = next((one for one in there if one[0]), ([], ""))
    if not files:
        raise DataError(
            f"{directory}: no weights in the model directory (looked for {', '.join(WEIGHT_PATTERNS)}). "
            "Copy the weight files into it, or correct model.path."
        )
    if (index := directory / f"{name}.index.json").is_file():
        files = sorted({directory / part for part in _read_json(index).get("weight_map", {}).values()})
        if missing := [file.name for file in files if not file.is_file()]:
            raise DataError(
                f"{directory}: weight file {missing[0]} is missing. In total, the directory lacks {len(missing)} of "
                f"the files listed in {index.name}. Copy the model again."
            )
    else:
        files = [file for file in files if file.name == name] or files
    return files


def read_safetensors_header(file: Path) -> dict[str, Any]:
    """Return the header entry of each tensor in a safetensors file. Raise DataError if the file is truncated."""
    size = file.stat().st_size
    with file.open("rb") as stream:
        header_size = int.from_bytes(stream.read(8), "little")
        if size < 8 or header_size > size - 8:
            raise DataError(f"{file}: not a complete safetensors file ({size:,} bytes). Copy it again.")
        try:
            header = json.loads(stream.read(header_size))
        except ValueError as exc:
            raise DataError(f"{file}: not a safetensors file: its header is not JSON. Copy it again.") from exc
    tensors = {name: entry for name, entry in header.items() if name != "__metadata__"}
    wanted = 8 + header_size + max((entry["data_offsets"][1] for entry in tensors.values()), default=0)
    if size < wanted:
        raise DataError(
            f"{file}: truncated to {size:,} bytes, but its header describes a file of {wanted:,} bytes. Copy it again."
        )
    return tensors


def require_hub(model: ModelSection) -> None:
    """Raise an error within seconds if the model must be downloaded and the Hugging Face Hub is unreachable.

    A cached model is then read from the cache alone. The check is skipped for local directories and if the user has
    turned on offline mode.

    Raises:
        DataError: The model is not available locally and the Hub is unreachable.
        ValueError: The path is not a valid Hub name.
    """
    problem = None if Path(model.path).is_dir() else use_cache_if_offline(model.path, model.revision)
    if problem is None:
        return
    from huggingface_hub import try_to_load_from_cache

    if not isinstance(try_to_load_from_cache(model.path, "config.json", revision=model.revision), str):
        raise DataError(
            f"{model.path}: no such model directory or cached model, and {problem}. Run `hf download {model.path}` on "
            "a machine that has a network and shares this cache, or use the directory of a downloaded model."
        )
