"""Compares the `srt_compat` and `ttrl_compat` rules with independent reference implementations in this file.

The references follow the reward manager self_learning.py of "Can Large Reasoning Models Self-Train?" (arXiv
2505.21444), and TTRL (arXiv 2504.16084).
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.configs.schema import VotingSection
from quorum.registry import Options
from quorum.types import RolloutGroup, ScoredGroup, Tally
from quorum.voting.extract import BoundExtractor
from quorum.voting.resolve import resolve
from quorum.voting.rewards.rewards import reward
from quorum.voting.tally import tally
from quorum.voting.workers.job_runner import Asker, JobStatus, Steps, finish
from tests.support.builders import make_completion, make_group
from tests.support.votes import RAW, answer_all, pool_of, section_of, tally_of

Verify = Callable[[str, str], Any]
"""A function that returns whether a label matches an answer or a response text."""


def _last_box(text: str, options: Options) -> str | None:
    boxes = re.findall(r"\\boxed\{([^{}]*)\}", text)
    return boxes[-1] if boxes else None


LAST_BOX = BoundExtractor("last_box", Options(), True, _last_box)
"""Mimics the official extraction for texts without nested braces: the last box verbatim, even if it is empty."""


# ---- Reference implementations


class Official(NamedTuple):
    """The official SRT result for one prompt. If `labels` is empty, the KL penalty is masked out."""

    majority: str | None
    fraction: float
    labels: dict[str, float]
    rewards: list[float]


def official_srt(
    answers: Sequence[str | None], texts: Sequence[str], verify: Verify, *, threshold: float = 0.0, soft: bool = False
) -> Official:
    """Vote by string equality among the parsed answers, and reward responses that `verify` matches with the label."""
    counts = Counter(answer for answer in answers if answer is not None)
    shares = {answer: number / sum(counts.values()) for answer, number in counts.items()}
    majority = max(shares, key=lambda answer: shares[answer], default=None)  # Ties go to the first answer.
    fraction = shares.get(majority, 0.0)
    labels = shares if soft else {majority: 1.0} if majority is not None and fraction >= threshold else {}
    rewards = [sum(weight * bool(verify(label, text)) for label, weight in labels.items()) for text in texts]
    return Official(majority, fraction, labels, rewards)


def officially_kept(fractions: Sequence[float], is_gold: Sequence[bool], keep: float) -> set[int]:
    """Return the `int(N * keep)` kept prompts: those with gold labels first, then by majority fraction and order."""
    ranked = sorted(range(len(fractions)), key=lambda i: -2.0 if is_gold[i] else -fractions[i])
    return set(ranked[: int(len(fractions) * keep)])


def official_ttrl(answers: Sequence[str | None], verify: Verify) -> tuple[str | None, float, list[float]]:
    """Return TTRL's label, majority ratio and rewards. Ties go to the first answer, and the ratio counts all
    rollouts.
    """
    distinct = list(dict.fromkeys(answer for answer in answers if answer is not None))
    label = max(distinct, key=answers.count, default=None)
    if label is None:
        return None, 0.0, [0.0] * len(answers)
    rewards = [float(answer is not None and (answer == label or bool(verify(label, answer)))) for answer in answers]
    return label, answers.count(label) / len(answers), rewards


# ---- Helpers for running Quorum's rules


def _section(rule: str, **fields: Any) -> VotingSection:
    elect = {"tie": "first", "denominator": "parsed", **fields.pop("elect", {})}
    options = fields.pop("options", {})
    return section_of(
        rule={"name": rule, "options": options},
        equivalence="raw",
        truncated="vote",
        elect=elect,
        batch={"unlabeled": "zero_reward", **fields.pop("batch", {})},
        **fields,
    )


def _tallied(group: RolloutGroup) -> Tally:
    return finish(tally(group, LAST_BOX, RAW, truncated="vote"))


def _scored(groups: Sequence[RolloutGroup], section: VotingSection, verify: Verify) -> list[ScoredGroup]:
    """Score the groups that stay in the batch, using `verify` in place of worker processes."""
    tallies = [_tallied(group) for group in groups]
    decided = resolve(tallies, section)
    return [
        answer_all(reward(group, made, resolution, section), verify)
        for group, made, resolution in zip(groups, tallies, decided, strict=True)
        if resolution.end_state is None
    ]


def _group(responses: Sequence[tuple[str | None, str, bool]], group_id: int = 0) -> RolloutGroup:
    """Build a group from (content of the last box, text before it, whether it was truncated) for each response."""
    return make_group(
        [
            make_completion(
                i,
                [1],
                text=prose + ("" if box is None else rf" \boxed{{{box}}}"),
                finish_reason="length" if is_cut else "stop",
            )
            for i, (box, prose, is_cut) in enumerate(responses)
        ],
        group_id=group_id,
    )


def _texts(group: RolloutGroup) -> list[str]:
    return [completion.text for completion in group.completions]


def _chance(seed: int) -> Verify:
    """Return a deterministic pseudo-random relation that need not be reflexive, symmetric or transitive."""

    def verify(label: str, text: str) -> bool:
        return hashlib.blake2b(f"{seed}/{label}/{text}".encode(), digest_size=1).digest()[0] % 3 == 0

    return verify


def _own_box(label: str, text: str) -> bool:
    """Return whether the response's last box contains exactly the label."""
    return _last_box(text, Options()) == label


