"""Tests the errors for unusable steps, the prompt histories and the guard's switch of the label source."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig, VotingSection
from quorum.errors import ConfigError, DataError, StorageError
from quorum.offline.label_model import write_labels
from quorum.offline.replay import Span, check_steps
from quorum.orchestration.config_loader import registries
from quorum.orchestration.driver.groups.group_state import Group
from quorum.orchestration.driver.groups.votes import (
    StepVote,
    explain_empty_step,
    has_too_few_answers,
    kept_states,
    label_history,
    prompt_histories,
    unread,
)
from quorum.orchestration.driver.settings import effective_config
from quorum.orchestration.records.guard_record import GuardRecord, Intervention
from quorum.orchestration.setup.inputs import load_base_agreements
from quorum.types import EndState, GroupKey, Role, RolloutGroup, RolloutMetadata, UpdateStats, prompt_id_of
from quorum.voting.api import Voting
from quorum.voting.resolve import PromptPast
from tests.support.builders import make_completion, make_group, make_prompt, make_receipt, make_scored, run_config
from tests.support.resolving import preflight

PLAIN, BOXED = "So he has 7 apples. \x1b[31m", "So it is \\boxed{7}."


class Log:
    """A fake log whose object references are the groups themselves."""

    def values(self, refs: list[Any], what: str) -> list[Any]:
        return refs


class BrokenLog:
    def values(self, refs: list[Any], what: str) -> list[Any]:
        raise StorageError("lost")


def voted(config: RunConfig, texts: Sequence[str], *, num_groups: int = 16, end: str = "stop") -> StepVote:
    """Return a step's vote on groups of 16 completions, which cycle through `texts`."""

    def drawn(group_id: int) -> RolloutGroup:
        own = [texts[(16 * group_id + index) % len(texts)] for index in range(16)]
        made = [make_completion(index, [5, 6], text=text, finish_reason=end) for index, text in enumerate(own)]
        return make_group(made, group_id=group_id)

    groups = [drawn(group_id) for group_id in range(num_groups)]
    with Voting(config.voting) as voting:
        tallies = voting.tally(groups)
    records = [
        Group(
            GroupKey(0, Role.TRAIN, group.group_id),
            receipt=RolloutMetadata.of(group, sampler_id="s0", num_prefilled_tokens=0, seconds=1.0),
            ref=group,
            tally=tally,
        )
        for group, tally in zip(groups, tallies, strict=True)
    ]
    return StepVote(groups=records)


@pytest.mark.parametrize(
    ("texts", "overrides", "is_hopeless"),
    [
        ([PLAIN], [], True),
        ([PLAIN], ["voting.extractor=auto"], False),
        ([BOXED, *[PLAIN] * 4], [], False),
        ([BOXED, *[PLAIN] * 31], [], True),
    ],
)
def test_one_readable_answer_in_five_is_enough(texts: list[str], overrides: list[str], is_hopeless: bool) -> None:
    config = load_config("demo", overrides)
    assert has_too_few_answers(config, voted(config, texts)) is is_hopeless
    assert not has_too_few_answers(config, voted(config, texts, num_groups=4)), "too few prompts to tell"


@pytest.mark.parametrize(
    ("overrides", "is_hopeless"),
    [([], True), (["voting.truncated=vote"], False), (["voting.truncated=vote", "learner.overlong.mask=true"], True)],
)
def test_truncated_completions_are_unusable_only_when_masked(overrides: list[str], is_hopeless: bool) -> None:
    config = load_config("demo", overrides)
    vote = voted(config, [BOXED], end="length")
    assert has_too_few_answers(config, vote) is is_hopeless
    assert "rollout.max_completion_tokens" in str(unread(config, vote, Log()))  # type: ignore[arg-type]


def test_error_escapes_example_completions_and_names_the_setting() -> None:
    config = load_config("demo")
    vote = voted(config, [BOXED, *[PLAIN + "la " * 500] * 31])
    told = str(unread(config, vote, Log()))  # type: ignore[arg-type]
    shown = [line for line in told.splitlines() if line.startswith("  | So he has 7 apples. \\x1b[31m")]
    assert len(shown) == 3 and all(len(line) < 250 for line in shown) and "\x1b" not in told
    assert "8 of 256" in told and "voting.extractor=auto" in told
    assert "voting.extractor=auto" in str(unread(config, vote, BrokenLog()))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("text", "extractor"),
    [
        ('{"name": "Ann", "age": 31}', "json"),
        ("weather(Rome, days=3)", "tool_call"),
        ("SELECT a FROM t LIMIT 5", "sql"),
    ],
)
def test_error_names_the_extractor_for_structured_completions(text: str, extractor: str) -> None:
    config = load_config("demo", ["voting.extractor=auto"])
    vote = voted(config, [text])
    assert has_too_few_answers(config, vote)
    assert f"Set voting.extractor={extractor}" in str(unread(config, vote, Log()))  # type: ignore[arg-type]


def test_messages_about_mostly_empty_answers_do_not_say_that_answers_were_missed() -> None:
    config = load_config("demo", ["voting.extractor=json"])
    vote = voted(config, ['{"people": ["Bob"]}', *['{"people": []}'] * 31])
    assert has_too_few_answers(config, vote)
    for told in (str(unread(config, vote, Log())), explain_empty_step(vote, NOTHING)):  # type: ignore[arg-type]
        assert "vote/ineligible_share is 97%" in told and "empty result" in told and "unparsed" not in told


NOTHING = UpdateStats(step=0, version=0)


def receipt(*finish_reasons: str):  # type: ignore[no-untyped-def]
    completions = [make_completion(i, [5, 6], finish_reason=reason) for i, reason in enumerate(finish_reasons)]
    return make_receipt(make_scored(make_group(completions), [1.0] * len(completions)))


