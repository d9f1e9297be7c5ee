"""Loads and validates a base model's files, and adds the run's prompt format to an exported model."""

from __future__ import annotations

import json
import math
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from quorum.configs.schema import DataSection, ModelSection, RunConfig
from quorum.configs.trust import PLACEHOLDER, check_name
from quorum.errors import DataError, join_names, one_line
from quorum.utils.deadline import run_within

from .ground_truth.answer_forms import MARKS, compatible_suffix
from .prepare.hints import how_to_make
from .prompts.render import EXPORT_MARKER, ChatTemplate, Instructions, Renderer, custom_template, uses_chat_template

WEIGHT_PATTERNS = {"*.safetensors": "model.safetensors", "pytorch_model*.bin": "pytorch_model.bin"}
"""Maps a glob for a model's weight files to the file name that is used if the weights are not sharded.

The preferred format comes first. For sharded weights, the index file has that name plus `.index.json`.
"""
TOKENIZER_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json", "vocab.txt", "tokenizer_config.json")
"""A model directory has a tokenizer if it contains any of these files."""
HUB_SECONDS = 5.0
"""Timeout for checking that the Hugging Face Hub is reachable."""
# Each pair is a pattern for the Hub name of a quantized model, and the name of the same model in bfloat16.
_BFLOAT16_COPIES = (
    (re.compile(r"(?:.*/)?(gpt-oss-\d+b)"), r"unsloth/\1-BF16"),
    (re.compile(r"((?:Qwen|unsloth|zai-org)/.+?)-(?:FP8|AWQ|GPTQ-Int[48]|(?:unsloth-)?bnb-4bit)"), r"\1"),
)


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
    if Path(model.path).is_dir():
        _require_tokenizer_files(Path(model.path))
    from transformers import AutoTokenizer

    try:
        return AutoTokenizer.from_pretrained(
            model.path, revision=model.revision, trust_remote_code=model.trust_remote_code
        )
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
        _require_tokenizer_files(directory)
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
    raise DataError(
        f"{model.path}: its weights are quantized ({kind or 'quantization_config in its config.json'}) and cannot be "
        f"trained. Use a bfloat16 copy, {bfloat16_copy(model.path) or 'if its authors publish one'}"
    )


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


def _require_tokenizer_files(directory: Path) -> None:
    if not any((directory / name).is_file() for name in TOKENIZER_FILES):
        raise DataError(
            f"{directory}: no tokenizer in the model directory (looked for {', '.join(TOKENIZER_FILES)}); "
            "copy the base model's tokenizer files into it"
        )


def _count_parameters(directory: Path) -> int | None:
    """Count the parameters in the safetensors files that the model loads. Return None for other weight formats.

    Raises DataError if there are no weights, a shard is missing, or a file is truncated.
    """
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
    return sum(map(_count_safetensors, files)) if name.endswith(".safetensors") else None


def _count_safetensors(file: Path) -> int:
    """Count the tensor elements in a safetensors file from its header (an 8-byte length, then JSON with shapes)."""
    size = file.stat().st_size
    with file.open("rb") as stream:
        header_size = int.from_bytes(stream.read(8), "little")
        if size < 8 or header_size > size - 8:
            raise DataError(f"{file}: not a complete safetensors file ({size:,} bytes). Copy it again.")
        try:
            header = json.loads(stream.read(header_size))
        except ValueError as exc:
            raise DataError(f"{file}: not a safetensors file: its header is not JSON. Copy it again.") from exc
    tensors = [entry for name, entry in header.items() if name != "__metadata__"]
    wanted = 8 + header_size + max((entry["data_offsets"][1] for entry in tensors), default=0)
    if size < wanted:
        raise DataError(
            f"{file}: truncated to {size:,} bytes, but its header describes a file of {wanted:,} bytes. Copy it again."
        )
    return sum(math.prod(entry["shape"]) for entry in tensors)


def require_hub(model: ModelSection) -> None:
    """Raise an error within seconds if the model must be downloaded and the Hugging Face Hub is unreachable.

    Without this check, the Hub client would retry for about a minute. The check is skipped for local directories, for
    cached models and in offline mode.

    Raises:
        DataError: The model is not available locally and the Hub is unreachable.
        ValueError: The path is not a valid Hub name.
    """
    if Path(model.path).is_dir():
        return
    try:
        from huggingface_hub import constants, try_to_load_from_cache
    except ImportError:  # base install: the code that loads the model reports the missing package
        return
    is_cached = isinstance(try_to_load_from_cache(model.path, "config.json", revision=model.revision), str)
    if constants.HF_HUB_OFFLINE or is_cached:
        return
    try:
        ping_hub()
    except OSError as exc:
        raise DataError(
            f"{model.path}: no such model directory, and the Hugging Face Hub is unreachable at {constants.ENDPOINT} "
            f"({one_line(exc)}). Set model.path to the directory of a downloaded model."
        ) from exc


