"""Checks before a run that the samplers can load a model with a vision tower."""

from __future__ import annotations

from quorum.configs.schema import RunConfig
from quorum.data.model_files import ModelFacts
from quorum.errors import ResourceError
from quorum.rollout.engines import vision

# Text-only model types that vLLM implements in the same module as their variants with a vision tower.
_TEXT_MODELS_THAT_NEED_TORCHVISION = ("qwen3_5_text", "qwen3_5_moe_text")


def check_torchvision(config: RunConfig, model: ModelFacts) -> None:
    """Raise `ResourceError` if vLLM needs torchvision for this model and this machine lacks it.

    The nodes of a Ray cluster are not checked. The check is also skipped if the vLLM option `model_impl` is set.
    """
    engine = config.rollout.engine
    if engine.name != "vllm" or "model_impl" in engine.options or config.cluster.address != "local":
        return
    is_needed = model.has_vision_tower or model.model_type in _TEXT_MODELS_THAT_NEED_TORCHVISION
    if not is_needed or model.model_type in vision.RUNS_WITHOUT_TORCHVISION or vision.has_torchvision():
        return
    raise ResourceError(
        f"{model.path}: vLLM needs torchvision for this model family ({model.model_type}), which supports images, even "
        "if all prompts are text. torchvision is not installed. Use a text-only model, or install the torchvision "
        "release that matches your torch. For a CPU-only torch, run `pip install --no-deps torchvision==VERSION "
        "--index-url https://download.pytorch.org/whl/cpu`."
    )
