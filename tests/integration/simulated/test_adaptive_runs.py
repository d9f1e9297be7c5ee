"""The real driver trains with adaptive sampling on a simulated GPU node."""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import threading
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorum.analysis.report.run_view import RunView
from quorum.analysis.report.summary import _describe_training
from quorum.api import train
from quorum.configs.load import load_config
from quorum.errors import ConfigError, EngineDied, Interrupted, RolloutError, StageError
from quorum.offline.distill import DistillOptions, distill
from quorum.offline.replay import batch_of, read_step, vote_on
from quorum.orchestration.cluster.cluster import Cluster
from quorum.orchestration.guard.guard import DETECTORS, Reading
from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.checkpoint import latest_checkpoint, read_labels
from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.jsonl import read_ledger
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from quorum.orchestration.setup.checks.notes import setting_notes
from quorum.registry import Entry
from quorum.rollout.engines.fake import FakeOptions
from quorum.rollout.pool import SamplerPool
from quorum.types import EndState, Role
from quorum.voting import Voting
from tests.simulation.gpu_node import SimulatedEngine, SimulatedModels, SimulatedRank, SimulatedSampler
from tests.simulation.settings import NO_GUARD, SMALL, AlarmOptions, node_of, overrides_for

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]

NUM_STEPS, NUM_PROMPTS, K, WAVE = 8, 6, 6, 2
ASYNC = ("rollout.max_off_policy_steps=1", "learner.importance.mode=truncate", "cluster.colocate=false")


class Simulation:
    """Runs training on prompts that repeat. Half of them always get the answer 1, and the others often get 2."""

    def __init__(self, monkeypatch) -> None:
        self.requests, self.weights, self.delay_seed = [], {}, 0
        self.before_generating = self.after_update = None
        self.contested_weights = (3, 2)
        create, generate, update = SimulatedEngine._create_completion, SimulatedEngine.generate, SimulatedModels.run

        def create_for_prompt(engine, request, index, version):
            is_odd = int(request.prompt.text.partition("train ")[2][:1] or 0) % 2
            weights = (1, 0) if is_odd else self.contested_weights
            engine._options = FakeOptions(answers=("\\boxed{1}", "\\boxed{2}"), weights=weights)
            return create(engine, request, index, version)

        async def generate_after_delay(engine, request, *arguments):
            if request.key.role is Role.TRAIN:
                self.requests.append((request.key.group_id, request.drawn))
                self.engine = engine
                if self.before_generating:
                    await self.before_generating(request)
            await asyncio.sleep(0.02 * random.Random(f"{self.delay_seed}{request.key}{request.drawn}").random())
            return await generate(engine, request, *arguments)

        def record_weights(models, orders, groups):
            sums, table = update(models, orders, groups), orders.table
            self.weights[orders.step] = dict(zip(table.group_ids, table.loss_weights.max(axis=1), strict=True))
            if self.after_update:
                self.after_update(orders.step)
            return sums

        monkeypatch.setattr(SimulatedEngine, "_create_completion", create_for_prompt)
        monkeypatch.setattr(SimulatedEngine, "generate", generate_after_delay)
        monkeypatch.setattr(SimulatedModels, "run", record_weights)

    def run(self, folder: Path, *overrides: str) -> Path:
        folder.mkdir()
        words = overrides_for(folder, load_config("srt"), SMALL)
        rows = [json.dumps({"prompt": f"train {n}", "answer": "1"}) for n in range(NUM_PROMPTS)]
        (folder / "train.jsonl").write_text("\n".join(rows))
        words += [f"rollout.prompts_per_step={NUM_PROMPTS}", f"rollout.completions_per_prompt={K}", *NO_GUARD]
        words += [f"run.num_steps={NUM_STEPS}", "evaluation.data=[]", "checkpoint={every_steps: 4, keep_best: 0}"]
        words += ["rollout.num_samplers=1", "learner.num_ranks=1"]
        self.train("srt", [*words, f"rollout.adaptive={{first_wave: {WAVE}, skip_after: 6}}", *overrides])
        return folder / "run"

    def train(self, *arguments, **options) -> None:
        self.node = node_of(SMALL, "h100", 4)
        with self.node.running():
            train(*arguments, live=False, **options)


@pytest.fixture
def simulation(monkeypatch) -> Simulation:
    return Simulation(monkeypatch)


def results(run: Path) -> tuple:
    """Return everything that adaptive sampling determines: outcomes, tokens, votes, weights, metrics and history."""
    ledger = [(row.step, row.group_id, row.end_state, row.tokens_hash, row.reward_hash) for row in read_ledger(run)]
    groups = read_groups(run).select(["group_id", "answers", "jury", "pseudo_label", "loss_weight"]).to_pylist()
    names = ["vote/agreement_mean", "vote/unanimous_share", "vote/label_flip_share", "rollout/num_saved_tokens"]
    return ledger, groups, read_metrics(run).select(names).to_pylist(), read_labels(latest_checkpoint(run)[0])


