"""examples/minimal_trainer.py computes what the real learner computes, and learns the demo's task."""

import re
import runpy
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

import quorum
from tests.support.builders import make_completion, make_group
from tests.support.integration.learner_probes import RecordingRank
from tests.support.integration.learner_processes import Ranks, make_batch
from tests.support.integration.run_helpers import ROOT, RUN_SECONDS

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(RUN_SECONDS)]

SCRIPT = ROOT / "examples/minimal_trainer.py"


def as_rollout(group_id, prompt, group):
    """Return one of the example's groups as a sampler would deliver it."""
    completions = [
        make_completion(index, one.token_ids, text=one.text, finish_reason="length" if one.is_truncated else "stop")
        for index, one in enumerate(group)
    ]
    return make_group(completions, group_id=group_id, prompt=prompt)


def test_first_gradient_equals_that_of_two_zero_2_ranks():
    import torch

    example = SimpleNamespace(**runpy.run_path(str(SCRIPT)))
    config = quorum.load_config("guessing")
    model, tokenizer = example.load_model()
    prompts = example.read_prompts(config.data.train, tokenizer)[: config.rollout.prompts_per_step]
    torch.manual_seed(0)
    groups = example.generate(model, tokenizer, prompts, config.rollout.completions_per_prompt)
    # One group has no label, and another has completions that abstain.
    groups[0] = [replace(one, is_truncated=True) for one in groups[0]]
    groups[1][:4] = [replace(one, is_truncated=True) for one in groups[1][:4]]
    example.accumulate_gradient(model, *example.compute_advantages(groups, example.vote(groups)))
    gradient = torch.cat([parameter.grad.flatten() for parameter in model.parameters()]).numpy()

    votes = quorum.vote(map(as_rollout, range(len(groups)), prompts, groups), config.voting)
    with Ranks(config, RecordingRank) as ranks:
        ranks.step(make_batch([voted.scored for voted in votes if voted.scored is not None]))
        wanted = ranks.call(0, "gradient")
    assert np.linalg.norm(gradient - wanted) < 1e-4 * np.linalg.norm(wanted)


def test_it_learns_without_arguments_from_any_folder(tmp_path):
    output = subprocess.check_output([sys.executable, SCRIPT], cwd=tmp_path, text=True, timeout=RUN_SECONDS)
    before, after = map(int, re.findall(r"(\d+)%", output.splitlines()[-1]))
    assert before < 25 and after > 90
