"""Checks before a run that the SQLite databases for comparing SQL answers (`voting.equivalence=sql`) can be opened."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from quorum.configs.schema import RunConfig, VotingSection
from quorum.data.prompts.loading import PromptSet
from quorum.errors import ConfigError
from quorum.registry import built_in_name
from quorum.voting.answers.sql_execution import find_database
from quorum.voting.equivalence import Sql, make_equivalence


def database_paths(section: VotingSection, prompts: Iterable[Mapping[str, Any]]) -> list[Path]:
    """Return the distinct paths of the databases that voting will open. `prompts` holds each prompt's data columns.

    Raises:
        ConfigError: The column with the paths is not listed in `voting.columns`.
        DataError: A prompt names no database.
    """
    equivalence = make_equivalence(section.equivalence) if section.runs_queries else None
    if not isinstance(equivalence, Sql):
        return []
    if missing := [name for name in equivalence.columns if name not in section.columns]:
        raise ConfigError(
            f"The sql equivalence reads database paths from the data column {missing[0]!r}, but voting.columns does "
            f"not list that column. Set voting.columns=[{','.join([*section.columns, *missing])}]."
        )
    rows = prompts if equivalence.columns else [{}]
    return sorted({path for columns in rows for path in equivalence.database_paths(columns)})


def sql_notes(config: RunConfig) -> list[str]:
    """Return a warning if the run extracts SQL queries but compares them with an equivalence for short answers."""
    sources, name = (*config.data.train, *config.evaluation.data), config.voting.equivalence.name
    extractors = {built_in_name("extractor", source.extractor or config.voting.extractor.name) for source in sources}
    if "sql" not in extractors or built_in_name("equivalence", name) not in (
        "exact",
        "math_verify",
        "numeric",
        "value",
    ):
        return []
    return [
        f"The extractor is sql, but voting.equivalence={name} does not run queries. Two queries with the same result "
        "then count as different answers, both in the vote and in the accuracy. Set "
        "voting.equivalence='{name: sql, options: {databases: [FILE]}}'."
    ]


def check_databases(section: VotingSection, sets: Iterable[PromptSet | None]) -> None:
    """Open each database that the prompts in `sets` need, and raise `DataError` if one is unusable."""
    prompts = (columns for loaded in sets if loaded is not None for columns in loaded.column("columns"))
    for path in database_paths(section, prompts):
        find_database(path)
