"""Tests for loading configurations: presets, `extends`, overrides, error reports and file encodings."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import yaml
from pydantic import Field

import quorum
from quorum.configs.aliases import ALIASES, canonical_name
from quorum.configs.load import dump_config, import_plugins, load_config, preset_names, source_like
from quorum.configs.validation import field_names
from quorum.configs.yaml_text import read_yaml, write_yaml
from quorum.errors import ConfigError
from quorum.registry import Entry, Options

MINIMAL = {"run": {"dir": "runs/x"}, "model": {"path": "m"}, "data": {"train": [{"path": "a.jsonl"}]}}


class ThresholdOptions(Options):
    min_agreement: float = Field(default=0.0, ge=0, le=1)


RULES = {"majority": Entry(target=None), "threshold": Entry(target=None, options=ThresholdOptions)}


def write(directory, tree, name="run.yaml"):
    path = directory / name
    path.write_text(tree if isinstance(tree, str) else yaml.safe_dump(tree), encoding="utf-8")
    return path


def problems_of(source, overrides=(), registries=None):
    with pytest.raises(ConfigError) as caught:
        load_config(source, overrides, registries)
    return list(caught.value.problems)


@pytest.mark.slow
@pytest.mark.parametrize("name", preset_names())
def test_every_preset_parses_and_round_trips(name, tmp_path):
    config = load_config(name, ["model.path=m", "data.train.0.path=prompts.jsonl"] if name == "replication" else [])
    assert load_config(write(tmp_path, dump_config(config))) == config == load_config(config)
    assert load_config(config, ["run.seed=77"]).run.seed == 77


def test_overrides_reach_every_depth_and_win_over_the_file(tmp_path):
    config = load_config(
        write(tmp_path, {**MINIMAL, "learner": {"betas": [0.9, 0.95]}}),
        [
            "learner.learning_rate=3e-5",
            "learner.kl.coefficient=0.5",
            "rollout.stop=['###', END]",
            "data.train.0.path=b.jsonl",
            "data.train.0.columns.prompt=question",
            "data.train.1.path=c.parquet",
            "rollout.max_model_len=null",
            "data.prompt_suffix=",
            "voting.rule=majority",
            "rollout.engine.options.block_size=32",
            "learner.betas.1=0.99",
            "learner.learning_rate=4e-5",
        ],
    )
    assert (config.learner.learning_rate, config.learner.kl.coefficient) == (4e-5, 0.5)
    assert config.learner.betas == (0.9, 0.99)
    assert config.rollout.stop == ("###", "END")
    assert [source.path for source in config.data.train] == ["b.jsonl", "c.parquet"]
    assert config.data.train[0].columns.prompt == "question"
    assert config.data.prompt_suffix == "" and config.rollout.max_model_len is None
    assert config.voting.rule.name == "majority"
    assert (config.rollout.engine.name, config.rollout.engine.options) == ("vllm", {"block_size": 32})


def test_override_adds_options_to_a_plugin_given_by_name(tmp_path):
    path = write(tmp_path, {**MINIMAL, "voting": {"rule": "threshold"}})
    rule = load_config(path, ["voting.rule.options.min_agreement=0.5"], {"voting.rule": RULES}).voting.rule
    assert (rule.name, rule.options) == ("threshold", {"min_agreement": 0.5})


def test_overrides_without_a_file_form_a_configuration():
    needed = ["run.dir=runs/mine", "model.path=m", "data.train.0.path=sums.jsonl"]
    assert load_config(None, needed).data.train[0].path == "sums.jsonl"
    missing = problems_of(None, ["learner.learning_rate=1e-5"])
    assert [problem.partition(":")[0] for problem in missing] == ["run.dir", "model.path", "data.train"]


def test_all_problems_are_reported_at_once(tmp_path):
    tree = {
        "run": {"num_steps": 0, "dirr": "x"},
        "model": {"path": "m"},
        "data": {"train": [{"pth": "a"}]},
        "rollout": {"top_p": 3, "completions_per_prompt": 1},
        "voting": {"truncated": "maybe"},
    }
    found = problems_of(write(tmp_path, tree), ["nonsense", "learner.zero_stage=four"])
    assert len(found) == 10
    for part in (
        "'nonsense': expected section.field=value",
        "run.num_steps: input should be greater than or equal to 1, got 0",
        "run.dirr: unknown key; did you mean run.dir?",
        "run.dir: missing (Local directory for the run",
        "data.train.0.path: missing",
        "data.train.0.pth: unknown key; did you mean data.train.0.path?",
        "rollout.top_p:",
        "voting.truncated: input should be 'abstain' or 'vote', got 'maybe'",
        "learner.zero_stage:",
        "a vote needs at least 2 completions per prompt",
    ):
        assert any(part in problem for problem in found), part


def test_duplicate_keys_are_refused_with_their_lines(tmp_path):
    found = problems_of(write(tmp_path, "run:\n  dir: a\n  seed: 1\nmodel: {path: m}\nrun:\n  dir: c\n"))
    assert len(found) == 1 and 'line 5: found duplicate key "run"; remove one' in found[0]
    assert 'line 3: found duplicate key "dir"' in problems_of(write(tmp_path, "run:\n  dir: a\n  dir: b\n"))[0]


@pytest.mark.parametrize("depth", [101, 5000])
def test_deep_nesting_is_refused_with_the_file_and_line(tmp_path, depth):
    path = write(tmp_path, "\nrun: " + "[" * depth + "]" * depth)
    assert problems_of(path)[0] == f"{path}: line 2: the YAML is nested more than 100 levels deep; flatten it"


@pytest.mark.parametrize("name", ["rollout.completions_per_prompt", "evaluation.completions_per_prompt"])
def test_huge_group_is_refused(name):
    [problem] = problems_of("demo", [f"{name}=1000000000"])
    assert name in problem and "4096" in problem.replace(",", "")


@pytest.mark.parametrize("text", ["run: [1, 2", "run: !!python/object:os.system {}", "- a\n- b", "run: {dir: \t}"])
def test_malformed_yaml_is_one_configuration_error(tmp_path, text):
    assert len(problems_of(write(tmp_path, text))) >= 1


def test_unusable_configuration_source_is_named_in_the_error(tmp_path):
    (tmp_path / "picture.yaml").write_bytes(b"\x89PNG\r\n\x81\x00")
    assert "not UTF-8 text" in problems_of(tmp_path / "picture.yaml")[0]
    (tmp_path / "my.yml").write_text("extends: demo\n")
    assert "did you mean" in (said := problems_of(tmp_path / "my.yaml")[0]) and "my.yml" in said
    assert "did you mean srt?" in problems_of("srtt")[0]
    empty = problems_of(write(tmp_path, ""))
    assert [problem.partition(":")[0] for problem in empty] == ["run", "model", "data"]


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("data.train.path=x", "data.train is a list; name an item, as in data.train.0.path"),
        ("data.train.5.path=x", "data.train has 1 items; the next free index is 1"),
        ("run.dir.x=1", "run.dir is a value and has no field 'x'"),
        ("run..dir=1", "expected section.field=value"),
        ("run.dir={a", "quote the value"),
        ("data.train=prompts.jsonl", "data.train: expected a list, as in [{path: prompts.jsonl}], got 'prompts.jsonl'"),
        ("guard.on_alarm=rollback", "guard.on_alarm: expected a list, as in [rollback], got 'rollback'"),
        ("model=qwen", "model: expected a section with fields (path, revision"),
        ("trainer.n_gpus_per_node=8", "trainer.n_gpus_per_node: unknown key; did you mean learner.num_ranks?"),
        ("+learner.lora.rank=8", "override '+learner.lora.rank=8': write learner.lora.rank=8"),
        ("++learner.lr=2e-6", "write learner.learning_rate=2e-6"),
        ("learner.deepspeed={optimizer: {type: Adam}}", "deepspeed.optimizer is set by learner.learning_rate"),
        ("learner.deepspeed={zero_optimization: {stage: 2}}", "zero_optimization.stage is set by learner.zero_stage"),
        ("learner.deepspeed={zero_optimization: 3}", "zero_optimization is 3, and must be a mapping"),
        *(
            (f"{key}=1", f"{key}: unknown key; did you mean {meant}?")
            for key, meant in {
                "learner.lr": "learner.learning_rate",
                "rollout.n": "rollout.completions_per_prompt",
                "num_generations": "rollout.completions_per_prompt",
                "learner.beta": "learner.kl.coefficient",
                "run.learning_rat": "learner.learning_rate",
                "checkpoint.save_freq": "checkpoint.every_steps",
                "learner.zero_stag": "learner.zero_stage",
            }.items()
        ),
    ],
)
def test_invalid_override_gives_a_reason_and_a_suggestion(tmp_path, override, expected):
    found = problems_of(write(tmp_path, MINIMAL), [override])
    assert any(expected in problem for problem in found), found


def test_wrong_plugins_and_options_have_dotted_names(tmp_path):
    rule = {"name": "threshold", "options": {"min_agreement": 2, "min_agrement": 0.1}}
    found = problems_of(write(tmp_path, {**MINIMAL, "voting": {"rule": rule}}), (), {"voting.rule": RULES})
    assert len(found) == 2
    assert found[0].startswith("voting.rule.options.min_agreement: input should be less than or equal to 1, got 2")
    assert "did you mean voting.rule.options.min_agreement?" in found[1]
    extractors = {"voting.extractor": dict.fromkeys(("auto", "boxed"), Entry(target=None))}
    [problem] = problems_of(write(tmp_path, MINIMAL), ["data.train.0.extractor=bxed"], extractors)
    assert problem.startswith("data.train.0.extractor: no plug-in is called 'bxed'; did you mean 'boxed'?")


def test_users_plugin_modules_are_imported_before_the_lookup(tmp_path, monkeypatch):
    (tmp_path / "rows_for_test.py").write_text("LOADED = True\n")
    (tmp_path / "my_rules_for_test.py").write_text("from rows_for_test import LOADED\n")
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere" / "rows_for_test.py").write_text("")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path / "elsewhere"), *(entry for entry in sys.path if entry)])
    import_plugins(["my_rules_for_test"])  # finds modules in the working directory, as `python -m quorum` does
    assert sys.modules["my_rules_for_test"].LOADED
    with pytest.raises(ConfigError, match="no_such_module_here") as caught:
        import_plugins(["no_such_module_here", "nor_this_one"])
    assert len(caught.value.problems) == 2
    (tmp_path / "needs_a_key_for_test.py").write_text("\nraise RuntimeError('no MY_KEY')\n")
    with pytest.raises(ConfigError, match=r"RuntimeError: no MY_KEY \(.*needs_a_key_for_test.py, line 2\)"):
        import_plugins(["needs_a_key_for_test"])
    with pytest.raises(ConfigError, match="module name instead of a path: 'rewards.sums'"):
        import_plugins(["./rewards/sums.py"])


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("voting.train.num_completions=null", ["trains on all 16", "rollout.completions_per_prompt"]),
        ("voting.train.num_completions=16", ["trains on all 16"]),
        ("voting.train.choose=stratified", ["choose=stratified", "first or random"]),
        ("voting.elect.min_agreement=0.5", ["min_agreement=0.5", "set it to 0"]),
        ("voting.elect.min_margin=0.1", ["min_margin=0.1", "set it to 0"]),
        ("voting.batch.keep_fraction=0.5", ["keep_fraction=0.5", "set it to 1"]),
        ("voting.labels=ground_truth", ["labels=ground_truth", "labels=vote"]),
    ],
)
def test_settings_that_conflict_with_early_stopping_are_rejected(tmp_path, setting, words):
    path, stopping = write(tmp_path, MINIMAL), ["rollout.stop_decided=true", "voting.train.num_completions=8", setting]
    [problem] = problems_of(path, stopping)
    assert problem.startswith("rollout.stop_decided: voting.")
    assert all(word in problem for word in [*words, "stop_decided=false"])
    assert not load_config(path, [*stopping, "rollout.stop_decided=false"]).rollout.stop_decided


def test_source_like_copies_read_options_but_not_the_size(tmp_path):
    source = {"path": "a.jsonl", "columns": {"prompt": "question"}, "size": 7}
    path = write(tmp_path, MINIMAL | {"data": {"train": [source]}})
    changed = [f"data.train=[{source_like(path, name)}]" for name in ("a.jsonl", "b.jsonl")]
    alike, other = (load_config(path, [change]).data.train[0] for change in changed)
    assert (alike.path, alike.columns.prompt, alike.size) == ("a.jsonl", "question", None)
    assert (other.path, other.columns.prompt) == ("b.jsonl", "prompt")
    train, test = ({"path": "gsm8k", "split": split} for split in ("train", "test"))
    path = write(tmp_path, MINIMAL | {"data": {"train": [train]}, "evaluation": {"data": [test]}})
    assert '"split": "train"' in source_like(path, "gsm8k")
    assert '"split": "test"' in source_like(path, "gsm8k", is_evaluated=True)


def test_demo_model_is_found_from_any_directory_and_after_reinstalling(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert Path(load_config(write(tmp_path, {"extends": "demo"})).model.path).is_dir()
    gone = "/home/me/.venv/lib/python3.11/site-packages/data/demo/base"
    assert load_config("demo", [f"model.path={gone}"]).model.path == gone, "what is said now is taken as it is"
    stored = load_config(write(tmp_path, {"extends": "demo", "model": {"path": gone}}, "config.yaml"))
    assert Path(stored.model.path).samefile(Path(quorum.__file__).parent / "data/demo/base")


BASE = {
    "run": {"dir": "runs/base", "num_steps": 7},
    "model": {"path": "m"},
    "data": {"train": [{"path": "a.jsonl"}, {"path": "b.jsonl"}]},
    "rollout": {"temperature": 0.7, "engine": {"name": "vllm", "options": {"block_size": 32}}},
    "voting": {"rule": "majority", "labels": {"name": "table", "options": {"path": "t.parquet"}}},
}


def test_extends_merges_a_file_over_its_parent(tmp_path):
    write(tmp_path, BASE, "base.yaml")

    def child(**sections):
        return load_config(write(tmp_path, {"extends": "base.yaml", **sections}, "child.yaml"))

    config = child(run={"dir": "runs/child"}, data={"train": [{"path": "c.jsonl"}]})
    assert (config.run.dir, config.run.num_steps, config.rollout.temperature) == ("runs/child", 7, 0.7)
    assert [source.path for source in config.data.train] == ["c.jsonl"]  # lists are replaced whole
    # A plug-in with a different name replaces the options; one with the same name merges them.
    other = child(voting={"labels": {"name": "teacher", "options": {"num_completions": 4}}})
    assert other.voting.labels.options == {"num_completions": 4}
    bare = child(voting={"labels": "ground_truth"})
    assert (bare.voting.labels.name, bare.voting.labels.options) == ("ground_truth", {})
    same = child(rollout={"engine": {"name": "vllm", "options": {"seed": 1}}})
    assert same.rollout.engine.options == {"block_size": 32, "seed": 1}
    deepened = child(voting={"rule": {"options": {"weight": "x"}}})
    assert (deepened.voting.rule.name, deepened.voting.rule.options) == ("majority", {"weight": "x"})


def test_extends_accepts_presets_and_can_be_chained(tmp_path):
    path = write(tmp_path, {"extends": "paper/rg-base", "run": {"dir": "runs/mine"}})
    config = load_config(path, ["learner.learning_rate=3e-6"])
    assert (config.model.path, config.rollout.completions_per_prompt) == ("Qwen/Qwen3-4B-Base", 32)
    assert (config.learner.kl.place, config.learner.kl.estimator) == ("loss", "k3")
    assert config.learner.learning_rate == 3e-6


def test_extends_rejects_missing_parents_and_cycles(tmp_path):
    for parent, said in {
        "srtt": "did you mean srt?",
        "gone.yaml": "no such file relative to the configuration",
        "b.yaml": "forms a cycle: a.yaml -> b.yaml -> a.yaml",
        "": "expected the name",
    }.items():
        write(tmp_path, {"extends": "a.yaml"}, "b.yaml")
        assert said in problems_of(write(tmp_path, {"extends": parent}, "a.yaml"))[0]


TEXT = """# Größe
run:
  dir: runs/x
  seed: 7
