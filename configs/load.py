"""Loads a run's configuration from a preset or YAML file, applies dotted overrides and validates the result."""

from __future__ import annotations

import glob
import importlib
import json
import os
import re
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError

from quorum.errors import ConfigError, nearest
from quorum.migration import RULES, corrected_settings, migrated_settings, with_added_settings
from quorum.registry import Registry
from quorum.utils.text_files import read_text
from quorum.utils.trees import flattened

from . import trust
from .aliases import canonical_name, canonicalize_names
from .places import Places
from .saved_values import named_settings, with_saved_fields
from .schema import ALLOWS_CONFLICTS, Plugin, RunConfig, is_commit
from .secrets import HIDDEN, find_secrets, hide_secrets, refuse_secrets
from .sections import merged
from .validation import check_plugin, describe, section_at, suggest_override_syntax, unknown_name
from .yaml_text import YamlError, read_yaml, write_yaml, write_yaml_value

# ---- Loading a complete configuration

PRESET_DIR = Path(__file__).parent / "presets"
ONE_VIEW = "evaluation.data.0.columns.paraphrase=null"
"""A command-line override that makes the first evaluation set ignore its column of paraphrased questions."""
_SHIPPED_ROOT = PRESET_DIR.parent.parent
"""Root of the installed package. A relative path that is missing from the working directory is looked up here."""
# The folder of the demo's model and prompts within the package. A demo run stores paths that contain this text, so its
# files can be found again after Quorum has been moved.
_DEMO = "data/demo/"
# These fields of a data source control how much data is used, as opposed to how it is read.
_SAMPLING_FIELDS = ("size", "seed", "share", "part")
# These fields of a data source control how a row becomes a prompt, and how its answers are read.
_PROMPT_FIELDS = ("columns", "prompt_template", "extractor", "system_prompt", "prompt_suffix", "continue_final_message")
_COMMENT = re.compile(r"\s#")
MINIMAL_CONFIG: dict[str, Any] = {"run": {"dir": "-"}, "model": {"path": "-"}, "data": {"train": [{"path": "-"}]}}
"""The smallest valid configuration, with placeholders for the required settings."""


def load_config(
    source: str | Path | RunConfig | None,
    overrides: Sequence[str] = (),
    registries: Mapping[str, Registry] | None = None,
    *,
    allows_conflicts: bool = False,
) -> RunConfig:
    """Load and validate a run's configuration.

    Args:
        source: A YAML file, a preset name such as "demo" or "paper/qwen2.5-math-7b-dapo", or a loaded configuration. A
            file can inherit from a preset or another file with `extends: NAME`. If None, the overrides must supply
            every required setting.
        overrides: Strings of the form `section.field=value`, applied in order. Values are parsed as YAML, and an empty
            value is the empty string. List items are addressed by index, as in `data.train.0.path=prompts.jsonl`, and
            the next free index appends.
        registries: Plug-in registries keyed by the dotted name of their setting, such as "voting.rule". The modules in
            `run.plugins` are imported before lookup. If None, plug-ins are not validated.
        allows_conflicts: Whether settings may conflict, because the caller will choose some of them again.

    Returns:
        The immutable configuration.

    Raises:
        ConfigError: The file is unreadable or malformed, a setting is unknown or invalid, settings conflict, a
            value is a secret, or a stored run needs approval (see `configs.trust`). The error lists all problems
            found. Plug-in names and options are checked only after the other settings are valid.
    """
    tree, problems = _read_source(source)
    if (home := trust.run_of_config(source)) and not problems:
        return load_stored(home, tree, overrides, registries, allows_conflicts=allows_conflicts)
    refuse_secret_overrides(overrides)  # This comes first, because other errors repeat the values.
    if not isinstance(source, RunConfig):  # A loaded configuration may be that of a stored run.
        refuse_secrets(tree)
    problems += _apply_overrides(tree, overrides)
    if problems and not tree:
        raise ConfigError(problems)
    config, found = _validate(tree, allows_conflicts=allows_conflicts)
    return _approved(config, [*problems, *found], source, overrides, registries, allows_conflicts)


