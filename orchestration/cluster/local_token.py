"""Chooses where a local Ray instance keeps its authentication token, and keeps the token private."""

from __future__ import annotations

import os
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from quorum.host.scratch import SHORT_FOLDERS, is_writable, private_folder

TOKEN_PATH = "RAY_AUTH_TOKEN_PATH"


def _usual_token() -> Path:
    return Path(os.path.expanduser("~/.ray/auth_token"))


def spare_token() -> Path | None:
    """Return the token file to use if Ray has no token and cannot write one into the home directory, otherwise None.

    The path does not depend on TMPDIR, so that `quorum scale` finds the token from another shell.

    Raises:
        OSError: there is no private folder for the file.
    """
    if os.environ.get("RAY_AUTH_MODE") == "disabled" or os.environ.get("RAY_AUTH_TOKEN") or os.environ.get(TOKEN_PATH):
        return None
    usual = _usual_token()
    if os.access(usual, os.R_OK) or is_writable(usual.parent):
        return None
    return private_folder(SHORT_FOLDERS) / "ray_token"


def use_spare_token() -> None:
    """Make this process and its children use the spare token, if they need one and a run has created it."""
    token = spare_token()
    if token is not None and token.is_file():
        os.environ[TOKEN_PATH] = str(token)


def _create_spare_token() -> None:
    token = spare_token()
    if token is None:
        return
    with tempfile.NamedTemporaryFile("w", encoding="ascii", dir=token.parent) as file:
        file.write(secrets.token_hex(32))
        file.flush()
        with suppress(FileExistsError):  # Other runs use the existing token.
            os.link(file.name, token)


@contextmanager
def private_token() -> Iterator[None]:
    """Provide a Ray instance that starts inside this block with a token that only its owner can read."""
    _create_spare_token()
    use_spare_token()
    token = _usual_token()
    was_there = os.path.exists(token)
    try:
        yield
    finally:
        if not was_there and os.path.isfile(token):
            token.chmod(0o600)
