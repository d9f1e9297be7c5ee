"""Tests of what a configuration without a preset resolves to: its held-out prompts, its stop and its selection."""

import json

import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import doubling_steps
from quorum.errors import ConfigError
from quorum.offline.label_model import write_labels
from quorum.orchestration.setup.choosers.evaluation_schedule import DECODE_COST, TRAINING_COST
from quorum.orchestration.setup.choosers.selection import DETECTORS, NEUTRAL_DETECTORS
from quorum.orchestration.setup.evaluation_passes import needs_greedy_pass
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.resolve import resolve
from tests.support.integration.run_helpers import ROOT
from tests.support.settings_logs import create_resolved

MODEL = ROOT / "data/demo/base"
REWARDS = """
def is_short(completions, **_):
    return [float(len(one) < 9) for one in completions]

def matches(completions, answer, **_):
    return [float(one == label) for one, label in zip(completions, answer)]
"""


def write_prompts(path, numbers):
    path.write_text("\n".join(json.dumps({"prompt": f"1+{one}", "answer": str(one + 1)}) for one in numbers))
    return path


@pytest.fixture
def resolved(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rewards.py").write_text(REWARDS)

    def resolved(*overrides, rows=300, source=None, has_bfloat16=False):
        data = write_prompts(tmp_path / f"{rows}.jsonl", range(rows))
        words = ["run.dir=runs/a", f"model.path={MODEL}", f"data.train=[{{path: {data}}}]", *overrides]
        run = resolve(source, words, Machine("cpu", has_bfloat16=has_bfloat16), with_pilot=True)
        run.require_complete()
        assert run.config.problems(is_final=True) == []
        return run.config

    return resolved


def protection(config):
    metric = config.checkpoint.best_metric if config.selects_model else None
    return metric, config.guard.on_alarm, tuple(detector.name for detector in config.guard.detectors)


SELF_REWARD = ("auto", ("stop",), DETECTORS)
OTHER_SIGNAL = ("eval/average_accuracy", (), NEUTRAL_DETECTORS)
NONE = (None, (), ())


def test_plain_configuration_holds_out_stops_selects_and_limits_its_updates(resolved):
    config = resolved()
    assert [one.part for one in (*config.data.train, *config.evaluation.data)] == ["train", "held_out"]
    assert protection(config) == SELF_REWARD
    assert (config.learner.dither, config.learner.max_update_kl) == (True, 0.01)


@pytest.mark.parametrize(
    ("rows", "overrides"),
    [
        (1, []),
        (9, []),
        (94, ["checkpoint.export=last"]),
        (300, ["evaluation.data=[]"]),
        (300, ["data.train.0.part=all"]),
        (300, ["run.mode=rollout_only"]),
    ],
)
def test_run_that_cannot_select_trains_on_all_prompts(resolved, rows, overrides):
    config = resolved(*overrides, rows=rows)
    assert (config.data.train[0].part, config.evaluation.data) == ("all", ())
    assert protection(config) == NONE


def test_replication_neither_holds_out_nor_selects(resolved):
    config = resolved("rollout.max_completion_tokens=24", "data.max_prompt_tokens=24", source="replication")
    assert (config.evaluation.data, protection(config)) == ((), NONE)
    assert (config.learner.dither, config.learner.max_update_kl, config.run.num_steps) == (False, None, 100)


def test_data_set_with_one_prompt_is_trained_on_beside_a_divided_one(resolved, tmp_path):
    config = resolved(f"data.train.1.path={write_prompts(tmp_path / 'one.jsonl', [999])}")
    assert [one.part for one in config.data.train] == ["train", "all"]
    assert len(config.evaluation.data) == 1


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (["voting.labels=remembered"], SELF_REWARD),
        (["voting.labels=anchored"], SELF_REWARD),
        (["voting.labels=teacher", f"voting.labels.options.model={MODEL}/."], SELF_REWARD),
        (["voting.labels=ground_truth", "voting.labels.options.share=0.1"], SELF_REWARD),
        (["voting.rewards=[vote, 'rewards.py:is_short']"], SELF_REWARD),
        (["voting.rewards=['rewards.py:matches']"], SELF_REWARD),
        (["voting.labels=ground_truth"], OTHER_SIGNAL),
        (["voting.labels=ground_truth", "voting.labels.options.share=0.9"], OTHER_SIGNAL),
        (["voting.labels=ground_truth", "voting.labels.options.data_sources=['300']"], OTHER_SIGNAL),
        (["voting.labels=ground_truth", "voting.labels.options.data_sources=[other]"], SELF_REWARD),
        (["voting.labels=teacher", "voting.labels.options.model=org/stronger"], OTHER_SIGNAL),
        (["voting.rewards=['rewards.py:is_short']"], OTHER_SIGNAL),
        (["voting.rewards=[{function: vote, weight: 0}, 'rewards.py:is_short']"], OTHER_SIGNAL),
        (["voting.labels=ground_truth", "report.audit=false"], (None, (), NEUTRAL_DETECTORS)),
        (["voting.labels=ground_truth", "checkpoint.best_metric=eval/health"], (None, (), NEUTRAL_DETECTORS)),
        (["voting.labels=ground_truth", "guard.on_alarm=[rollback]"], (None, ("rollback",), NEUTRAL_DETECTORS)),
        (["checkpoint.best_metric=eval/agreement_mean"], NONE),
        (["voting.rule=random"], NONE),
        (["voting.rule=format_only"], NONE),
        (["checkpoint.export=last"], NONE),
        (["evaluation.greedy=never"], SELF_REWARD),
    ],
)
def test_signs_of_collapse_judge_only_self_reward(resolved, overrides, expected):
    assert protection(resolved(*overrides)) == expected


