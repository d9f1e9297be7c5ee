"""Tests that the user's latest change wins, and that Quorum's own values follow it."""

from __future__ import annotations

import os
import random
from contextlib import suppress
from operator import attrgetter
from pathlib import Path

import pytest

from quorum.configs.choices import Choice
from quorum.configs.dictionaries import as_override
from quorum.configs.identity import STEERABLE, is_under
from quorum.configs.load import load_config
from quorum.configs.run_sections import OPEN_END
from quorum.configs.setting_names import differing_settings
from quorum.configs.yaml_text import read_yaml
from quorum.errors import ConfigError, DataError
from quorum.inputs.options import with_options
from quorum.orchestration.driver.settings import RunSettings
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.settings_log import read_log
from quorum.orchestration.records.stretches import read_stretches
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.plan_text import summary_lines
from quorum.utils.trees import value_at
from tests.support.checkpoints import checkpoints, save, state
from tests.support.settings_logs import make_earlier, make_release_0_10
from tests.support.started_runs import MODEL, begin, delete, edit, write_prompts

pytestmark = pytest.mark.slow

RUN, FILE, PLAIN = Path("run"), Path("my.yaml"), Path("plain.yaml")
STORED = RUN / "config.yaml"
FP8 = "rollout.engine.options={kv_cache_dtype: fp8}"
EPOCHS = ("run.num_steps=7", "run.num_epochs=1", "rollout.prompts_per_step=4")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("quorum.orchestration.setup.preflight._check_engine", lambda *_: None)  # It imports vLLM.
    write_prompts(Path("p.jsonl"), range(300))
    FILE.write_text(f"run: {{dir: run}}\nmodel: {{path: {MODEL}}}\ndata: {{train: [{{path: p.jsonl}}]}}\n")


def resume(*words, source=None):
    return begin(source, *words, resume=RUN).config


def test_latest_change_wins_whether_it_was_typed_or_edited():
    edit(FILE, "learner.learning_rate=1e-5")
    begin(FILE, "learner.learning_rate=1e-4")
    assert resume(source=FILE).learner.learning_rate == 1e-4
    edit(FILE, "learner.learning_rate=1e-6")
    assert resume(source=FILE).learner.learning_rate == 1e-6
    edit(STORED, "learner.learning_rate=2e-6")
    assert resume(source=FILE).learner.learning_rate == 2e-6
    resume("learner.learning_rate=3e-6")
    assert resume(source=FILE).learner.learning_rate == 3e-6


def test_returning_to_an_earlier_file_restores_its_values():
    other = Path("other.yaml")
    edit(FILE, "learner.learning_rate=1e-5")
    other.write_text(FILE.read_text())
    edit(other, "learner.learning_rate=1e-6")
    begin(FILE)
    assert resume(source=other).learner.learning_rate == 1e-6
    assert resume(source=FILE).learner.learning_rate == 1e-5
    resume("learner.learning_rate=3e-6")
    assert resume(source=FILE).learner.learning_rate == 3e-6


@pytest.mark.parametrize("change", ["run.seed=5", "learner.algorithm=grpo"])
@pytest.mark.parametrize("file", [FILE, STORED])
def test_edit_that_cannot_carry_on_is_refused(file, change):
    begin(FILE)
    edit(file, change)
    for source in {file, FILE}:
        with pytest.raises(ConfigError, match=f"different values for {change.partition('=')[0]}"):
            resume(source=source)


@pytest.mark.parametrize("file", [FILE, STORED])
def test_deleted_line_returns_its_setting_to_quorum(file):
    plain = check_run(FILE, []).config
    lines = {"learner.learning_rate": 0.005, "report.tracked_prompts": 8, "rollout.temperature": 1.8}
    edit(FILE, *map(as_override, lines.items()), "report.sinks=[{name: tensorboard, options: {log_dir: board}}]")
    begin(FILE)
    for name in (*lines, "report.sinks"):
        delete(file, name)
    run = begin(FILE, resume=RUN)
    assert run.config == plain
    assert "report.tracked_prompts from 8 to 0" in str(run.resume_notes)
    assert resume(source=FILE) == run.config


def test_deleted_line_returns_to_the_preset_and_leaves_overrides_beside_it():
    FILE.write_text(
        "extends: demo\nrun: {dir: run}\nlearner: {learning_rate: 0.5}\nrollout: {engine: {options: {seed: 1}}}\n"
        "evaluation: {data: [{path: p.jsonl, size: 20}]}"
    )
    begin(FILE, "learner.max_restarts=9", "rollout.engine.options.max_num_seqs=7")
    FILE.write_text("extends: demo\nevaluation: {data: [{path: p.jsonl}]}")
    config, preset = resume(source=FILE), load_config("demo")
    assert (config.learner.learning_rate, config.learner.max_restarts) == (preset.learner.learning_rate, 9)
    assert config.rollout.engine.options == preset.rollout.engine.options | {"max_num_seqs": 7}
    assert config.evaluation.data[0].size is None


