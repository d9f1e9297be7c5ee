"""Recognizes a run that has nothing left to train, so that a restarted loop over runs can pass it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from quorum.configs.schema import RunConfig
from quorum.data.model_files import load_tokenizer
from quorum.errors import ConfigError
from quorum.utils.hub import temporary_offline_mode

from ...records.run_config import stored_config
from ...records.run_dir import read_info
from ...records.run_reader import RunReader
from ...records.stretches import steered_settings
from ..inputs import load_training_prompts
from .config import has_used_its_hours, resumed_config
from .same_data import check_same_prompts
from .steering import last_settings


def finished_config(source: str | Path | RunConfig | None, overrides: Sequence[str], path: Path) -> RunConfig | None:
    """Return the configuration of the run in `path` if it is done and has all requested steps or hours, otherwise None.

    The run needs no checkpoint, and this machine need not be able to train it.

    Raises:
        ConfigError, DataError: the settings or the training prompts differ from those of the run.
    """
    if read_info(path).state != "done":
        return None
    config, _ = resumed_config(source, overrides, path)
    last = stored_config(path).run
    has_all_steps = RunReader(path).steps_done == config.run.num_steps
    has_other_length = (config.run.num_epochs, config.run.max_hours) != (last.num_epochs, last.max_hours)
    if has_other_length or not (has_all_steps or has_used_its_hours(path, config)):
        return None
    if steered := steered_settings(last_settings(path, stored_config(path)), config):
        longer = f"set run.num_steps to more than {config.run.num_steps}" if has_all_steps else "raise run.max_hours"
        raise ConfigError(
            f"Run {path} has finished with other values for {', '.join(steered)}. To train on with the new ones, "
            f"{longer}. To train with them from the start, change run.dir."
        )
    with temporary_offline_mode():
        prompts, groups = load_training_prompts(config, load_tokenizer(config.model))
    prompts_hash = prompts.content_hash() if groups is None else groups.content_hash
    check_same_prompts(path, config, prompts_hash)
    return config
