"""The real driver runs the defaults on a simulated GPU, with a policy whose answers follow a script."""

import json
import os
import signal
from collections import Counter
from pathlib import Path

import pytest

from quorum import read_ledger
from quorum.analysis.report.report import story
from quorum.api import train
from quorum.configs.load import load_config
from quorum.errors import ConfigError, Interrupted, NothingToLearn
from quorum.orchestration.driver.export_model import export
from quorum.orchestration.records.run_reader import RunReader
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.types import Role
from tests.simulation.gpu_node import SimulatedEngine, SimulatedRank
from tests.simulation.settings import SMALL, node_of, overrides_for
from tests.support.defaults import DEFAULTS
from tests.support.kinds import others

pytestmark = [pytest.mark.stack, pytest.mark.timeout(300), pytest.mark.xdist_group("engine")]

NUM_PROMPTS = 32


def improves_then_collapses(number, index, version):
    """Answer with the parity of `number`. Only version 1 never errs, and later versions always answer 0."""
    is_wrong = version == 0 and index == 3
    return rf"\boxed{{{(number + is_wrong) % 2 if version < 2 else 0}}}"


def collapses(number, index, version):
    return improves_then_collapses(number, index, 2 * version)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that trains a scripted policy. An export notes how many steps have trained it."""
    overrides_for(tmp_path, load_config("srt"), SMALL)
    export = SimulatedRank.begin_export

    def noting_export(rank, path):
        size = export(rank, path)
        step = rank._models.num_updates
        Path(path, "origin").write_text(f"step-{step:06d}" if step else "base")
        return size

    monkeypatch.setattr(SimulatedRank, "begin_export", noting_export)

    def run(policy, *overrides, truth=None, name="run", stop_at=None, limit=32, limits=None, size=None):
        """With `size`, train on that many prompts, and leave the evaluation data and schedule to the defaults."""

        def complete(engine, request, index, version):
            if limits is not None:
                limits.add((request.key.role, request.sampling.max_completion_tokens))
            number = int("".join(filter(str.isdigit, request.prompt.text)))
            engine._options = FakeOptions(answers=(policy(number, index, version),))
            return FakeEngine._create_completion(engine, request, index, version)

        def stop(step):
            if step.number == stop_at:
                os.kill(os.getpid(), signal.SIGTERM)

        monkeypatch.setattr(SimulatedEngine, "_create_completion", complete)
        for file, first in (("eval", 0), ("train", NUM_PROMPTS)):
            numbers = range(first, first + (size or NUM_PROMPTS))
            rows = [{"prompt": f"Is {n} odd?"} | ({"answer": str(truth(n))} if truth else {}) for n in numbers]
            (tmp_path / f"{file}.jsonl").write_text("\n".join(map(json.dumps, rows)))
        words = [f"run.dir={tmp_path / name}", f"model.path={tmp_path}/model", "run.num_steps=4"]
        words += [f"data.train.0.path={tmp_path}/train.jsonl"]
        words += [] if size else [f"evaluation.data.0.path={tmp_path}/eval.jsonl", "evaluation.every_steps=1"]
        words += ["rollout.prompts_per_step=2", "rollout.completions_per_prompt=4"]
        words += [f"rollout.max_completion_tokens={limit}"] if limit else []
        words += ["checkpoint.keep=1", "learner.skip.zero_gradient=false"]
        words += ["voting.equivalence=exact", "report.tensorboard=false", f"report.audit={truth is not None}"]
        with node_of(SMALL, "h100", 1).running():
            return train(DEFAULTS, [*words, *overrides], live=False, resume=True, callbacks=[stop])

    return run


def summary(result):
    return " ".join(story(result.path).split())


@pytest.mark.parametrize(
    ("policy", "num_steps", "origin", "name"),
    [
        (improves_then_collapses, 2, "step-000001", "the model after 1 step"),
        *others((collapses, 1, "base", "the base model")),
    ],
)
def test_a_collapse_ends_the_run_which_exports_an_earlier_model(run, policy, num_steps, origin, name):
    result = run(policy)
    assert (result.num_steps, (result.model / "origin").read_text()) == (num_steps, origin)
    assert summary(result).startswith(f"Summary model/ holds {name}, because")
    assert "A sign of collapse ended training" in summary(result) and "used no ground truth" in summary(result)


@pytest.mark.slow
def test_answers_of_trained_prompts_cannot_select_a_collapsed_model(run, tmp_path):
    result = run(collapses, f"evaluation.data.0.path={tmp_path}/train.jsonl", truth=lambda number: 0)
    assert (result.model / "origin").read_text() == "base"


@pytest.mark.slow
def test_ground_truth_changes_the_selection_but_not_the_training(run):
    right = run(improves_then_collapses, truth=lambda number: number % 2, name="right")
    assert right.figures().items() >= {"selected_step": 1, "accuracy_before": 0.75, "accuracy_after": 1}.items()
    assert "choose among 2 trained models" in summary(right) and "used no ground truth" not in summary(right)
    wrong = run(improves_then_collapses, truth=lambda number: 0, name="wrong")
    assert (wrong.model / "origin").read_text() == "step-000002"
    assert read_ledger(wrong.path) == read_ledger(right.path) != []


@pytest.mark.slow
def test_the_selection_survives_a_stop_and_an_extension(run):
    with pytest.raises(Interrupted):
        run(improves_then_collapses, stop_at=1)
    with pytest.raises(ConfigError, match="new run"):
        run(improves_then_collapses, "guard.on_alarm=[rollback]")
    for overrides, num_steps in (((), 2), ((), 2), (("guard.on_alarm=[]",), 4)):
        result = run(improves_then_collapses, *overrides)
        assert (result.num_steps, (result.model / "origin").read_text()) == (num_steps, "step-000001")
    last = run(improves_then_collapses, "guard.on_alarm=[]", "checkpoint.export=last", "run.num_steps=5")
    assert (last.model / "origin").read_text() != "step-000001" and "model/ holds the last model" in summary(last)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "candidates"),
    [("evaluation.max_prompts=20", [0, 2, 3]), ("voting.equivalence=numeric", [0, 1, 2, 3])],
)
def test_base_model_stays_a_candidate_when_a_colocated_run_is_measured_anew(run, change, candidates):
    options = {"truth": lambda number: number % 2}
    run(collapses, "guard.on_alarm=[]", "run.num_steps=2", **options)
    result = run(collapses, "guard.on_alarm=[]", "run.num_steps=3", change, **options)
    assert json.loads((result.path / "selection.json").read_text())["candidates"] == candidates
    assert (result.model / "origin").read_text() == "base"


@pytest.mark.slow
def test_an_export_says_when_it_passes_over_a_newer_checkpoint(run, tmp_path, caplog):
    with pytest.raises(Interrupted):
        run(improves_then_collapses, "evaluation.every_steps=4", stop_at=1)
    for step, options in ((0, {}), (1, {"step": 1}), (1, {"overrides": ["checkpoint.export=last"]})):
        caplog.clear()
        with node_of(SMALL, "h100", 1).running():
            assert export(str(tmp_path / "run"), tmp_path / "-".join(["out", *options]), **options) == step
        assert ("has not been evaluated. To export that one, add --step 1." in caplog.text) == (step == 0)


@pytest.mark.slow
def test_every_evaluation_uses_the_same_sample_of_prompts(run):
    result = run(improves_then_collapses, "evaluation.max_prompts=5")
    tables = RunReader(result.path).groups(["prompt_id"], Role.EVAL)
    assert [*Counter(name for table in tables for name in table["prompt_id"].to_pylist()).values()] == [5] * 5


@pytest.mark.parametrize(
    ("policy", "advice"),
    [
        (lambda number, index, _: "." * 99 * index + r"\boxed{1}", "96 of .* 128 .* rollout.max_completion_tokens=128"),
        *others(
            (lambda number, index, _: rf"\boxed{{{index}}}", "Only 0 of 32 .* rollout.completions_per_prompt=16"),
            (lambda number, index, _: "" if index else r"\boxed{1}", "found in 25% .* voting.extractor"),
        ),
    ],
    ids=["cut off", "no majority", "no answers"],
)
def test_a_failed_pilot_stops_before_training(run, tmp_path, policy, advice):
    with pytest.raises(NothingToLearn, match=f"{advice}.* run.max_empty_steps=6"):
        run(policy)
    assert RunReader(tmp_path / "run").steps_done == 0


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [["run.max_empty_steps=6"], ["checkpoint.export=last"]])
def test_an_override_or_a_run_that_does_not_select_only_gets_a_warning(run, overrides):
    result = run(lambda number, index, _: "." * 99 * index + r"\boxed{1}", *overrides)
    assert result.num_steps == 4 and "so they cannot vote" in (result.path / "run.log").read_text()


@pytest.mark.slow
def test_programs_stop_the_run_in_the_pilot(run):
    with pytest.raises(NothingToLearn, match=r"32 of the pilot's 32 replies .* are programs.* voting\.rewards="):
        run(lambda *_: "def f():\n return 2")


@pytest.mark.slow
def test_a_clear_failure_stops_before_the_evaluation(run, tmp_path):
    with pytest.raises(NothingToLearn, match=r"32 of .* 32 .* rollout.max_completion_tokens=128"):
        run(lambda *_: "." * 99)
    assert [file.name.partition("-")[0] for file in (tmp_path / "run/groups").iterdir()] == ["pilot"]


@pytest.mark.slow
def test_the_pilot_lowers_the_limit_once_whenever_the_run_is_stopped(run):
    signals = [signal.SIGTERM]

    def stops_in_pilot(number, index, version):
        if signals:
            os.kill(os.getpid(), signals.pop())
        return "1"

    first, resumed = set(), set()
    with pytest.raises(Interrupted):
        run(stops_in_pilot, limit=None)
    with pytest.raises(Interrupted):
        run(improves_then_collapses, limit=None, limits=first, stop_at=1)
    result = run(improves_then_collapses, "guard.on_alarm=[]", limit=None, limits=resumed)
    assert resumed == {(Role.TRAIN, 1024), (Role.EVAL, 3072), (Role.GREEDY, 3072)}
    assert first == {(Role.PILOT, 2), (Role.PILOT, 3072), *resumed}
    assert RunReader(result.path).selection.candidates == [0, 1, 2, 3, 4]


@pytest.mark.slow
def test_a_run_on_sixty_prompts_exports_a_model_from_before_its_collapse(run):
    def policy(number, index, version):
        return improves_then_collapses(number, index, 2 if version >= 10 else min(version, 1))

    options = ["run.num_steps=25", "rollout.prompts_per_step=32", "learner.updates_per_step=1"]
    result = run(policy, *options, size=60, truth=lambda number: number % 2)
    assert 0 < RunReader(result.path).selection.step < 10 and result.num_steps < 25
    assert "unverified" in summary(result) and "evaluated its training prompts" in summary(result)


@pytest.mark.slow
def test_a_run_that_improves_until_step_170_of_200_exports_a_late_model(run):
    def policy(number, index, version):
        is_wrong = index == 3 and number * 37 % 170 >= version
        return rf"\boxed{{{(number + is_wrong) % 2 if version < 170 else 0}}}"

    result = run(policy, "run.num_steps=200", "rollout.prompts_per_step=32", "learner.updates_per_step=1", size=250)
    assert 140 <= RunReader(result.path).selection.step < 170