CASES = {
    "sync": (),
    "async remembered": (*ASYNC, "voting.labels=remembered"),
    "anchored refilled": ("voting.labels=anchored", "voting.batch.max_rounds=2"),
}


@pytest.mark.slow
@pytest.mark.parametrize("overrides", CASES.values(), ids=CASES)
def test_finishing_order_and_interruptions_change_no_result(tmp_path, simulation, overrides):
    """The second run has other delays, is stopped between two waves, and later restarts from an older checkpoint."""
    calm = simulation.run(tmp_path / "calm", *overrides)
    ends = Counter(row.end_state for row in read_ledger(calm))
    assert min(ends[EndState.TRAINED], ends[EndState.UNANIMOUS], ends[EndState.SKIPPED]) > 2
    weights, simulation.weights, simulation.requests, simulation.delay_seed = simulation.weights, {}, [], 1
    stopped = []

    async def stop_in_second_wave(request):
        if not stopped and request.drawn[0] == WAVE and request.key.group_id >= 2 * NUM_PROMPTS:
            stopped.append(request.key.group_id)
            os.kill(os.getpid(), signal.SIGTERM)
            await asyncio.sleep(100)

    def kill_rank(step):
        if step == NUM_STEPS - 1:
            simulation.after_update = None
            simulation.node.kill(lambda actor: isinstance(actor, SimulatedRank))

    simulation.before_generating, simulation.after_update = stop_in_second_wave, kill_rank
    with pytest.raises(Interrupted):
        simulation.run(tmp_path / "faulty", *overrides)
    simulation.train(resume=tmp_path / "faulty/run")
    assert read_info(tmp_path / "faulty/run").incarnation == 2
    assert results(tmp_path / "faulty/run") == results(calm) and simulation.weights == weights
    first, rest = tuple(range(WAVE)), tuple(range(WAVE, K))
    assert [drawn for group_id, drawn in simulation.requests if group_id == stopped[0]] == [first, rest, rest]
    if "voting.labels=remembered" in overrides:  # Every occurrence of a prompt counts as K votes, as in full sampling.
        assert {sum(past[3].values()) for past in results(calm)[3].values()} == {NUM_STEPS * K}


def test_second_wave_does_not_wait_for_other_first_waves(tmp_path, simulation):
    """Group 0 cannot finish until another group's second wave has started, so a barrier would time out."""
    has_started, was_in_time = threading.Event(), []

    async def hold_first_group(request):
        if request.key.group_id == 0 and request.drawn[0] == 0:
            was_in_time.append(await asyncio.to_thread(has_started.wait, 60))
        elif request.drawn[0] == WAVE:
            has_started.set()

    simulation.before_generating = hold_first_group
    simulation.run(tmp_path / "a", "run.num_steps=1", "rollout.prompts_per_step=24")
    assert was_in_time == [True]


def test_stored_groups_match_full_sampling_and_train_the_same_again(tmp_path, simulation):
    full = simulation.run(tmp_path / "full", "run.num_steps=4", "rollout.adaptive=null")
    assert set(read_groups(full)["loss_weight"].to_pylist()) == {None}
    simulation.requests, simulation.weights = [], {}
    run = simulation.run(tmp_path / "adaptive", "run.num_steps=4", "rollout.adaptive.skip_after=null")
    rows, metrics, weights = read_groups(run).to_pylist(), read_metrics(run), simulation.weights
    for row, whole in zip(rows, read_groups(full).to_pylist(), strict=True):
        own, all_k = (
            [(one["text"], one["rollout_logprobs"]) for one in group["completions"]] for group in (row, whole)
        )
        assert own == all_k[: WAVE if row["end_state"] == EndState.UNANIMOUS else K]
    num_generated = sum(len(drawn) for _, drawn in simulation.requests)
    assert sum(metrics["rollout/num_saved_completions"].to_pylist()) == len(rows) * K - num_generated > 0
    for one_run in (run, full):
        stored = [one for group in read_groups(one_run)["completions"].to_pylist() for one in group]
        num_tokens = sum(read_metrics(one_run)["rollout/num_generated_tokens"].to_pylist())
        assert num_tokens == sum(len(one["token_ids"]) for one in stored)
        has_note = any("Adaptive sampling is on" in note for note in setting_notes(stored_config(one_run), NUM_PROMPTS))
        assert has_note == (one_run == run)
    assert f"x up to {K} completions per step. It generated {num_generated} " in _describe_training(RunView(run))

    assert len({weight for used in weights.values() for weight in used.values()}) > 3
    with Voting(stored_config(run).voting) as voting:
        for step, used in weights.items():
            stored = read_step(run, step)
            replayed = batch_of(stored, vote_on(stored, voting, {})).receipts
            assert {receipt.group_id: receipt.loss_weight for receipt in replayed} == used