def load_stored(
    home: Path,
    saved: Mapping[str, Any],
    overrides: Sequence[str] = (),
    registries: Mapping[str, Registry] | None = None,
    *,
    source: str | Path | RunConfig | None = None,
    edits: Sequence[str] = (),
    allows_conflicts: bool = False,
) -> RunConfig:
    """Load the nested settings `saved` of the run in `home`. If they add code or a transfer, they need approval.

    `source` is the preset, file or configuration that a resume names, and `edits` are its changes as overrides. See
    `load_config` for the rest.
    """
    held = [value for _, value in flattened(saved)]
    refuse_secret_overrides(overrides, held)
    given, problems = _read_source(source)
    if not isinstance(source, RunConfig):
        refuse_secrets(given, stored=held)
    base = deepcopy(dict(saved))
    _anchor_shipped_paths(base)
    _drop_commit_of_other_model(base, overrides)
    tree = deepcopy(base)
    problems += _apply_overrides(tree, [*edits, *overrides])
    tree = tree if source is None else with_saved_fields(tree, base)
    config, found = _validate(tree, allows_conflicts=allows_conflicts)
    if config is not None:
        config = read_places(home).with_moved_paths(home, config, overrides)
        if source is not None:
            trust.ask_about_stored(home, config, _with_placeholders(given, overrides), overrides)
        elif overrides and registries is not None and (before := _with_placeholders(base, ())):
            trust.agree_to_new_options(before, config)
    named = home / trust.VIEW_FILE if source is None else source
    return _approved(config, [*problems, *found], named, overrides, registries, allows_conflicts)


def _approved(
    config: RunConfig | None,
    problems: Sequence[str],
    source: str | Path | RunConfig | None,
    overrides: Sequence[str],
    registries: Mapping[str, Registry] | None,
    allows_conflicts: bool,
) -> RunConfig:
    """Check the approvals and the plug-ins of `config`. Raise ConfigError with these and the earlier `problems`."""
    if config is None:
        raise ConfigError(list(dict.fromkeys(problems)))
    if not isinstance(source, RunConfig):  # A loaded configuration was already checked for approval.
        trust.ask(config, source, overrides, is_used=registries is not None)
    elif overrides and registries is not None:
        trust.agree_to_named(trust.needs(config), overrides)
    if registries is not None:
        problems = [*problems, *_check_plugins(config, registries, allows_conflicts)]
    if problems:
        raise ConfigError(list(dict.fromkeys(problems)))
    return config


def whole_tree(source: str | Path | RunConfig) -> dict[str, Any]:
    """Return the nested settings of `source`, including those of its presets. Raise ConfigError if it is malformed."""
    tree, problems = _read_source(source)
    if problems:
        raise ConfigError(problems)
    return tree


def is_preset(source: str | Path | RunConfig) -> bool:
    """Return whether `source` is a built-in preset, as opposed to the user's own file or configuration."""
    return not isinstance(source, RunConfig) and find_file(source).resolve().is_relative_to(PRESET_DIR.resolve())


def own_tree(source: str | Path | RunConfig) -> dict[str, Any]:
    """Return the settings of `source` that do not come from a built-in preset. A loaded configuration has none."""
    if isinstance(source, RunConfig):
        return _read_source(source)[0]
    tree = _read_chain(find_file(source), with_presets=False)[0]
    _anchor_shipped_paths(tree)
    return tree


def preset_values(source: str | Path | RunConfig, overrides: Sequence[str]) -> dict[str, Any]:
    """Return the values of the built-in preset behind `source` by dotted name, except those that the user replaces."""
    if isinstance(source, RunConfig):
        return {}
    tree = _read_source(source)[0]
    config = _with_placeholders(tree, overrides)
    if config is None:
        return {}
    in_source = tuple(f"{name}." for name in named_settings(tree))
    replaced = [*named_settings(own_tree(source)), *map(canonical_name, override_values(overrides))]
    in_own = tuple(f"{name}." for name in replaced)
    values = flattened(config.model_dump(mode="json", exclude_unset=True))
    given = {name: value for name, value in values if f"{name}.".startswith(in_source)}
    return {name: value for name, value in given.items() if not f"{name}.".startswith(in_own)}


