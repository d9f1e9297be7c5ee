"""Tests that the legacy extractors and equivalences reproduce the first release exactly."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.configs.behavior import behavior_of
from quorum.configs.legacy import with_legacy_names, without_legacy_names
from quorum.configs.load import load_config
from quorum.configs.schema import Plugin
from quorum.orchestration.config_loader import load_run_config
from quorum.voting.answers.mathematics import equal
from quorum.voting.equivalence import EQUIVALENCES, make_equivalence
from quorum.voting.extract import EXTRACTORS, make_extractor
from tests.support.first_readings import hashes

HELD = json.loads((Path(__file__).parents[3] / "data/first_readings.json").read_text())


def test_legacy_extractors_match_recorded_hashes() -> None:
    assert hashes(lambda name: make_extractor(Plugin(name=f"{name}_1")), equal) == HELD


def test_first_release_configs_map_to_legacy_names() -> None:
    tree = ["run.dir=r", "data.train.0.extractor=choice", "voting.equivalence=math_verify"]
    for name in sorted(EXTRACTORS):
        if f"{name}_1" in EXTRACTORS:
            config = with_legacy_names(load_config("demo", [*tree, f"voting.extractor={name}"]), behavior_of(1))
            assert config.voting.extractor.name == f"{name}_1"
            assert config.data.train[0].extractor == "choice_1"
            assert config.voting.equivalence.name == "math_verify_1"
            assert with_legacy_names(config, behavior_of(1)) == config
            assert without_legacy_names(config, behavior_of(1)).voting.extractor.name == name
    chain = load_config("demo", ["voting.extractor={name: chain, options: {of: [boxed, {name: text}]}}"])
    held = with_legacy_names(chain, behavior_of(1)).voting.extractor
    assert (held.name, [member["name"] for member in held.options["of"]]) == ("chain_1", ["boxed_1", "text"])
    assert with_legacy_names(chain, behavior_of(1), ["voting.extractor.name=chain"]).voting.extractor.name == "chain"


def test_compat_presets_use_no_extractor_or_equivalence_that_has_changed() -> None:
    for preset in ("srt_compat", "ttrl_compat"):
        voting = load_run_config(preset).voting
        assert f"{voting.extractor.name}_1" not in EXTRACTORS and f"{voting.equivalence.name}_1" not in EQUIVALENCES


@pytest.mark.ci
def test_legacy_equivalence_merges_different_units_via_a_bare_number() -> None:
    for name, parts in (("math_verify_1", 1), ("math_verify", 2)):
        from quorum.voting import vote

        [made] = vote([[r"\boxed{12 cm}", r"\boxed{12 cm}", r"\boxed{12}", r"\boxed{12 m}"]], equivalence=name)
        assert sum(size > 0 for size in made.tally.sizes) == parts
    assert make_equivalence(Plugin(name="exact_1")).key("\uff14\uff12") == "\uff14\uff12"