def test_line_that_a_copy_of_the_file_lacks_is_deleted_but_a_preset_deletes_nothing():
    copy = Path("copy.yaml")
    copy.write_text(FILE.read_text())
    edit(FILE, "report.tracked_prompts=8")
    begin(FILE, f"model.path={MODEL}", "data.train.0.path=p.jsonl")
    assert resume(source="demo").report.tracked_prompts == 8
    assert resume(source=copy).report.tracked_prompts == 0


def test_override_stays_if_the_line_that_it_replaced_is_deleted(caplog):
    edit(FILE, "learner.learning_rate=1e-5", "report.tracked_prompts=8")
    begin(FILE, "learner.learning_rate=3e-7", "report.tracked_prompts=8")
    delete(FILE, "learner.learning_rate")
    delete(FILE, "report.tracked_prompts")
    config = resume(source=FILE)
    assert (config.learner.learning_rate, config.report.tracked_prompts) == (3e-7, 0)
    assert "Deleting learner.learning_rate from your file changes nothing" in caplog.text


def test_run_of_0_10_stops_tracking_for_a_line_that_it_forgot_and_keeps_its_override():
    edit(FILE, "learner.learning_rate=1e-5", "report.tracked_prompts=8")
    begin(FILE, "learner.learning_rate=3e-7")
    delete(FILE, "report")
    files = {"my.yaml": read_yaml(FILE.read_text()), "short.yaml": {"run": {"dir": "run"}}}
    make_release_0_10(RUN, "learner.learning_rate=3e-7", files=files)
    assert stored_config(RUN).report.tracked_prompts == 8
    config = resume(source=FILE)
    assert (config.learner.learning_rate, config.report.tracked_prompts) == (3e-7, 0)


def test_fork_of_0_10_keeps_the_records_without_a_date_and_a_whole_epoch():
    edit(FILE, "evaluation.data=[]", *EPOCHS[1:])
    begin(FILE)
    for step in (2, 4):
        save(checkpoints(RUN, keep=9), step)
    edit(FILE, "rollout.prompts_per_step=32")
    resume(source=FILE)
    make_release_0_10(RUN)
    checkpoint = "run/checkpoints/step-000002"
    assert check_run(FILE, ["run.dir=new"], checkpoint).config.rollout.prompts_per_step == 32
    fork = check_run(None, ["run.dir=new"], checkpoint)
    assert fork.config.run.num_steps == 2 + (300 - state(2).next_group_id) // 4
    assert read_log(RUN).before(1).gpus == read_log(RUN).gpus is not None


def test_deleted_line_of_a_fixed_setting_is_refused():
    edit(FILE, "run.seed=5")
    begin(FILE)
    delete(FILE, "run.seed")
    with pytest.raises(ConfigError, match=r"different values for run\.seed"):
        resume(source=FILE)


def test_deleted_limit_returns_to_the_pilots_and_deleted_evaluation_to_the_holdout():
    run = begin(FILE)
    run_dir = RunDir.resume(RUN, run.config)
    measured = Choice("rollout.max_completion_tokens", 32, "the pilot")
    RunSettings(run.config, run_dir, run.checked).choose(measured)
    run_dir.close()
    first, text = stored_config(RUN), FILE.read_text()
    write_prompts(Path("q.jsonl"), range(1000, 1040))
    edit(FILE, "rollout.max_completion_tokens=64", "evaluation.data=[{path: q.jsonl}]")
    assert resume(source=FILE).rollout.max_completion_tokens == 64
    FILE.write_text(text)
    config = resume(source=FILE)
    assert (config.rollout.max_completion_tokens, config.evaluation.data) == (32, first.evaluation.data)


def test_readers_ignore_the_view_and_a_resume_writes_a_lost_one_again():
    config = begin(FILE).config
    edit(STORED, "rollout.prompts_per_step=64")
    assert RunReader(RUN).config == config
    STORED.write_text("rollout: [")
    assert RunReader(RUN).config == config
    with pytest.raises(ConfigError, match=r"config\.yaml"):
        resume()
    STORED.write_text("")
    assert resume() == config
    STORED.unlink()
    assert resume() == config and STORED.is_file()
    save(checkpoints(RUN), 2)
    (RUN / "settings.jsonl").unlink()
    with pytest.raises(DataError, match=r"has lost settings\.jsonl"):
        resume()


