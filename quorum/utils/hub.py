"""Finds downloaded models in the Hugging Face Hub's cache, and makes its client use only the cache if the Hub fails.

Given a model's name, the libraries ask the Hub about every file, even if it is cached. They retry each request for
about 20 seconds in an outage, and for minutes under a rate limit.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ..errors import one_line
from .deadline import run_within

_LOG = logging.getLogger(__name__)

HUB_SECONDS = 5.0
"""Timeout for checking that the Hub is reachable."""
OFFLINE = "HF_HUB_OFFLINE"
_BUSY_STATUSES = (429, 500, 502, 503, 504)
WEIGHT_NAMES = ("model.safetensors", "pytorch_model.bin")
"""The name of a model's weights in each format, best first. Sharded weights have this name plus `.index.json`."""


class HubBusy(OSError):
    """The Hub responds with a server error or a rate limit."""


@dataclass(frozen=True, slots=True)
class _Failure:
    problem: str
    earlier_variable: str | None
    """The value of HF_HUB_OFFLINE before the test."""


_failure: _Failure | None = None
# The models for which the Hub has been tested. None stands for a test without a model.
_tested: set[str | None] = set()


def listed_weights(folder: Path, name: str) -> list[str]:
    """Return the files of the weights `name`, one of `WEIGHT_NAMES`: the shards in its index, or else `name` itself."""
    index = folder / f"{name}.index.json"
    if not index.is_file():
        return [name]
    return sorted(set(json.loads(index.read_bytes())["weight_map"].values()))


def cached_folder(name: str, revision: str | None) -> Path | None:
    """Return the folder of a Hub model if this machine's cache holds all its weights. The Hub is not contacted."""
    if Path(name).is_dir():
        return None
    from huggingface_hub import try_to_load_from_cache

    try:
        config_file = try_to_load_from_cache(name, "config.json", revision=revision)
        if not isinstance(config_file, str):
            return None
        folder = Path(config_file).parent
        formats = [listed_weights(folder, weights) for weights in WEIGHT_NAMES]
    except (ValueError, KeyError):  # The loader reports an invalid name or a damaged index.
        return None
    is_complete = any(all((folder / file).is_file() for file in files) for files in formats)
    return folder if is_complete else None


def model_location(path: str, revision: str | None) -> str:
    """Return what to pass to a model's loader: the folder of a downloaded Hub model, and otherwise `path` itself."""
    return str(cached_folder(path, revision) or path)


@contextmanager
def reading_cache(path: str, revision: str | None) -> Iterator[None]:
    """Keep the Hub's client offline inside the `with` block if `path` is a downloaded Hub model.

    Use this instead of `model_location` where the name matters. For example, transformers chooses some tokenizers'
    classes by the model's name, and an adapter records that name.
    """
    if cached_folder(path, revision) is None:
        yield
        return
    from huggingface_hub import constants

    usual, constants.HF_HUB_OFFLINE = constants.HF_HUB_OFFLINE, True
    try:
        yield
    finally:
        constants.HF_HUB_OFFLINE = usual


def ping_hub(model: str | None = None) -> None:
    """Check that the Hub works. With a `model`, ask its API, which has a rate limit apart from that of its pages.

    Raises:
        HubBusy: the Hub responded with a server error or a rate limit.
        OSError: offline mode is on, or the Hub did not respond within `HUB_SECONDS`.
    """
    from huggingface_hub import constants, get_session
    from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

    if constants.HF_HUB_OFFLINE:
        raise OSError("offline mode")
    url = f"{constants.ENDPOINT}/api/models/{model}" if model else constants.ENDPOINT
    try:
        session = get_session()  # It has the proxies and certificates with which the downloads would run.
        headers = build_hf_headers()  # An account has higher limits than an anonymous address.
        ask = partial(session.head, url, headers=headers, timeout=HUB_SECONDS)
        status = run_within(HUB_SECONDS, ask, "the Hub's response").status_code
    except Exception as error:  # The HTTP library's errors have no standard base class.
        raise OSError(one_line(error)) from error
    if status in _BUSY_STATUSES:
        raise HubBusy(f"HTTP status {status}")


def use_cache_if_offline(model: str | None = None, revision: str | None = None) -> str | None:
    """Turn on offline mode in this process and its children if the Hub fails. It is tested once for each `model`.

    If the Hub is only busy and `model` is not cached, the client stays online, so that it can wait for the Hub.

    Returns:
        A clause that describes the failed test. None if the Hub works or the user has turned on offline mode.
    """
    global _failure
    try:
        from huggingface_hub import constants
    except ImportError:  # The code that loads from the Hub reports the missing package.
        return None
    if model in _tested or constants.HF_HUB_OFFLINE:
        return hub_problem()
    _tested.add(model)
    try:
        ping_hub(model)
    except OSError as error:
        if isinstance(error, HubBusy) and model and cached_folder(model, revision) is None:
            return None
        problem = f"the Hugging Face Hub is unreachable at {constants.ENDPOINT} ({error})"
        _failure = _Failure(problem, os.environ.get(OFFLINE))
        os.environ[OFFLINE] = "1"
        _set_offline_mode(True)
        _LOG.warning(f"Only cached models and data sets are used, because {problem}.")
    return hub_problem()


def hub_problem() -> str | None:
    """Return the clause that describes this process's failed test of the Hub, or None. The Hub is not contacted."""
    return _failure.problem if _failure else None


def forget_hub_test() -> None:
    """Undo `use_cache_if_offline`, so that its next call tests the Hub again."""
    global _failure
    failure, _failure = _failure, None
    _tested.clear()
    if failure is None:
        return
    _set_offline_mode(False)
    if failure.earlier_variable is None:
        os.environ.pop(OFFLINE, None)
    else:
        os.environ[OFFLINE] = failure.earlier_variable


@contextmanager
def temporary_offline_mode() -> Iterator[None]:
    """Forget a failed test after the block, because the network may return while the user's script keeps running."""
    try:
        yield
    finally:
        forget_hub_test()


def _set_offline_mode(is_on: bool) -> None:
    """Change the mode in the libraries that have already read the environment variable."""
    for name in ("huggingface_hub.constants", "datasets.config"):
        if module := sys.modules.get(name):
            vars(module)[OFFLINE] = is_on
