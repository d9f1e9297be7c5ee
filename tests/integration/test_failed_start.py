"""Tests that a component's startup failure ends the run with its cause and the location of the logs."""

import asyncio
import json
import os
import re
import shutil
from pathlib import Path

import pytest

from quorum.errors import ResourceError
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm import VllmEngine
from quorum.rollout.engines.vllm_options import VllmOptions
from tests.support.integration.run_helpers import ROOT, SIMULATED, quorum

pytestmark = [pytest.mark.stack, pytest.mark.all, pytest.mark.timeout(300)]
ODD_HEADS = {"hidden_size": 96, "num_attention_heads": 4, "num_key_value_heads": 4, "head_dim": 24}
IN_ACTORS_ALONE = """
import sys
if sys.argv[0].endswith("default_worker.py"):
    import mine_alone
"""


@pytest.mark.xdist_group("engine")
def test_unsupported_model_reports_the_engine_error(tmp_path):
    from transformers import LlamaConfig, LlamaForCausalLM

    shape = json.loads((ROOT / "data/demo/base/config.json").read_text())
    model = shutil.copytree(ROOT / "data/demo/base", tmp_path / "model")
    config = LlamaConfig(vocab_size=shape["vocab_size"], intermediate_size=64, num_hidden_layers=1, **ODD_HEADS)
    LlamaForCausalLM(config).save_pretrained(model)
    settings = SamplerSettings(sampler_id="s", model=str(model), max_model_len=64, kv_cache_gib=0.25)
    with pytest.raises(ResourceError, match="head_dim=24"):
        asyncio.run(VllmEngine(settings, VllmOptions()).start())


@pytest.mark.parametrize("words", [SIMULATED, []], ids=["samplers", "ranks"])
def test_a_plug_in_that_only_actors_cannot_import_is_named(tmp_path, words):
    (tmp_path / "half_there.py").write_text(IN_ACTORS_ALONE)
    sizes = ("rollout.num_samplers=1", "learner.num_ranks=1", "evaluation.data=[]")
    asked = ("run.plugins=[half_there]", f"run.dir={tmp_path / 'run'}", "run.num_steps=1", *sizes, *words)
    ended = quorum("train", "demo", *asked, env=os.environ | {"PYTHONPATH": str(tmp_path)})
    last = ended.output.strip().splitlines()[-1]
    assert ended.code in (2, 4, 5) and "mine_alone" in last, ended.output[-3000:]
    [folder] = re.findall(r"the workers' logs are in ([^\s;]+)", last)
    assert list(Path(folder).glob("worker-*"))
