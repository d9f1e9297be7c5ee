"""Tests that a run is refused if its learner and its samplers would compute different models."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.prompts.loading import PromptSet
from quorum.errors import ConfigError
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.checks.model_checks import check_sampler_parity, check_weights
from quorum.orchestration.setup.preflight import Preflight
from quorum.orchestration.setup.resume.config import resume_notes
from tests.support.builders import run_config

pytest.importorskip("transformers")

PHI = {
    "model_type": "phi3",
    "max_position_embeddings": 131072,
    "original_max_position_embeddings": 4096,
    "rope_scaling": {"type": "longrope", "short_factor": [1.0] * 48, "long_factor": [2.0] * 48},
}
TRANSFORMERS_CODE = {"rollout.engine.options": {"model_impl": "transformers"}}
CONTEXT, EVALUATION = "rollout.max_model_len", "evaluation.max_completion_tokens"


def config_for(folder: Path, **architecture: Any) -> RunConfig:
    (folder / "config.json").write_text(json.dumps(architecture))
    return changed(run_config(folder / "run", evaluation={"data": [{"path": "e"}]}), {"model.path": str(folder)})


def resume(config: RunConfig, setting: str, before: int, after: int) -> list[str]:
    checked = Preflight(plan=None, model=None, train=PromptSet(()), evaluation=None)  # type: ignore[arg-type]
    RunDir.create(changed(config, {setting: before}), checked.prompts_hash).close()
    return resume_notes(config.run_path, changed(config, {setting: after}), checked.prompts_hash)


@pytest.mark.parametrize(
    ("setting", "before", "after", "fix"),
    [
        (CONTEXT, 4097, 4096, f"Set {CONTEXT}=4097"),
        (CONTEXT, 4096, 4100, f"Lower {CONTEXT} by at least 4 tokens"),
        (EVALUATION, 2048, 4096, f"Lower {EVALUATION} by at least 1,024 tokens"),
    ],
)
def test_resume_across_the_long_rope_threshold_is_refused(
    tmp_path: Path, setting: str, before: int, after: int, fix: str
) -> None:
    with pytest.raises(ConfigError, match=fix):
        resume(config_for(tmp_path, **PHI), setting, before, after)


@pytest.mark.parametrize(
    ("model", "before", "after"), [(PHI, 3000, 4096), (PHI, 8192, 4097), ({"model_type": "phi3"}, 3000, 8192)]
)
def test_resume_may_change_the_context_otherwise(tmp_path: Path, model: Any, before: int, after: int) -> None:
    notes = resume(config_for(tmp_path, **model), CONTEXT, before, after)
    assert f"This resume changes {CONTEXT} from {before} to {after}." in notes


def test_long_factors_work_with_either_model_code(tmp_path: Path) -> None:
    config = changed(config_for(tmp_path, **PHI), {CONTEXT: 4097})
    assert check_sampler_parity(config) is None
    assert check_sampler_parity(changed(config, TRANSFORMERS_CODE)) is None


def test_phimoe_needs_its_published_name_and_attention_biases(tmp_path: Path) -> None:
    model = {"model_type": "phimoe", "architectures": ["PhiMoEForCausalLM"], "attention_bias": True}
    check_sampler_parity(config_for(tmp_path, **model))
    for field, value in (("architectures", ["PhimoeForCausalLM"]), ("attention_bias", False)):
        with pytest.raises(ConfigError, match=field):
            check_sampler_parity(config_for(tmp_path, **model | {field: value}))


def test_window_that_vllm_would_ignore_is_refused(tmp_path: Path) -> None:
    model = {"model_type": "qwen3", "sliding_window": 64, "max_window_layers": 4}
    for family in ("qwen2", "qwen2_moe"):  # vLLM runs these families with the code of transformers.
        check_sampler_parity(config_for(tmp_path, **model | {"model_type": family}, use_sliding_window=True))
    check_sampler_parity(config_for(tmp_path, **model, use_sliding_window=False))
    config = config_for(tmp_path, **model, use_sliding_window=True)
    check_sampler_parity(changed(config, TRANSFORMERS_CODE))
    with pytest.raises(ConfigError, match="model_impl=transformers"):
        check_sampler_parity(config)


@pytest.mark.parametrize("family", ["llama4", "llama4_text"])
def test_llama_4_can_be_trained(tmp_path: Path, family: str) -> None:
    config = config_for(tmp_path, model_type=family)
    assert check_weights(config, "train") is None
    assert check_sampler_parity(config) is None
