"""Rejects a configuration that contains secrets, because configurations are saved, logged and passed as arguments."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any

from quorum.errors import ConfigError

from .sections import flattened

_KNOWN = re.compile(
    r"\b(hf_[A-Za-z0-9]{20,}|gh[pousr]_[A-Za-z0-9]{20,}|github_pat_\w{20,}|sk-(?:[a-z0-9]+-)*(?=[A-Za-z]*\d)[A-Za-z0-9]{20,}|AKIA[A-Z0-9]{16}"
    r"|wandb_v\d_\w{20,}|xox[abp]-[\w-]{10,}|eyJ[\w-]{10,}\.eyJ[\w-]{10,}\.[\w-]{10,})"
)
"""Matches token formats of Hugging Face, GitHub, OpenAI, AWS, Weights & Biases and Slack, and JWTs."""
_PASSWORD_IN_URL = re.compile(r"[a-z][a-z0-9+.-]*://[^/\s:@]*:[^/\s@]+@", re.IGNORECASE)
_SECRET_NAME = re.compile(r"(TOKEN(?!IZ)|API_?KEY|SECRET|PASSWORD|PASSWD|CREDENTIAL|ACCESS_KEY)", re.IGNORECASE)
_NO_SECRET_NAME = ("_PATH", "_FILE", "_DIR", "_URL")
_RANDOM = re.compile(r"(?![/~.])(?=.*\d)(?=.*[A-Za-z]).{16,}", re.DOTALL)
"""Matches an environment variable value that looks random enough to be a secret.

Words, paths, numbers and short values are excluded, because they can occur in a configuration by chance.
"""


def refuse_secrets(values: Mapping[str, Any], environment: Mapping[str, str] | None = None) -> None:
    """Raise ConfigError if the nested settings `values` contain a secret. The error never shows the secret.

    A secret is an access token in a known format, a password in a URL, or the value of an environment variable with a
    name like `..._TOKEN` or `..._API_KEY`. `environment` defaults to `os.environ`.
    """
    known = secrets_of(os.environ if environment is None else environment)
    problems = [
        (
            f"{name} holds {what}. Pass secrets only through environment variables on the cluster's nodes (see "
            "docs/how-to/use-a-cluster.md). Remove it from the configuration, and revoke it if it was ever stored."
        )
        for name, value in flattened(values)
        if isinstance(value, str) and (what := _secret_in(value, known))
    ]
    if problems:
        raise ConfigError(problems)


def secrets_of(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables whose name and value both look like a secret."""
    return {
        name: value
        for name, value in environment.items()
        if _SECRET_NAME.search(name) and not name.endswith(_NO_SECRET_NAME) and _RANDOM.fullmatch(value)
    }


def _secret_in(text: str, known: Mapping[str, str]) -> str | None:
    """Return a description of the secret in `text`, such as "a URL with a password", or None if it has none.

    `known` holds the environment variables that are secrets, by name.
    """
    if _KNOWN.search(text):
        return "what looks like an access token"
    if _PASSWORD_IN_URL.search(text):
        return "a URL with a password"
    variable = next((name for name, value in known.items() if value in text), None)
    return f"the value of ${variable}" if variable else None
