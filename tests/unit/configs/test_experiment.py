"""Tests that experiment files configure all runs consistently and report their errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorum.configs.experiment import EXPERIMENT_DIR, experiment_names, load_experiment
from quorum.configs.identity import result_differences, result_hash
from quorum.configs.yaml_text import write_yaml
from quorum.errors import ConfigError
from quorum.experiments.figures import FIGURES
from quorum.experiments.runner import arm_runs
from quorum.orchestration.config_loader import registries

GOOD = {
    "title": "a comparison",
    "base": {"preset": "demo", "overrides": ["run.num_steps=2"]},
    "arms": {"srt": ["voting.rule=majority"], "gold": ["voting.labels=ground_truth"]},
    "seeds": 2,
    "evaluation": {"completions": 4, "temperatures": [0.6, 0.0], "every_steps": 1},
    "figures": {"won": {"name": "gain", "options": {"arm": "srt"}}},
}


def write(folder, **changes):
    path = folder / "mine.yaml"
    path.write_text(write_yaml(GOOD | changes))
    return path


@pytest.mark.slow
@pytest.mark.parametrize("name", experiment_names())
def test_every_run_of_every_shipped_experiment_has_a_valid_configuration(name):
    found, experiment = load_experiment(name, FIGURES)
    assert found == name and experiment.figures
    known = registries()
    hashes = [
        (result_hash(experiment.config_of(name, 0, Path("x"), known)), arm.distill)
        for name, arm in experiment.arms.items()
    ]
    assert len(set(hashes)) == len(hashes), "two arms are the same run"


def test_arms_share_base_and_evaluation_and_differ_only_in_overrides(tmp_path):
    name, experiment = load_experiment(write(tmp_path), FIGURES, overrides=["rollout.prompts_per_step=8"], seeds=3)
    srt, gold = (experiment.config_of(arm, 1, tmp_path / arm) for arm in experiment.arms)
    assert (name, experiment.seeds) == ("mine", 3)
    assert srt.evaluation == gold.evaluation
    assert (srt.evaluation.completions_per_prompt, srt.evaluation.temperature, srt.evaluation.every_steps) == (
        4,
        0.6,
        1,
    )
    assert srt.run.seed == gold.run.seed == 1
    assert srt.rollout.prompts_per_step == gold.rollout.prompts_per_step == 8
    assert result_differences(srt, gold) == ["voting.labels.name"]


def test_global_override_of_a_setting_that_an_arm_sets_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="voting.rule"):
        load_experiment(write(tmp_path), FIGURES, overrides=["voting.rule=median"])


def test_experiment_evaluation_data_replaces_the_base_data(tmp_path):
    data = [{"path": "a.jsonl", "size": 5}, {"path": "b.jsonl"}]
    _, experiment = load_experiment(write(tmp_path, evaluation={"data": data}), FIGURES)
    sources = experiment.config_of("srt", 0, tmp_path / "run").evaluation.data
    assert [(source.path, source.size) for source in sources] == [("a.jsonl", 5), ("b.jsonl", None)]


def test_an_arm_may_be_another_task(tmp_path):
    arms = {"plain": ["run.num_steps=3"], "walk": {"preset": "mini/walk", "overrides": ["run.num_steps=4"]}}
    evaluation = {"temperatures": [1.0]}
    changes = {"arms": arms, "evaluation": evaluation, "figures": {}}
    _, experiment = load_experiment(write(tmp_path, **changes), FIGURES)
    plain, walk = (experiment.config_of(arm, 0, tmp_path / arm) for arm in ("plain", "walk"))
    assert plain.model.path.endswith("demo/base") and walk.model.path.endswith("walk/base")
    assert (plain.run.num_steps, walk.run.num_steps) == (3, 4)
    with pytest.raises(ConfigError, match="temperature"):
        load_experiment(write(tmp_path, **changes | {"evaluation": {"temperatures": [1.0, 0.0]}}), FIGURES)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"arm": {}}, "did you mean arms"),
        ({"arms": {}}, "arms: "),
        ({"arms": {"../up": []}}, "is used as a directory; use only lowercase letters"),
        ({"arms": {"srt": ["evaluation.temperature=0"]}}, "for all arms; use the section `evaluation`"),
        ({"arms": {"base": [], "other": ["run.num_steps=3"]}}, "'base' is reserved for the untrained model"),
        ({"base": {"preset": "demo", "overrides": ["run.seed=3"]}}, "base.overrides.*; use `first_seed` and `seeds`"),
        ({"figures": {"won": {"name": "gain", "options": {"arm": "gild"}}}}, "there is no arm 'gild'"),
        ({"figures": {"won": {"name": "gian", "options": {"arm": "srt"}}}}, "did you mean 'gain'"),
        ({"figures": {"won": {"name": "gain", "options": {"arms": "srt"}}}}, "figures.won.options.arms: unknown key"),
        ({"figures": {"won": {"name": "gain", "arm": "srt"}}}, r"won.arm: unknown key; .* \(known: name, options"),
        ({"figures": {"won": {"name": "gain", "options": {"arm": [["srt"]]}}}}, "there is no arm .'srt'."),
        (
            {"figures": {"won": {"name": "gain", "options": {"arm": "srt", "metric": "eval/averge_accuracy"}}}},
            "did you mean eval/average_accuracy",
        ),
        ({"arms": {"srt": {"voting.rule": "majority"}}}, "arms.srt.voting.rule: unknown key; .* .known: .*overrides"),
        ({"seeds": 0}, "seeds: .* got 0"),
    ],
)
def test_invalid_experiment_error_names_the_problem(tmp_path, changes, message):
    with pytest.raises(ConfigError, match=message):
        load_experiment(write(tmp_path, **changes), FIGURES)


def test_an_arms_wrong_override_is_reported_with_its_arm(tmp_path):
    _, experiment = load_experiment(write(tmp_path, arms={"srt": ["voting.rul=majority"]}), FIGURES)
    with pytest.raises(ConfigError, match="voting.rule"):
        experiment.config_of("srt", 0, tmp_path / "run")


def test_unknown_experiment_suggests_the_closest_name():
    nearby = experiment_names()[0][:-1]
    with pytest.raises(ConfigError, match=f"did you mean {experiment_names()[0]}"):
        load_experiment(nearby, FIGURES)
    assert (EXPERIMENT_DIR / f"{experiment_names()[0]}.yaml").is_file()


@pytest.mark.parametrize(("seeds", "wanted"), [(None, "vote/0 control/0 vote/1"), (1, "vote/0 control/0")])
def test_arm_has_its_own_number_of_seeds_unless_the_command_gives_one(tmp_path, seeds, wanted):
    arms = {"vote": {"seeds": 2}, "control": ["voting.rule=format_only"]}
    runs = arm_runs(*load_experiment(write(tmp_path, arms=arms, seeds=1, figures={}), FIGURES, seeds=seeds))
    assert [f"{run.arm}/{run.seed}" for run in runs] == wanted.split()


def test_override_moves_the_evaluation_data_unless_the_experiment_names_it(tmp_path):
    moved = ["evaluation.data.0.path=test.jsonl"]
    runs = arm_runs(*load_experiment("gsm8k", FIGURES, overrides=moved))
    assert [run.config.evaluation.data[0].path for run in runs] == ["test.jsonl"] * 4
    with pytest.raises(ConfigError, match="use the section `evaluation`"):
        load_experiment(write(tmp_path, evaluation={"data": [{"path": "a.jsonl"}]}), FIGURES, overrides=moved)
