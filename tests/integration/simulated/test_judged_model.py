"""The real driver runs on a simulated GPU. Its results must describe the exported weights and unseen questions.

A model's weights are one number, which each update scrambles. That number decides which completions are right.
"""

import json
import random
import re
import zlib
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean

import pytest

from quorum.analysis.charts import share
from quorum.analysis.inspect.server import InspectServer
from quorum.analysis.report.report import story
from quorum.api import RunResult, train
from quorum.configs.load import load_config
from quorum.experiments.run_pair import compare_two_runs
from quorum.orchestration.driver.export_model import export as export_run
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.orchestration.guard.guard import DETECTORS, Reading
from quorum.orchestration.monitoring.audit.audit import AuditProcess
from quorum.orchestration.records.checkpoint import checkpoint_steps, rollback_steps
from quorum.orchestration.records.fork_record import start_step
from quorum.orchestration.records.jsonl import is_evaluation, read_ledger
from quorum.orchestration.records.model_history import model_path, model_steps
from quorum.orchestration.records.run_dir import read_info
from quorum.orchestration.records.run_reader import RunReader
from quorum.registry import Entry
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.types import Role
from tests.simulation.gpu_node import SimulatedEngine, SimulatedModels, SimulatedRank
from tests.simulation.settings import SMALL, AlarmOptions, node_of, overrides_for
from tests.support.defaults import DEFAULTS

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("engine")]

BASE_WEIGHTS = 30
NUM_SAMPLES = 4


class Killed(BaseException):
    """Ends a run without a checkpoint."""


def is_right(weights: int, number: int, index: int) -> bool:
    return zlib.crc32(f"{number} {index}".encode()) % 100 < weights % 100


def number_in(text: str) -> int:
    return int(re.findall(r"\d+", text)[0])


