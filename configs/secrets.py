"""Finds secrets in settings and files. Settings must hold none, because they are saved, logged and sent to trackers."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from typing import Any

from quorum.errors import ConfigError
from quorum.utils.trees import flattened

HIDDEN = "<hidden secret>"
"""The text that is shown in place of a secret that a run of an earlier release has stored."""

_KNOWN = re.compile(
    r"\b(hf_[A-Za-z0-9]{20,}|gh[pousr]_[A-Za-z0-9]{20,}|github_pat_\w{20,}|sk-(?:[a-z0-9]+-)*(?=[A-Za-z]*\d)[A-Za-z0-9]{20,}|AKIA[A-Z0-9]{16}"
    r"|sk-(?:proj|ant|svcacct)-[\w-]{40,}|AIza[\w-]{35}|glpat-[\w-]{20,}|Bearer (?=[\w.~+/-]*\d)[\w.~+/-]{16,}"
    r"|wandb_v\d_\w{20,}|xox[abp]-[\w-]{10,}|eyJ[\w-]{10,}\.eyJ[\w-]{10,}\.[\w-]{10,}"
    r"|hooks\.slack\.com/services/[\w/]{30,})"
)
"""Matches token formats of Hugging Face, GitHub, OpenAI, AWS, Anthropic, Google, GitLab, W&B and Slack, and JWTs."""
_PRIVATE_KEY = re.compile(r"(?:-----BEGIN [A-Z ]*PRIVATE KEY|PuTTY-User-Key-File-\d)[\s\S]{0,200}?[A-Za-z\d+/]{40}")
_PASSWORD_IN_URL = re.compile(r"://(?:[^/\s:@\"]*:(?!\$\{\w+\}@)[^/\s@]+|(?=[a-z]*\d)[a-z\d]{20,})@", re.IGNORECASE)
"""Matches `user:password@` and `token@`. A reference such as `user:${TOKEN}@`, which pip expands, reveals nothing."""
_FORMATS = {
    _KNOWN: "what looks like an access token",
    _PRIVATE_KEY: "a private key",
    _PASSWORD_IN_URL: "a URL with a password",
}

_SECRET_NAME = re.compile(
    r"(?:^|_)(?:password|passwd|pwd|passphrase|credential|authorization|auth|cookie"
    r"|(?:api|access|secret|private|auth|account|subscription|license|master|client)_?key(?:_data)?"
    r"|(?:api|access|auth|bearer|refresh|session|security|hf|hub|huggingface|github|gitlab|tracking)_?token"
    r"|(?:api|app|client|shared|webhook|signing)_?secret)s?$"
)
"""Matches the names, in snake case, whose value is a secret whatever it looks like."""
_AMBIGUOUS_NAME = re.compile(r"(?<!answer_)(?<!cache_)(?:key|token|secret|pass|(?<![a-z])sig|signature)s?$")
"""Matches names such as `eos_token` and `judge_key`, whose value is a secret only if it looks random."""
_NO_SECRET = re.compile(
    r"(?i:|empty|none|null|dummy|unused|not[-_ ]needed|basic|bearer|oauth2?|true|false)"
    r"|\$\w+|\$?\{.*\}|[A-Z][A-Z\d]*(?:_[A-Z\d]+)+|(?:~|\.{1,2})/.*|(?:/[a-z\d_.-]+){2,}|[\w./-]+\.(?:json|pem|ya?ml|txt)"
)
"""Matches placeholders, such as the `EMPTY` that a local vLLM server takes, and the names of variables and files."""
_RANDOM = re.compile(r"(?<![a-z\d])(?=[a-z]*\d)(?=\d*[a-z])[a-z\d]{16,}|[a-f\d]{8}(?:-[a-f\d]{4}){3}-", re.IGNORECASE)
_ASSIGNMENT = re.compile(r"""(?<![\w-])([\w-]{3,60})["']?(?=[ \t]*[=:][ \t]*["']?([^\s"'&;,)\]]{1,200}))""")
_STRUCTURED = re.compile(r"[\[{]|\S+=|[\w.-]+: ?\S+(?: \S+)?$")
"""Matches the start of a URL's query, a connection string, a header or JSON, as opposed to the prose of a prompt."""

_SECRET_VARIABLE = re.compile(r"(TOKEN(?!IZ)|API_?KEY|SECRET|PASSWORD|PASSWD|CREDENTIAL|ACCESS_KEY)", re.IGNORECASE)
_NO_SECRET_VARIABLE = ("_PATH", "_FILE", "_DIR", "_URL")
_SECRET_VALUE = re.compile(r"(?![/~.])(?=.*\d)(?=.*[A-Za-z]).{16,}", re.DOTALL)
"""Matches an environment variable value that looks random enough to be a secret.

Words, paths, numbers and short values are excluded, because they can occur in a configuration by chance.
"""
_HOW_TO_PASS = (
    "Settings are stored with the run and sent to trackers, so remove it. Put it in an environment variable, and read "
    "that in your function or plug-in. Libraries read their usual variables, such as HF_TOKEN. On a cluster, set the "
    "variable on the nodes before `ray start`, and not with --env. Revoke the secret if it was ever stored."
)


