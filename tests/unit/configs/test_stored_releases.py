"""Tests that a stored run of each release opens with the settings, votes and scores that it had.

Each archive in tests/data/releases holds the first step and evaluation of a run that the release made, without weights.
`resolved.json` holds what each archive's release resolves for it, or 0.8 (commit f2dba375) for older ones. `absent` has
the settings that the run's config.yaml lacks, and `options` has all options of its plug-ins. Never change an entry.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow.parquet as pq
import pytest
import yaml

from quorum.configs.identity import is_path_setting
from quorum.configs.load import follows_other_rules, load_config, plugin_fields
from quorum.configs.schema import RunConfig
from quorum.configs.trust import EVERYTHING, TRUSTED
from quorum.migration import REMOVED_SETTINGS, RULES, corrected_settings, with_added_settings
from quorum.orchestration.config_loader import registries
from quorum.orchestration.records.group_table import tally_at
from quorum.orchestration.records.jsonl import read_rows
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir, read_info
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.settings_log import read_log
from quorum.orchestration.records.stretches import read_stretches
from quorum.orchestration.setup.resume.user_changes import find_changes
from quorum.types import Role
from quorum.utils.trees import flattened
from tests.support.stored_run import extract

DATA = Path(__file__).parents[2] / "data"
RESOLVED = json.loads((DATA / "releases/resolved.json").read_text())


class Stored(NamedTuple):
    path: Path
    settings: dict[str, Any]
    """The resolved values, by dotted name."""
    options: dict[str, dict[str, Any]]


def comparable(tree: dict[str, Any]) -> dict[str, Any]:
    """Return settings by dotted name, without the removed ones. A path keeps only its last part, because it moves."""
    removed = {*REMOVED_SETTINGS, "voting.extractor.options.strict"}
    values = {name: value for name, value in flattened(tree) if name not in removed}
    return {name: Path(value).name if value and is_path_setting(name) else value for name, value in values.items()}


def values_of(config: RunConfig, names: dict[str, Any]) -> dict[str, Any]:
    values = comparable(config.model_dump(mode="json"))
    return {name: values[name] for name in names}


@pytest.fixture(params=RESOLVED)
def run(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Stored:
    extract(DATA / request.param, tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(TRUSTED, EVERYTHING)
    [file] = Path("runs").glob("*/config.yaml")
    resolved = RESOLVED[request.param]
    return Stored(file.parent, comparable(yaml.safe_load(file.read_text()) | resolved["absent"]), resolved["options"])


def test_every_archive_has_resolved_values() -> None:
    assert {path.relative_to(DATA).as_posix() for path in DATA.rglob("*.tar.gz")} == set(RESOLVED)


def test_run_keeps_its_settings_and_its_files(run: Stored) -> None:
    files = {path: path.read_bytes() for path in run.path.rglob("*") if path.is_file()}
    assert values_of(stored_config(run.path), run.settings) == run.settings
    assert values_of(load_config(run.path / "config.yaml", registries=registries()), run.settings) == run.settings
    assert files == {path: path.read_bytes() for path in run.path.rglob("*") if path.is_file()}


def test_no_setting_comes_from_a_default_of_today(run: Stored) -> None:
    """A new setting fails here until it has an entry in `ADDED_SETTINGS`."""
    config = load_config(run.path / "config.yaml")
    assert comparable(config.model_dump(mode="json", exclude_unset=True)) == comparable(config.model_dump(mode="json"))


def test_plugins_keep_their_options(run: Stored) -> None:
    """A changed default of an option fails here until `corrected_settings` stores the earlier value."""
    plugins = dict(plugin_fields(stored_config(run.path)))
    for name, expected in run.options.items():
        entry = registries()[re.sub(r"\.\d+$", "", name)][plugins[name].name]
        options = entry.options.model_validate(plugins[name].options).model_dump(mode="json")
        shared = options.keys() & expected.keys()
        assert {key: options[key] for key in shared} == {key: expected[key] for key in shared}, name


def test_resume_with_a_changed_preset_keeps_every_setting(run: Stored) -> None:
    assert values_of(find_changes(run.path, "replication", []).config, run.settings) == run.settings


def test_resume_stores_a_configuration_that_needs_no_migration(run: Stored) -> None:
    assert follows_other_rules(run.path) == (read_info(run.path).readers != RULES)
    config = stored_config(run.path)
    log, stretches = read_log(run.path), read_stretches(run.path)
    assert not find_changes(run.path, None, []).words
    RunDir.resume(run.path, config).close()
    assert read_log(run.path).rows[: len(log.rows)] == log.rows and read_stretches(run.path) == stretches
    written = yaml.safe_load((run.path / "config.yaml").read_text())
    assert comparable(with_added_settings(corrected_settings(written, {"readers": RULES}))) == comparable(written)
    assert stored_config(run.path) == config


def test_readers_return_the_stored_votes_and_scores(run: Stored) -> None:
    reader = RunReader(run.path)
    stored = pq.read_table(reader.files()[0].path)
    tallies = [tally_at(table, index) for table in reader.groups(steps=range(1)) for index in range(len(table))]
    for name in ("answers", "outcomes", "cluster"):
        assert [list(getattr(tally, name)) for tally in tallies] == stored[name].to_pylist()
    rows = read_rows(run.path / "audit/prompts.jsonl")
    audited = {row["prompt_id"]: row for row in rows if (row["role"], row["step"]) == ("train", 0)}
    assert reader.prompt_rows(Role.TRAIN).get(0, {}) == audited