def migrated_overrides(overrides: Sequence[str]) -> tuple[str, ...]:
    """Return stored overrides in today's form. An override that needs no migration keeps its text."""
    words = []
    for override in overrides:
        values = {canonical_name(name): value for name, value in override_values([override]).items()}
        migrated = migrated_settings(values)
        if migrated == values:
            words.append(override)
        else:
            words += [f"{name}={write_yaml_value(value)}" for name, value in migrated.items()]
    return tuple(words)


def _drop_commit_of_other_model(tree: dict[str, Any], overrides: Sequence[str]) -> None:
    """Remove the commit that a run has stored for its base model if the overrides name another model on the Hub."""
    model, path = tree.get("model", {}), given_value(None, overrides, "model.path")
    is_other = isinstance(path, str) and path != model.get("path") and not os.path.isdir(path)
    if is_other and is_commit(model.get("revision")):
        del model["revision"]


def stored_values(home: Path | None) -> list[Any]:
    """Return the values of all settings that the run in the directory `home` has stored. None stands for a new run."""
    if home is None or not (home / trust.VIEW_FILE).is_file():
        return []
    return [value for _, value in flattened(read_tree(home / trust.VIEW_FILE)[0])]


def read_places(home: Path) -> Places:
    """Return the earlier places of the run in the directory `home`."""
    return Places.of_run(home, lambda: read_tree(home / trust.VIEW_FILE)[0])


def given_value(source: str | Path | RunConfig | None, overrides: Sequence[str], name: str) -> Any:
    """Return the unvalidated value of the setting `section.field`, or None if it is unset."""
    tree = _read_source(source)[0]
    for override in overrides:
        apply_override(tree, override)
    section, field = name.split(".")
    return tree[section].get(field) if isinstance(tree.get(section), dict) else None


def own_value(source: str | Path | RunConfig | None, name: str) -> Any:
    """Return the unvalidated value of `section.field`, or None if it is unset or comes from a built-in preset."""
    value, (section, field) = given_value(source, (), name), name.split(".")
    while value is not None and isinstance(source, str | Path) and source not in preset_names():
        tree = read_tree(find_file(source))[0]
        if field in tree.get(section, ()):
            return value
        source = tree["extends"] if tree["extends"] in preset_names() else Path(source).parent / tree["extends"]
    return value if isinstance(source, RunConfig) else None


def own_source_options(source: str | Path | RunConfig | None, name: str) -> dict[str, Any]:
    """Return the user's options for the first data set in `name` that also apply to a data set that replaces it."""
    match own_value(source, name):
        case [dict() as first, *_]:
            return {key: value for key, value in first.items() if key in _PROMPT_FIELDS}
    return {}


def _with_placeholders(tree: dict[str, Any], overrides: Sequence[str]) -> RunConfig | None:
    """Build a configuration from the nested settings `tree` and `overrides`, or return None if they are invalid.

    Required settings that are missing, such as `model.path`, get dummy values.
    """
    tree = deepcopy(merged(MINIMAL_CONFIG, tree))
    _apply_overrides(tree, overrides)
    return _validate(tree)[0]


