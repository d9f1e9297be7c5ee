"""Tests that well-formed answers which cannot win, such as empty lists, still stop a minority from being rewarded."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.configs.schema import Plugin, VotingSection
from quorum.orchestration.guard.probe_set import majority_texts
from quorum.orchestration.records.label_history import LabelHistory
from quorum.types import EndState, Outcome, Resolution, RevealedLabel, Tally, TermValues
from quorum.voting import VOTE_RULES, Jury, as_groups, variant, vote
from quorum.voting.equivalence import make_equivalence
from quorum.voting.extract import make_extractor
from quorum.voting.resolve import add_past_votes, resolve
from quorum.voting.rewards.rewards import apply_verifier
from quorum.voting.rewards.subset import is_decided
from quorum.voting.tally import Finished, tally
from quorum.voting.workers.job_runner import finish
from tests.support.builders import make_completion, make_group

EMPTY, BOB, ANN = '{"people": []}', '{"people":["Bob"]}', '{"people":["Ann"]}'
LOOP, TOTAL, SEVEN, TWELVE = r"\boxed{12}" * 17, '{"total": 12}', r"\boxed{7}", r"\boxed{12}"


def counted(texts: Sequence[str], extractor: str = "auto", equivalence: str = "exact", **options: Any) -> Tally:
    reader, same = make_extractor(Plugin(name=extractor)), make_equivalence(Plugin(name=equivalence))
    return finish(tally(as_groups([texts])[0], reader, same, **options))


def decide(made: Tally, rule: str = "majority", **options: Any) -> Resolution:
    return resolve([made], variant(VotingSection(), rule, options))[0]


@pytest.mark.parametrize(
    ("extractor", "text", "ineligible"),
    [
        *(("tool_call", text, "") for text in ("No tool can do that.", "[]", '{"tool_calls": []}', "Use f() [1].")),
        ("tool_call", "No tool is needed.\nf(x) = \\frac{1}{2} x", ""),
        *(("tool_call", text, None) for text in ("weather(Rome)", "[f(1)]", "call:mail{city:Rome}", "{")),
        ("tool_call", "<think>weather(city='Rome')?</think>Which city?", ""),
        *(("tool_call", text, None) for text in ("", "...", "<think>No tool", "weather(city=", '{"name": "f"')),
        *(("tool_call", text, None) for text in ("I call f(a=1) now.", 'I call f("a") now.', "<tool_call>mail\n")),
        *(("tool_call", text, None) for text in ("to=functions.mail", "I cannot. " * 40)),
        *(("json", text, "") for text in (EMPTY, "[]", '{"name": null, "city": " "}')),
        *(("json", text, None) for text in ("{}", '{"people": [', "{'people': []}", "Nobody.")),
        *(("auto", text, "12") for text in (LOOP, TOTAL, f"```json\n{TOTAL}\n```", '{"total": 12, "apples": 3}')),
        *(("auto", text, "") for text in (EMPTY, '{"answer": null}')),
        *(("auto", text, None) for text in ('{"total": 12', "{}", "I do not know.", "\\boxed{" + "ab" * 99 + "}")),
        ("boxed", LOOP, "12"),
        ("chain", LOOP, "12"),
        ("boxed", TOTAL, None),
    ],
)
def test_only_well_formed_completions_have_an_ineligible_answer(
    extractor: str, text: str, ineligible: str | None
) -> None:
    assert make_extractor(Plugin(name=extractor)).read(text) == (None, ineligible)


def test_an_empty_record_that_violates_the_schema_is_malformed() -> None:
    extract = make_extractor(Plugin(name="json", options={"json_schema": {"required": ["people"]}}))
    assert [extract.read(text)[1] for text in (EMPTY, '{"names": []}')] == ["", None]


@pytest.mark.parametrize("rule", sorted(VOTE_RULES))
def test_no_rule_rewards_a_minority_over_empty_answers(rule: str) -> None:
    made = counted([EMPTY] * 5 + [BOB] * 3, "json")
    made = replace(made, similarities=(1.0,), entropies=(1.0,) * 8)
    decided = decide(made, rule, extractor="json")
    assert (decided.pseudo_label, decided.end_state, decided.is_paid) == (None, EndState.NO_LABEL, False)


def test_declined_calls_and_empty_query_results_block_the_label(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        database.executescript("CREATE TABLE client AS SELECT 'Ann' AS name, 'Rome' AS city")
    sql = {"extractor": "sql", "equivalence": {"name": "sql", "options": {"databases": [str(tmp_path / "a.db")]}}}
    names = "SELECT name FROM client"
    empty = [f"{names} WHERE city = 'Bern'", "SELECT max(name) FROM client WHERE 0", names]
    blocked, failing = vote([empty, ["SELECT x FROM client"] * 2 + [names]], **sql)
    [call] = vote([["No tool can do that."] * 7 + ["weather(city='Rome')"]], extractor="tool_call")
    assert blocked.end_state is call.end_state is EndState.NO_LABEL and call.outcomes.count(Outcome.INELIGIBLE) == 7
    assert failing.rewards.tolist() == [0, 0, 1]
    assert failing.outcomes == (Outcome.INVALID, Outcome.INVALID, Outcome.ANSWERED)


@pytest.mark.parametrize("text", [LOOP, TOTAL])
@pytest.mark.parametrize(
    ("others", "options", "rewards"),
    [
        ([SEVEN], {}, [0]),
        ([SEVEN] * 2, {}, [0, 0]),
        ([SEVEN] * 2, {"tie": "first"}, [0, 0]),
        ([SEVEN] * 3, {}, [1, 1, 1]),
        ([TWELVE], {}, [1]),
        ([SEVEN] * 3 + [TWELVE], {}, [0, 0, 0, 0]),
        ([TWELVE, SEVEN], {"tie": "first"}, [1, 0]),
        ([SEVEN, TWELVE], {"tie": "first"}, [0, 0]),
        ([TWELVE, SEVEN], {"rule": "soft"}, [0, 0]),
    ],
)
def test_two_ineligible_twelves_count_for_twelve_but_earn_nothing(
    text: str, others: list[str], options: dict[str, Any], rewards: list[int]
) -> None:
    [made] = vote([[text, text, *others]], **options)
    assert made.rewards.tolist() == [0, 0, *rewards]


def test_different_ineligible_answers_do_not_add_up_but_equivalent_ones_do() -> None:
    assert decide(counted([TOTAL, '{"total": 13}', EMPTY, SEVEN, SEVEN])).pseudo_label == "7"
    same = [TOTAL, '{"total": "12.0"}']
    assert decide(counted([*same, SEVEN, SEVEN], equivalence="numeric")).pseudo_label is None
    assert decide(counted([*same, r"\boxed{12.00}"], equivalence="numeric")).pseudo_label == "12.00"


@pytest.mark.parametrize("truncated", ["abstain", "vote"])
def test_a_truncated_completion_never_blocks(truncated: Any) -> None:
    cut = [make_completion(index, [1], text=LOOP, finish_reason="length") for index in range(2)]
    [made] = vote([make_group([*cut, make_completion(2, [1], text=SEVEN)])], truncated=truncated)
    assert made.rewards.tolist() == [0, 0, 1] and Outcome.INELIGIBLE not in made.outcomes


def test_partial_credit_counts_towards_the_leading_answer() -> None:
    made = counted([EMPTY, EMPTY, BOB, ANN, '{"people":["Cy"]}'], "json")
    for similarity, end_state in ((0.4, EndState.NO_LABEL), (0.6, None)):
        matrix = tuple(1.0 if row == column else similarity for row in range(3) for column in range(3))
        assert decide(replace(made, similarities=matrix), "fields", extractor="json").end_state is end_state


def test_vote_weights_apply_but_the_scale_of_a_verifier_does_not() -> None:
    made = counted([EMPTY, EMPTY, BOB], "json")
    assert decide(replace(made, weights=(0.1, 0.1, 0.5))).pseudo_label == BOB
    assert decide(apply_verifier(replace(made, terms=(TermValues("verifier", None, (None, None, 10.0)),)))).end_state
    made = replace(counted([EMPTY, BOB, BOB], "json"), terms=(TermValues("verifier", None, (None, 0.1, 0.1)),))
    assert decide(apply_verifier(made)).pseudo_label == BOB


@pytest.mark.parametrize(
    ("labels", "own", "external", "label"),
    [
        ("teacher", [EMPTY] * 7 + [BOB], [BOB], BOB),
        ("teacher", [BOB] * 8, [EMPTY, EMPTY, BOB], None),
        ("cross_view", [BOB] * 8, [EMPTY, EMPTY, BOB], None),
        ("pooled_teacher", [EMPTY] * 3 + [BOB], [BOB] * 3, BOB),
        ("pooled_teacher", [EMPTY, EMPTY, BOB], [EMPTY, BOB], None),
        ("anchored", [EMPTY] * 7 + [BOB], [BOB, BOB, EMPTY], BOB),
        ("anchored", [EMPTY] * 7 + [BOB], [BOB, BOB, EMPTY, EMPTY], None),
    ],
)
def test_only_voters_who_select_the_label_can_block_it(
    labels: str, own: list[str], external: list[str], label: str | None
) -> None:
    [made] = vote([own], extractor="json", labels=labels, juries=[Jury(labels, tuple(as_groups([external])))])
    assert made.pseudo_label == label


def test_ground_truth_is_never_blocked() -> None:
    jury = Jury("ground_truth", revealed=(RevealedLabel(prompt_id="0", answer="7", provenance="ground_truth"),))
    [made] = vote([[LOOP, TOTAL, SEVEN]], labels="ground_truth", juries=[jury])
    assert made.rewards.tolist() == [0, 0, 1]


def test_remembered_inventions_never_outgrow_remembered_empty_answers() -> None:
    made, history = counted([EMPTY] * 3 + [BOB], "json"), LabelHistory.from_state({}, 0, keeps_votes=True)
    for _ in range(6):
        assert decide(add_past_votes(made, history.past("p")), labels="remembered").pseudo_label is None
        history.add_votes("p", made)
        history = LabelHistory.from_state(json.loads(json.dumps(history.state())), 0, keeps_votes=True)
    assert decide(add_past_votes(counted([BOB] * 13, "json"), history.past("p")), labels="remembered").is_paid


def test_evaluation_has_no_majority_if_it_is_blocked() -> None:
    assert [majority_texts(counted([LOOP, LOOP, last])) for last in (SEVEN, TWELVE)] == [set(), {"12"}]


@given(st.lists(st.sampled_from([LOOP, EMPTY, SEVEN, SEVEN, TWELVE, "?"]), min_size=2, max_size=9))
def test_early_stopping_never_changes_the_label(texts: list[str]) -> None:
    section = VotingSection()
    extract, same = make_extractor(section.extractor), make_equivalence(section.equivalence)
    for size in range(len(texts)):
        if finish(is_decided([Finished(text, "stop") for text in texts[:size]], len(texts), section, extract, same)):
            label = decide(counted(texts[:size])).pseudo_label
            for rest in (LOOP, EMPTY, SEVEN, TWELVE):
                assert decide(counted(texts[:size] + [rest] * (len(texts) - size))).pseudo_label == label is not None


def test_early_stopping_waits_for_a_possible_block() -> None:
    finished = [Finished(text, "stop") for text in [EMPTY] * 3 + [SEVEN] * 4]
    section = VotingSection()
    extract, same = make_extractor(section.extractor), make_equivalence(section.equivalence)
    assert not finish(is_decided(finished, 8, section, extract, same))
    assert finish(is_decided(finished[3:] + finished[-1:], 8, section, extract, same))
