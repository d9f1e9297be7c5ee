"""Build and validate the Ray runtime environment that a user adds to a job with --runtime-env and --env."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quorum.configs.secrets import refuse_secrets
from quorum.configs.yaml_text import YamlError, read_yaml
from quorum.errors import ConfigError, nearest, one_line
from quorum.utils.text_files import read_text

_VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def user_runtime_env(source: str | None, variables: Sequence[str] = ()) -> dict[str, Any]:
    """Combine --runtime-env and --env into one Ray runtime environment, which is empty if neither was given.

    Args:
        source: A YAML or JSON file in Ray's runtime environment format, or an inline JSON object.
        variables: NAME=VALUE entries. They take precedence over the `env_vars` of `source`.

    Raises:
        ConfigError: An option is malformed, Ray would reject the result, or a value looks like a secret.
    """
    runtime_env = {} if source is None else _read(source)
    from_file = runtime_env.get("env_vars", {})
    if not isinstance(from_file, dict) or not all(isinstance(value, str) for value in from_file.values()):
        raise ConfigError('--runtime-env: env_vars must map names to strings. Quote numbers, as in NAME: "1".')
    if env_vars := from_file | dict(_parse_variable(entry) for entry in variables):
        runtime_env["env_vars"] = env_vars
    check_runtime_env(runtime_env)
    return runtime_env


def check_runtime_env(runtime_env: Mapping[str, Any]) -> None:
    """Raise ConfigError if Ray would reject a runtime environment, or if it would publish a secret.

    Secrets are refused because any client of the job server can read a job's runtime environment. Ray copies the
    content of requirements and conda files into it, so those files are checked too.
    """
    if runtime_env:
        _refuse_secrets_in(runtime_env)  # This comes first, because Ray's errors may repeat a value.
        _refuse_secrets_in(_as_sent_by_ray(runtime_env))


def _refuse_secrets_in(runtime_env: Mapping[str, Any]) -> None:
    for environment in (os.environ, runtime_env.get("env_vars", {})):
        refuse_secrets({"runtime_env": runtime_env}, environment)


def merge_runtime_envs(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two Ray runtime environments, with `changes` taking precedence over `base`.

    `env_vars` is merged variable by variable. Any other field in `changes` replaces the whole field in `base`.
    """
    env_vars = {**base.get("env_vars", {}), **changes.get("env_vars", {})}
    return {**base, **changes, **({"env_vars": env_vars} if env_vars else {})}


def _parse_variable(entry: str) -> tuple[str, str]:
    name, equals, value = entry.partition("=")
    if not equals or not _VARIABLE_NAME.fullmatch(name):
        refuse_secrets({"--env": entry})  # The message below would repeat it.
        raise ConfigError(f"--env expects NAME=VALUE, got {name!r}. An example is --env NCCL_DEBUG=INFO.")
    return name, value


def _read(source: str) -> dict[str, Any]:
    is_inline = source.lstrip().startswith("{")
    option = "--runtime-env" if is_inline else f"--runtime-env {source}"
    try:
        fields = read_yaml(source if is_inline else read_text(Path(source)))
    except OSError as error:
        raise ConfigError(f"{option} cannot be read ({error.strerror}). Give a YAML file or a JSON object.") from error
    except YamlError as error:
        raise ConfigError([f"{option}: {problem}" for problem in error.problems]) from error
    except ValueError as error:
        raise ConfigError(f"{option} cannot be read: {error}. Give a YAML file or a JSON object.") from error
    if not isinstance(fields, dict):
        raise ConfigError(f"{option} must be a mapping with fields such as env_vars and pip.")
    return fields


def _as_sent_by_ray(runtime_env: Mapping[str, Any]) -> dict[str, Any]:
    """Return the runtime environment as Ray would send it, with requirements and conda files replaced by their content.

    Raises:
        ConfigError: The runtime environment is invalid, or has an unknown field that Ray would silently ignore.
    """
    from ray.runtime_env import RuntimeEnv

    known = sorted(name for name in RuntimeEnv.known_fields if not name.startswith("_"))
    for name in runtime_env.keys() - set(known):
        guess = nearest(str(name), known)
        hint = f"Did you mean {guess}?" if guess else f"The fields are {', '.join(known)}."
        raise ConfigError(f"--runtime-env has the unknown field {name!r}. {hint}")
    try:
        return dict(RuntimeEnv(**runtime_env).to_dict())
    except (ValueError, TypeError, OSError) as error:
        raise ConfigError(f"Ray rejects the --runtime-env: {one_line(error)}") from error