def source_like(source: str | Path | RunConfig | None, path: str, *, is_evaluated: bool = False) -> str:
    """Return the data source entry for the data set at `path` as JSON text, such as `{"path": "test.jsonl"}`.

    The text can be used in an override such as `evaluation.data=[...]`.

    Args:
        source: Preset, YAML file or configuration. If it lists `path`, that entry's options are copied, such as its
            columns and split. Only `size`, `seed`, `share` and `part` are left out.
        path: Any value that `data.train.N.path` accepts.
        is_evaluated: Copy the evaluation entry if `source` lists `path` for both training and evaluation. A split that
            `source` trains on is left out.

    Raises:
        ConfigError: The preset or file does not exist.
    """
    tree, _ = _read_source(source)
    trained, evaluated = (
        [one for one in sources if isinstance(one, dict) and one.get("path") == path]
        for sources in (_sources(tree, "data", "train"), _sources(tree, "evaluation", "data"))
    )
    named = [*trained, *evaluated] or [{}]
    options = {name: value for name, value in named[-1 if is_evaluated else 0].items() if name not in _SAMPLING_FIELDS}
    if is_evaluated and any(one.get("split") == options.get("split") for one in trained):
        options.pop("split", None)
    return json.dumps(options | {"path": path})


def dump_config(config: RunConfig) -> str:
    """Serialize the full configuration as YAML that `load_config` reads back to an equal object."""
    return write_yaml(config.model_dump(mode="json"))


def show_config(config: RunConfig) -> str:
    """Serialize the full configuration as YAML for display, without the secrets that an earlier release stored."""
    return write_yaml(hide_secrets(config.model_dump(mode="json")))


def plugin_fields(config: BaseModel, prefix: str = "") -> Iterator[tuple[str, Plugin]]:
    """Yield (dotted setting name, plug-in) for every plug-in in a configuration, such as "voting.rule".

    The name of a plug-in in a list includes its index, as in "report.sinks.0".
    """
    for name in type(config).model_fields:
        value = getattr(config, name)
        if isinstance(value, Plugin):
            yield prefix + name, value
        elif isinstance(value, BaseModel):
            yield from plugin_fields(value, f"{prefix}{name}.")
        elif isinstance(value, tuple):
            yield from ((f"{prefix}{name}.{i}", item) for i, item in enumerate(value) if isinstance(item, Plugin))


def import_plugins(modules: Sequence[str], setting: str = "run.plugins") -> None:
    """Import the user's plug-in modules so that they register their plug-ins.

    The modules may be in the working directory. `setting` is the setting that lists them, for error messages.

    Raises:
        ConfigError: A module cannot be imported, or it lies in a run directory and the user has not approved it with
            `quorum trust`.
    """
    if modules:
        sys.path[:] = trust.with_working_directory(sys.path)
    problems: list[str] = []
    for module in modules:
        trust.check_module(module)
        try:
            importlib.import_module(module)
        except Exception as error:  # noqa: BLE001 - a user's module can raise anything on import
            problems.append(f"{setting}: module {module!r} cannot be imported: {_describe_import_error(module, error)}")
    if problems:
        raise ConfigError(problems)


def _describe_import_error(module: str, error: Exception) -> str:
    if module.endswith(".py") or "/" in module:
        return f"use the module name instead of a path: {module.removesuffix('.py').strip('./').replace('/', '.')!r}"
    if isinstance(error, ImportError):
        return str(error)
    last = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {error} ({last.filename}, line {last.lineno})"


def _check_plugins(config: RunConfig, registries: Mapping[str, Registry], allows_conflicts: bool) -> list[str]:
    problems: list[str] = []
    try:
        import_plugins(config.run.plugins)
    except ConfigError as error:
        problems += error.problems
    if config.run.plugins and not allows_conflicts:  # Some conflicts depend on what the modules have just registered.
        problems += config.unfixable_problems()
    for location, plugin in plugin_fields(config):
        field = re.sub(r"\.\d+$", "", location)
        if field in registries:
            problems += check_plugin(plugin, registries[field], location)
    extractors = registries.get("voting.extractor")
    for section, sources in (("data.train", config.data.train), ("evaluation.data", config.evaluation.data)):
        problems += [
            f"{section}.{index}.extractor: {unknown_name(source.extractor, extractors)}"
            for index, source in enumerate(sources)
            if extractors is not None and source.extractor is not None and source.extractor not in extractors
        ]
        problems += [
            f"{section}.{index}.extractor: {name} needs options, which a data source cannot give. Set voting.extractor "
            f"to {name} with its options, and name the extractors of the other data sources instead."
            for index, name in enumerate(source.extractor for source in sources)
            if extractors is not None and name in extractors and name != config.voting.extractor.name
            if any(option.is_required() for option in extractors[name].options.model_fields.values())
        ]
    return problems


