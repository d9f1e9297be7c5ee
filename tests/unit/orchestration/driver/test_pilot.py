"""The pilot judges majorities and lengths, and estimates the time."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from quorum.configs.load import load_config
from quorum.errors import NothingToLearn
from quorum.orchestration.driver.pilot import _check_programs, check_first_completions, check_pilot
from quorum.orchestration.driver.pilot_times import PilotTimes
from quorum.orchestration.setup.choosers.token_limits import limits_after_pilot
from quorum.types import Outcome
from tests.support.defaults import DEFAULTS
from tests.support.run_builder import make_tally


def auto(*overrides):
    selection = ["evaluation.data.0.path=t.csv", "checkpoint.export=best"]
    return load_config(DEFAULTS, ["model.path=m", "data.train.0.path=p.csv", *selection, *overrides])


@pytest.mark.parametrize(
    "override", ["rollout.engine=fake", "run.mode=rollout_only", "checkpoint.export=last", "voting.rule=random"]
)
def test_fake_engine_and_runs_that_do_not_select_are_never_stopped(override):
    tallies = [make_tally(0, ["1", "2", "3", "4"])] * 100
    with pytest.raises(NothingToLearn):
        check_pilot(auto(), tallies, [1] * 400)
    check_pilot(auto(override), tallies, [1] * 400)


@pytest.mark.parametrize(
    ("size", "num_prompts", "num_decided", "stops"),
    [(4, 30, 1, True), (8, 30, 1, False), (8, 30, 0, False), (8, 100, 2, False), (16, 100, 0, True)],
)
def test_rare_majorities_in_small_groups_need_not_stop_training_with_larger_ones(size, num_prompts, num_decided, stops):
    config = auto(f"rollout.completions_per_prompt={size}")
    tallies = [make_tally(n, list("1123" if n < num_decided else "1234")) for n in range(num_prompts)]
    with pytest.raises(NothingToLearn, match="have a majority") if stops else nullcontext():
        check_pilot(config, tallies, [1] * 4 * num_prompts)


@pytest.mark.parametrize(
    ("parameters", "stops"), [("completions, **kwargs", False), ("data_source, solution_str, ground_truth", True)]
)
def test_a_reward_that_needs_no_label_can_train_without_majorities(tmp_path, parameters, stops):
    file = tmp_path / f"reward_{stops}.py"
    file.write_text(f"def score({parameters}): ...")
    config = auto(f"voting.rewards=[vote, '{file}:score']")
    with pytest.raises(NothingToLearn) if stops else nullcontext():
        check_pilot(config, [make_tally(n, list("1234")) for n in range(100)], [1] * 400)


@pytest.mark.parametrize(
    ("num_cut_off", "num_unparsed", "warning"),
    [(4, 12, ""), (5, 0, "cuts off 5 of"), (24, 0, "cuts off 24 of"), (2, 15, "17 of the pilot's 32")],
)
def test_truncation_and_missing_answers_get_a_warning(caplog, num_cut_off, num_unparsed, warning):
    outcomes = [Outcome.TRUNCATED] * num_cut_off + [Outcome.UNPARSED] * num_unparsed + [Outcome.ANSWERED] * 32
    check_first_completions(auto(), [SimpleNamespace(outcomes=outcomes[:32])])
    assert warning in caplog.text and len(caplog.records) == bool(warning)


@pytest.mark.parametrize(
    ("question", "ending", "answer", "stops"),
    [
        ("Solve the task.", "", None, True),
        ("Write a function to add.", "\\boxed{2}", "2", True),
        ("What does f return?", "\\boxed{2}", "2", False),
        ("Write a function to add.", "```output\n2\n```", None, False),
    ],
)
def test_source_whose_replies_are_programs_stops_the_run(question, ending, answer, stops):
    def group(source, text, answer):
        prompt = SimpleNamespace(text=question, data_source=source, extractor=None)
        stored = SimpleNamespace(completions=[SimpleNamespace(text=text)] * 2)
        return SimpleNamespace(prompt=prompt, collected_tally=make_tally(0, [answer] * 2), ref=stored)

    program = f"```python\ndef f():\n    return 2\n```\n{ending}"
    groups = [group("sums", "It is 2.", "2")] * 13 + [group("code", program, answer)] * 3
    message = r"6 of the pilot's 6 replies to code are programs.* voting\.rewards="
    with pytest.raises(NothingToLearn, match=message) if stops else nullcontext():
        _check_programs(auto(), groups, SimpleNamespace(values=lambda refs, purpose: refs))


@pytest.mark.parametrize(
    ("context", "advice"), [(None, "tokens=49152"), (40960, "tokens=39936"), (13312, "context has no room")]
)
def test_the_advised_limit_stays_within_the_context(context, advice):
    tallies = [SimpleNamespace(outcomes=[Outcome.TRUNCATED] * 32)]
    with pytest.raises(NothingToLearn, match=advice):
        check_first_completions(auto("rollout.max_completion_tokens=12288"), tallies, context)


@pytest.mark.parametrize(
    ("lengths", "limit"), [([5] * 32, 256), ([100] * 29 + [768] * 3, 512), ([100] * 28 + [768] * 4, 768)]
)
def test_the_limit_leaves_room_to_triple_and_never_rises(lengths, limit):
    assert limits_after_pilot(768, lengths, "cpu")[0].value == limit


def test_the_estimate_follows_the_counts_of_the_configuration():
    def times(*overrides, device="cpu"):
        plan = SimpleNamespace(device=device, num_samplers=1, num_ranks=1)
        return PilotTimes(auto(*overrides), plan, [50] * 16, [100] * 32, seconds=10)

    like_pilot = "evaluation.completions_per_prompt=2", "evaluation.greedy=never", "checkpoint.export=last"
    assert times(*like_pilot).evaluation_seconds(16) == 10
    step = times("rollout.prompts_per_step=16").step_seconds()
    larger = "rollout.prompts_per_step=64", "learner.updates_per_step=4"
    assert times(*larger).step_seconds() == pytest.approx(4 * step, rel=0.05)
    assert times(*larger, "learner.epochs_per_step=2").step_seconds() > 5 * step
    assert times(device="cuda").step_seconds() < step / 2, "the pilot leaves most of a GPU idle"