@pytest.mark.parametrize(
    ("origin", "expected"), [({"model": str(MODEL)}, SELF_REWARD), ({"model": "x/y"}, OTHER_SIGNAL), ({}, OTHER_SIGNAL)]
)
def test_label_table_is_self_reward_only_if_the_base_model_made_it(resolved, tmp_path, origin, expected):
    table = write_labels(tmp_path / "labels.parquet", [{"prompt_id": "a", "label": "1"}], origin)
    assert protection(resolved("voting.labels=table", f"voting.labels.options.path={table}")) == expected


@pytest.mark.parametrize(("labels", "metric"), [("vote", "eval/health"), ("ground_truth", None)])
def test_answers_of_trained_prompts_never_select(resolved, tmp_path, labels, metric):
    overlapping = write_prompts(tmp_path / "test.jsonl", range(100, 311))
    assert protection(resolved(f"evaluation.data.0.path={overlapping}", f"voting.labels={labels}"))[0] == metric


@pytest.mark.parametrize("is_resumed", [False, True])
def test_stored_signs_yield_when_ground_truth_replaces_the_vote(tmp_path, is_resumed):
    machine = Machine("cpu", has_bfloat16=False)
    data = write_prompts(tmp_path / "p.jsonl", range(300))
    run = resolve(None, [f"run.dir={tmp_path}/a", f"model.path={MODEL}", f"data.train.0.path={data}"], machine)
    create_resolved(run)

    def changed_run(*words):
        if is_resumed:
            return resolve(None, words, machine, resume=tmp_path / "a").config
        return resolve(tmp_path / "a/config.yaml", [f"run.dir={tmp_path}/b", *words], machine).config

    assert protection(changed_run("learner.learning_rate=1e-6")) == SELF_REWARD
    assert protection(changed_run("voting.labels=ground_truth")) == OTHER_SIGNAL
    assert changed_run("voting.labels=ground_truth", "guard.on_alarm=[stop]").guard.on_alarm == ("stop",)


def test_every_candidate_of_a_run_on_ground_truth_gets_greedy_answers(resolved):
    assert needs_greedy_pass(resolved("voting.labels=ground_truth"), step=3, num_rollbacks=0)


def test_long_run_evaluates_at_doubling_intervals_and_the_even_ones_that_fit(resolved):
    evaluation = resolved("run.num_steps=96", "rollout.prompts_per_step=15").evaluation
    steps = [step for step in range(1, 97) if evaluation.num_scheduled(step) > evaluation.num_scheduled(step - 1)]
    assert steps == [3, 6, 12, 24, 48, 72, 96]


@pytest.mark.parametrize("num_steps", [1, 2, 7, 25, 33, 1000])
def test_doubling_intervals_give_at_most_seven_evaluations(resolved, num_steps):
    first = resolved(f"run.num_steps={num_steps}").evaluation.doubling_from
    assert 2 <= len({0, *doubling_steps(first, num_steps), num_steps}) <= 7


def test_users_interval_replaces_the_automatic_schedule(resolved):
    assert resolved("evaluation.every_steps=10").evaluation.num_scheduled(100) == 10
    assert resolved("evaluation.every_steps=10", "evaluation.doubling_from=5").evaluation.num_scheduled(100) == 11
    assert resolved("evaluation.every_steps=0").evaluation.num_scheduled(100) == 0


@pytest.mark.parametrize(("num_steps", "intervals"), [(4, (10, 5)), (25, (13, 5)), (50, (25, 10)), (5000, (50, 20))])
def test_checkpoint_interval_and_patience_follow_the_length_of_the_run(resolved, num_steps, intervals):
    config = resolved(f"run.num_steps={num_steps}")
    assert (config.checkpoint.every_steps, config.guard.patience_steps) == intervals