# ---- Finding and reading presets and YAML files, including `extends`

_EVERYDAY_PRESETS = ("guessing", "chain-sum", "gsm8k", "srt", "sustained", "replication")
_INTERNAL_PRESETS = ("bench", "eval", "mini/base", "paper/base")
"""Presets that only a command or another preset uses."""


def preset_names(folder: Path = PRESET_DIR) -> list[str]:
    """Return the sorted names of the built-in presets. A preset in a subfolder is named `FOLDER/NAME`."""
    return sorted(name.removesuffix(".yaml") for name in glob.glob("**/*.yaml", root_dir=folder, recursive=True))


def listed_names(folder: Path = PRESET_DIR) -> list[str]:
    """Return the names that users are shown: the everyday presets first, and no internal ones."""
    names = preset_names(folder)
    if folder != PRESET_DIR:
        return names
    others = [name for name in names if name not in (*_EVERYDAY_PRESETS, *_INTERNAL_PRESETS)]
    return [*_EVERYDAY_PRESETS, *others]


def find_file(source: str | Path, folder: Path = PRESET_DIR, kind: str = "preset") -> Path:
    """Return the YAML file that `source` refers to. `source` is a path, or the name of a built-in file in `folder`.

    `kind` is the word for the built-in files in error messages, such as "preset" or "experiment". Raises ConfigError,
    suggesting the closest name, if there is no such file.
    """
    path, names = Path(source), preset_names(folder)
    if isinstance(source, str) and source in names:
        return folder / f"{source}.yaml"
    folders = {name.partition("/")[0] for name in names if "/" in name}
    is_name = len(path.parts) == 1 or (len(path.parts) == 2 and path.parts[0] in folders)
    is_path = isinstance(source, Path) or path.suffix.lower() in (".yaml", ".yml") or not is_name
    if is_path and os.path.isfile(path):
        return path
    beside = [path.with_name(name).as_posix() for name in glob.glob("*.y*ml", root_dir=path.parent)]
    listed = listed_names(folder)
    guess = nearest(path.as_posix(), beside if is_path else listed)
    hint = f"; did you mean {guess}?" if guess else ""
    shipped = ", ".join(dict.fromkeys(f"{name.partition('/')[0]}/..." if "/" in name else name for name in listed))
    if is_path:
        raise ConfigError(f"configuration {path}: no such file{hint} ({kind}s: {shipped})")
    raise ConfigError(
        f"no {kind} is called {source!r}{hint} (built-in {kind}s: {shipped}). To load a file instead, give a path that "
        "ends in .yaml."
    )


def read_tree(path: Path) -> tuple[dict[str, Any], list[str]]:
    """Read a YAML file and return (its sections as nested dicts, messages for any YAML errors).

    The `config.yaml` of a run is migrated. Raises ConfigError if the file cannot be read or is not a mapping.
    """
    tree, problems = _read_sections(path)
    if tree and "extends" not in tree and _is_stored_config(path):
        tree = with_added_settings(corrected_settings(tree, _read_run_info(path.parent)))
    return tree, problems


def read_view(home: Path) -> dict[str, Any]:
    """Return the settings that stand in a run's `config.yaml`, with today's names. Raise ConfigError for a bad file."""
    tree, problems = _read_sections(home / trust.VIEW_FILE)
    if problems := [*problems, *canonicalize_names(tree)]:
        raise ConfigError(problems)
    return corrected_settings(tree, _read_run_info(home))


def follows_other_rules(home: Path) -> bool:
    """Return whether the run in `home` rendered prompts or read answers by other rules than a resume would apply."""
    return _read_run_info(home).get("readers") != RULES