@pytest.mark.slow
def test_train_only_repeats_the_batches_of_a_run_with_skipped_prompts(tmp_path, simulation):
    settings = ("voting.labels=remembered", "voting.batch.max_rounds=2")
    run = simulation.run(tmp_path / "adaptive", *settings)
    assert any(row.end_state is EndState.SKIPPED and row.step < NUM_STEPS - 2 for row in read_ledger(run))
    weights, simulation.weights = simulation.weights, {}
    settings += ("run.mode=train_only", f"data.groups={run}", "learner.importance.mode=off")
    again = simulation.run(tmp_path / "again", *settings)
    assert simulation.weights == weights
    before, after = ([(row.step, row.prompt_id, row.reward_hash) for row in read_ledger(one)] for one in (run, again))
    assert before == after
    with pytest.raises(ConfigError, match=r"used adaptive sampling, but voting\.batch\.keep_fraction=0\.5"):
        simulation.run(tmp_path / "refused", *settings, "voting.batch.max_rounds=1", "voting.batch.keep_fraction=0.5")


def test_sampler_failure_in_a_second_wave_changes_no_result(tmp_path, simulation):
    settings = ("run.num_steps=2", "rollout.num_samplers=2", "learner.num_ranks=2")
    calm = simulation.run(tmp_path / "calm", *settings)

    async def kill_sampler(request):
        if request.drawn[0] == WAVE:
            simulation.before_generating = None
            simulation.node.kill(
                lambda actor: isinstance(actor, SimulatedSampler) and actor._engine is simulation.engine
            )

    simulation.before_generating = kill_sampler
    faulty = simulation.run(tmp_path / "faulty", *settings)
    assert sum(read_metrics(faulty)["rollout/num_requeued"].to_pylist()) > 0
    assert results(faulty) == results(calm)


def test_failed_second_wave_leaves_no_log_file(tmp_path, simulation):
    refused = set()

    async def refuse_second_waves(request):
        if request.drawn[0] == WAVE:
            refused.add(request.key.group_id)
            raise RolloutError("refused")

    simulation.before_generating = refuse_second_waves
    run = simulation.run(tmp_path / "a", "run.num_steps=2")
    dropped = {row.group_id: row.tokens_hash for row in read_ledger(run) if row.end_state is EndState.QUARANTINED}
    assert refused and dropped == dict.fromkeys(refused, "")
    assert list(run.glob("groups/*.arrow")) == []


