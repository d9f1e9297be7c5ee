"""Tests that a stored run's configuration is rebuilt from its directory."""

from pathlib import Path

import pytest

from quorum.errors import DataError
from quorum.orchestration.records.run_config import stored_config


def test_directory_without_a_configuration_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="has no config.yaml"):
        stored_config(tmp_path)
