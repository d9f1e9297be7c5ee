"""Finds the settings with which a run prompted its exported model, so that an evaluation can repeat them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from quorum.configs.dictionaries import as_override
from quorum.configs.schema import RunConfig
from quorum.configs.trust import run_of_config
from quorum.orchestration.config_loader import registries
from quorum.orchestration.records.model_folder import FOLDER
from quorum.orchestration.records.run_config import stored_config

_READING = {"extractor", "equivalence", "truncated", "keep_stop_string", "columns"}
_FORMAT = {"prompt_template", "extractor", "system_prompt", "prompt_suffix", "continue_final_message"}
_ROWS = {"path", "size", "seed", "share", "part", "split"}


def overrides_of_run(model: str, data: str) -> list[str]:
    """Return a run's settings for prompts and answers as overrides, or none unless `model` is a run's `model/`.

    The exported chat template already adds the run's own system prompt and suffix.

    Raises:
        ConfigError: The run has plug-ins, and the user has not approved its code.
    """
    folder = Path(model).absolute()
    file = folder.parent / "config.yaml"
    if folder.name != FOLDER or run_of_config(file) is None:
        return []
    config = stored_config(folder.parent)
    if config.run.plugins:  # An override counts as approved, so the stored modules need their approval first.
        config = stored_config(folder.parent, (), registries())
    source = {"path": data, **_source_options(config, data)}
    reading = config.voting.model_dump(mode="json", include=_READING)
    values: dict[str, Any] = {
        "run.plugins": list(config.run.plugins),
        "rollout.stop": list(config.rollout.stop),
        "rollout.max_completion_tokens": config.evaluation_completion_tokens,
        "data.chat_template_kwargs": config.data.chat_template_kwargs,
        "data.train": [source],
        "evaluation.data": [source],
        **{f"voting.{name}": value for name, value in reading.items()},
    }
    return list(map(as_override, values.items()))


def _source_options(config: RunConfig, data: str) -> dict[str, Any]:
    """Return the options with which the run read the file `data`, or else the format that all its data sets share."""
    sources = (*config.evaluation.data, *config.data.train)
    for source in sources:
        if Path(source.path).resolve() == Path(data).resolve():
            return source.model_dump(mode="json", exclude=_ROWS, exclude_defaults=True)
    first, *others = (source.model_dump(mode="json", include=_FORMAT, exclude_defaults=True) for source in sources)
    return {name: value for name, value in first.items() if all(other.get(name) == value for other in others)}
