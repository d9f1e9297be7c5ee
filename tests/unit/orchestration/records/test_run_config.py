"""Tests that a stored run's configuration is rebuilt with the components of the run's release."""

import json
from pathlib import Path

import pytest

from quorum.configs.behavior import CURRENT_VERSION
from quorum.configs.load import dump_config, load_config
from quorum.errors import DataError
from quorum.orchestration.records.run_config import stored_config


@pytest.mark.parametrize(
    ("readers", "overrides", "votes_again", "extractor"),
    [
        (1, [], False, "boxed_1"),
        (1, ["run.seed=3"], True, "boxed_1"),
        (1, ["voting.extractor=boxed"], False, "boxed_1"),
        (1, ["voting.extractor=boxed"], True, "boxed"),
        (CURRENT_VERSION, [], False, "boxed"),
    ],
)
def test_run_keeps_its_extractor_unless_a_new_vote_names_one(tmp_path, readers, overrides, votes_again, extractor):
    (tmp_path / "config.yaml").write_text(dump_config(load_config("demo", ["voting.extractor=boxed"])))
    (tmp_path / "run.json").write_text(json.dumps({"readers": readers}))
    assert stored_config(tmp_path, overrides, votes_again=votes_again).voting.extractor.name == extractor


def test_directory_without_a_configuration_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="has no config.yaml"):
        stored_config(tmp_path)