def test_fully_masked_group_ends_as_too_long() -> None:
    receipts = [receipt("stop", "length"), receipt("length", "length")]
    config = load_config("demo", ["learner.overlong.mask=true"])
    assert kept_states(config, receipts, has_learner=True) == [EndState.TRAINED, EndState.TOO_LONG]
    assert kept_states(config, receipts, has_learner=True, left_out=[0]) == [EndState.NOT_FINITE, EndState.TOO_LONG]
    assert kept_states(config, receipts, has_learner=False) == [EndState.VOTE_ONLY] * 2
    assert kept_states(load_config("demo"), receipts, has_learner=True) == [EndState.TRAINED] * 2


def test_a_step_without_an_update_names_its_cause() -> None:
    kept = StepVote(groups=[Group(GroupKey(0, Role.TRAIN, 0), rewards=receipt("length", "length"))])
    skipped = replace(NOTHING, extra={"learn/num_skipped_updates": 1.0})
    assert "lower learner.learning_rate" in explain_empty_step(kept, skipped)
    assert "learner.overlong.mask" in explain_empty_step(kept, NOTHING)
    assert "voting.extractor" in explain_empty_step(StepVote(), NOTHING)


def config_of(**prompts: Any) -> RunConfig:
    return run_config(voting={"prompts": prompts})


def test_no_history_is_kept_unless_the_vote_needs_it() -> None:
    history = label_history(VotingSection())
    history.visit("p", (), "7")
    assert history.past("p") == PromptPast("7")
    assert prompt_histories(["p"], VotingSection(), history, {"p": 0.5}) == ()
    assert load_base_agreements(config_of()) == {}


def test_prompt_history_includes_the_table_agreement() -> None:
    section = config_of(flips={"window": 10}).voting
    history = label_history(section)
    for label, agreement in (("7", 0.5), ("8", 0.75)):
        history.visit("p", (), label, agreement)
    assert prompt_histories(["p", "q"], section, history, {"q": 0.25}) == (
        PromptPast("8", (True,), (0.5, 0.75)),
        PromptPast(base_agreement=0.25),
    )


def test_agreement_table_is_keyed_by_prompt_id_and_must_match_the_data(tmp_path: Path) -> None:
    path = tmp_path / "labels.parquet"
    known = prompt_id_of("unit", "0")
    rows: list[dict[str, Any]] = [
        {"prompt_id": known, "label": "7", "agreement": 0.5},
        {"prompt_id": "f" * 32, "label": None, "agreement": 0.0},
    ]
    write_labels(path, rows, {})
    config = config_of(table=str(path))
    assert load_base_agreements(config, [make_prompt(0)]) == {known: 0.5, "f" * 32: 0.0}
    with pytest.raises(DataError, match="quorum label"):
        load_base_agreements(config, [make_prompt(1)])
    with pytest.raises(DataError, match="cannot be read"):
        load_base_agreements(config_of(table=str(tmp_path / "none.parquet")))


KEPT = ("checkpoint.keep_best=1", "evaluation.every_steps=2", "evaluation.data.0.size=4", "data.train.0.size=8")
SWITCH = "guard.on_alarm=[switch_vote, rollback]"


def config(run: Path, *words: str) -> RunConfig:
    return load_config("demo", [f"run.dir={run}", *KEPT, *words], registries=registries())


def switch(run: Path) -> None:
    run.mkdir()
    GuardRecord(run).add(
        Intervention(
            branch=0, step=6, kind="alarm", score=1.0, reason="", actions=("switch_vote", "rollback"), rollback_to=4
        )
    )


def test_label_source_changes_only_after_switch_vote(tmp_path: Path) -> None:
    run = tmp_path / "run"
    made = config(run, SWITCH)
    assert effective_config(made, run).voting.labels.name == "vote"
    switch(run)
    assert effective_config(made, run).voting.labels.name == "anchored"


def test_fallback_teacher_is_planned_from_the_start_and_with_the_guard_disabled(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    run = tmp_path / "run"
    waiting = preflight(config(run, SWITCH), new_run=True)
    assert waiting.teacher is not None and len(waiting.plan.teachers) == 1
    assert preflight(config(run), new_run=True).teacher is None
    switch(run)
    assert preflight(config(run, "guard.on_alarm=[]"), new_run=False).teacher == waiting.teacher


@pytest.mark.parametrize(
    ("word", "said"),
    [
        ("guard.safe_labels=vote", "guard.safe_labels=vote has no teacher. Use anchored"),
        ("voting.labels=teacher", "voting.labels=teacher already uses external votes .* Remove switch_vote"),
        ("voting.rule=ttrl_compat", "After the guard's switch_vote action: .*supports only the group's own vote"),
    ],
)
def test_invalid_switch_vote_settings_are_rejected_before_the_run(tmp_path: Path, word: str, said: str) -> None:
    pytest.importorskip("transformers")
    with pytest.raises(ConfigError, match=said):
        preflight(config(tmp_path / "run", SWITCH, word), new_run=True)


def test_steps_that_the_guard_changed_are_not_replayed(tmp_path: Path) -> None:
    switch(tmp_path / "run")
    with pytest.raises(DataError, match="--steps 0..4"):
        check_steps(tmp_path / "run", Span(2, 5, has_end=False))


def test_error_mentions_tools_that_were_never_called() -> None:
    config = load_config("demo", ["rollout.tools=[quorum.tools:calc]"])
    assert "called a tool" in str(unread(config, voted(config, [PLAIN]), Log()))  # type: ignore[arg-type]
