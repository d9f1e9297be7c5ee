"""Tests that a real vLLM engine and the learner agree after a weight update of a mixture of experts."""

from pathlib import Path

import pytest

from tests.support.integration.family_errors import errors_after_update

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]


def test_engine_equals_the_learner_in_float32(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The large initial weights make the result depend on every detail of attention."""
    monkeypatch.setenv("VLLM_ALLOW_INSECURE_SERIALIZATION", "1")  # The test sends functions to the engine.
    assert errors_after_update("qwen3_moe", "float32", tmp_path, initializer_range=0.1).max() < 1e-4