@pytest.mark.slow
@pytest.mark.parametrize("schedule", [(), ASYNC], ids=["synchronous", "asynchronous"])
def test_spread_groups_survive_a_sampler_failure(tmp_path, simulation, monkeypatch, schedule):
    settings = ("run.num_steps=3", "rollout.num_samplers=2", "cluster.colocate=false", *schedule)
    failures = [EngineDied("killed")]

    async def fail_once(request):
        if failures and request.key.group_id >= NUM_PROMPTS:
            raise failures.pop()

    monkeypatch.setattr("quorum.rollout.cost.MAX_PREFILL_SHARE", 1000)  # The simulated completions are very short.
    monkeypatch.setattr(Cluster, "reserve", lambda *_: None)
    simulation.before_generating = fail_once
    spread = simulation.run(tmp_path / "spread", *settings, "rollout.dispatch.split_groups=spread")
    assert not failures and {WAVE // 2, K // 2} <= {len(drawn) for _, drawn in simulation.requests}
    states = [row.end_state for row in read_ledger(spread)]
    assert len(states) == 3 * NUM_PROMPTS and EndState.QUARANTINED not in states
    assert list(spread.glob("groups/*.arrow")) == []
    if not schedule:  # Only synchronous runs are reproducible.
        assert results(spread) == results(simulation.run(tmp_path / "unsplit", *settings))


@pytest.mark.slow
def test_scaling_between_two_waves_changes_no_result(tmp_path, simulation, monkeypatch):
    """The pool loses a sampler just before one second wave, and gains a new one before the next."""
    settings = ("run.num_steps=3", "rollout.num_samplers=2", "cluster.colocate=false")
    calm, sizes, submit_rest = simulation.run(tmp_path / "calm", *settings), [1, 2], SamplerPool.submit_rest

    def resize_first(pool, first):
        if sizes:
            pool.resize(sizes.pop(0))
        submit_rest(pool, first)

    monkeypatch.setattr(SamplerPool, "submit_rest", resize_first)
    monkeypatch.setattr(Cluster, "reserve", lambda *_: None)  # The simulated node has no placement groups.
    scaled = simulation.run(tmp_path / "scaled", *settings)
    assert not sizes and simulation.node.events.count("engine start") == 3
    assert results(scaled) == results(calm) and list(scaled.glob("groups/*.arrow")) == []


@pytest.mark.slow
def test_rollback_between_two_waves_changes_no_result_and_leaves_no_log_file(tmp_path, simulation, monkeypatch):
    """The guard rolls back after step 2. In the second run, a group of step 3 then has only its first wave."""
    alarms, is_between_waves = [], threading.Event()

    def detect(row, step):
        is_due = step == 2 and "learn/num_updates" in row and bool(alarms) and alarms.pop()
        return Reading(float(is_due), "scripted alarm", 2, "vote/reward_mean")

    async def hold_second_waves(request):
        if request.key.branch == 0 and request.key.group_id >= 3 * NUM_PROMPTS and request.drawn[0] == WAVE:
            is_between_waves.set()
            while not any(getattr(actor.instance, "_num_abandonments", 0) for actor in simulation.node.actors):
                await asyncio.sleep(0.01)
            raise RolloutError("abandoned")
        if request.key == (0, Role.TRAIN, last_id):
            await asyncio.to_thread(is_between_waves.wait, 60)

    monkeypatch.setitem(DETECTORS, "scripted", Entry(lambda options: SimpleNamespace(update=detect), AlarmOptions))
    settings = (*ASYNC, "run.num_steps=4", "checkpoint.every_steps=1", "rollout.adaptive.skip_after=null")
    settings += ("guard.detectors=[scripted]", "guard.on_alarm=[rollback]", "checkpoint.keep_best=1")
    runs, last_id = [], 3 * NUM_PROMPTS - 1
    for name, hook in (("calm", None), ("held", hold_second_waves)):
        alarms.append(True)
        simulation.before_generating = hook
        held_out = f"evaluation.data=[{{path: {tmp_path / name}/eval.jsonl}}]"
        runs.append(simulation.run(tmp_path / name, *settings, held_out))
        assert read_info(runs[-1]).branch == 1 and list(runs[-1].glob("groups/*.arrow")) == []
    assert is_between_waves.is_set() and results(runs[0]) == results(runs[1])


def test_run_whose_prompts_are_all_unanimous_ends(tmp_path, simulation):
    """A step that skips every prompt is no error. A filter that drops every prompt is one, as with full sampling."""
    simulation.contested_weights = (1, 0)
    settings = ("rollout.adaptive={skip_after: 2, full_share: 0.0001}", "run.num_steps=5", "run.max_empty_steps=2")
    metrics = read_metrics(simulation.run(tmp_path / "kept", *settings)).to_pylist()
    assert [(row["rollout/num_skipped_groups"], row["rollout/num_generated_tokens"]) for row in metrics[-2:]] == [
        (NUM_PROMPTS, 0)
    ] * 2
    with pytest.raises(StageError, match=r"2 steps in a row had no trainable group.*last step: .*dropped:skipped"):
        simulation.run(tmp_path / "dropped", *settings, "voting.batch={no_signal: drop, max_rounds: 3}")


def test_distill_first_tells_that_the_run_lacks_completions(tmp_path, simulation):
    pytest.importorskip("trl")

    def stop(message: str) -> None:
        raise LookupError(message)

    run = simulation.run(tmp_path / "adaptive", "run.num_steps=1")
    with pytest.raises(LookupError, match="the run used adaptive sampling"):
        distill(run, tmp_path / "out", DistillOptions(method="sft"), say=stop)


@pytest.mark.slow
def test_balanced_vote_with_refills_resumes_and_replays_exactly(tmp_path, simulation):
    settings = ("rollout.adaptive=null", "voting.rule=balanced", "rollout.prompts_per_step=8", "data.shuffle=true")
    settings += ("voting.batch={unlabeled: drop, no_signal: drop, max_rounds: 3}", "run.num_steps=4")
    calm = simulation.run(tmp_path / "calm", *settings)
    columns = ["round", "pseudo_label", "weight"]
    assert set(read_groups(calm)["round"].to_pylist()) == {0, 1, 2}
    with Voting(stored_config(calm).voting) as voting:
        for step in range(4):
            stored = read_step(calm, step)
            votes = vote_on(stored, voting, {})
            assert [one.margin for one in votes] == stored.rows["margin"].to_pylist()
            assert [one.scored and one.scored.weight for one in votes] == stored.rows["weight"].to_pylist()

    async def stop_once(request):
        if request.key.group_id >= 24:
            simulation.before_generating = None
            os.kill(os.getpid(), signal.SIGTERM)
            await asyncio.sleep(100)

    simulation.before_generating = stop_once
    with pytest.raises(Interrupted):
        simulation.run(tmp_path / "stopped", *settings)
    simulation.train(resume=tmp_path / "stopped/run")
    assert read_groups(tmp_path / "stopped/run").select(columns) == read_groups(calm).select(columns)
