"""Finds the settings with which a run prompted its exported model, so that an evaluation can repeat them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from quorum.configs.dictionaries import as_override
from quorum.configs.load import source_like
from quorum.configs.trust import run_of_config
from quorum.orchestration.records.model_folder import FOLDER
from quorum.orchestration.records.run_config import stored_config

_READING = {"extractor", "equivalence", "truncated"}


def overrides_of_run(model: str, data: str) -> list[str]:
    """Return a run's settings for prompts and answers as overrides, or none unless `model` is a run's `model/`.

    The exported chat template already adds the run's system prompt and suffix. No override names the run's own code.
    """
    folder = Path(model).absolute()
    file = folder.parent / "config.yaml"
    if folder.name != FOLDER or not file.is_file() or run_of_config(file) is None:
        return []
    config = stored_config(folder.parent)
    values: dict[str, Any] = {
        "rollout.stop": list(config.rollout.stop),
        "rollout.max_completion_tokens": config.evaluation_completion_tokens,
        "data.chat_template_kwargs": config.data.chat_template_kwargs,
    }
    if config.run.plugins or config.voting.columns:
        return list(map(as_override, values.items()))
    reading = config.voting.model_dump(mode="json", include=_READING)
    values |= {f"voting.{name}": value for name, value in reading.items()}
    source = source_like(file, data, is_evaluated=True)
    return [*map(as_override, values.items()), f"evaluation.data.0={source}", f"data.train.0={source}"]
