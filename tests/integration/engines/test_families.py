"""Tests that a real vLLM engine and the learner agree after a weight update, for each supported model family.

main_paths/test_mixture_update.py covers qwen3_moe in float32.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.families import FAMILIES, SPECIAL_FAMILIES
from tests.support.integration.family_errors import errors_after_update

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]


@pytest.fixture(autouse=True)
def allow_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_ALLOW_INSECURE_SERIALIZATION", "1")  # The tests send functions to the engine.


@pytest.mark.parametrize("name", [name for name in FAMILIES | SPECIAL_FAMILIES if name != "qwen3_moe"])
def test_engine_equals_the_learner_in_float32(name: str, tmp_path: Path) -> None:
    """The large initial weights make the result depend on every detail of attention."""
    assert errors_after_update(name, "float32", tmp_path, initializer_range=0.1).max() < 1e-4


@pytest.mark.parametrize(
    ("name", "dtype"),
    [("qwen3_moe", "bfloat16"), ("deepseek_v3", "bfloat16"), ("lfm3", "bfloat16"), ("llama", "float16")],
)
def test_engine_is_close_to_the_learner_in_half_precision(name: str, dtype: str, tmp_path: Path) -> None:
    assert errors_after_update(name, dtype, tmp_path).mean() < 5e-3