def refuse_secrets(
    values: Mapping[str, Any], environment: Mapping[str, str] | None = None, *, stored: Collection[Any] = ()
) -> None:
    """Raise ConfigError if the nested settings `values` contain a secret. The error never shows the secret.

    Args:
        values: The settings by name.
        environment: The variables whose secret values must not occur. It defaults to `os.environ`.
        stored: Values to allow, because the run that is being opened already holds them.
    """
    leaves = dict(flattened(values))
    found = find_secrets(values, environment)
    problems = [f"{name} holds {what}. {_HOW_TO_PASS}" for name, what in found.items() if leaves[name] not in stored]
    if problems:
        raise ConfigError(problems)


def find_secrets(values: Mapping[str, Any], environment: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return a description of each secret in the nested settings `values`, by the setting's dotted name."""
    known = secrets_of(os.environ if environment is None else environment)
    found, previous = {}, None
    for name, value in flattened(values):
        is_argument = isinstance(previous, str) and previous.startswith("--")  # As in ["--api-key", KEY].
        own_name = f"{name}.{previous}" if is_argument and name[-1].isdigit() else name
        if what := _secret_in_setting(own_name, value, known):
            found[name] = what
        previous = value
    return found


def hide_secrets(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the nested settings `values` in which `HIDDEN` replaces each value with a secret."""
    found = find_secrets(values)

    def hide(name: str, value: Any) -> Any:
        if name in found:
            return HIDDEN
        if isinstance(value, Mapping):
            return {key: hide(f"{name}.{key}", inner) for key, inner in value.items()}
        if isinstance(value, list | tuple):
            return [hide(f"{name}.{index}", inner) for index, inner in enumerate(value)]
        return value

    return {name: hide(name, value) for name, value in values.items()}


def has_credentials(text: str, *, with_urls: bool) -> bool:
    """Return whether the content of a file holds a secret. A URL's password counts only with `with_urls`."""
    if _KNOWN.search(text) or _PRIVATE_KEY.search(text) or (with_urls and _PASSWORD_IN_URL.search(text)):
        return True
    if any(value in text for value in secrets_of(os.environ).values()):
        return True
    pairs = _ASSIGNMENT.findall(text)
    return any(_RANDOM.search(value) and _SECRET_NAME.search(_snake_case(name)) for name, value in pairs)


def secrets_of(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables whose name and value both look like a secret."""
    return {
        name: value
        for name, value in environment.items()
        if _SECRET_VARIABLE.search(name) and not name.endswith(_NO_SECRET_VARIABLE) and _SECRET_VALUE.fullmatch(value)
    }


def _secret_in_setting(name: str, value: Any, known: Mapping[str, str]) -> str | None:
    """Return a description of the secret in a value, such as "a URL with a password", or None if it has none.

    `known` holds the environment variables that are secrets, by name.
    """
    if type(value) is int:
        return "a secret, to judge by its name" if value > 999 and _is_named_secret(name, str(value)) else None
    if not isinstance(value, str):
        return None
    if value == HIDDEN:
        return "the placeholder of a secret"
    if what := next((what for pattern, what in _FORMATS.items() if pattern.search(value)), None):
        return what
    if variable := next((variable for variable, secret in known.items() if secret in value), None):
        return f"the value of ${variable}"
    if _is_named_secret(name, value):
        return "a secret, to judge by its name"
    is_structured = _STRUCTURED.match(value)
    for inner_name, inner in _ASSIGNMENT.findall(value):
        if (is_structured or _RANDOM.search(inner)) and _is_named_secret(inner_name, inner):
            return f"a value for {inner_name}"
    return None


def _is_named_secret(dotted_name: str, value: str) -> bool:
    """Return whether a value is a secret because of its name. The items of a list have the list's name."""
    names = [_snake_case(part) for part in dotted_name.split(".") if not part.isdigit()] or [""]
    if _NO_SECRET.fullmatch(value):
        return False
    if _SECRET_NAME.search(names[-1]):
        return True
    is_possible = _AMBIGUOUS_NAME.search(names[-1]) or any(map(_SECRET_NAME.search, names))
    return bool(is_possible and _RANDOM.search(value))


def _snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z\d])(?=[A-Z])|[- ]", "_", name).lower()