def ping_hub() -> None:
    """Check that the Hub is reachable.

    Raises OSError in offline mode or if it does not respond within `HUB_SECONDS`.
    """
    from huggingface_hub import constants

    if constants.HF_HUB_OFFLINE:
        raise OSError("offline mode")
    run_within(HUB_SECONDS, lambda: _send_head_request(constants.ENDPOINT), "a response from the Hub")


def _send_head_request(url: str) -> None:
    """Send a HEAD request. Any HTTP response counts as success; raises OSError if there is none."""
    try:
        urlopen(Request(url, method="HEAD"), timeout=HUB_SECONDS).close()
    except HTTPError as exc:
        exc.close()


# ---- Saving the training prompt format with an exported model: chat template, stop tokens and model card

_TURNS = """\
{{%- set asked = namespace(turns=[], adds_suffix=add_prompt_suffix | default(true)) -%}}
{{%- if {system} and add_system_prompt | default(true) and messages[0]['role'] != 'system' -%}}
{{%- set asked.turns = [{{'role': 'system', 'content': {system}}}] -%}}
{{%- endif -%}}
{{%- for turn in messages -%}}
{{%- if {suffix} and asked.adds_suffix and loop.last and turn['role'] == 'user' -%}}
{{%- set parts = [{{'text': turn['content']}}] if turn['content'] is string else turn['content'] -%}}
{{%- set text = parts[-1]['text'] | default('') -%}}
{{%- set asked.extra = {suffix} -%}}
{{%- for mark in {marks} if mark in text -%}}{{%- set asked.extra = {fitting} -%}}{{%- endfor -%}}
{{%- set is_there = text.rstrip().endswith({suffix}.strip()) or text.rstrip().endswith(asked.extra.strip()) -%}}
{{%- set whole = text if is_there else text + asked.extra -%}}
{{%- set before = parts[:-1] if text else parts -%}}
{{%- set content = whole if turn['content'] is string else before + [{{'type': 'text', 'text': whole}}] -%}}
{{%- set asked.turns = asked.turns + [{{'role': 'user', 'content': content}}] -%}}
{{%- else -%}}
{{%- set asked.turns = asked.turns + [turn] -%}}
{{%- endif -%}}
{{%- endfor -%}}
{{%- set messages = asked.turns -%}}
"""
"""Jinja code that adds a run's system prompt and prompt suffix to `messages`, ahead of the model's own template.

The template arguments `add_system_prompt=false` and `add_prompt_suffix=false` switch the additions off. A turn's
content may be a string or a list of parts, which is how vLLM passes it to models with a vision tower.
"""
_PLAIN = (
    "{%- for turn in messages -%}{{ turn['content'] }}{%- if not loop.last -%}{{ '\\n\\n' }}{%- endif -%}{%- endfor -%}"
)
"""Chat template for a model that was trained without one. It joins the turns with blank lines."""
_CARD = """\
---
base_model: {base}
tags: [quorum, self-rewarded-training]
---
Quorum trained this model from {base} without labels, by majority vote over its own answers. {format}

```
vllm serve {path}
curl localhost:8000/v1/chat/completions -H "Content-Type: application/json" \\
  -d '{{"model": "{path}", "temperature": {temperature}, "messages": [{{"role": "user", "content": "..."}}]}}'
```

```python
from transformers import pipeline

ask = pipeline("text-generation", "{path}")
print(ask([{{"role": "user", "content": "..."}}], max_new_tokens={tokens})[0]["generated_text"][-1]["content"])
```
"""
_SAME_FORMAT = "The chat template\napplies the prompt format used in training, so send only the question:"
_DIFFERENT_FORMATS = """The data sources were
prompted differently, so the chat template does not add the following texts. Add those of the source that matches your
task: append a `prompt_suffix` to the question, and send a `system_prompt` as the system message.

```json
{}
```

Then send the request:"""


def has_training_template(model: str) -> bool:
    """Return whether the directory `model` holds a Quorum export with a modified chat template.

    A modified template adds the system prompt, prompt suffix and template arguments that were used in training.
    """
    template = Path(model) / "chat_template.jinja"
    return template.is_file() and template.read_text(encoding="utf-8").startswith(EXPORT_MARKER)