def _is_stored_config(path: Path) -> bool:
    """Return whether a run wrote the file `path`. A partial copy of a run may have group files but no run.json."""
    if path.name != trust.VIEW_FILE:
        return False
    return trust.run_of_config(path) is not None or any(path.parent.glob("groups/*step-*.parquet"))


def _read_run_info(home: Path) -> dict[str, Any]:
    """Return the fields of a run's run.json. A damaged file counts as empty, because its own reader reports it."""
    try:
        return dict(json.loads(read_text(home / "run.json")))
    except (OSError, ValueError, TypeError):
        return {}


def _read_sections(path: Path) -> tuple[dict[str, Any], list[str]]:
    try:
        tree = read_yaml(read_text(path))
    except OSError as error:
        raise ConfigError(f"configuration {path}: cannot be read: {error.strerror}") from error
    except YamlError as error:
        return {}, [f"{path}: {problem}" for problem in error.problems]
    except ValueError as error:
        raise ConfigError(f"configuration {path}: cannot be read: {error}") from error
    if not isinstance(tree, dict | None):
        kind = type(tree).__name__
        raise ConfigError(
            f"configuration {path}: expected sections (`model:`, `data:`, ...) at the top level of the file, but found "
            f"a value of type {kind}. Write the file as a YAML mapping."
        )
    return {str(name): {} if section is None else section for name, section in (tree or {}).items()}, []


def _read_source(source: str | Path | RunConfig | None) -> tuple[dict[str, Any], list[str]]:
    if source is None:
        return {"run": {}, "model": {}, "data": {}}, []
    if isinstance(source, RunConfig):
        return source.model_dump(mode="json", exclude_unset=True), []
    tree, problems = _read_chain(find_file(source))
    if not problems:
        _anchor_shipped_paths(tree)
    return tree, problems


def _read_chain(
    path: Path, chain: tuple[Path, ...] = (), *, with_presets: bool = True
) -> tuple[dict[str, Any], list[str]]:
    """Read a configuration file, including the settings that it inherits through its `extends` key.

    Return (settings as nested dicts, error messages). `chain` lists the files read so far, to detect cycles. Unless
    `with_presets` is set, a built-in preset counts as empty.
    """
    if not with_presets and is_preset(path):
        return {}, []
    if path.resolve() in chain:
        names = " -> ".join(one.name for one in (*chain, path))
        raise ConfigError(
            f"configuration {path}: `extends` forms a cycle: {names}. Remove `extends` from one of these files."
        )
    tree, problems = read_tree(path)
    problems += canonicalize_names(tree)
    if "extends" not in tree or problems:
        return tree, problems
    parent = tree.pop("extends")
    if not isinstance(parent, str) or not parent:
        raise ConfigError(
            f"configuration {path}: extends: expected the name of a preset or a file, got {parent!r}. Write a single "
            "name, as in `extends: demo`."
        )
    is_file = Path(parent).suffix in (".yaml", ".yml")
    if is_file and not (path.parent / parent).is_file():
        raise ConfigError(
            f"configuration {path}: extends {parent}: no such file relative to the configuration's directory. Correct "
            "the path in `extends`."
        )
    base, problems = _read_chain(
        path.parent / parent if is_file else find_file(parent), (*chain, path.resolve()), with_presets=with_presets
    )
    return _merge_trees(base, tree), problems


def _merge_trees(base: dict[str, Any], tree: dict[str, Any]) -> dict[str, Any]:
    """Merge the settings in `tree` over those in `base`, recursively.

    A list in `tree` replaces the whole list in `base`. If `tree` selects a different plug-in for a setting, the options
    of the plug-in in `base` are discarded.
    """
    merged = {key: value for key, value in base.items() if key != "num_epochs" or "num_steps" not in tree}
    for key, value in tree.items():
        old = merged.get(key)
        old_name = old.get("name") if isinstance(old, dict) else old
        is_other_plugin = isinstance(value, dict) and "name" in value and value["name"] != old_name
        if isinstance(old, str) and isinstance(value, dict) and value.keys() == {"options"}:
            merged[key] = {"name": old, **value}
        elif isinstance(old, dict) and isinstance(value, dict) and not is_other_plugin:
            merged[key] = _merge_trees(old, value)
        else:
            merged[key] = value
    return merged