def _mentioned(label: str, text: str) -> bool:
    """Return whether the label occurs as a word anywhere in the response."""
    return label.strip() in re.split(r"[\s{}]+", text)


_BOXES = st.sampled_from(["1", "1.0", " 1", "2", "x", "", None])
_RESPONSES = st.lists(
    st.tuples(_BOXES, st.sampled_from(["", "it is 1 or 2", r"\boxed{2} no:", "hm 1.0"]), st.booleans()),
    min_size=1,
    max_size=9,
)
_VERIFY = st.one_of(st.integers(0, 50).map(_chance), st.sampled_from([_own_box, _mentioned]))


@given(_RESPONSES, _VERIFY, st.sampled_from([0.0, 0.3, 0.5, 0.6, 1.0]), st.booleans())
def test_srt_compat_scores_like_the_official_code(responses: Any, verify: Verify, threshold: float, soft: bool) -> None:
    group = _group(responses)
    answers = [_last_box(text, Options()) for text in _texts(group)]
    official = official_srt(answers, _texts(group), verify, threshold=threshold, soft=soft)
    section = _section("srt_compat", options={"soft": soft}, elect={"min_agreement": threshold})
    [scored] = _scored([group], section, verify)
    assert scored.rewards.tolist() == pytest.approx(official.rewards, abs=1e-6)
    assert scored.kl_mask == bool(official.labels)
    assert scored.agreement == official.fraction
    assert scored.pseudo_label == (official.majority if official.labels else None)
    assert scored.tally.answers == tuple(answers)


@given(st.lists(_RESPONSES, min_size=1, max_size=6), st.floats(0.1, 1), st.sampled_from([0.0, 0.4, 0.6]))
def test_srt_compat_keeps_the_prompts_that_the_official_code_keeps(groups: Any, keep: float, threshold: float) -> None:
    made = [_group(responses, group_id=i) for i, responses in enumerate(groups)]
    officials = [
        official_srt([_last_box(t, Options()) for t in _texts(g)], _texts(g), _own_box, threshold=threshold)
        for g in made
    ]
    kept = officially_kept([official.fraction for official in officials], [False] * len(made), keep)
    section = _section("srt_compat", elect={"min_agreement": threshold}, batch={"keep_fraction": keep})
    scored = {group.group.group_id: group for group in _scored(made, section, _own_box)}
    assert set(scored) == (kept or {max(range(len(made)), key=lambda i: (officials[i].fraction, -i))})
    for i, group in scored.items():
        assert group.rewards.tolist() == officials[i].rewards


_ANSWERS = st.lists(st.sampled_from(["1", "2", "3", None]), min_size=1, max_size=8)


@given(st.lists(st.tuples(_ANSWERS, st.booleans()), min_size=1, max_size=6), st.floats(0.2, 1))
def test_prompts_with_gold_labels_are_kept_first_as_in_the_official_code(groups: Any, keep: float) -> None:
    tallies = [
        tally_of(answers, jury=["2"] if is_gold else [], provenance="ground_truth" if is_gold else "", group_id=i)
        for i, (answers, is_gold) in enumerate(groups)
    ]
    fractions = [official_srt(answers, [""] * len(answers), _own_box).fraction for answers, _ in groups]
    kept = officially_kept(fractions, [is_gold for _, is_gold in groups], keep)
    section = _section("majority", labels="ground_truth", batch={"keep_fraction": keep})
    decided = resolve(tallies, section)
    if kept:
        assert {r.group_id for r in decided if r.end_state is None} == kept
    assert {r.group_id for r in decided if r.provenance == "ground_truth"} == {
        i for i, (_, is_gold) in enumerate(groups) if is_gold
    }
    for resolution, (answers, is_gold) in zip(decided, groups, strict=True):
        if is_gold:
            assert resolution.pseudo_label == "2"
            assert tallies[resolution.group_id].sizes[resolution.label_cluster] == answers.count("2")


