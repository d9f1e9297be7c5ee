"""Records the request of an unfinished `quorum label`, so that only the same request can continue its directory."""

from __future__ import annotations

import json
from dataclasses import asdict
from operator import attrgetter
from pathlib import Path
from typing import Any

from quorum.configs.identity import config_identity, is_operational
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed, given_settings
from quorum.configs.setting_names import all_settings
from quorum.orchestration.records.code_record import code_hashes
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.setup.checked_run import CheckedRun
from quorum.orchestration.setup.label_table import UNFINISHED_FILE

from ..errors import ConfigError, DataError
from ..migration import RULES
from ..utils.storage import write_atomic

FILE_NAME = UNFINISHED_FILE


def with_stored_settings(config: RunConfig, path: Path) -> RunConfig:
    """Give each unset setting that decides the labels the value with which the unfinished directory `path` began."""
    stored = stored_config(path)
    unset = all_settings() - given_settings(config)
    return changed(config, {name: attrgetter(name)(stored) for name in unset if not is_operational(name)})


def write_request(path: Path, run: CheckedRun) -> None:
    write_atomic(path / FILE_NAME, json.dumps(_request(run), indent=2) + "\n")


def require_same_request(path: Path, run: CheckedRun) -> None:
    """Raise ConfigError unless the completions in the directory `path` were generated for the request `run`."""
    file = path / FILE_NAME
    try:
        stored = dict(json.loads(file.read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise DataError(f"Cannot read {file}: {error}. Choose another --out.") from error
    request = _request(run)
    if names := sorted(name for name in stored | request if stored.get(name) != request.get(name)):
        raise ConfigError(
            f"{path} holds unfinished labels that differ in {', '.join(names)}. To continue them, restore these inputs "
            "or settings. Otherwise, choose another --out."
        )


def _request(run: CheckedRun) -> dict[str, Any]:
    """Return everything that decides the completions and their votes, as JSON values."""
    assert run.checked.evaluation is not None
    prompts = run.checked.evaluation.content_hash()
    inputs = {"the prompts": prompts, "the model": asdict(run.inputs)["models"], "Quorum's rules": RULES}
    code = {f"the {title}": hashes for title, hashes in code_hashes(run.config).items()}
    request: dict[str, Any] = json.loads(json.dumps(config_identity(run.config) | inputs | code))
    return request
