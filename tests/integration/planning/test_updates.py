"""Tests that a default run shares a rollout among several updates without changing the amount of training."""

import json
from operator import attrgetter

import pytest

from quorum.cli.plan import plan
from quorum.cli.train import train
from quorum.configs.schema import EvaluationSection, doubling_steps
from quorum.orchestration.setup.choosers.draft import Draft
from quorum.orchestration.setup.choosers.updates import updates_advice
from quorum.orchestration.setup.resolve import resolve
from tests.support.defaults import DEFAULTS
from tests.support.kinds import others
from tests.support.machines import gpus_of, inputs_for, use_cluster, use_machine
from tests.unit.docs.pages import ROOT, blocks

SMALL, SEVEN_B = "Qwen/Qwen2.5-Math-1.5B", "Qwen/Qwen2.5-Math-7B"
ONE_UPDATE = "learner.updates_per_step=1"


@pytest.fixture
def words(tmp_path_factory, monkeypatch):
    use_machine(monkeypatch)
    use_cluster(monkeypatch, gpus_of("NVIDIA H100", 81559, 1))
    return [*inputs_for(tmp_path_factory.getbasetemp() / "grid", SMALL), "cluster.address=auto"]


def totals(config):
    steps = config.run.num_steps
    return {
        "updates": steps * config.learner.updates_per_step,
        "prompts": steps * config.rollout.prompts_per_step,
        "doubling evaluations": len(doubling_steps(config.evaluation.doubling_from, steps - 1)),
        "checkpoints": (steps - 1) // config.checkpoint.every_steps,
    }


@pytest.mark.parametrize("k", [16, *others(2, 3, 4, 5, 6, 7, 8)])
def test_four_updates_keep_the_totals(words, k):
    words.append(f"rollout.completions_per_prompt={k}")
    four, one = resolve(DEFAULTS, words).config, resolve(DEFAULTS, [*words, ONE_UPDATE]).config
    assert (four.learner.updates_per_step, four.run.num_steps, one.run.num_steps) == (4, 25, 100)
    assert totals(four) == totals(one)


@pytest.mark.parametrize(
    "given",
    [
        "run.num_steps=100",
        *others(
            "rollout.prompts_per_step=16",
            "evaluation.every_steps=10",
            "voting.gate.min_agreement={start: 0, end: 0.5, steps: 50}",
            "rollout.top_p=0.9",
        ),
    ],
)
def test_settings_that_depend_on_the_step_keep_one_update(words, given):
    config = resolve(DEFAULTS, [*words, given]).config
    assert (config.learner.updates_per_step, config.run.num_steps, config.rollout.prompts_per_step) == (1, 100, 16)


@pytest.mark.parametrize(
    ("name", "value", "updates"),
    [
        ("checkpoint.every_steps", 10, 4),
        ("report.profile_steps", (2, 24), 4),
        ("report.profile_steps", (25,), 2),
        *others(
            ("checkpoint.every_steps", 0, 4),
            ("checkpoint.every_steps", 25, 4),
            ("checkpoint.every_steps", 26, 2),
            ("checkpoint.every_steps", 51, 1),
            ("checkpoint.every_steps", 101, 4),
        ),
    ],
)
def test_checkpoints_and_profiles_keep_the_most_updates_that_reach_their_steps(words, name, value, updates):
    config = resolve(DEFAULTS, [*words, f"{name}={json.dumps(value)}"]).config
    assert (config.learner.updates_per_step, config.run.num_steps) == (updates, 100 // updates)
    assert attrgetter(name)(config) == value


@pytest.mark.parametrize(
    ("given", "name", "converted"),
    [
        ("evaluation.every_steps=50", "evaluation.every_steps", 12.5),
        *others(
            (
                "learner.kl.reference=average learner.kl.coefficient=0.01 learner.average_decay=0.5",
                "learner.average_decay",
                0.0625,
            ),
            ("guard.patience_steps=40", "guard.patience_steps", 10),
            ("report.profile_steps=[2,3,60]", "report.profile_steps", (0, 15)),
            ("checkpoint.every_steps=40", "checkpoint.every_steps", 20),
        ),
    ],
)
def test_advice_names_the_equivalent_with_four_updates(words, given, name, converted):
    words += given.split()
    slow = resolve(DEFAULTS, words)
    advice = updates_advice(Draft(slow.config, slow.machine), 1000)
    overrides = advice.partition("For 100 updates, set ")[2].split()
    fast = resolve(DEFAULTS, [*words, *overrides])
    assert (fast.config.learner.updates_per_step, fast.config.run.num_steps) == (4, 25)
    assert attrgetter(name)(fast.config) == converted
    assert updates_advice(Draft(fast.config, fast.machine), 1000) is None


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "updates"), [(30, 1), (60, 2), (100, 4)])
def test_rollout_takes_no_prompt_twice(words, rows, updates):
    assert resolve(DEFAULTS, [*words, f"data.train.0.size={rows}"]).config.learner.updates_per_step == updates


@pytest.mark.slow
def test_dry_run_gives_the_gain_and_settings_that_work(words, capsys):
    train(DEFAULTS, [*words, "run.num_steps=40"], dry_run=True)
    [line] = [line for line in capsys.readouterr().out.splitlines() if "4 updates per rollout would train" in line]
    config = resolve(DEFAULTS, [*words, *line.partition("For 40 updates, set ")[2].split()]).config
    assert (config.run.num_steps, config.learner.updates_per_step, config.rollout.prompts_per_step) == (10, 4, 64)


def test_configuration_in_the_readme_makes_four_updates(words, tmp_path):
    [text] = blocks((ROOT / "README.md").read_text("utf-8"), "yaml")
    (tmp_path / "my.yaml").write_text(text)
    local = [f"run.dir={tmp_path / 'run'}", "evaluation.data=[]"]
    assert resolve(str(tmp_path / "my.yaml"), [*words, *local]).config.learner.updates_per_step == 4


def test_interval_can_have_a_fraction():
    section = EvaluationSection(every_steps=2.5)
    assert [section.num_scheduled(steps) for steps in range(9)] == [0, 0, 0, 1, 1, 2, 2, 2, 3]
    assert '"every_steps":5,' in EvaluationSection(every_steps=5.0).model_dump_json()
    with pytest.raises(ValueError, match="0 or at least 1"):
        EvaluationSection(every_steps=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("model", [SMALL, SEVEN_B])
def test_simulated_run_on_eight_gpus_is_faster(tmp_path, capsys, model):
    def seconds(*given):
        plan(DEFAULTS, [*inputs_for(tmp_path, model), *given], gpus=8, mean_tokens=400, as_json=True)
        return json.loads(capsys.readouterr().out)["run_seconds"]["total"]

    assert seconds(ONE_UPDATE) >= 1.5 * seconds()
