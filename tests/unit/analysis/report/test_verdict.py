"""Tests of what the summary, the report and the RESULT line say about whether training helped."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from quorum.analysis.report.report import story, write_report
from quorum.analysis.report.run_view import RunView
from quorum.analysis.report.summary import closing
from quorum.analysis.report.verdict import verdict
from quorum.api import RunResult
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.orchestration.monitoring.audit.transitions import chance_of_turning_right, transitions
from quorum.orchestration.records.evaluation_identity import record_evaluation_settings
from quorum.orchestration.records.jsonl import append_rows, read_rows
from quorum.types import Role
from tests.support.builders import make_prompt
from tests.support.run_builder import ANSWERS, close_step, evaluate, make_run, other_training_file

NUM_PROMPTS = 40


def new_run(path: Path, references: Sequence[str | None] = ("7",) * NUM_PROMPTS, **changes) -> RunConfig:
    """Create a run that has finished its four training steps and has no evaluations yet."""
    config = make_run(path / "run", references, **{"data": other_training_file(path / "run")} | changes)
    close_step(config.run_path, config, 3, {0: ["7", "7"]}, Role.TRAIN)
    return config


def summary(config: RunConfig, between: tuple[int, int] | None = None) -> str:
    return " ".join(story(config.run_path, between).split())


def figures(config: RunConfig) -> dict[str, float]:
    return RunResult(config.run_path, 4, Path("m"), Path("r.html"), 1.0, 0).figures()


def right(count: int, other: str = "w") -> str:
    """Return greedy completions of which the first `count` are right."""
    return ("R" * count).ljust(NUM_PROMPTS, other)


def repeated(greedy: str) -> list[str]:
    return [letter * 4 for letter in greedy]


HALF = ["RRww"] * NUM_PROMPTS


@pytest.mark.parametrize(
    ("greedy_before", "sampled_after", "greedy_after", "said"),
    [
        (right(20), repeated(right(36)), right(36), "The model improved. Greedy accuracy rose from 50% to 90%."),
        (right(28), repeated(right(14)), right(14), "The model got worse. Greedy accuracy fell from 70% to 35%."),
        (right(40), repeated(right(30)), right(30), "The model got worse with greedy decoding. Greedy accuracy fell"),
        (right(20), HALF, right(22), "no clear change in accuracy. Greedy accuracy went from 50% to 55%, which is"),
        (
            right(32),
            repeated(right(32)),
            right(32),
            "caught up with greedy decoding: the base model already reached 80%",
        ),
        (right(20), ["Rwwx"] * NUM_PROMPTS, right(36), "The result is mixed."),
        ("", repeated(right(36)), right(36), "a gain with greedy decoding has not been shown"),
    ],
    ids=["better", "worse", "worse-but-better-sampled", "noise", "caught-up", "mixed", "no-baseline"],
)
def test_summary_and_report_state_the_result(tmp_path: Path, greedy_before, sampled_after, greedy_after, said) -> None:
    config = new_run(tmp_path)
    evaluate(config, 0, HALF, greedy_before)
    evaluate(config, 4, sampled_after, greedy_after)
    text, page = summary(config), write_report(config.run_path).read_text()
    assert said in text and said.split(". ")[0] in page and "quorum review" not in text
    assert f"`quorum controls {config.run_path}/config.yaml`" in story(config.run_path), "it must stay on one line"
    assert ("no greedy accuracy for the base model. To measure it" in text) == (not greedy_before)
    assert ("greedy_before" in figures(config)) == bool(greedy_before) == ("Held-out greedy accuracy" in page)
    assert ('<span class="warning">The model got worse' in page) == ("got worse" in said)


def test_sampling_that_passed_greedy_decoding_within_noise_has_not_merely_caught_up(tmp_path: Path) -> None:
    config = new_run(tmp_path)
    evaluate(config, 0, ["Rwwx"] * NUM_PROMPTS, right(20))
    evaluate(config, 4, repeated(right(23)), right(23))
    assert "The model improved when sampling, but a gain with greedy" in summary(config)


@pytest.mark.parametrize("references", [["7", "1"] * 20, [None] * 40, ["7"] * 40], ids=["half", "unknown", "all"])
def test_one_answer_for_all_prompts_is_named_unless_it_is_right(tmp_path: Path, references) -> None:
    config = new_run(tmp_path, references)
    for step, count in ((0, 39), (4, 40)):
        evaluate(config, step, repeated(right(count)), right(count))
    said = (
        "Warning: the model after 4 steps gives the same answer, '7', to 100% of the held-out prompts. The base model "
        "already gave that answer to 97.5% of them."
    )
    assert (said in summary(config)) == (references[:2] != ["7", "7"])
    assert ("mostly shows how often that answer is right" in summary(config)) == ("1" in references)


def test_quoted_answer_cannot_imitate_output_or_add_markup(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(ANSWERS, "w", "<b>\x1b[2J\nRESULT " + "y" * 500)
    config = new_run(tmp_path, [None] * NUM_PROMPTS)
    for step in (0, 4):
        evaluate(config, step, repeated(right(0)), right(0))
    [warning] = [one for one in verdict(RunView(config.run_path)).sentences if "same answer" in one]
    assert warning.isprintable() and len(warning) < 160 and "<b>\\x1b" not in write_report(config.run_path).read_text()


@pytest.mark.parametrize("references", [["7"], [None]])
@pytest.mark.parametrize("letter", "-cR")
def test_one_prompt_is_summarized_with_or_without_an_answer(tmp_path: Path, references, letter: str) -> None:
    config = new_run(tmp_path, references)
    evaluate(config, 0, ["--"], "-")
    evaluate(config, 4, [letter * 2], letter)
    assert ("no clear change in accuracy" if references[0] else "Accuracy is unknown") in summary(config)
    assert write_report(config.run_path).is_file() and "nan" not in json.dumps(figures(config)).lower()


def test_free_text_is_not_judged_by_exact_matches_alone(tmp_path: Path) -> None:
    config = new_run(tmp_path, voting={"extractor": "text", "rule": "consensus"})
    for step in (0, 4):
        evaluate(config, step, HALF, right(20))
    assert "Accuracy says little about free text" in summary(config)


def test_control_run_does_not_suggest_controls(tmp_path: Path) -> None:
    config = new_run(tmp_path, voting={"extractor": "last_number", "rule": "format_only"})
    evaluate(config, 0, HALF, right(20))
    assert "quorum controls" not in summary(config)


def test_training_on_stored_groups_also_names_the_review(tmp_path: Path) -> None:
    view = RunView(new_run(tmp_path, evaluation={}).run_path)
    view.config = changed(view.config, {"run.mode": "train_only"})
    assert "quorum review" in verdict(view).notes[0]


def test_noise_estimate_is_flagged_if_most_completions_have_no_answer(tmp_path: Path) -> None:
    config = new_run(tmp_path)
    for step, sampled in ((0, ["Rccc"] * NUM_PROMPTS), (2, HALF), (4, HALF)):
        evaluate(config, step, sampled)
    assert "probably too low, because 75% of the earlier completions had no answer" in summary(config)
    assert "too low" not in summary(config, (2, 4))


def test_answering_more_often_is_told_apart_from_being_right_more_often(tmp_path: Path) -> None:
    config = new_run(tmp_path)
    evaluate(config, 0, ["Rwccccc-"] * NUM_PROMPTS, right(10, "c"))
    evaluate(config, 4, ["RRRRwwww"] * NUM_PROMPTS, right(20))
    text = summary(config)
    assert "The model answers more often. There is no clear change in how often its answers are right." in text
    assert "Greedy completions with an answer 25% 100%" in text and "cut off by the length limit 75% 0%" in text
    assert "cut off by the length limit 62.5% 0% finished without an answer 12.5% 0%" in text
    assert "Accuracy among completions with an answer 50% 50%" in text
    assert "The length limit cut off up to 75% of the completions of the base model" in text
    new = {"greedy_before": 0.25, "greedy_after": 0.5, "answered_before": 0.25, "answered_after": 1.0}
    assert new.items() <= figures(config).items()


def test_giving_up_on_hard_prompts_is_not_reported_as_being_right_more_often(tmp_path: Path) -> None:
    config = new_run(tmp_path)
    evaluate(config, 0, repeated(right(20)))
    evaluate(config, 4, repeated(right(20, "-")))
    text = summary(config)
    assert "with an answer 50% 100% on the 20 prompts answered both times 100% 100% +0.0" in text
    assert "The model answers less often. There is no clear change in how often its answers are right." in text


def test_greedy_evaluation_of_an_earlier_release_counts_as_greedy(tmp_path: Path) -> None:
    config = new_run(tmp_path, evaluation={"data": [{"path": str(tmp_path / "sums.jsonl")}], "temperature": 0})
    evaluate(config, 0, right(28))
    assert "held-out prompts was: greedy 70%." in summary(config)
    evaluate(config, 4, right(14))
    current = summary(config), figures(config)
    for path in (config.run_path / "audit" / name for name in ("eval.jsonl", "prompts.jsonl")):
        rows = [{key: value for key, value in row.items() if "greedy" not in key} for row in read_rows(path)]
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    text = summary(config)
    assert (text, figures(config)) == (current[0], pytest.approx(current[1]))
    assert "The model got worse. Greedy accuracy fell from 70% to 35%." in text and "Sampled" not in text
    assert figures(config)["greedy_before"] == 0.7 and transitions(config.run_path).expected_by_chance == 0


def test_sets_have_equal_weight_and_a_loss_on_one_set_is_named(tmp_path: Path) -> None:
    config = new_run(tmp_path, ["7"] * 38 + [None] * 2)
    sources = dict.fromkeys(range(10), "small")
    for step, greedy in ((0, right(10)), (4, "w" * 10 + "R" * 30)):
        evaluate(config, step, repeated(greedy), greedy, sources=sources)
    text = summary(config)
    assert "Greedy accuracy 50% 50% +0.0" in text and "on small (10 prompts) 100% 0%" in text
    assert "on sums (28 prompts) 0% 100%" in text
    assert "Warning: accuracy fell on the evaluation set small." in text
    assert "on 38 held-out prompts. It omits 2 more without usable ground truth." in text


def test_run_without_ground_truth_counts_changed_answers_and_names_the_review(tmp_path: Path) -> None:
    config = new_run(tmp_path, [None] * 4)
    evaluate(config, 0, ["RR", "RR", "ww", "c-"], "RRwc")
    evaluate(config, 4, ["RR", "RR", "ww", "RR"], "RwxR")
    text = summary(config)
    assert "Rising agreement is not evidence of improvement" in text
    assert "The greedy answer changed on 3 of 4 held-out prompts, including 1 that had no answer before." in text
    assert f"`quorum review {config.run_path}`" in text and "Sampled completions with an answer 75% 100%" in text
    assert figures(config) == {"seconds": 1.0}
    for path in config.run_path.glob("groups/greedy-*"):
        path.unlink()
    assert "majority answer changed on 1 of 4 held-out prompts. That count includes sampling noise" in summary(config)


def test_run_without_an_evaluation_set_asks_for_a_prompt_file(tmp_path: Path) -> None:
    config = new_run(tmp_path, evaluation={})
    assert f"`quorum review {config.run_path} --prompts FILE`" in summary(config)


def test_interrupted_run_says_which_steps_are_not_covered(tmp_path: Path) -> None:
    config = new_run(tmp_path)
    evaluate(config, 0, HALF, right(32))
    assert "only the evaluation after 0 steps was scored" in summary(config) and "greedy 80%" in summary(config)
    evaluate(config, 2, repeated(right(32)))
    text = summary(config)
    assert "caught up" in text and "It does not cover the later training, up to 4 steps." in text
    assert "no greedy accuracy for the model after 2 steps" in text
    evaluate(config, 4, repeated(right(40)), right(40), attempt=1)
    assert "The model improved." in summary(config) and "Warning" not in summary(config)
    assert "compares the model after 2 steps with the model after 4 steps" in summary(config, (2, 4))
    for attempt, temperature in enumerate((1.0, 0.5)):
        record_evaluation_settings(config.run_path, attempt, [make_prompt()], temperature)
    assert "only the evaluation after 4 steps was scored" in summary(config)


def test_evaluation_of_rolled_back_weights_is_not_reported_as_the_result(tmp_path: Path) -> None:
    config = new_run(tmp_path)
    for step, count in ((0, 20), (2, 36), (4, 0)):
        evaluate(config, step, repeated(right(count)), right(count))
    assert "The model got worse." in summary(config)
    alarm = {"branch": 0, "step": 4, "kind": "alarm", "score": 1.0, "reason": "collapse", "rollback_to": 2}
    append_rows(config.run_path / "guard.jsonl", [alarm])
    text = summary(config)
    assert "rolled the run back from step 4 to step 2" in text and "Greedy accuracy rose from 50% to 90%" in text
    assert "compared after 0 steps and after 2 steps" in text


def test_summary_needs_only_the_scores_if_the_completions_were_deleted(tmp_path: Path) -> None:
    config = new_run(tmp_path)
    evaluate(config, 0, HALF, right(20))
    evaluate(config, 4, HALF, right(36))
    shutil.rmtree(config.run_path / "groups")
    text = summary(config)
    assert "Greedy accuracy rose from 50% to 90%" in text and "sampling noise alone would cause is unknown" in text


@pytest.mark.parametrize(
    ("scored", "said"),
    [
        ({}, {}),
        ({0: 10}, {"before": 0.25}),
        ({8: 30}, {"after": 0.75}),  # A resume changed the prompts, so no baseline exists.
        ({0: 10, 8: 30}, {"before": 0.25, "after": 0.75, "gain": 0.5}),
        ({0: 10, 4: 20}, {"before": 0.25}),  # The last evaluation was not scored.
    ],
)
def test_gain_is_reported_only_with_two_comparable_evaluations(tmp_path: Path, scored, said) -> None:
    config = new_run(tmp_path)
    for step, count in scored.items():
        evaluate(config, step, repeated(right(count)), right(count))
    if 8 not in scored:
        close_step(config.run_path, config, 8, {0: ["7"]}, Role.EVAL)
    expected = {f"{name}_{when}": value for name in ("accuracy", "majority") for when, value in said.items()}
    for when in said.keys() - {"gain"}:
        expected |= {f"greedy_{when}": said[when], f"answered_{when}": 1.0}
    assert figures(config) == {"seconds": 1.0, **expected}


# ---- The statistics


@pytest.mark.parametrize("n", [2, 4, 8, 16])
@pytest.mark.parametrize(
    ("concentration", "least"), [((1, 1, 0.2, 0.2), 0.85), ((0.3, 0.3, 0.1, 0.1), 0.85), ((1, 0.5, 0.5, 2), 0.68)]
)
def test_expected_changes_match_a_frozen_model_that_is_evaluated_twice(n: int, concentration, least: float) -> None:
    """Each prompt has fixed probabilities for the right answer, two wrong answers and no answer.

    In the last case, half of the completions have no answer. The estimate is then known to be up to 30% too low.
    """
    generator = np.random.default_rng(0)
    model = generator.dirichlet(concentration, 20_000)
    first, second = (generator.multinomial(n, model)[:, :3] for _ in range(2))
    was_right, is_right = (votes[:, 0] > votes[:, 1:].max(axis=1) for votes in (first, second))
    expected = sum(
        count * chance_of_turning_right(tuple(sorted(filter(None, votes), reverse=True)), n, votes[0])
        for votes, count in Counter(map(tuple, first.tolist())).items()
    )
    assert least < expected / (np.sum(was_right != is_right) / 2) < 1.05


def test_stored_frozen_model_shows_changes_but_no_gain(tmp_path: Path) -> None:
    generator, config = np.random.default_rng(0), new_run(tmp_path, ["7"] * 400)
    model = generator.dirichlet((1, 1, 0.2, 0.2), 400)
    for step in (0, 4):
        evaluate(config, step, ["".join(generator.choice([*"Rwx-"], 8, p=chances)) for chances in model])
    found = transitions(config.run_path)
    observed = (len(found.wrong_to_right) + len(found.right_to_wrong)) / 2
    assert observed > 25 and found.expected_by_chance == pytest.approx(observed, rel=0.25)
    assert "There is no clear change in accuracy." in summary(config)


@pytest.mark.parametrize("has_warnings", [False, True])
def test_a_run_closes_with_its_verdict_model_and_next_command(tmp_path: Path, monkeypatch, has_warnings) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    config = new_run(tmp_path)
    path = config.run_path
    (path / "model").mkdir()
    evaluate(config, 0, ["Rwc-"] * NUM_PROMPTS, right(8, "-"))
    evaluate(config, 4, repeated(right(30)), right(30))
    if has_warnings:
        signs = {"vote/modal_answer_share": 1.0, "sync/logprob_gap_mean": 9.0, "vote/no_label_share": 0.9}
        signs["rollout/tool_call_share"] = 0.0
        append_rows(path / "metrics.jsonl", [{"step": 3, "branch": 0, "incarnation": 0, **signs}])
    lines = closing(path).splitlines()
    text = " ".join(" ".join(lines).split())
    assert len(lines) < 20 and "Greedy accuracy rose from 20% to 75%" in text and "Greedy accuracy 20% 75% +55" in text
    assert text.endswith(f"model: {path}/model details: quorum report {path} next: quorum controls {path}/config.yaml")
    assert ("Warning: no training completion" in text) == ("more warning" in text) == has_warnings


def test_a_stopped_run_is_advised_to_evaluate_its_checkpoint(tmp_path: Path) -> None:
    config = new_run(tmp_path)
    evaluate(config, 0, HALF, right(20))
    (config.run_path / "checkpoints/step-000004").mkdir(parents=True)
    (config.run_path / "checkpoints/latest").write_text("step-000004")
    assert "OUT --step 4` and then `quorum eval`" in summary(config) and "quorum controls" not in summary(config)


@pytest.mark.parametrize(
    ("before", "after", "health", "warns"),
    [
        ("R---", "RRRR", (0.25, 1), True),
        ("RRw-", "RRRR", (0.5, 1), False),
        ("RRwx", "RRRw", (0.5, 0.75), False),
        ("R---", "wwww", (0.25, 0), False),
    ],
)
def test_a_label_free_gain_from_more_answers_alone_is_named(tmp_path: Path, before, after, health, warns) -> None:
    config = new_run(tmp_path, [None] * NUM_PROMPTS)
    for step, answers, value in zip((0, 4), (before, after), health, strict=True):
        evaluate(config, step, [answers, "----"] * 20, right(20))
        row = {"step": step, "branch": 0, "incarnation": 0, "eval/health": value, "eval/agreement_mean": value}
        append_rows(config.run_path / "metrics.jsonl", [row])
    assert ("only because the model answers more often" in " ".join(closing(config.run_path).split())) == warns


def test_tiny_set_keeps_its_row_but_decides_neither_verdict_nor_selection(tmp_path: Path) -> None:
    config = new_run(tmp_path, ["7"] * 40)
    for step, greedy in ((0, right(8)), (4, "w" * 8 + "R" * 32)):
        evaluate(config, step, repeated(greedy), greedy, sources=dict.fromkeys(range(8), "tiny"))
    text = summary(config)
    assert "Greedy accuracy 0% 100% +100.0" in text and "on tiny (8 prompts) 100% 0%" in text
    assert "The means leave out the evaluation set tiny," in text and "equal weight" not in text
    assert (figures(config)["greedy_after"], figures(config)["accuracy_after"]) == (1, 1)