def _anchor_shipped_paths(tree: dict[str, Any]) -> None:
    """Replace each model or data path that does not exist with the same path inside the Quorum package, if it exists.

    `tree` is changed in place. This lets built-in presets work from any working directory. It also lets a demo run find
    its files after Quorum is reinstalled elsewhere.
    """
    holders: list[Any] = [tree.get("model"), *_sources(tree, "data", "train"), *_sources(tree, "evaluation", "data")]
    for holder in holders:
        path = holder.get("path") if isinstance(holder, dict) else None
        if isinstance(path, str) and not Path(path).exists():
            shipped = _SHIPPED_ROOT / path[max(0, path.rfind(_DEMO)) :]
            if shipped.exists():
                holder["path"] = str(shipped)


def _sources(tree: dict[str, Any], section: str, key: str) -> list[Any]:
    holder = tree.get(section)
    sources = holder.get(key) if isinstance(holder, dict) else None
    return list(sources) if isinstance(sources, list) else []


# ---- Overrides, `section.field=value`


def check_overrides(overrides: Sequence[str]) -> None:
    """Check overrides early, before the configuration that they apply to is loaded.

    Raises ConfigError for an unknown setting or an invalid value. These checks need the configuration and happen later:

    - whether overrides of list items are valid;
    - whether settings conflict with each other;
    - whether a resumed run may change the setting.
    """
    refuse_secret_overrides(overrides)
    problems: list[str] = []
    for override in overrides:
        keys = tuple(canonical_name(override.partition("=")[0].strip()).split("."))
        if any(key.isdigit() for key in keys):
            continue
        tree = deepcopy(MINIMAL_CONFIG)
        if found := apply_override(tree, override):
            problems += found
            continue
        try:
            RunConfig.model_validate(tree)
        except ValidationError as error:
            problems += describe(error, only=partial(_concerns_setting, keys))
    if problems:
        raise ConfigError(problems)


def refuse_secret_overrides(overrides: Sequence[str], stored: Sequence[Any] = ()) -> None:
    """Raise ConfigError if an override holds a secret, even one that a later override replaces. A run stores both."""
    for override in overrides:
        refuse_secrets(override_values([override]), stored=stored)


def override_values(overrides: Sequence[str]) -> dict[str, Any]:
    """Return the unvalidated value of each override by its dotted name. A malformed value is returned as text."""
    values = {}
    for override in overrides:
        name, equals, text = override.partition("=")
        if not equals or not re.fullmatch(r"[\w.+ -]+", name):
            name, text = "An argument", override
        try:
            values[name.strip()] = _override_value(name, text)
        except YamlError:
            values[name.strip()] = text
    return values


def show_override(override: str) -> str:
    """Return an override for display. It can hold a secret if it repeats the settings of an earlier release's run."""
    return f"{override.partition('=')[0]}={HIDDEN}" if find_secrets(override_values([override])) else override


def _override_value(name: str, text: str) -> Any:
    # A "#" starts a comment in a YAML file, but on the command line it is part of the value.
    has_hash = _COMMENT.search(text) and text[0] not in "\"'[{"
    # YAML would read a template such as {question} as a mapping.
    is_template = name.strip().rpartition(".")[2] == "prompt_template" and "{" in text and text[0] not in "\"'"
    return text if has_hash or is_template or not text else read_yaml(text)


def _concerns_setting(keys: tuple[str, ...], detail: Mapping[str, Any]) -> bool:
    """Return whether the pydantic error `detail` is about the setting `keys`, such as ("learner", "kl").

    An error about an unknown section that contains the setting also counts.
    """
    location: tuple[Any, ...] = detail["loc"]
    is_below = location[: len(keys)] == keys
    is_on_the_way = keys[: len(location)] == location
    return is_below or (is_on_the_way and detail["type"] == "extra_forbidden")


