"""Tests that a component's startup failure ends the run with its cause and the location of the logs."""

import asyncio
import os
import re
from pathlib import Path

import pytest

from quorum.errors import ResourceError
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm import VllmEngine
from quorum.rollout.engines.vllm_options import VllmOptions
from tests.support.integration.run_helpers import ROOT, SIMULATED, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300)]
IN_ACTORS_ALONE = """
import sys
if sys.argv[0].endswith("default_worker.py"):
    import mine_alone
"""


@pytest.mark.xdist_group("engine")
def test_failure_in_the_engine_process_reports_its_cause():
    model, options = str(ROOT / "data/demo/base"), {"kv_cache_dtype": "fp8_inc"}
    settings = SamplerSettings(sampler_id="s", model=model, max_model_len=64, kv_cache_gib=0.25, engine_options=options)
    with pytest.raises(ResourceError, match="kv_cache_dtype=fp8_inc cannot be used on a CPU"):
        asyncio.run(VllmEngine(settings, VllmOptions()).start())


@pytest.mark.parametrize("words", [SIMULATED, []], ids=["samplers", "ranks"])
def test_a_plug_in_that_only_actors_cannot_import_is_named(tmp_path, words):
    (tmp_path / "half_there.py").write_text(IN_ACTORS_ALONE)
    sizes = ("rollout.num_samplers=1", "learner.num_ranks=1", "evaluation.data=[]")
    asked = ("run.plugins=[half_there]", f"run.dir={tmp_path / 'run'}", "run.num_steps=1", *sizes, *words)
    ended = quorum("train", "demo", *asked, env=os.environ | {"PYTHONPATH": str(tmp_path)})
    last = ended.output.strip().splitlines()[-1]
    assert ended.code in (2, 4, 5) and "mine_alone" in last, ended.output[-3000:]
    [folder] = re.findall(r"The workers' logs are in (\S*[^\s.])", last)
    assert list(Path(folder).glob("worker-*"))