@dataclass
class World:
    """Trains runs in `folder`, and observes their workers."""

    folder: Path
    run: Path = Path()
    kill_at: int | None = None
    alarm_at: int | None = None
    script: dict[int, int] = field(default_factory=dict)
    """The weights after each step. Other steps get scrambled ones."""
    reasoning: str = ""
    """The text with which every completion begins."""
    published: dict[int, int] = field(default_factory=dict)
    step: int = 0

    def data(self, name: str, numbers: range) -> str:
        rows = ({"prompt": f"Repeat {number}.", "answer": str(number)} for number in numbers)
        (self.folder / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
        return str(self.folder / name)

    def start(self, name: str, *words: str) -> RunResult | None:
        fixed = [f"model.path={self.folder}/model", f"data.train.0.path={self.data('first.jsonl', range(120))}"]
        fixed += ["rollout.prompts_per_step=16", "rollout.completions_per_prompt=4", "learner.updates_per_step=1"]
        fixed += [f"evaluation.completions_per_prompt={NUM_SAMPLES}", "learner.skip.zero_gradient=false"]
        fixed += ["voting.equivalence=exact", "report.tensorboard=false"]
        return self._train(name, DEFAULTS, [f"run.dir={self.folder / name}", *fixed, *words], None)

    def resume(self, *words: str) -> RunResult | None:
        return self._train(self.run.name, None, words, self.run)

    def fork(self, name: str, step: int, *words: str) -> RunResult | None:
        checkpoint = self.run / f"checkpoints/step-{step:06d}"
        return self._train(name, None, [f"run.dir={self.folder / name}", *words], checkpoint)

    def _train(self, name, config, words, resume) -> RunResult | None:
        self.run = self.folder / name
        try:
            with node_of(SMALL, "h100", 1).running():
                return train(config, list(words), live=False, resume=resume)
        except Killed:
            return None
        finally:
            self.kill_at = None

    def update(self, row, step):
        """Act as a detector that raises one alarm, at the step `alarm_at`."""
        is_due = step + 1 == self.alarm_at == self.step + 1 and not is_evaluation(row)
        self.alarm_at = None if is_due else self.alarm_at
        return Reading(float(is_due), "scripted alarm", 0, "vote/reward_mean")


def call_after(monkeypatch, owner, name, hook):
    """Make a method also call `hook` with its positional arguments."""
    original = getattr(owner, name)

    def wrapped(self, *arguments, **options):
        result = original(self, *arguments, **options)
        hook(self, *arguments)
        return result

    monkeypatch.setattr(owner, name, wrapped)


@pytest.fixture
def world(tmp_path, monkeypatch):
    overrides_for(tmp_path, load_config("srt"), SMALL)
    world = World(tmp_path)

    after = partial(call_after, monkeypatch)

    def update(models, *_):
        scrambled = zlib.crc32(f"{models.weights} {world.run.name} {read_info(world.run).branch}".encode())
        models.weights = world.script.get(world.step + 1, scrambled)

    def save(models, writer, directory, state):
        (directory / "weights").write_text(json.dumps([models.weights, sorted(models.trained)]))

    def load(models, directory, manifest):
        models.weights, trained = json.loads((directory / "weights").read_text())
        models.trained = frozenset(trained)

    def note_prompts(loop, vote):
        all_models[-1].trained |= {number_in(group.prompt.text) for group in vote.kept}

    def export(rank, path):
        save(rank._models, None, Path(path), None)

    def complete(engine, request, index, version):
        number = number_in(request.prompt.text)
        answer = number if is_right(world.published[version], number, index) else -number - 1
        engine._options = FakeOptions(answers=(world.reasoning + rf"\boxed{{{answer}}}",))
        return FakeEngine._create_completion(engine, request, index, version)

    def step(loop, original=TrainingLoop.step):
        world.step = loop.state.step
        if world.step == world.kill_at:
            loop.checkpoints.finish_pending()
            raise Killed
        return original(loop)

    all_models = []
    for name, value in {"weights": BASE_WEIGHTS, "trained": frozenset()}.items():
        monkeypatch.setattr(SimulatedModels, name, value, raising=False)
    after(SimulatedModels, "__init__", lambda models, *_: all_models.append(models))
    after(SimulatedModels, "run", update)
    after(SimulatedModels, "save", save)
    after(SimulatedModels, "load", load)
    after(TrainingLoop, "_learn", note_prompts)
    after(SimulatedRank, "begin_export", export)
    after(SimulatedRank, "describe_version", lambda rank, at, *_: world.published.update({at: rank._models.weights}))
    monkeypatch.setattr(SimulatedEngine, "_create_completion", complete)
    monkeypatch.setattr(TrainingLoop, "step", step)
    monkeypatch.setitem(DETECTORS, "scripted", Entry(lambda options: world, AlarmOptions))
    return world


def summary(result: RunResult) -> str:
    return " ".join(story(result.path).split())


def evaluated_numbers(run: RunReader) -> list[int]:
    parts = run.groups(["prompt_text"], Role.EVAL, range(run.judged_step, run.judged_step + 1))
    return [number_in(text) for part in parts for text in part["prompt_text"].to_pylist()]


def accuracy(weights: int, numbers: list[int], num_samples: int = NUM_SAMPLES) -> float:
    return fmean(is_right(weights, number, index) for number in numbers for index in range(num_samples))


def exported(result: RunResult) -> tuple[int, list[int]]:
    """Return the exported weights, and the questions that have trained them."""
    return json.loads((result.model / "weights").read_text())


def check_results(result: RunResult) -> None:
    """Check all of a finished run's results against what its workers did."""
    run = RunReader(result.path)
    weights, trained = exported(result)
    numbers, figures, text = evaluated_numbers(run), result.figures(), summary(result)
    assert figures["accuracy_after"] == pytest.approx(accuracy(weights, numbers))
    assert figures["greedy_after"] == pytest.approx(greedy := accuracy(weights, numbers, 1))
    verdict = text.partition("Did training help?")[2]
    assert re.search(r"(?:Greedy accuracy (?:stayed at|\w+ from \S+ to)|was: greedy) ([\d.]+%)", verdict)[1] == share(
        greedy
    )
    page = result.report.read_text()
    assert re.search(r'greedy accuracy</div><div class="value">([\d.]+%)', page)[1] == share(greedy)
    name = f"the weights of step {run.judged_step}" if run.judged_step else "the untrained base model"
    assert name in (result.model / "README.md").read_text()
    with InspectServer(result.path, result.path) as viewer:
        assert f"step {run.judged_step} &rarr;" in viewer.answer("/compare")
    assert f" {share(greedy)} " in compare_two_runs({"a": result.path, "b": result.path})

    if start := start_step(result.path):
        first, _ = json.loads(next(result.path.glob(f"checkpoints/step-{start:06d}/**/weights")).read_text())
        assert figures["accuracy_before"] == pytest.approx(accuracy(first, numbers))
    assert max(run.evaluation_files) == run.steps_done == result.num_steps == checkpoint_steps(result.path)[-1]
    assert all(row.step < result.num_steps for row in read_ledger(result.path) if row.branch == run.info["branch"])
    if "held-out prompts" in verdict or "unverified" not in text:
        assert set(numbers).isdisjoint(trained)


def draw_start(world: World, draw: random.Random, name: str) -> RunResult | None:
    """Resume or fork the world's run, with random limits and data."""
    kept, is_done = checkpoint_steps(world.run), read_info(world.run).state == "done"
    is_fork = bool(kept) and draw.random() < 0.6
    step = draw.choice(kept) if is_fork else max(kept, default=0)
    num_steps = step + draw.randint(1, 5)
    words = [f"run.num_steps={num_steps}", "run.max_hours=null"]
    if step and not is_done and not is_fork and draw.random() < 0.5:
        words[1] = "run.max_hours=1e-6"
    world.kill_at = draw.choice([None, draw.randint(step, num_steps)])
    world.alarm_at = draw.choice([None, draw.randint(step + 1, num_steps)])
    first = draw.choice([0, 60, 500])
    change = draw.choice(["", "data", "data", "evaluation"])
    if change == "evaluation":
        words.append(f"evaluation.data=[{{path: {world.data(f'{name}-test.jsonl', range(first, first + 20))}}}]")
    if not is_fork:
        return world.resume(*words)
    if change == "data":
        words.append(f"data.train=[{{path: {world.data(f'{name}.jsonl', range(first, first + 200))}}}]")
    return world.fork(name, step, *words)


@pytest.mark.parametrize("seed", range(6))
def test_results_describe_the_export_after_kills_resumes_forks_rollbacks_and_limits(world, seed):
    draw = random.Random(seed)
    guards = [["guard.on_alarm=[]"], ["guard.detectors=[scripted]", "guard.on_alarm=[rollback]"], []]
    words = [*guards[seed % 3], *(["checkpoint.export=last"] if seed < 3 else []), "rollout.max_completion_tokens=32"]
    words += ["run.num_steps=6", "checkpoint.every_steps=3", f"evaluation.every_steps={draw.choice([1, 2, 4])}"]
    world.kill_at, world.alarm_at = draw.choice([None, 4, 5]), draw.choice([None, 4])
    results = [world.start("run", *words)]
    for number in range(4):
        if results[-1] is not None:
            check_results(results[-1])
        results.append(draw_start(world, draw, f"fork-{number}"))
    check_results(results[-1] or world.resume())


@pytest.mark.parametrize("export", ["last", "best"])
def test_run_that_is_killed_near_its_time_limit_reports_its_checkpoint(world, export):
    world.script, world.kill_at = {2: 50, 3: 97}, 3
    words = [f"checkpoint.export={export}", "checkpoint.every_steps=2", "checkpoint.keep_best=0", "guard.on_alarm=[]"]
    world.start("run", *words, "evaluation.every_steps=3", "run.num_steps=9")
    assert 3 in RunReader(world.run).evaluation_files
    result = world.resume("run.max_hours=1e-6")
    assert (result.num_steps, exported(result)[0]) == (2, 50) and "after 3 steps" not in summary(result)
    check_results(result)


@pytest.mark.parametrize(("limit", "kept"), [(100, [0, 1, 2, 3, 4]), (0, [2, 4])])
def test_best_model_is_exported_from_the_history_without_its_checkpoint(world, monkeypatch, limit, kept):
    starts = []
    call_after(monkeypatch, SimulatedRank, "start", lambda *_: starts.append(1))
    world.script = {0: BASE_WEIGHTS, 1: 40, 2: 95, 3: 60, 4: 50}
    words = ["run.num_steps=4", "evaluation.every_steps=1", "checkpoint.keep_best=0", "guard.on_alarm=[]"]
    result = world.start("run", *words, f"checkpoint.max_models_gb={limit}")
    assert (exported(result)[0], checkpoint_steps(world.run), model_steps(world.run)) == (95, [4], kept)
    assert len(starts) == 1
    for step in kept:
        assert json.loads((model_path(world.run, step) / "weights").read_text())[0] == world.script[step]
    assert export_run(str(world.run), world.folder / "out") == 2  # No GPU is simulated here, so no learner starts.
    check_results(result)


def test_next_step_generates_before_the_run_waits_for_an_evaluations_grades(world, monkeypatch):
    events = []
    call_after(monkeypatch, AuditProcess, "wait_for", lambda _, step, role, *__: events.append((role, step)))
    call_after(
        monkeypatch, SimulatedEngine, "_create_completion", lambda _, one, __, at: events.append((one.key.role, -at))
    )
    world.script = {1: 40, 2: 95, 3: 60}
    world.start("run", "run.num_steps=3", "evaluation.every_steps=1", "checkpoint.keep=1", "guard.on_alarm=[]")
    assert events.index((Role.TRAIN, -2)) < events.index((Role.EVAL, 2))
    assert checkpoint_steps(world.run) == [2, 3]
    assert json.loads(next(world.run.glob("checkpoints/step-000002/**/weights")).read_text())[0] == 95


def test_saves_by_the_clock_neither_are_nor_displace_a_rollbacks_target(world):
    words = ["run.num_steps=6", "evaluation.every_steps=4", "checkpoint.export=last", "checkpoint.keep=1"]
    words += ["guard.detectors=[scripted]", "guard.on_alarm=[rollback]"]
    world.kill_at = 3
    world.start("run", *words, "checkpoint.every_steps=2", "checkpoint.every_minutes=1e-9")
    assert (checkpoint_steps(world.run), rollback_steps(world.run)) == ([2, 3], [2])


def test_fork_that_collapses_exports_its_unevaluated_starting_point(world):
    world.script = {2: 95, 3: 95}
    world.start("run", "run.num_steps=3", "checkpoint.every_steps=2", "evaluation.every_steps=3", "checkpoint.keep=2")
    world.script = dict.fromkeys(range(3, 9), 0)
    result = world.fork("fork", 2, "run.num_steps=8", "guard.on_alarm=[]", "checkpoint.keep=1")
    assert exported(result)[0] == 95 and result.figures()["accuracy_gain"] == 0
    assert "The fork added nothing, so the export is the model after 2 steps." in summary(result)
    check_results(result)


def test_fork_with_other_data_has_its_own_pilot_holdout_and_baseline(world):
    world.script = {1: 97, 2: 97, 3: 98, 4: 99}
    parent = RunReader(world.start("run", "run.num_steps=2").path)
    assert parent.config.rollout.max_completion_tokens == 1024
    world.reasoning = "." * 500
    result = world.fork("fork", 2, "run.num_steps=4", f"data.train.0.path={world.data('new.jsonl', range(1000, 1300))}")
    fork = RunReader(result.path)
    assert fork.config.rollout.max_completion_tokens == 2048 and "2048 instead of 1024" in summary(result)
    assert not any(fork.series("vote/truncated_share").values())
    assert len(evaluated_numbers(fork)) == 30 and min(evaluated_numbers(fork)) >= 1000
    assert fork.selection.candidates == [2, 4] and "The model improved" not in summary(result)
    check_results(result)


def test_thinking_model_is_judged_by_its_samples(world):
    world.script, world.reasoning = {1: 60, 2: 90}, "</think>"
    result = world.start("run", "run.num_steps=2", 'data.chat_template="{{ messages[0].content }}<think>"')
    run = RunReader(result.path)
    assert not run.files(Role.GREEDY) and run.selection.basis == "accuracy" and run.series("eval/diversity")
    assert "The model improved. Sampled accuracy rose" in summary(result) and "greedy" not in summary(result).lower()
