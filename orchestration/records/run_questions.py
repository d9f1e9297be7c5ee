"""Identifies the question of each stored group, also in a run whose files have no `question_hash`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from quorum.configs.schema import DataSection, DataSource, RunConfig
from quorum.data.sources.identity import source_identities
from quorum.data.sources.rows import source_format
from quorum.data.sources.stored_questions import has_words_of, question_texts
from quorum.errors import QuorumError
from quorum.migration import ignores_case
from quorum.text.questions import hash_question
from quorum.text.rendered_turns import rendered_turns
from quorum.types import Role

from .jsonl import Row
from .run_config import stored_config

COLUMNS = ("prompt_id", "prompt_text", "question_hash")
"""The columns of a group file that `RunQuestions.of` reads."""


class RunQuestions:
    """Gives the question hashes of a run's groups of one role.

    A hash that is not stored, or that ignores case, comes from the prompt's row in the run's data, if that is on this
    machine and unchanged. Otherwise it comes from the rendered prompt, without the chat template, the system prompt
    and the suffix.
    """

    def __init__(self, run: Path, role: Role) -> None:
        self._run = run
        self._role = role
        self._derived: dict[tuple[str, int], str] = {}

    def of(self, row: Row) -> str:
        """Return the question hash for a row of a group file."""
        stored = row["question_hash"] or ""
        if (stored and not ignores_case(stored)) or not row["prompt_text"]:
            return str(stored or row["prompt_id"])
        key = row["prompt_id"], hash(row["prompt_text"])
        if key not in self._derived:
            self._derived[key] = hash_question(self._question_texts(row["prompt_id"], row["prompt_text"]))
        return self._derived[key] if self._derived[key].startswith(stored) else stored

    def _question_texts(self, prompt_id: str, rendered: str) -> list[str]:
        in_data = self._texts_in_data.get(prompt_id)
        if in_data and has_words_of(rendered, " ".join(in_data)):
            return in_data
        texts = [text.strip() for role, text in rendered_turns(rendered) if role not in ("system", "developer")]
        sections: list[DataSource | DataSection] = [*self._sources, self._config.data] if self._config else []
        for settings in sections:
            system, suffix = (settings.system_prompt or "").strip(), (settings.prompt_suffix or "").strip()
            texts = [text.removeprefix(system).removesuffix(suffix) for text in texts]
        return texts or [rendered]

    @cached_property
    def _config(self) -> RunConfig | None:
        with suppress(QuorumError):  # The viewer also opens a run that has lost its configuration.
            return stored_config(self._run)
        return None

    @property
    def _sources(self) -> Sequence[DataSource]:
        if self._config is None:
            return ()
        is_trained = self._role in (Role.TRAIN, Role.TEACHER, Role.PILOT)
        return self._config.data.train if is_trained else self._config.evaluation.data

    @cached_property
    def _texts_in_data(self) -> dict[str, list[str]]:
        with suppress(QuorumError):  # A run can be read without its data.
            if all(source_format(source) != "hub" for source in self._sources):
                pairs = zip(self._sources, source_identities(self._sources), strict=True)
                return {prompt_id: texts for pair in pairs for prompt_id, texts in question_texts(*pair)}
        return {}
