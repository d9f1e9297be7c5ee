"""Checks that transformers and vLLM would read the same weights from a checkpoint. No tensor data is read."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from quorum.configs.schema import ModelSection
from quorum.data.model_files import quantized_error, read_safetensors_header, weight_files
from quorum.errors import DataError, join_names, one_line
from quorum.text.tokenizer import find_model_file
from quorum.utils.deadline import run_within
from quorum.utils.hub import ping_hub

from ...planning.shape import build_on_meta_device, read_model_config

_LOG = logging.getLogger(__name__)
_HEADER_SECONDS = 60.0
"""Timeout for fetching the headers of a Hub model's weight files."""
Headers = dict[str, tuple[str, list[int]]]
"""The data type, as safetensors names it, and the shape of each tensor in a checkpoint."""


def check_no_adapter(model: ModelSection, *, is_trained: bool) -> None:
    """Raise `DataError` if a model includes an adapter. Only warn if no learner loads the model."""
    if not find_model_file(model.path, model.revision, "adapter_config.json"):
        return
    problem = (
        f"{model.path} has an adapter (adapter_config.json) beside its full weights. transformers would apply the "
        "adapter, but vLLM would not. Merge it with peft's `merge_and_unload` and save the result in a new "
        "directory. If it is already merged or not wanted, use a copy without the files adapter_*."
    )
    if is_trained:
        raise DataError(problem)
    _LOG.warning(problem)


def check_tensors(model: ModelSection, *, needs_head: bool = True) -> None:
    """Raise `DataError` if weights are missing, renamed or quantized.

    `needs_head` is False for a critic, which does not use the output layer.
    """
    try:
        headers = _read_headers(model)
        quantization = _find_quantization(model, headers)
        problem = None if quantization else _find_unloaded(model, headers, needs_head=needs_head)
    except Exception as error:  # noqa: BLE001 - custom model code may fail without real tensors.
        _LOG.warning(f"{model.path} was not checked for missing or quantized weights: {one_line(error)}")
        return
    if quantization:
        raise quantized_error(model, quantization)
    if problem:
        raise DataError(f"{model.path}: {problem}")


def _read_headers(model: ModelSection) -> Headers:
    from huggingface_hub import get_safetensors_metadata

    config = find_model_file(model.path, model.revision, "config.json")
    try:
        files = weight_files(config.parent if config else Path(model.path))
    except DataError:  # The weights have not been downloaded yet.
        ping_hub(model.path)
        found = run_within(
            _HEADER_SECONDS, lambda: get_safetensors_metadata(model.path, revision=model.revision), "the weights' names"
        )
        shards = found.files_metadata.values()
        return {name: (one.dtype, one.shape) for shard in shards for name, one in shard.tensors.items()}
    return {name: header for file in files for name, header in _read_file(file).items()}


def _read_file(file: Path) -> Headers:
    if file.suffix == ".safetensors":
        return {name: (one["dtype"], one["shape"]) for name, one in read_safetensors_header(file).items()}
    import torch

    tensors = torch.load(file, map_location="meta", weights_only=True)
    return {
        name: (f"{'F' if one.is_floating_point() else 'I'}{8 * one.element_size()}", list(one.shape))
        for name, one in tensors.items()
    }


def _find_quantization(model: ModelSection, headers: Headers) -> str | None:
    """Return the evidence for a quantization that config.json does not declare, or None if there is none."""
    file = find_model_file(model.path, model.revision, "hf_quant_config.json")
    if file and (method := json.loads(file.read_bytes()).get("quantization", {}).get("quant_algo")):
        return f"{method} in {file.name}"
    has_scales = any("scale" in name for name in headers)  # Without scales, both libraries simply convert FP8.
    for name, (dtype, _) in headers.items():
        if name.endswith("weight") and (dtype[0] in "IU" or (has_scales and dtype.startswith(("F8", "F6", "F4")))):
            return f"{name} has the data type {dtype}"
    return None


def _find_unloaded(model: ModelSection, headers: Headers, *, needs_head: bool) -> str | None:
    """Describe the language model's parameters that the checkpoint does not fill. Return None if it fills them all.

    transformers loads tensors without data here, so that its own rules for tied, renamed and fused weights apply.
    """
    import torch

    empty = build_on_meta_device(read_model_config(model), model.path, trust_remote_code=model.trust_remote_code)
    language_model = empty if empty.config.get_text_config() is empty.config else empty.get_decoder()
    used = set(language_model.parameters())
    head = set(empty.get_output_embeddings().parameters()) - set(empty.get_input_embeddings().parameters())
    used = used | head if needs_head else used - head
    needed = {name: list(one.shape) for name, one in empty.named_parameters() if one in used}
    if all(name in headers and headers[name][1] == shape for name, shape in needed.items()):
        return None
    state = {name: torch.empty(shape, device="meta") for name, (_, shape) in headers.items()}
    options = {
        "device_map": "meta",
        "output_loading_info": True,
        "ignore_mismatched_sizes": True,
        "use_kernels": False,
        "generation_config": empty.generation_config,
        "local_files_only": True,
    }
    fix = "Copy the model again, or save the whole model with `save_pretrained`."
    try:
        with _quiet_transformers():
            _, report = type(empty).from_pretrained(None, config=empty.config, state_dict=state, **options)
    except RuntimeError as error:
        if "conversion" not in str(error):
            raise
        return f"the checkpoint lacks a part of a fused weight, such as one of a layer's experts. {fix}"
    if missing := sorted(needed.keys() & report["missing_keys"]):
        if unknown := sorted(report["unexpected_keys"]):
            fix = f"It has unknown names, such as {unknown[0]}. Rename them, or save the unwrapped model again."
        return f"the checkpoint lacks weights that the learner would fill at random: {join_names(missing, 3)}. {fix}"
    if report["mismatched_keys"]:
        name, stored, expected = min(report["mismatched_keys"])
        return f"{name} has the shape {list(stored)}, but config.json implies {list(expected)}. {fix}"
    return None


@contextmanager
def _quiet_transformers() -> Iterator[None]:
    from transformers.utils import logging as output

    verbosity, has_bars = output.get_verbosity(), output.is_progress_bar_enabled()
    output.set_verbosity_error()
    output.disable_progress_bar()
    try:
        yield
    finally:
        output.set_verbosity(verbosity)
        if has_bars:
            output.enable_progress_bar()