@given(_RESPONSES, _VERIFY)
def test_ttrl_compat_scores_like_ttrl(responses: Any, verify: Verify) -> None:
    group = _group(responses)
    answers = [_last_box(text, Options()) for text in _texts(group)]
    for rule, compare in (("ttrl_compat", verify), ("majority", lambda label, answer: label == answer)):
        [scored] = _scored([group], _section(rule, elect={"denominator": "all"}), verify)
        paid = (scored.pseudo_label, scored.agreement, scored.rewards.tolist())
        assert paid == official_ttrl(answers, compare)


# ---- Specific quirks of the original implementations


def test_soft_labels_ignore_threshold_margin_and_tie_settings() -> None:
    group = _group([("1", "", False), ("2", "", False), (None, "", False)])
    for elect in ({"min_agreement": 0.9}, {"min_margin": 0.5}, {"tie": "nobody"}):
        [scored] = _scored([group], _section("srt_compat", options={"soft": True}, elect=elect), _mentioned)
        assert scored.rewards.tolist() == [0.5, 0.5, 0]
        assert scored.kl_mask


def test_failed_comparisons_earn_no_reward_and_are_counted() -> None:
    def late(label: str, text: str) -> Any:
        return JobStatus.TIMED_OUT if "slow" in text or label == "9" else label in text

    responses = [("1", "", False), ("1", "slow", False), ("9", "", False), ("1", "", False)]
    hard, soft = (
        _scored([_group(responses)], _section("srt_compat", options={"soft": value}), late)[0]
        for value in (False, True)
    )
    assert (hard.rewards.tolist(), hard.num_unjudged) == ([1, 0, 0, 1], 1)
    assert (soft.rewards.tolist(), soft.num_unjudged) == ([0.75, 0, 0, 0.75], 4)
    [ttrl] = _scored([_group(responses)], _section("ttrl_compat"), lambda label, other: JobStatus.EXPIRED)
    assert (ttrl.rewards.tolist(), ttrl.num_unjudged) == ([1, 1, 0, 1], 1)
    [failed] = _scored([_group(responses)], _section("srt_compat"), lambda label, text: JobStatus.ERROR)
    assert (failed.rewards.tolist(), failed.num_unjudged) == ([0] * 4, 4)


# ---- Tests with the real math-verify


def _official_verify(label: str, text: str) -> bool:
    from math_verify import parse, verify
    from math_verify.parser import ExprExtractionConfig, LatexExtractionConfig

    gold = parse(rf"\boxed{{{label}}}", [LatexExtractionConfig()], parsing_timeout=None)
    found = parse(text, [ExprExtractionConfig(), LatexExtractionConfig()], parsing_timeout=None)
    return bool(verify(gold, found, timeout_seconds=None))


_MATHEMATICAL = [
    [("0.5", "", False), ("0.5", "", False), ("1/2", "", False), (None, "the answer is $0.50$", False)],
    [("", "", False), ("", "so 7", False), ("7", "", False)],
    [("2", "first 3, then", True), ("3", "", False), ("2.0", "", False), ("x", "", False), (None, "nothing", False)],
    [("x+1", "", False), ("1+x", "", False), ("x", "", False), (None, r"thus $x+1$", False)],
]


@pytest.mark.slow
def test_srt_compat_matches_official_rewards_with_math_verify() -> None:
    groups = [_group(responses, group_id=i) for i, responses in enumerate(_MATHEMATICAL)]
    with pool_of(cpu_seconds=5, preload=("quorum.voting.answers.mathematics:warm_up",)) as pool:
        asker = Asker(pool.workers)

        async def judge(steps: Sequence[Steps[ScoredGroup]]) -> list[ScoredGroup]:
            return list(await asyncio.gather(*(asker.run(one, 60) for one in steps)))

        for soft in (False, True):
            section = _section("srt_compat", options={"soft": soft})
            tallies = [_tallied(group) for group in groups]
            decided = resolve(tallies, section)
            steps = [reward(*parts, section) for parts in zip(groups, tallies, decided, strict=True)]
            for group, scored in zip(groups, pool.loop.run_until_complete(judge(steps)), strict=True):
                answers = [_last_box(text, Options()) for text in _texts(group)]
                official = official_srt(answers, _texts(group), _official_verify, soft=soft)
                assert scored.rewards.tolist() == pytest.approx(official.rewards)
                assert (scored.pseudo_label, scored.num_unjudged) == (official.majority, 0)
                if soft or group.group_id != 1:
                    assert sum(official.rewards) > 0
