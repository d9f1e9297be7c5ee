"""Records the request of an unfinished `quorum label`, so that only the same request can continue its directory."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

from quorum.configs.identity import config_identity
from quorum.orchestration.records.code_record import code_hashes
from quorum.orchestration.setup.checked_run import CheckedRun

from ..errors import ConfigError, DataError
from ..migration import RULES
from ..utils.storage import write_atomic

FILE_NAME = "unfinished_label.json"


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
            f"{path} holds unfinished labels that differ in {', '.join(names)}. Repeat the first command to continue "
            "them, or choose another --out."
        )


def _request(run: CheckedRun) -> dict[str, Any]:
    """Return everything that decides the completions and their votes, as JSON values."""
    assert run.checked.evaluation is not None
    prompts = hashlib.sha256()
    for prompt in run.checked.evaluation.prompts:
        prompts.update(prompt.prompt_id.encode() + prompt.token_ids.tobytes())
    inputs = {"the prompts": prompts.hexdigest(), "the model": asdict(run.inputs)["models"], "Quorum's rules": RULES}
    code = {f"the {title}": hashes for title, hashes in code_hashes(run.config).items()}
    request: dict[str, Any] = json.loads(json.dumps(config_identity(run.config) | inputs | code))
    return request
