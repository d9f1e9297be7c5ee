"""Tests that the user's latest change wins, and that Quorum's own values follow it."""

from __future__ import annotations

import random
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

import pytest

from quorum.configs.choices import Choice
from quorum.configs.dictionaries import as_override
from quorum.configs.identity import config_identity_hash
from quorum.configs.run_sections import OPEN_END
from quorum.configs.sections import changed
from quorum.configs.setting_names import differing_settings
from quorum.configs.yaml_text import read_yaml
from quorum.errors import ConfigError
from quorum.inputs.options import with_options
from quorum.orchestration.driver.settings import RunSettings
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.plan_text import summary_lines
from quorum.orchestration.setup.resume.unrecorded_edits import refuse_unrecorded_edit
from tests.support.checkpoints import checkpoints, save, state
from tests.support.started_runs import MODEL, begin, edit, write_prompts

pytestmark = pytest.mark.slow

RUN, FILE = Path("run"), Path("my.yaml")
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


@pytest.mark.parametrize(("change", "earlier"), [("run.seed=5", "1234"), ("data.shuffle=false", "true")])
def test_edit_that_cannot_carry_on_is_refused_in_a_run_of_an_earlier_release(change, earlier):
    identity_hash = config_identity_hash(begin(FILE, "run.seed=1234").config)
    made = checkpoints(RUN)
    made.save(replace(state(2), identity_hash=identity_hash), {}, {})
    made.finish_pending()
    resume("learner.learning_rate=1e-7")
    (RUN / "origins.json").unlink()
    assert check_run(None, [], RUN).config.run.seed == 1234
    edit(STORED, change)
    for words, target in (([], RUN), (["run.dir=new"], "run/checkpoints/step-000002")):
        with pytest.raises(ConfigError, match=f"has {change}, but the run has trained with {earlier}"):
            check_run(None, words, target)


def test_commit_that_an_earlier_release_has_recorded_is_no_edit():
    config = begin(FILE).config
    made = checkpoints(RUN)
    made.save(replace(state(2), identity_hash=config_identity_hash(config)), {}, {})
    made.finish_pending()
    (RUN / "origins.json").unlink()
    refuse_unrecorded_edit(RUN, changed(config, {"model.revision": "a" * 40}))


@pytest.mark.parametrize(("is_edited", "is_older"), [(False, False), (True, False), (False, True)])
def test_quantized_cache_gets_the_correction_of_a_new_run(is_edited, is_older):
    begin(FILE)
    if is_older:
        (RUN / "origins.json").unlink()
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
    (RUN / "origins.json").unlink()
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
NEVER_CHANGED = ("run.seed", "learner.algorithm")
FIXED_FOR_A_RUN = (
    *("rollout.prompts_per_step", "rollout.completions_per_prompt", "learner.updates_per_step", "run.num_steps"),
    *("rollout.max_completion_tokens", "evaluation.max_prompts", "evaluation.completions_per_prompt"),
    "data.max_prompt_tokens",
)


def make_changes(rng, values):
    """Edit the two files and type overrides at random, in the order of precedence. Return the overrides."""
    names = rng.sample(sorted(VALUES), rng.randint(0, 3))
    if {"run.num_steps", "run.num_epochs"} <= set(names):
        names.remove("run.num_steps")
    typed = []
    for name in names:
        word = f"{name}={rng.choice(VALUES[name])}"
        file = rng.choice([None, FILE, STORED])
        if file is None or (file is FILE and word.endswith("{}")):  # Deleting a line of the user's file is no edit.
            typed.append(word)
        elif not write_change(file, word):
            continue
        values.pop({"run.num_steps": "run.num_epochs", "run.num_epochs": "run.num_steps"}.get(name), None)
        values[name] = word
    return typed


def write_change(file, word):
    """Edit one value in `file`, and return whether it had another value there."""
    name, _, text = word.partition("=")
    section, _, field = name.partition(".")
    before = read_yaml(file.read_text()).get(section, {})
    for key in field.split("."):
        before = before.get(key) if isinstance(before, dict) else None
    if before in (read_yaml(text), {"name": text, "options": {}}):
        return False
    edit(file, word)
    return True


@pytest.mark.parametrize("seed", range(12))
def test_any_sequence_of_changes_gives_the_settings_of_a_new_run(seed):
    rng, plain = random.Random(seed), Path("plain.yaml")
    plain.write_text(FILE.read_text())
    last, values = begin(FILE).config, {}
    for _ in range(6):
        texts = {file: file.read_text() for file in (FILE, STORED)}
        wanted = dict(values)
        typed = make_changes(rng, wanted)
        kept = [name for name in FIXED_FOR_A_RUN if name not in wanted]
        held = [as_override((name, attrgetter(name)(last))) for name in kept]
        expected = check_run(plain, [*held, *wanted.values(), "run.dir=new"]).config
        if differing_settings(last, expected) & set(NEVER_CHANGED):
            with pytest.raises(ConfigError, match="Cannot resume with different values"):
                resume(*typed, source=FILE)
            for file, text in texts.items():
                file.write_text(text)
            continue
        last, values = resume(*typed, source=FILE), wanted
        assert differing_settings(expected, last) == {"run.dir"}, values
        assert resume(source=rng.choice([None, FILE])) == last


@pytest.mark.parametrize("seed", range(12))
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