def test_log_only_grows_and_names_each_author():
    edit(FILE, "extends=demo", "learner.learning_rate=1e-5")
    begin(FILE, "run.seed=3", "rollout.prompts_per_step=4")
    first = (RUN / "settings.jsonl").read_text()
    save(checkpoints(RUN), 2)
    resume("learner.learning_rate=1e-6")
    assert (RUN / "settings.jsonl").read_text().startswith(first)
    log = read_log(RUN)
    rates = [(row.value, row.step, row.reason) for row in log.rows if row.setting == "learner.learning_rate"]
    assert rates == [(1e-5, 0, "my.yaml"), (1e-6, 2, "an override")]
    assert {row.author for row in log.rows} == {"user", "preset", "default", "chooser"}


def test_fork_chooses_again_what_follows_from_an_undone_change_and_keeps_later_operational_ones():
    begin(FILE, "evaluation.data=[]", "report.tracked_prompts=8", *EPOCHS)
    for step in (2, 4):
        save(checkpoints(RUN, keep=9), step)
    delete(STORED, "report.tracked_prompts")
    assert resume("rollout.prompts_per_step=32", FP8).run.num_steps < 75
    fork = begin(None, "run.dir=new", resume="run/checkpoints/step-000002").config
    used = state(2).next_group_id
    assert (fork.rollout.prompts_per_step, fork.run.num_steps) == (4, 2 + (300 - used) // 4)
    assert (fork.report.tracked_prompts, fork.learner.importance.mode) == (0, "truncate")


@pytest.mark.parametrize(("is_edited", "is_older"), [(False, False), (True, False), (False, True)])
def test_quantized_cache_gets_the_correction_of_a_new_run(is_edited, is_older):
    begin(FILE)
    if is_older:
        make_earlier(RUN)
    if is_edited:
        edit(STORED, FP8)
    words = [] if is_edited else [FP8]
    assert check_run(STORED, ["run.dir=new", *words]).config.learner.importance.mode == "truncate"
    assert resume(*words).learner.importance.mode == "truncate"
    assert resume("rollout.engine.options={}").learner.importance.mode == "off"


def test_users_own_default_is_not_chosen_again():
    begin(FILE, "learner.importance.mode=off", "voting.extractor=text", "voting.equivalence=exact")
    config = resume(FP8, "voting.extractor=auto")
    assert (config.learner.importance.mode, config.voting.equivalence.name) == ("off", "exact")


def test_equivalence_follows_the_extractor():
    assert begin(FILE, "voting.extractor=text").config.voting.equivalence.name == "exact"
    assert resume("voting.extractor=auto").voting.equivalence.name == "value"


def test_new_run_from_the_stored_file_holds_out_its_own_data_and_measures_its_own_limit():
    run = begin(FILE)
    run_dir = RunDir.resume(RUN, run.config)
    upper = run.config.rollout.max_completion_tokens
    limits = {"rollout.max_completion_tokens": 32, "evaluation.max_completion_tokens": upper}
    RunSettings(run.config, run_dir, run.checked).choose(*(Choice(*one, "the pilot") for one in limits.items()))
    run_dir.close()
    for words in ([], ["run.seed=1"]):
        same = check_run(STORED, ["run.dir=new", *words]).config
        assert differing_settings(stored_config(RUN), same) - {"run.seed"} == {"run.dir"}
    write_prompts(Path("q.jsonl"), range(1000, 1200))
    other = check_run(STORED, with_options(str(STORED), ["run.dir=new"], model=None, data=["q.jsonl"]))
    assert other.config == check_run(FILE, ["run.dir=new", "data.train.0.path=q.jsonl"]).config
    assert [source.path for source in other.config.evaluation.data] == ["q.jsonl"]
    assert other.config.rollout.max_completion_tokens == upper


def test_longer_run_keeps_its_batch_and_stretches_its_decay():
    first = begin(FILE, "learner.schedule=cosine").config
    longer = resume("run.num_steps=200")
    assert (longer.rollout, longer.learner.updates_per_step) == (first.rollout, 4)
    assert (first.learner.decay_updates, longer.learner.decay_updates) == (100, 800)


def test_longer_run_of_an_earlier_release_keeps_all_its_values():
    first = begin(FILE).config
    make_earlier(RUN)
    for num_steps in (200, 400):
        assert differing_settings(first, resume(f"run.num_steps={num_steps}")) == {"run.num_steps"}


def test_epochs_become_steps_and_count_the_prompts_that_a_run_has_used():
    run = begin(FILE, "evaluation.data=[]", *EPOCHS)
    assert run.config.run.num_steps == 75
    assert (
        "the run sees 300 of the 300 training prompts (100%), in 1 pass"
        in [*summary_lines(run.config, run.checked)][-1]
    )
    save(checkpoints(RUN), 25)
    assert resume("rollout.prompts_per_step=10").run.num_steps == 25 + 20
    assert resume("run.num_epochs=2").run.num_steps == 25 + 50
    run = begin(None, "run.num_steps=30", resume=RUN)
    assert (run.config.run.num_steps, run.config.run.num_epochs) == (30, None)
    assert "150 of the 300 training prompts (50%)" in [*summary_lines(run.config, run.checked, run.progress)][-1]


def test_epochs_keep_the_usual_updates_and_decay_over_all_of_them():
    config = begin(FILE, "run.num_epochs=2", "learner.schedule=cosine").config
    assert (config.run.num_steps, config.rollout.prompts_per_step) == (17, 32), "540 prompts"
    assert config.learner.decay_updates == 17 * 4


def test_hours_alone_open_the_end_and_keep_the_evaluations():
    assert begin(FILE).config.run.num_steps == 25
    for config in (check_run(FILE, ["run.dir=new", "run.max_hours=2"]).config, resume("run.max_hours=2")):
        assert config.run.num_steps == OPEN_END
        assert config.evaluation.num_scheduled(1000) >= 10
    assert resume("run.num_steps=40").run.num_steps == 40
    with pytest.raises(ConfigError, match="needs the run's number of updates"):
        check_run(FILE, ["run.dir=new", "run.max_hours=2", "learner.schedule=cosine"])


VALUES = {
    "learner.learning_rate": ["1e-6", "1e-5"],
    "learner.schedule": ["constant", "cosine"],
    "rollout.prompts_per_step": ["4", "16"],
    "rollout.max_completion_tokens": ["64", "128"],
    "rollout.engine.options": ["{}", "{kv_cache_dtype: fp8}"],
    "run.num_steps": ["10", "60", "400"],
    "run.num_epochs": ["0.5", "3"],
    "voting.extractor": ["text", "auto"],
    "voting.labels": ["vote", "ground_truth"],
    "checkpoint.export": ["last", "best"],
    "checkpoint.every_steps": ["5"],
    "evaluation.every_steps": ["5"],
    "guard.on_alarm": ["[]", "[lower_lr]"],
    "run.seed": ["1", "2"],
    "learner.algorithm": ["grpo"],
}
LENGTH = {"run.num_steps", "run.num_epochs"}
EVALUATION_LIMIT, EVERY_STEPS = "evaluation.max_completion_tokens", "evaluation.every_steps"
NEVER_CHANGED = ("run.seed", "learner.algorithm")
FIXED_FOR_A_RUN = (
    *("rollout.prompts_per_step", "rollout.completions_per_prompt", "learner.updates_per_step", "run.num_steps"),
    *("rollout.max_completion_tokens", "evaluation.max_prompts", "evaluation.completions_per_prompt"),
    "data.max_prompt_tokens",
)


def make_changes(rng, values):
    """Edit the two files, delete their lines and type overrides at random. Return the overrides."""
    names = rng.sample(sorted(VALUES), rng.randint(0, 3))
    if {"run.num_steps", "run.num_epochs"} <= set(names):
        names.remove("run.num_steps")
    for name in sorted(values.keys() - {*names, *(LENGTH if LENGTH & {*names} else ())}):
        file = rng.choice([None, None, FILE, STORED])
        if file is FILE and isinstance(value_in(STORED, name), dict | list):
            continue  # A deletion removes only the keys that the file has, and a plug-in's name has two spellings.
        if file is not None and value_in(file, name) not in (None, {}) and (file is STORED or is_deletable(name)):
            is_replaced = file is FILE and value_in(FILE, name) != read_yaml(values[name].partition("=")[2])
            delete(file, name)
            if not is_replaced:
                del values[name]
    typed = []
    for name in names:
        word = f"{name}={rng.choice(VALUES[name])}"
        file = rng.choice([None, FILE, STORED])
        if file is None or (file is FILE and name in LENGTH and any(value_in(FILE, one) for one in LENGTH - {name})):
            typed.append(word)
        elif not write_change(file, word):
            continue
        values.pop({"run.num_steps": "run.num_epochs", "run.num_epochs": "run.num_steps"}.get(name), None)
        values[name] = word
    return typed


def is_deletable(name):
    """Return whether no other line of the user's file would take the place of this one."""
    return name not in LENGTH or not any(value_in(FILE, one) for one in LENGTH - {name})


def value_in(file, name):
    with suppress(LookupError):
        return value_at(read_yaml(file.read_text()), name.split("."))
    return None


def write_change(file, word):
    """Edit one value in `file`, and return whether it had another value there."""
    name, _, text = word.partition("=")
    before = value_in(file, name)
    if (before is None and text == "{}") or before in (read_yaml(text), {"name": text, "options": {}}):
        return False
    edit(file, word)
    return True


def new_run(values, last, last_values):
    """Return the settings of a new run with the user's `values`, and with what was fixed for the run `last`."""
    released = last_values.keys() - values.keys()
    is_open = "run.num_epochs" in released or "run.num_epochs" in values
    kept = [name for name in FIXED_FOR_A_RUN if name not in {*values, *released}]
    held = [as_override((name, attrgetter(name)(last))) for name in kept if name != "run.num_steps" or not is_open]
    return check_run(PLAIN, [*held, *values.values(), "run.dir=new"]).config


SEEDS = range(int(os.environ.get("SETTINGS_SEEDS", "3")))
"""Set the variable to draw more cases."""


@pytest.mark.parametrize("seed", SEEDS)
def test_any_sequence_of_changes_gives_the_settings_of_a_new_run(seed):
    rng = random.Random(seed)
    PLAIN.write_text(FILE.read_text())
    last, values = begin(FILE).config, {}
    for _ in range(6):
        texts = {file: file.read_text() for file in (FILE, STORED)}
        wanted = dict(values)
        typed = make_changes(rng, wanted)
        expected = new_run(wanted, last, values)
        if differing_settings(last, expected) & set(NEVER_CHANGED):
            with pytest.raises(ConfigError, match="Cannot resume with different values"):
                resume(*typed, source=FILE)
            for file, text in texts.items():
                file.write_text(text)
            continue
        last, values = resume(*typed, source=FILE), wanted
        assert differing_settings(expected, last) == {"run.dir"}, values
        assert resume(source=rng.choice([None, FILE])) == last


@pytest.mark.parametrize("seed", SEEDS)
def test_reverted_file_and_fork_from_before_a_change_give_the_settings_of_a_new_run(seed):
    rng = random.Random(seed)
    PLAIN.write_text(FILE.read_text())
    names = sorted(VALUES.keys() - {*NEVER_CHANGED, "run.num_epochs", "voting.extractor"})
    first, later = ({name: f"{name}={rng.choice(VALUES[name])}" for name in rng.sample(names, 3)} for _ in range(2))
    edit(FILE, *first.values())
    text, start = FILE.read_text(), begin(FILE).config
    # A new run chooses its even intervals before it enlarges its evaluations, whose size `new_run` fixes.
    exempt = {"run.dir", EVALUATION_LIMIT} | (differing_settings(new_run(first, start, first), start) & {EVERY_STEPS})
    for step in (1, 2):
        save(checkpoints(RUN, keep=9), step)
    edit(FILE, *later.values())
    changed_run = resume(source=FILE)

    operational = {name: word for name, word in later.items() if not is_under(name, STEERABLE)}
    fork = check_run(None, ["run.dir=fork"], "run/checkpoints/step-000001").config
    if any(stretch.has_changes for stretch in read_stretches(RUN)):
        expected = new_run(first | operational, start, first)
    else:
        expected = changed_run
    assert differing_settings(expected, fork) <= exempt, (first, later)

    FILE.write_text(text)
    expected = new_run(first, changed_run, first | later)
    assert differing_settings(expected, resume(source=FILE)) <= exempt, (first, later)


@pytest.mark.parametrize("seed", SEEDS)
def test_any_chain_of_runs_from_stored_files_gives_the_settings_of_a_new_run(seed):
    rng, values = random.Random(seed), {}
    path = begin(FILE).config.run_path
    for number in range(4):
        typed = []
        for name in rng.sample(sorted(VALUES.keys() - {"run.num_epochs"}), rng.randint(0, 3)):
            word = f"{name}={rng.choice(VALUES[name])}"
            if rng.random() < 0.5:
                typed.append(word)
            elif not write_change(path / "config.yaml", word):
                continue
            values[name] = word
        config = begin(path / "config.yaml", f"run.dir=run-{number}", *typed).config
        expected = check_run(FILE, [*values.values(), "run.dir=new"]).config
        assert differing_settings(expected, config) == {"run.dir"}, values
        path = config.run_path
