"""Tests the buffer, the prompt scheduler and training on another run's stored groups."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from transformers import AutoTokenizer

from quorum.configs.load import dump_config, load_config
from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError, DataError, RolloutError, StageError, VotingError
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.driver.groups.adaptive import AdaptiveSampling
from quorum.orchestration.driver.groups.buffer import Buffer
from quorum.orchestration.driver.groups.group_state import Group, Groups
from quorum.orchestration.driver.groups.prompt_scheduler import PromptScheduler
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord, closed_files
from quorum.orchestration.records.log_client import RecoveredGroups
from quorum.orchestration.setup.data_summary import data_lines
from quorum.orchestration.setup.sampling import train_key
from quorum.orchestration.setup.stored_groups import GroupSource, StoredGroupReader, find_groups
from quorum.types import EndState, GroupKey, GroupRequest, Role, RolloutMetadata, prompt_id_of
from tests.support.builders import make_completion, make_group, make_prompt
from tests.support.group_records import generate
from tests.support.integration.learner_processes import make_model
from tests.support.resolving import preflight


def admit(buffer: Buffer, count: int, step: int = 0) -> list[Group]:
    return [buffer.admit(0, step) for _ in range(count)]


def finish(buffer: Buffer, *group_ids: int) -> None:
    for group_id in group_ids:
        generate(buffer.groups, train_key(0, group_id))


def ids(slots: list[Group]) -> list[int]:
    return [slot.key.group_id for slot in slots]


def test_buffer_does_not_prefetch_past_final_step() -> None:
    buffer = Buffer(prompts_per_step=4, max_off_policy_steps=2)
    assert buffer.num_free(steps_left=9) == 12
    assert buffer.num_free(steps_left=2) == 8
    admit(buffer, 8)
    assert buffer.num_free(steps_left=2) == 0


def test_slow_groups_are_deferred_until_the_staleness_bound() -> None:
    buffer = Buffer(prompts_per_step=2, max_off_policy_steps=1, num_carried=1)
    assert buffer.num_free(steps_left=9) == 3
    admit(buffer, 3, step=0)
    finish(buffer, 2)
    assert buffer.pending_groups(2, 0) == [train_key(0, 0), train_key(0, 1)]
    finish(buffer, 1)
    assert buffer.pending_groups(2, 0) == []
    first = buffer.take(2, 0)
    assert ids(first) == [1, 2]
    buffer.release([slot.key for slot in first])
    assert buffer.first_unended == 0 and buffer.ended_beyond == (1, 2)
    admit(buffer, 2, step=1)
    finish(buffer, 3, 4)
    assert buffer.pending_groups(2, 1) == [train_key(0, 0)]  # It would be two versions old in the next step.
    finish(buffer, 0)
    assert ids(buffer.take(2, 1)) == [0, 3]


def test_resume_skips_groups_that_finished_out_of_order() -> None:
    buffer = Buffer(3, 1, 2, next_group_id=4, ended_ahead=frozenset({5, 7}))
    assert ids(admit(buffer, 4)) == [4, 6, 8, 9]
    assert buffer.ended_beyond == (5, 7)
    done = Buffer(3, 1, 2, next_group_id=5, ended_ahead=frozenset({5, 7}))
    assert done.first_unended == 6 and done.ended_beyond == (7,), "an extended run starts at an unused group"


@given(
    seed=st.integers(0, 2**32),
    prompts=st.integers(1, 5),
    bound=st.integers(0, 3),
    carried=st.integers(0, 20),
    drop_share=st.sampled_from([0.0, 0.3]),
)
def test_staleness_bound_holds_and_every_group_ends_once(
    seed: int, prompts: int, bound: int, carried: int, drop_share: float
) -> None:
    carried = min(carried, max(0, bound * prompts - 1))
    rng, steps = random.Random(seed), 8
    buffer = Buffer(prompts, bound, carried)
    ended: list[int] = []
    for step in range(steps):
        kept: list[Group] = []
        while len(kept) < prompts:
            admit(buffer, max(0, buffer.num_free(steps - step)), step)
            while buffer.pending_groups(prompts - len(kept), step):
                waiting = [slot for slot in buffer.in_flight if slot.place is None]
                finish(buffer, rng.choice(waiting).key.group_id)
            slots = buffer.take(prompts - len(kept), step)
            assert ids(slots) == sorted(ids(slots)) and len(slots) == prompts - len(kept)
            assert all(step - slot.admitted_at <= bound for slot in slots)
            dropped = [slot for slot in slots if rng.random() < drop_share]
            kept += [slot for slot in slots if slot not in dropped]
            buffer.release([slot.key for slot in dropped])
            ended += ids(dropped)
        assert carried or all(slot.key.group_id > max(ids(kept)) for slot in buffer.in_flight)
        buffer.release([slot.key for slot in kept])
        ended += ids(kept)
        assert set(ended) >= set(range(buffer.first_unended))
        assert set(buffer.ended_beyond) == {i for i in ended if i > buffer.first_unended}
    assert len(ended) == len(set(ended))


class Rollout:
    """A fake rollout manager that finishes or drops each group as soon as a step waits for it."""

    def __init__(self) -> None:
        self.submitted: list[tuple[GroupRequest, int]] = []
        self.given_up: set[GroupKey] = set()
        self.groups = Groups()
        self.versions: dict[int, int] = {}
        self.host_seconds = 0.0

    def request(self, key: GroupKey, prompt: Any, sampling: Any, version: int) -> GroupRequest:
        return GroupRequest(key=key, prompt=prompt, sampling=sampling, seed=0, required_version=version)

    def submit(self, requests: Sequence[GroupRequest], step: int, recovered: Any = None, oldest: Any = None) -> None:
        self.submitted += [(request, step) for request in requests]
        for request in requests:
            self.groups.add(request.key)

    def wait(self, list_pending: Callable[[], Sequence[GroupKey]]) -> None:
        while keys := list_pending():
            self.finish(keys[-1])

    def finish(self, key: GroupKey) -> None:
        if key in self.given_up:
            self.groups[key].submit(None, 0)
            self.groups.finish(key, EndState.QUARANTINED)
        else:
            generate(self.groups, key, receipt=self._receipt(key))

    def prepare_votes(self, groups: Any) -> None:
        """Do nothing, because these tests have no voting workers."""

    def _receipt(self, key: GroupKey) -> RolloutMetadata:
        made = make_completion(0, [3, 1], version=self.versions.get(key.group_id, 0))
        group = make_group([made], group_id=key.group_id)
        return RolloutMetadata.of(group, sampler_id="s", num_prefilled_tokens=1, seconds=0.0)

    def poll(self, seconds: float) -> None:
        raise RolloutError("too few samplers are left")


def make_scheduler(bound: int, steps: int = 9, version: int = 0) -> tuple[PromptScheduler, Rollout]:
    words = (f"run.num_steps={steps}", "rollout.prompts_per_step=2", f"rollout.max_off_policy_steps={bound}")
    config = load_run_config("demo", [*words, "learner.importance.mode=truncate"])
    rollout: Any = Rollout()
    rollout.adaptive = AdaptiveSampling(config)
    order: Any = SimpleNamespace(prompt_at=lambda group_id: make_prompt(group_id))
    sync: Any = SimpleNamespace(version=version, syncs=[None])
    scheduler = PromptScheduler(config, rollout, order, sync, 0, Buffer(2, bound, groups=rollout.groups), {})
    return scheduler, rollout


def group_ids(rollout: Rollout) -> list[int]:
    return [request.key.group_id for request, _ in rollout.submitted]


@pytest.mark.parametrize("bound", [0, 2])
def test_scheduler_prefetches_up_to_the_staleness_bound(bound: int) -> None:
    scheduler, rollout = make_scheduler(bound)
    slots = scheduler.next_groups(2, 0)
    ahead = list(range(2 * (bound + 1)))
    assert group_ids(rollout) == ahead and [slot.key.group_id for slot in slots] == [0, 1]
    assert {request.allows_newer for request, _ in rollout.submitted} == {bound > 0}
    assert {step for _, step in rollout.submitted} == {bound}, "groups are logged under their last possible step"
    scheduler.admit(0)
    assert group_ids(rollout) == ahead
    scheduler.buffer.release([slot.key for slot in slots])
    scheduler.admit(1)
    assert group_ids(rollout) == [*ahead, len(ahead), len(ahead) + 1]


def test_group_is_pending_until_its_teacher_group_finishes() -> None:
    scheduler, rollout = make_scheduler(bound=0)
    sampling: Any = SimpleNamespace(num_completions=2)
    scheduler.teacher = SimpleNamespace(prompt_for=lambda prompt: prompt, sampling=sampling)  # type: ignore[assignment]
    scheduler.admit(0)
    own = GroupKey(0, Role.TRAIN, 0)
    rollout.finish(own)
    assert own in scheduler.buffer.pending_groups(2, 0)
    rollout.finish(own._replace(role=Role.TEACHER))
    assert own not in scheduler.buffer.pending_groups(2, 0)


def test_staleness_is_measured_in_versions_and_enforced() -> None:
    scheduler, rollout = make_scheduler(bound=1, version=5)
    rollout.versions = {0: 4, 1: 5}
    assert [slot.age for slot in scheduler.next_groups(2, 5)] == [1, 0]
    scheduler, rollout = make_scheduler(bound=1, version=5)
    rollout.versions = {0: 3}
    with pytest.raises(StageError, match="rollout.max_off_policy_steps"):
        scheduler.next_groups(2, 5)


def test_sampler_shortage_does_not_interrupt_an_update() -> None:
    scheduler, _ = make_scheduler(bound=1)
    scheduler.poll_during_update(0.0)


def test_voting_error_during_an_update_is_raised_afterwards(monkeypatch: pytest.MonkeyPatch) -> None:
    scheduler, _ = make_scheduler(bound=1)

    def pump(seconds: float) -> None:
        raise VotingError("no voter came up")

    monkeypatch.setattr(scheduler.rollout, "poll", pump)
    scheduler.poll_during_update(0.0)
    with pytest.raises(VotingError, match="no voter came up"):
        scheduler.next_groups(1, 0)


P = 2


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_model(tmp_path_factory.mktemp("model"))


@pytest.fixture
def run(tmp_path: Path, model: Path) -> Path:
    """Write a run with two steps of two groups each. The IDs 5, 6, 7 and 9 imitate part of a longer run."""
    log = GroupLogWriter(str(tmp_path), incarnation=0)
    for step, ids in enumerate([(5, 6), (7, 9)]):
        groups = [
            make_group([[10, number, 1], [11, 1]], group_id=number, prompt=make_prompt(number, (number,)))
            for number in ids
        ]
        log.close_step(step, 0, Role.TRAIN, [StepRecord(g.key, end_state=EndState.VOTE_ONLY) for g in groups], *groups)
    (tmp_path / "config.yaml").write_text(dump_config(config(model, tmp_path)))
    return tmp_path


def config(model: Path, groups: Path, *overrides: str) -> RunConfig:
    words = [f"model.path={model}", f"data.groups={groups}", "run.mode=train_only", "run.num_steps=2"]
    words.append("learner.importance.mode=truncate")
    return load_config("demo", [*words, f"rollout.prompts_per_step={P}", *overrides])


def find(model: Path, run: Path, *overrides: str) -> GroupSource:
    return find_groups(config(model, run, *overrides), AutoTokenizer.from_pretrained(model))


def actor(made: StoredGroupReader) -> Any:
    """Wrap the reader in a fake Ray actor handle that exposes its `fetch` method."""
    return SimpleNamespace(fetch=SimpleNamespace(options=lambda num_returns: SimpleNamespace(remote=made.fetch)))


def test_stored_groups_are_renumbered_and_keep_their_prompts(model: Path, run: Path) -> None:
    source = find(model, run)
    assert len(source.places) == 4
    assert [prompt.text for prompt in source.prompts.prompts] == ["5", "6", "7", "9"]
    assert source.prompts.order(0, shuffle=False).prompt_at(3).prompt_id == prompt_id_of("unit", "9")
    key = GroupKey(0, Role.TRAIN, 3)
    receipt, group, tally = RecoveredGroups(actor(StoredGroupReader(source.places)), [key])[key] or ()
    assert group.key == key and group.prompt_text == "9" and tally is None
    assert receipt.group_id == 3 and receipt.content_hash == group.content_hash() and receipt.num_tokens == 5
    assert group.completions[0].token_ids.tolist() == [10, 9, 1]


def test_training_on_stored_groups_starts_without_the_data_files(model: Path, run: Path) -> None:
    gone = f"[{{path: {run / 'deleted.jsonl'}, columns: {{answer: solution}}}}]"
    settings = config(model, run, f"data.train={gone}", f"evaluation.data={gone}", f"run.dir={run / 'new'}")
    checked = preflight(settings, new_run=True)
    assert len(checked.source.places) == 4 and list(data_lines(settings, checked)) == []


def test_source_hash_ignores_added_steps_but_detects_other_data(model: Path, run: Path) -> None:
    whole = find(model, run)
    last = closed_files(run)[1].path
    last.rename(last.with_suffix(".away"))
    part = find(model, run, "run.num_steps=1")
    assert len(part.places) == 2 and part.content_hash == whole.content_hash
    first = closed_files(run)[0].path
    last.with_suffix(".away").rename(first)
    assert find(model, run, "run.num_steps=1").content_hash != whole.content_hash


@pytest.mark.parametrize(
    ("overrides", "error", "words"),
    [
        (["run.num_steps=3"], ConfigError, r"4 groups, enough for 2 steps at rollout.prompts_per_step=2, but .*=3"),
        (["rollout.temperature=0.5"], ConfigError, "generated with rollout.temperature=1, but this run uses 0.5"),
        (["data.groups=nowhere"], DataError, "data.groups=nowhere is not a run"),
    ],
)
def test_incompatible_stored_groups_are_rejected(
    model: Path, run: Path, overrides: list[str], error: type[Exception], words: str
) -> None:
    with pytest.raises(error, match=words):
        find(model, run, *overrides)


def test_stored_groups_from_another_tokenizer_are_rejected(model: Path, run: Path) -> None:
    other = config(model, run)
    with pytest.raises(DataError, match="tokenizer"):
        find_groups(other, AutoTokenizer.from_pretrained("data/demo/base"))


@pytest.mark.parametrize(
    ("mode", "words", "said"),
    [
        ("train_only", [], "set data.groups to the run that holds them"),
        ("train", ["data.groups=RUN"], "is used only with run.mode=train_only"),
        ("train_only", ["data.groups=RUN", "voting.labels=teacher"], "train_only has no samplers"),
        ("train_only", ["data.groups=RUN", "voting.labels=cross_view"], "train_only has no samplers"),
        ("rollout_only", ["voting.labels=ema_teacher"], "has no learner to maintain"),
        (
            "rollout_only",
            ["voting.rule={name: majority, options: {weight: self_certainty}}"],
            "needs scores from the learner",
        ),
    ],
)
def test_settings_unsupported_by_the_run_mode_are_rejected(
    model: Path, run: Path, mode: str, words: list[str], said: str
) -> None:
    given = [f"run.mode={mode}", f"model.path={model}", f"run.dir={run / 'new'}", "run.num_steps=2"]
    given.append("learner.importance.mode=truncate")
    given += [f"rollout.prompts_per_step={P}", *(word.replace("RUN", str(run)) for word in words)]
    with pytest.raises(ConfigError, match=said):
        preflight(load_config("demo", given), new_run=True)


def test_dropped_group_is_returned_without_metadata() -> None:
    scheduler, rollout = make_scheduler(bound=0)
    rollout.given_up = {GroupKey(0, Role.TRAIN, 1)}
    first, second = scheduler.next_groups(2, 0)
    assert (first.receipt is not None, first.end_state) == (True, None)
    assert (second.receipt, second.end_state) == (None, EndState.QUARANTINED)