ASYNCHRONOUS = "rollout.max_off_policy_steps=1"
STORED_GROUPS = ["run.mode=train_only", "data.groups=other", "learner.updates_per_step=1"]


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ([ASYNCHRONOUS], {"importance": {"mode": "truncate"}, "old_logprobs": "auto"}),
        ([ASYNCHRONOUS, "learner.importance.mode=mask"], {"importance": {"mode": "mask"}}),
        ([ASYNCHRONOUS, "learner.old_logprobs=rollout"], {"importance": {"mode": "off"}}),
        (
            [ASYNCHRONOUS, "learner.importance.mode=truncate", "learner.updates_per_step=4"],
            {"old_logprobs": "recompute"},
        ),
        (STORED_GROUPS, {"importance": {"mode": "truncate"}}),
        ([*STORED_GROUPS, "learner.importance.mode=off"], {"importance": {"mode": "off"}}),
        (["rollout.top_p=0.9", "learner.updates_per_step=2"], {"old_logprobs": "recompute"}),
        (["learner.algorithm=grpo", "learner.kl.coefficient=0.01"], {"kl": {"place": "loss"}}),
        (["learner.offload=all"], {"zero_stage": 3}),
        (["learner.epochs_per_step=2"], {"updates_per_step": 2}),
        (["learner.schedule=cosine"], {"decay_updates": 100, "updates_per_step": 4}),
    ],
)
def test_conflict_with_one_fix_is_resolved(resolved, overrides, expected):
    learner = resolved(*overrides).learner.model_dump()
    for name, value in expected.items():
        assert (value.items() <= learner[name].items()) if isinstance(value, dict) else learner[name] == value


def test_conflict_is_refused_if_the_user_has_ruled_out_its_fix():
    with pytest.raises(ConfigError, match="no off-policy correction"):
        load_config("guessing", [ASYNCHRONOUS, "learner.importance.mode=off", "learner.old_logprobs=auto"])


def test_dithering_yields_to_a_layout_that_would_export_its_offsets(resolved):
    layout = ["learner.zero_stage=1", "rollout.dtype=float32"]
    assert not resolved(*layout, has_bfloat16=True).learner.dither


def test_small_run_watches_its_training_prompts(resolved):
    config = resolved(rows=94)
    assert [one.path for one in config.evaluation.data] == [one.path for one in config.data.train]
    assert config.data.train[0].part == "all" and protection(config) == ("eval/health", ("stop",), DETECTORS)
    assert resolved("voting.labels=ground_truth", rows=94).evaluation.data == ()


@pytest.mark.parametrize(("num_steps", "batch", "interval"), [(1000, 64, 100), (25, 64, 0), (200, 1, 0)])
def test_long_run_adds_even_intervals_that_it_can_afford(resolved, num_steps, batch, interval):
    evaluation = resolved(f"run.num_steps={num_steps}", f"rollout.prompts_per_step={batch}").evaluation
    assert evaluation.every_steps == interval and evaluation.doubling_from


@pytest.mark.parametrize("num_steps", [120, 200, 400])
def test_even_intervals_keep_evaluations_under_a_tenth_of_the_tokens(resolved, num_steps):
    sizes = ["rollout.prompts_per_step=16", "rollout.completions_per_prompt=8", "evaluation.completions_per_prompt=4"]
    evaluation = resolved(f"run.num_steps={num_steps}", *sizes).evaluation
    evaluated = (evaluation.num_scheduled(num_steps - 1) + 2) * 30 * (evaluation.completions_per_prompt + 1)
    assert evaluation.every_steps and evaluated < (evaluated + num_steps * 16 * 8) / 10


def test_answers_for_some_training_prompts_are_held_out(resolved, tmp_path):
    answered = write_prompts(tmp_path / "answered.jsonl", range(0, 300, 9))
    config = resolved(f"evaluation.data.0.path={answered}")
    assert len(config.data.train[0].held_out.excluded_ids) == 34 and protection(config) == SELF_REWARD


@pytest.mark.parametrize(("rows", "part", "metric"), [(300, "held_out", "auto"), (15, "all", "eval/health")])
def test_tiny_evaluation_file_keeps_the_stop_and_the_selection(resolved, tmp_path, rows, part, metric):
    config = resolved(f"evaluation.data.0.path={write_prompts(tmp_path / 'tiny.jsonl', range(400, 404))}", rows=rows)
    assert [source.part for source in config.evaluation.data] == ["all", part]
    assert protection(config) == (metric, ("stop",), DETECTORS)


def test_thinking_model_spends_its_budget_on_samples_of_few_prompts(resolved, tmp_path):
    exam = write_prompts(tmp_path / "exam.jsonl", range(400, 460))
    words = ["rollout.prompts_per_step=64", "rollout.completions_per_prompt=16", "run.num_steps=25"]
    config = resolved(f"evaluation.data.0.path={exam}", 'data.chat_template="{{ messages[0].content }}<think>"', *words)
    evaluation = config.evaluation
    assert (evaluation.greedy, evaluation.completions_per_prompt) == ("never", 40)
    evaluated = (evaluation.num_scheduled(24) + 2) * 60 * 40 * DECODE_COST
    assert evaluated <= (evaluated + 25 * 64 * 16 * (DECODE_COST + TRAINING_COST)) / 4
    assert protection(config) == SELF_REWARD


def test_run_that_only_hours_limit_keeps_small_evaluation_groups(resolved):
    words = ["rollout.prompts_per_step=64", "rollout.completions_per_prompt=16", "run.max_hours=1"]
    assert resolved(*words).evaluation.completions_per_prompt == 4
    assert resolved(*words, "run.num_steps=25").evaluation.completions_per_prompt > 4
