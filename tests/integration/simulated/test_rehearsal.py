"""`quorum bench run` rehearses a job with the defaults on a simulated GPU."""

import errno
import json
from unittest.mock import Mock, patch

import pytest
import torch

from quorum.bench.run import measure
from quorum.bench.run_summary import format_summary
from quorum.bench.tune import tune
from quorum.bench.tune_trial import serve_trial
from quorum.configs.load import load_config
from quorum.errors import LearnerOutOfMemory, ResourceError, StageError, StorageError
from quorum.orchestration.planning.disk import DiskNeed
from tests.simulation.gpu_node import SimulatedModels
from tests.simulation.settings import SMALL, node_of, overrides_for
from tests.support.defaults import DEFAULTS

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("engine")]

UPPER_LIMIT, PILOT_LIMIT = 3072, 1024


@pytest.fixture
def node():
    return node_of(SMALL, "h100", 1)


@pytest.fixture
def words(tmp_path):
    overrides_for(tmp_path, load_config("srt"), SMALL)
    (tmp_path / "many.jsonl").write_text("".join(json.dumps({"prompt": f"Is {n} odd?"}) + "\n" for n in range(120)))
    words = [f"run.dir={tmp_path}/run", f"model.path={tmp_path}/model", f"data.train.0.path={tmp_path}/many.jsonl"]
    words += ["rollout.prompts_per_step=4", "rollout.completions_per_prompt=4", "voting.equivalence=exact"]
    return [*words, "report.audit=false", "report.tensorboard=false", "run.max_hours=2"]


def test_rehearsal_saves_loads_and_updates_before_the_pilot_and_prices_the_whole_run(node, words, monkeypatch):
    def run(models, orders, groups, original=SimulatedModels.run):
        longest = max(len(one.token_ids) for group in groups.values() for one in group.completions)
        node.record(f"update of {longest} at {orders.factors.learning_rate:g}")
        return original(models, orders, groups)

    monkeypatch.setattr(SimulatedModels, "run", run)
    with node.running():
        figures = measure(DEFAULTS, words, [], steps=1, warm_up=0)
    order = [node.events.index(name) for name in ("save", "load", f"update of {UPPER_LIMIT} at 0", "generate")]
    assert order == sorted(order) and node.failures == []
    whole = figures["whole_run"]
    assert whole["max_completion_tokens"] == PILOT_LIMIT and whole["seconds"]["evaluations"] > 0
    assert whole["gpu_hours"] == whole["hours"] == pytest.approx(2, abs=0.1)
    assert f"for {whole['num_steps']} steps" in format_summary(figures).replace(",", "")


@pytest.mark.parametrize(
    ("method", "failure", "kind", "fix"),
    [
        ("run", torch.OutOfMemoryError("CUDA out of memory"), LearnerOutOfMemory, "max_completion_tokens from 3,072"),
        ("save", OSError(errno.ENOSPC, "No space left on device"), StorageError, "run.dir on a larger disk"),
    ],
)
def test_job_that_does_not_fit_fails_before_it_generates(node, words, monkeypatch, method, failure, kind, fix):
    original = getattr(SimulatedModels, method)

    def fail(models, *arguments):
        if method == "save" or "load" in node.events:
            raise failure
        return original(models, *arguments)

    monkeypatch.setattr(SimulatedModels, method, fail)
    with node.running(), pytest.raises(kind, match=fix):
        measure(DEFAULTS, words, [], steps=1, warm_up=0)
    assert "generate" not in node.events


def test_job_whose_checkpoints_exceed_the_disk_starts_nothing(node, words):
    def need(config, *_):
        return DiskNeed(0, checkpoint=1e18, num_checkpoints=config.checkpoint.keep_best)

    with node.running(), patch("quorum.orchestration.planning.disk.remaining_need", need):
        with pytest.raises(ResourceError, match="choose a directory on a larger disk"):
            measure(DEFAULTS, words, [], steps=1, warm_up=0)
    assert node.events == []


def test_tuning_takes_the_pilots_limit_and_rehearses_nothing(node, words, monkeypatch):
    limits = []

    def run_in_this_process(request, seconds):
        if not request.provisional:
            limits.append(load_config(DEFAULTS, request.overrides).rollout.max_completion_tokens)
            raise StageError("The test ends after the pilot.")
        serve_trial(pipe := Mock(), request)
        return pipe.send.call_args.args[0]

    monkeypatch.setattr("quorum.bench.tune.run_trial", run_in_this_process)
    monkeypatch.setattr("os.setsid", lambda: None)
    with node.running(), pytest.raises(StageError, match="ends after the pilot"):
        tune(DEFAULTS, words, steps=1, warm_up=0, budget=5)
    assert limits == [PILOT_LIMIT] and "generate" in node.events and "save" not in node.events
