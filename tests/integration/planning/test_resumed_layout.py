"""Tests of resuming a run on other GPUs."""

from contextlib import suppress
from dataclasses import replace

import pytest

from quorum.configs.choices import Choice, choices_of
from quorum.configs.identity import identity_differences
from quorum.errors import DataError
from quorum.orchestration.driver.callbacks import Callbacks
from quorum.orchestration.driver.training import run_training
from quorum.orchestration.planning.layout import WIDTH, Layout, num_gpus
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.setting_rows import SCALED, SettingRow
from quorum.orchestration.records.settings_log import read_log, record_rows, row_of_choice
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.resolve import resolve
from tests.support.defaults import DEFAULTS
from tests.support.kinds import others
from tests.support.machines import gpus_of, inputs_for, use_machine
from tests.support.settings_logs import make_earlier

MICRO_BATCH = "learner.max_tokens_per_micro_batch"
H100, L4 = ("NVIDIA H100 80GB HBM3", 81559), ("NVIDIA L4", 23034)


class Runs:
    """Starts and resumes one 7B run on simulated GPUs, as far as the start of its workers."""

    def __init__(self, inputs, path, monkeypatch):
        self.words, self.path, self._monkeypatch = [*inputs, f"run.dir={path}"], path, monkeypatch

    def use(self, count, gpu=H100):
        use_machine(self._monkeypatch, gpus_of(*gpu, count), host_bytes=2e12)

    def train(self, source, words, resume=None):
        def no_workers(*_):
            raise NotImplementedError

        options = {"live": False, "times": None, "open_stack": no_workers, "callbacks": Callbacks()}
        with suppress(NotImplementedError), run_training(source, words, resume=resume, **options):
            pass
        return stored_config(self.path)

    def start(self, *words, count=8, preset=DEFAULTS):
        self.use(count)
        return self.train(preset, [*self.words, *words])

    def resolved(self, count, *words, gpu=H100, source=None):
        self.use(count, gpu)
        run = resolve(source, words, resume=self.path)
        run.require_complete()
        return run

    def fall_back(self, *choices):
        record_rows(self.path, list(map(row_of_choice, choices)))

    def make_older(self):
        make_earlier(self.path)


@pytest.fixture
def runs(tmp_path, tmp_path_factory, monkeypatch):
    inputs = inputs_for(tmp_path_factory.getbasetemp() / "grid", "Qwen/Qwen2.5-Math-7B")
    return Runs(inputs, tmp_path / "run", monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("is_older", [False, True])
def test_resume_uses_all_given_gpus_and_keeps_the_training(runs, is_older):
    first = runs.start()
    assert first.rollout.tensor_parallel_size == 4
    if is_older:
        runs.make_older()
    assert not runs.resolved(8).choices
    for count, words, source in ((6, ["cluster.num_gpus=6"], None), (4, [], DEFAULTS), (2, [], None)):
        config = runs.resolved(count, *words, source=source).config
        assert num_gpus(config) == count and not identity_differences(first, config)
        assert not any("may not fit" in note for note in check_run(source, words, runs.path).checked.notes)
    assert config.learner.offload != "none", "a new run on two GPUs would use LoRA instead"
    smaller = runs.resolved(8, gpu=L4).config
    assert smaller.learner != first.learner and not identity_differences(first, smaller)


@pytest.mark.slow
def test_layout_returns_with_the_gpus_and_keeps_what_the_user_has_set_since(runs):
    first = runs.start()
    runs.use(2)
    assert runs.train(None, [], runs.path).learner.offload != "none"
    assert not runs.resolved(2).choices
    back = runs.resolved(8).config
    assert (Layout.of(back), back.learner.offload) == (Layout.of(first), "none")
    runs.use(2)
    runs.train(None, [f"{WIDTH}=1"], runs.path)  # The run already has this value.
    assert Layout.of(runs.resolved(8).config) == (True, 8, 8, 1)


@pytest.mark.slow
def test_users_settings_stay_even_if_they_equal_the_defaults(runs):
    runs.start(f"{WIDTH}=1", "learner.zero_stage=2", count=4)
    config = runs.resolved(8).config
    assert (Layout.of(config), config.learner.zero_stage) == ((True, 8, 8, 1), 2)


@pytest.mark.slow
def test_users_numbers_of_workers_ignore_further_gpus(runs):
    runs.start("rollout.num_samplers=2", "learner.num_ranks=4", count=6)
    assert not runs.resolved(8).choices
    note = check_run(None, ["cluster.num_gpus=8"], runs.path).checked.plan.unused_gpus_note()
    assert "learner.num_ranks" in note and "--gpus" not in note


@pytest.mark.parametrize("is_older", [False, *others(True)])
def test_fallbacks_survive_other_gpus(runs, is_older):
    runs.start()
    split = choices_of({WIDTH: 1, "rollout.num_samplers": 8}, "the run failed with tensor parallelism (x)", "fallback")
    recompute = Choice("learner.gradient_checkpointing", "full", "recomputing every layer saves memory", "fallback")
    runs.fall_back(*split, recompute)
    halved = Choice("learner.max_tokens_per_micro_batch", 1500, "the learner ran out of memory", "fallback")
    record_rows(runs.path, [replace(row_of_choice(halved), kind="on_top")])
    if is_older:
        runs.make_older()
    config = runs.resolved(16, "cluster.num_gpus=16").config
    assert Layout.of(config) == (True, 16, 16, 1)
    assert (config.learner.gradient_checkpointing, config.learner.max_tokens_per_micro_batch) == ("full", 1500)


def test_scaled_number_of_samplers_stays_until_the_gpus_lack(runs):
    first = runs.start("cluster.colocate=false", f"{WIDTH}=1", count=4)
    more = first.rollout.num_samplers + 2
    record_rows(
        runs.path, [SettingRow(setting="rollout.num_samplers", value=more, author="user", reason=SCALED.reason)]
    )
    assert runs.resolved(8).config.rollout.num_samplers == more
    assert num_gpus(runs.resolved(4).config) == 4


def test_older_run_takes_further_gpus_only_on_request(runs):
    runs.start(count=4, preset="srt")
    assert num_gpus(runs.resolved(8).config) == 8
    runs.make_older()
    for _ in range(2):  # The first resume records the larger machine.
        assert num_gpus(runs.resolved(8, "cluster.num_gpus=8").config) == 8
        assert num_gpus(runs.train(None, [], runs.path)) == 4


def test_provisional_limit_is_recognized_with_and_without_its_field(runs):
    runs.start()
    for _ in range(2):
        provisional = [one.setting for one in read_log(runs.path).choices if one.kind == "provisional"]
        assert provisional == ["rollout.max_completion_tokens"]
        runs.make_older()


@pytest.mark.parametrize("name", ["settings.jsonl", "choices.jsonl"])
def test_damaged_record_is_not_to_be_deleted(runs, name):
    runs.start()
    runs.make_older()
    (runs.path / name).write_text('{"setting": "learner.offload"}\n')
    with pytest.raises(DataError, match="Restore the file"):
        runs.resolved(8)
