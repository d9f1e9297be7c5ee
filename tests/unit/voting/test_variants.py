"""Tests `variant`: which setting each option name changes, and the errors for invalid names."""

from __future__ import annotations

import pytest

from quorum.configs.schema import Plugin, VotingSection
from quorum.errors import ConfigError
from quorum.voting.variants import SECTIONS, variant

BASE = VotingSection.model_validate(
    {
        "rule": {"name": "soft", "options": {"denominator": "all"}},
        "equivalence": {"name": "exact", "options": {"ignore_case": True}},
        "elect": {"tie": "first"},
    }
)


def test_a_named_rule_starts_from_its_defaults_and_keeps_the_rest() -> None:
    made = variant(BASE, "soft")
    assert made.rule == Plugin(name="soft")
    assert made.elect.tie == "first" and made.equivalence == BASE.equivalence


def test_plain_name_prefers_the_rule_option_and_dotted_name_selects_the_section() -> None:
    made = variant(VotingSection(), "soft", {"denominator": "all", "elect.denominator": "parsed"})
    assert made.rule.options == {"denominator": "all"}
    assert made.elect.denominator == "parsed"
    assert variant(VotingSection(), "majority", {"denominator": "parsed"}).elect.denominator == "parsed"
    drawn = variant(VotingSection(), "random", {"seed": 3, "train.seed": 4, "train.num_completions": 2})
    assert (drawn.rule.options, drawn.train.seed, drawn.train.num_completions) == ({"seed": 3}, 4, 2)


def test_plugin_name_and_options_can_be_given_in_any_order() -> None:
    made = variant(BASE, options={"equivalence.strict": False, "equivalence": "math_verify", "truncated": "vote"})
    assert made.equivalence == Plugin(name="math_verify", options={"strict": False})
    assert (made.truncated, made.rule) == ("vote", BASE.rule)
    assert variant(BASE, options={"equivalence.ignore_case": False}).equivalence.options == {"ignore_case": False}
    assert variant(BASE, options={"extractor": Plugin(name="last_number")}).extractor.name == "last_number"
    assert variant(BASE, options={"rule.denominator": "parsed"}).rule.options == {"denominator": "parsed"}


def test_section_field_names_are_unique() -> None:
    names = [name for section in SECTIONS for name in type(getattr(BASE, section)).model_fields]
    assert len(names) == len(set(names))


@pytest.mark.parametrize(
    ("rule", "options", "message"),
    [
        ("sofft", {}, "no plug-in is called 'sofft'; did you mean 'soft'?"),
        ("majority", {"weightt": "one"}, "Unknown option 'weightt'; did you mean weight?"),
        ("majority", {"keep_fracton": 1}, "did you mean keep_fraction?"),
        ("majority", {"elect.tiee": "first"}, "did you mean elect.tie?"),
        ("majority", {"gate.max_agrement": 0.9}, "did you mean gate.max_agreement?"),
        ("format_only", {"weight": "one"}, "Rule format_only has no options"),
        ("majority", {"weight": "two"}, "voting.rule.options.weight"),
        ("majority", {"tie": "second"}, "voting.elect.tie"),
        ("majority", {"equivalence.strct": 1, "equivalence": "math_verify"}, "did you mean .*options.strict?"),
        ("majority", {"extractor": 7}, "voting.extractor.name"),
        ("majority", {"service.num_workers": 7}, "Unknown option 'service.num_workers'"),
        ("ttrl_compat", {"no_signal": "drop"}, "Set voting.batch.no_signal=keep"),
    ],
)
def test_invalid_name_or_value_is_reported(rule: str, options: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message.replace("?", r"\?")):
        variant(VotingSection(), rule, options)


def test_gate_and_election_thresholds_are_set_independently() -> None:
    made = variant(VotingSection(), "majority", {"min_agreement": 0.25, "gate.min_agreement": 0.5})
    assert (made.elect.min_agreement, made.gate.min_agreement.at(0), made.gate.max_agreement.at(0)) == (0.25, 0.5, 1.0)