model:
  path: m
data:
  train:
    - path: a.jsonl
"""


def test_indentation_by_tabs_is_refused_with_the_line(tmp_path):
    [problem] = problems_of(write(tmp_path, TEXT.replace("  seed", "\tseed")))
    assert "line 4" in problem and "write spaces instead of tabs" in problem


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("0042", 42),
        ("0o17", 15),
        ("0x1F", 31),
        ("1_000", 1000),
        ("-7", -7),
        ("1e-6", 1e-6),
        ("1:30", "1:30"),
        ("2026-12-22", "2026-12-22"),
        ("off", "off"),
        ("-_1", "-_1"),
        ("+0o7", "+0o7"),
    ],
)
def test_yaml_scalars_follow_yaml_1_2(text, value):
    assert read_yaml(text) == value
    assert read_yaml(write_yaml(text)) == text  # a string that looks like another type stays a string


@pytest.mark.parametrize("text", ["run:\n\xa0\xa0dir: a\n", "run:\n  dir:\xa0a\n  seed: 1\n"])
def test_no_break_space_is_named(tmp_path, text):
    assert "line 2: YAML reads a no-break space" in problems_of(write(tmp_path, text))[-1]


def test_written_yaml_means_the_same_to_pyyaml():
    values = ["off", "1:30", "089", "1e-6", "?a", "a\n\xa0b\x85", "é " * 200, 1e-6, 1e20, None, {"y": [True]}]
    assert yaml.safe_load(write_yaml(values)) == read_yaml(write_yaml(values)) == values
    assert read_yaml(write_yaml(values, is_inline=True)) == values


def test_a_tilde_is_the_home_directory(tmp_path):
    changes = ["run.dir=~/runs/x", "model.path=~/m", "data.train.0.path=~/a.jsonl", "data.train.0.references=~/r.jsonl"]
    config, home = load_config(write(tmp_path, TEXT), changes), Path.home()
    assert "~" not in dump_config(config)
    assert [config.run.dir, config.model.path] == [f"{home}/runs/x", f"{home}/m"]
    assert config.data.train[0].references == f"{home}/r.jsonl"


def test_settings_of_other_trainers_get_suggestions(tmp_path):
    theirs = (
        "data: {train_files: a.parquet, val_files: b.parquet}\n"
        "actor_rollout_ref: {model: {path: m}, actor: {optim: {lr: 1e-6}, strategy: fsdp2}}\n"
        "trainer: {total_epochs: 3}\n"
    )
    said = "\n".join(problems_of(write(tmp_path, theirs)))
    for key, meant in {
        "data.train_files": "data.train",
        "data.val_files": "evaluation.data",
        "actor_rollout_ref.model.path": "model.path",
        "actor_rollout_ref.actor.optim.lr": "learner.learning_rate",
        "trainer.total_epochs": "run.num_epochs",
    }.items():
        assert f"{key}: unknown key; did you mean {meant}?" in said
    assert "actor_rollout_ref: unknown key; 1 more settings in it" in said


def test_aliases_are_accepted_and_stored_under_canonical_names(tmp_path):
    tree = {**MINIMAL, "weight_sync": {"bucket_mib": 64}, "learner": {"advantage_estimator": "grpo", "ema_decay": 0.5}}
    path = write(tmp_path, tree)
    config = load_config(path, ["learner.algorithm.options.x=1", "timeouts.stop_seconds=7", "learner.dtype=float32"])
    assert (config.sync.bucket_mib, config.deadlines.stop_seconds) == (64, 7)
    assert (config.learner.algorithm.name, config.learner.algorithm.options) == ("grpo", {"x": 1})
    assert (config.learner.average_decay, config.learner.precision) == (0.5, "float32")
    child = write(tmp_path, {"extends": "run.yaml", "learner": {"average_decay": 0.6}}, "child.yaml")
    assert load_config(child).learner.average_decay == 0.6
    twice = write(tmp_path, {**MINIMAL, "learner": {"schedule": "linear", "lr_schedule": "linear"}})
    assert any("learner.lr_schedule: the same setting as learner.schedule" in line for line in problems_of(twice))


def test_every_alias_leads_to_a_setting_and_hides_none():
    settings = set(field_names())
    for ours, alias in ALIASES.items():
        section, dot, _ = ours.rpartition(".")
        assert ours in settings and f"{section}{dot}{alias}" not in settings
        assert canonical_name(f"{section}{dot}{alias}") == ours


@pytest.mark.parametrize("source", ["x" * 300 + ".yaml", "x" * 300 + "/my.yaml"], ids=["file", "folder"])
def test_name_that_is_too_long_for_a_file_is_reported_as_missing(source: str) -> None:
    with pytest.raises(ConfigError, match="no such file"):
        load_config(source)
