"""The comparison with TRL downloads a pretrained model and trains it with both trainers."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from quorum.configs.schema import ModelSection
from quorum.data.model_files import require_hub
from quorum.errors import DataError
from tests.support.integration.run_helpers import ROOT

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]

SCRIPT = """
import dataclasses, json, pathlib, sys
from quorum.bench.components.pipeline_trl import WORKLOADS, measure
from quorum.data.prepare import tables
tables.NUM_TEST_SEQUENCES = 20
work = dataclasses.replace(WORKLOADS["pretrained-adaptive"], prompts=4, k=4, rows=(16,))
print(json.dumps(measure(work, pathlib.Path(sys.argv[1]), "cpu", repeats=1, seed=0)))
"""


def test_both_trainers_start_from_an_empty_model_cache(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    try:
        require_hub(ModelSection(path="HuggingFaceTB/SmolLM2-135M-Instruct"))
    except DataError as error:
        pytest.skip(str(error))
    environment = {name: value for name, value in os.environ.items() if name != "HF_HUB_OFFLINE"}
    environment["HF_HUB_CACHE"] = str(tmp_path / "cache")
    command = [sys.executable, "-c", SCRIPT, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=840)
    assert done.returncode == 0, done.stderr[-2000:]
    figures = json.loads(done.stdout.splitlines()[-1])
    assert min(figures[name] for name in ("base_accuracy", "final_accuracy", "trl_final_accuracy")) > 0.5
    assert figures["completion_tokens_mean"] == figures["trl_completion_tokens_mean"] == 4
