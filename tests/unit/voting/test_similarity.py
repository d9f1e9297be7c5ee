"""Tests of the rules `fields` and `consensus`, which give partial credit."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from importlib.machinery import ModuleSpec
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from quorum import vote
from quorum.configs.schema import Plugin
from quorum.errors import ConfigError
from quorum.orchestration.guard.probe_set import answered, probe_metrics
from quorum.orchestration.records.group_table import tally_at, tally_batch
from quorum.types import EndState, GroupKey, Outcome, RevealedLabel, Role
from quorum.voting import similarity
from quorum.voting.api import Voting
from quorum.voting.rewards.subset import stop_problems
from quorum.voting.similarity import FieldsOptions, add_similarities, compare_fields, field_overlap
from quorum.voting.tally import Jury
from quorum.voting.variants import variant
from quorum.voting.workers.job_runner import JobStatus
from quorum.voting.workers.pool import Server
from tests.support.votes import answer_all, section_of, tally_of

GROUP = ['{"a": 1, "b": 2}', '{"a": 1, "b": 3}', '{"a": 4, "b": 2}', "{}"]
REWARDS = pytest.approx([1 / 3, 1 / 6, 1 / 6, 0])


@pytest.fixture(scope="module")
def voting() -> Iterator[Voting]:
    with Voting(section_of(extractor="json", rule="fields")) as made:
        yield made


@pytest.mark.parametrize(
    ("first", "second", "by_position", "unordered"),
    [
        ('{"a":1,"b":2}', '{"a":1}', 1 / 2, 1 / 2),
        ('{"a":1}', '{"a":true}', 0, 0),
        ('{"a":{"b":1,"c":2},"d":3}', '{"a":{"b":1,"c":0},"d":3}', 2 / 3, 2 / 3),
        ('{"a":[1,2,2]}', '{"a":[2,1]}', 0, 2 / 3),
        ('[{"name":"f","arguments":{"x":1}}]', '[{"name":"g","arguments":{"x":1}}]', 0, 0),
        (
            '[{"name":"g","arguments":{"x":1}}]',
            '[{"name":"f","arguments":{}},{"name":"g","arguments":{"x":1}}]',
            2 / 3,
            2 / 3,
        ),
        ("Rome", "Oslo", 0, 0),
    ],
)
def test_field_overlap(first: str, second: str, by_position: float, unordered: float) -> None:
    for pair in ((first, second), (second, first)):
        assert (field_overlap(*pair), field_overlap(*pair, "unordered")) == (by_position, unordered)


def test_a_group_without_a_majority_gets_a_label_and_rewards(voting: Voting) -> None:
    forward, backward = voting.vote([GROUP, GROUP[::-1]])
    assert (forward.pseudo_label, forward.end_state, forward.rewards.tolist()) == ('{"a":1,"b":2}', None, REWARDS)
    assert (forward.agreement, forward.margin) == (0.5, 0.125)
    assert backward.rewards.tolist() == forward.rewards.tolist()[::-1]


@pytest.mark.parametrize(
    ("options", "ends"),
    [
        ({"min_agreement": 0.6}, [EndState.BELOW_THRESHOLD, None]),
        ({"min_agreement": 0.6, "denominator": "parsed"}, [None, None]),
        ({"no_signal": "drop"}, [None, EndState.NO_SIGNAL]),
    ],
)
def test_filters_use_partial_credit(voting: Voting, options: dict[str, Any], ends: list[Any]) -> None:
    groups = [GROUP, GROUP[:2]]
    results = voting.decide(groups, voting.tally(groups), variant(voting.section, None, options))
    assert [result.end_state for result in results] == ends


def test_tallies_of_another_rule_can_be_reused() -> None:
    with Voting(section_of(extractor="json")) as voting:
        [result] = voting.decide([GROUP], voting.tally([GROUP]), variant(voting.section, "fields"))
    assert result.rewards.tolist() == REWARDS


def test_a_stored_tally_gives_the_same_rewards(voting: Voting) -> None:
    [made] = voting.tally([GROUP])
    stored = tally_at(tally_batch(0, 0, [(GroupKey(0, Role.TRAIN, 0), made)]), 0)
    assert stored == made
    assert voting.decide([GROUP], [stored])[0].rewards.tolist() == REWARDS


@pytest.mark.parametrize(("rule", "rewards"), [("majority", [0, 1, 0, 0]), ("fields", [0.5, 1, 0, 0])])
def test_a_given_label_is_read_like_a_completion(rule: str, rewards: list[float]) -> None:
    jury = Jury("ground_truth", revealed=(RevealedLabel(prompt_id="0", answer='{"b": 3, "a": 1}', provenance=""),))
    [result] = vote([GROUP], extractor="json", rule=rule, labels="ground_truth", juries=[jury])
    assert (result.pseudo_label, result.rewards.tolist()) == ('{"a":1,"b":3}', rewards)


def test_evaluation_reports_partial_agreement_and_no_supported_share(voting: Voting) -> None:
    tallies = voting.tally([[GROUP[0], *GROUP[:3]]])
    values = probe_metrics(tallies, ["p"], answered(tallies, ["p"]), {})
    assert (values["eval/agreement_mean"], values["eval/health"]) == (0.75, 0.5)
    assert "eval/supported_share" not in values


def test_an_answer_whose_comparison_times_out_abstains() -> None:
    steps = add_similarities(tally_of(["b", "a", None, "c"]), compare_fields, FieldsOptions())
    made = answer_all(steps, lambda answer: JobStatus.TIMED_OUT if answer == "b" else [0.25, 0.5, 0.75])
    outcomes = (Outcome.TIMED_OUT, Outcome.ANSWERED, Outcome.UNPARSED, Outcome.ANSWERED)
    assert made == replace(tally_of([None, "a", None, "c"]), outcomes=outcomes, similarities=(1, 0.75, 0.25, 1))


def test_listing_every_wording_does_not_win_the_consensus() -> None:
    group = [
        "The cat sat on the mat.",
        "A cat was sitting on the mat.",
        "The cat is on the rug.",
        "On the mat sat a cat.",
    ]
    [result] = vote([[*group, " ".join(group)]], extractor="text", rule="consensus")
    assert result.rewards.argmax() == 0


@pytest.mark.parametrize(("rule", "extractor"), [("fields", "json or tool_call"), ("consensus", "text")])
def test_the_default_extractor_is_refused(rule: str, extractor: str) -> None:
    with pytest.raises(ConfigError, match=f"Set voting.extractor to {extractor}"):
        vote([GROUP], rule=rule)


def test_a_similarity_out_of_range_is_an_error() -> None:
    [result] = vote([["1", "2"]], extractor="text", rule="consensus", similarity="operator:add")
    assert (result.outcomes, result.end_state) == ((Outcome.ERROR, Outcome.ERROR), EndState.NO_LABEL)


def test_embeddings_are_compared_by_cosine_without_negative_values(monkeypatch: pytest.MonkeyPatch) -> None:
    vectors = {"east": [1.0, 0.0], "northeast": [0.6, 0.8], "west": [-1.0, 0.0]}
    model = SimpleNamespace(encode=lambda texts, **_: np.array([vectors[text] for text in texts]))
    monkeypatch.setitem(sys.modules, "sentence_transformers", SimpleNamespace(__spec__=ModuleSpec("fake", None)))
    monkeypatch.setattr(similarity, "_embedding_model", lambda name: model)
    [result] = vote([list(vectors)], extractor="text", rule="consensus", similarity="embedding", model="any")
    assert result.rewards.tolist() == pytest.approx([0.3, 0.3, 0])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"labels": "anchored"}, "anchored matches whole answers exactly"),
        ({"labels": "remembered"}, "remembered matches whole answers exactly"),
        ({"similarity": "bleu"}, "must be chrf, embedding or"),
        ({"similarity": "operator:missing"}, "Cannot import the similarity function operator:missing"),
        ({"similarity": "embedding"}, "must be set together"),
        ({"similarity": "embedding", "model": "any"}, "pip install sentence-transformers"),
    ],
)
def test_unusable_options_are_refused(options: dict[str, Any], message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "sentence_transformers", None)
    with pytest.raises(ConfigError, match=message):
        vote([GROUP], rule="consensus", **options)


@pytest.mark.parametrize("rule", ["fields", "consensus"])
def test_early_stopping_and_flip_weights_are_refused(rule: str) -> None:
    assert "does not support early stopping" in stop_problems(section_of(rule=rule))[0]
    with pytest.raises(ConfigError, match="voting.prompts.flips"):
        Voting(section_of(rule=rule, prompts={"flips": {}}))


def test_a_given_label_matches_only_its_own_class() -> None:
    jury = Jury("ground_truth", revealed=(RevealedLabel(prompt_id="0", answer="3.10", provenance=""),))
    extractor = Plugin(name="label", options={"classes": ["3.1", "3.10"]})
    [result] = vote([["3.1", "3.10"]], extractor=extractor, labels="ground_truth", juries=[jury])
    assert result.rewards.tolist() == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("extractor", "rule", "size"),
    [
        ({"name": "json", "options": {"json_schema": {"type": "object"}}}, "fields", 1),
        ("text", "consensus", 1),
        ("text", "consensus", 300),
    ],
)
def test_number_of_processes_does_not_grow_with_the_answers(extractor, rule: str, size: int, monkeypatch) -> None:
    lanes, fork = [], Server.fork
    monkeypatch.setattr(Server, "fork", lambda server, lane: lanes.append(lane) or fork(server, lane))
    group = [f'{{"a": {list(range(first, first + size))}}}' for first in range(24)]
    [made] = vote([group], section_of(service={"num_workers": 1}), extractor=extractor, rule=rule)
    assert None not in made.answers and len(lanes) <= 3