def write_prompt_format(
    directory: Path, config: RunConfig, path: Path | None = None, extractor: str | None = None
) -> None:
    """Write the chat template, stop tokens and model card of an exported model, so that it is prompted as in training.

    Args:
        directory: The directory that holds the exported model now.
        config: The configuration of the run that trained the model.
        path: The model's final location, which the model card shows. None uses `directory`.
        extractor: Name of the run's answer extractor. If given, the template avoids asking for a second answer format
            in a prompt that already asks for one.

    Raises:
        DataError: The tokenizer or chat template cannot be read.
        OSError: The files cannot be written.
    """
    tokenizer = load_tokenizer(config.model.model_copy(update={"path": str(directory), "revision": None}))
    if (template := _build_export_template(tokenizer, config.data, extractor)) is not None:
        (directory / "chat_template.jinja").write_text(template, encoding="utf-8")
        for file in directory.glob("additional_chat_templates/*.jinja"):  # such as tool_use, for requests with tools
            named = _build_export_template(tokenizer, config.data, extractor, file.read_text(encoding="utf-8"))
            file.write_text(named or template, encoding="utf-8")
    sampled = {"temperature": f"{config.rollout.temperature:g}", "tokens": config.rollout.max_completion_tokens}
    card = _CARD.format(base=config.model.path, path=path or directory, format=_describe_format(config.data), **sampled)
    (directory / "README.md").write_text(card, encoding="utf-8")
    ends = Renderer(tokenizer, config.data, config.rollout.stop).end_token_ids
    file = directory / "generation_config.json"
    if not ends:
        return
    values = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else {}
    named = values.get("eos_token_id", tokenizer.eos_token_id)
    own = [named] if isinstance(named, int) else list(named or ())
    values["eos_token_id"] = list(dict.fromkeys([*own, *ends]))
    file.write_text(json.dumps(values, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _describe_format(section: DataSection) -> str:
    """Return the paragraph of the model card that explains how to prompt the model.

    If the training data sets used different system prompts or suffixes, the paragraph lists them.
    """
    each = [Instructions.of(section, source) for source in section.train]
    columns = zip(("prompt_suffix", "system_prompt"), zip(*each, strict=True), strict=True)
    differing = {name: texts for name, texts in columns if len({text or "" for text in texts}) > 1}
    listed = [
        {"data": Path(source.path).name} | {name: texts[index] or "" for name, texts in differing.items()}
        for index, source in enumerate(section.train)
    ]
    return _DIFFERENT_FORMATS.format(json.dumps(listed, indent=2, ensure_ascii=False)) if differing else _SAME_FORMAT


def _shared_instructions(section: DataSection) -> Instructions:
    """Return the prompt suffix and system prompt of the training data. Each is "" if the data sets differ in it."""
    each = [Instructions.of(section, source) for source in section.train]
    return Instructions(*(texts[0] if len(set(texts)) == 1 else "" for texts in zip(*each, strict=True)))


def _build_export_template(
    tokenizer: Any, section: DataSection, extractor: str | None, named: str | None = None
) -> str | None:
    """Build a chat template for an exported model that formats prompts as the run did during training.

    The template adds a system prompt or suffix only if all training data sets used the same one. It extends the
    tokenizer's default template, or the template text in `named` if that is given. Return None if the tokenizer's
    template needs no change.
    """
    shared = _shared_instructions(section)
    suffix, system = (text or "" for text in shared)
    is_plain = not uses_chat_template(tokenizer, section)
    if is_plain:
        ids = tokenizer(["x"])["input_ids"][0]
        has_beginning = bool(ids) and ids[0] == getattr(tokenizer, "bos_token_id", None)
        template = "{{- bos_token -}}" * has_beginning + _PLAIN
    else:
        template = named if named and section.is_template_named else ChatTemplate(tokenizer, section).text
    head = []
    if suffix or system:
        readers = {source.extractor or extractor for source in section.train}
        reader = readers.pop() if extractor is not None and len(readers) == 1 else extractor
        fitting = suffix if reader is None else compatible_suffix(suffix, MARKS[0] + "7", reader)
        asked = {"suffix": suffix, "system": system, "fitting": fitting, "marks": MARKS}
        head.append(_TURNS.format(**{name: json.dumps(value, ensure_ascii=False) for name, value in asked.items()}))
    for name, value in ({} if is_plain else section.chat_template_kwargs).items():
        head.append(f"{{%- set {name} = {name} if {name} is defined else {json.dumps(value)} -%}}\n")
    if template.startswith(EXPORT_MARKER):  # The base model is an export too. This run's texts replace its texts.
        head += [f"{{%- set {name} = false -%}}\n" for name in shared.switches()]
    return EXPORT_MARKER + "".join(head) + template.removeprefix(EXPORT_MARKER) if head else custom_template(section)