def _apply_overrides(tree: dict[str, Any], overrides: Sequence[str]) -> list[str]:
    """Apply overrides to a configuration tree in place, and return any error messages."""
    return [problem for override in overrides for problem in apply_override(tree, override)]


def apply_override(tree: dict[str, Any], override: str) -> list[str]:
    """Apply one `section.field=value` override to a configuration tree in place. Return any error messages."""
    name, equals, text = override.partition("=")
    keys = canonical_name(name.strip()).split(".")
    if name[:1] in "+-" and (said := suggest_override_syntax(override)):
        return [f"override {override!r}: {said}"]
    if not equals or not all(keys):
        return [f"override {override!r}: expected section.field=value"]
    try:
        put_value(tree, keys, _override_value(keys[-1], text))
        if keys == ["run", "num_steps"]:
            tree["run"].pop("num_epochs", None)
    except YamlError as error:
        return [f"override {override!r}: {problem}; quote the value" for problem in error.problems]
    except LookupError as error:
        return [f"override {show_override(override)!r}: {error.args[0]}"]
    return []


def put_value(node: Any, keys: Sequence[str], value: Any, depth: int = 0) -> Any:
    """Set a value inside the nested dicts and lists of `node`, and return the updated node.

    `keys` is the setting's full path, such as ["data", "train", "0"]. Its first `depth` keys lead to `node`. Missing
    containers are created, and a plug-in given as a bare name becomes a mapping. Raises LookupError if the path does
    not fit the structure of `node`.
    """
    if depth == len(keys):
        return value
    name, key = ".".join(keys[:depth]), keys[depth]
    if node is None:
        node = [] if key.isdigit() else {}
    elif isinstance(node, str) and section_at(keys[:depth]) is Plugin:
        node = {"name": node}
    if isinstance(node, dict):
        node[key] = put_value(node.get(key), keys, value, depth + 1)
    elif not isinstance(node, list):
        raise LookupError(f"{name} is a value and has no field {key!r}. Set the whole value, as in {name}=VALUE.")
    elif not key.isdigit():
        raise LookupError(f"{name} is a list; name an item, as in {name}.0.{key}")
    elif (place := int(key)) > len(node):
        raise LookupError(
            f"the list index is too large: {name} has {len(node)} items; the next free index is {len(node)}"
        )
    else:
        node[place : place + 1] = [put_value(node[place] if place < len(node) else None, keys, value, depth + 1)]
    return node


# ---- Checks


def _validate(tree: dict[str, Any], *, allows_conflicts: bool = False) -> tuple[RunConfig | None, list[str]]:
    try:
        return RunConfig.model_validate(tree, context={ALLOWS_CONFLICTS: allows_conflicts}), []
    except ValidationError as error:
        problems = describe(error)
        if any(detail["loc"] for detail in error.errors()):
            problems += _contradictions(tree, error)
        return None, problems


def _contradictions(tree: dict[str, Any], error: ValidationError) -> list[str]:
    """Return messages about settings that conflict with each other, in a configuration that failed validation.

    This lets the user see both kinds of error at once. Pydantic checks for conflicts only when every field is valid.
    The fields that `error` reports are therefore reset to their defaults, and `tree` is validated again. Conflicts that
    mention a reset field are omitted, because the default may have caused them.
    """
    known = RunConfig.model_fields
    sections = {name: dict(value) for name, value in tree.items() if name in known and isinstance(value, dict)}
    wrong: set[str] = set()
    for detail in error.errors():
        section, *rest = (str(part) for part in detail["loc"])
        if rest:
            sections.get(section, {}).pop(rest[0], None)
        if detail["type"] not in ("extra_forbidden", "missing"):
            wrong.add(".".join([section, *rest[:1]]))
    try:
        RunConfig.model_validate(merged(MINIMAL_CONFIG, sections))
    except ValidationError as second:
        found = [line for detail in second.errors() if not detail["loc"] for line in describe(second)]
        return [line for line in found if not any(name in line for name in wrong)]
    return []
