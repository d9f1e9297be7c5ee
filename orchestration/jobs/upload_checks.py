"""Checks a job's working directory before Ray uploads it to the cluster.

The upload must fit Ray's size limit, and it must contain every local file that the run reads.
"""

from __future__ import annotations

import glob
import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from quorum.configs.identity import is_path_setting, is_under
from quorum.configs.load import find_file, preset_names, read_tree
from quorum.configs.reward_sections import is_file_source, source_of
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.prepare.write import prepared_paths
from quorum.data.sources.voting_columns import columns_by_prompt
from quorum.errors import ConfigError, join_names
from quorum.utils.trees import flattened
from quorum.voting.answers.sql_execution import DATABASE_SUFFIXES

from ..setup.checks.database_checks import database_paths
from .read_files import names_local_code
from .upload import PROJECT, Upload, matching_files, select_upload

NUM_LARGEST = 3
"""How many of the largest files or folders to name in the error about a working directory that is too large."""
HOW_TO_EXCLUDE = (
    "Keep data and models on storage that the nodes share, list other large files in .rayignore, or pass "
    "--working-dir none if the nodes already have everything."
)
# The directory of the demo data. It is installed with Quorum on every node, so a job need not upload it.
_SHIPPED_DATA = "data/demo/"
_LIST_ITEM = re.compile(r"\.[0-9]+\b.*")
_DATABASE_OPTIONS = ("voting.equivalence.options.directory", "voting.equivalence.options.databases")


def check_upload(upload: Upload) -> None:
    """Raise ConfigError if the files to upload exceed the size limit of Ray's job server.

    The check adds up file sizes, so the user does not have to wait for Ray to pack the directory first.
    """
    from ray._private.ray_constants import DASHBOARD_CLIENT_MAX_SIZE

    sizes = Counter[str]()
    for file in upload.files:
        sizes[file.parts[0]] += (upload.top / file).stat().st_size
    if sizes.total() <= DASHBOARD_CLIENT_MAX_SIZE:
        return
    largest = ", ".join(f"{name} ({_format_mib(size)})" for name, size in sizes.most_common(NUM_LARGEST))
    raise ConfigError(
        f"The working directory {upload.top} has {_format_mib(sizes.total())} to upload, but Ray's job "
        f"server accepts at most {_format_mib(DASHBOARD_CLIENT_MAX_SIZE)}. Its largest entries are {largest}. "
        f"{HOW_TO_EXCLUDE}"
    )


def _format_mib(size: float) -> str:
    return f"{size / (1 << 20):.1f} MiB"


def check_needed_files(config: RunConfig, source: str | None, working_dir: Path, excludes: Sequence[str] = ()) -> None:
    """Raise ConfigError if a file that the run needs would be missing from the directory sent to the cluster.

    Only relative paths to existing local files are checked. An absolute path may exist only on the cluster's nodes, and
    a name that matches no local file may refer to the Hugging Face Hub.

    Args:
        config: The loaded configuration.
        source: The preset name, or the configuration file's path relative to `working_dir`.
        working_dir: The directory to upload. It becomes the current directory of the job.
        excludes: Patterns that the user's runtime environment leaves out.
    """
    uploaded = select_upload(working_dir, excludes, named_paths(config, source, working_dir)).files
    problems = []
    for setting, path in [*_config_files(source, working_dir), *_input_paths(config, working_dir)]:
        if os.path.isabs(path) or os.path.normpath(path).startswith(_SHIPPED_DATA):
            continue
        files = matching_files(working_dir, path)
        if os.path.normpath(path).startswith(f"..{os.sep}") or not files:
            if files or matching_files(Path(), path):
                problems.append(
                    f"{setting} needs {path}, which is outside the uploaded directory {working_dir.resolve()}. Move "
                    "it there, or give its absolute path on storage that the nodes share."
                )
        elif missing := sorted(str(file) for file in files - uploaded):
            problems.append(
                f"{setting} needs {join_names(missing, most=3)}, which the upload leaves out. The upload skips runs/, "
                "files that seem to hold credentials unless a setting names the file itself, and whatever .gitignore, "
                ".rayignore or the runtime environment's excludes list. Move the file or remove that rule, or give an "
                "absolute path on shared storage."
            )
    if problems:
        raise ConfigError(problems)


def named_paths(config: RunConfig, source: str | None, working_dir: Path) -> list[str]:
    """Return the relative paths and globs in `working_dir` that a configuration names, in any setting or option."""
    inputs = [path for _, path in (*_config_files(source, working_dir), *_input_paths(config, working_dir))]
    globs = [path for path in inputs if not os.path.isabs(path) and matching_files(working_dir, path)]
    return sorted({*globs, *paths_among(config.model_dump(mode="json"), working_dir)})


def resumed_paths(source: str | None, typed: Mapping[str, Any], working_dir: Path) -> list[str]:
    """Return the paths that a resume's overrides name, and those of its configuration file, which may be edited.

    The settings are not loaded, because the stored run may be invisible from this machine.
    """
    has_file = source is not None and (working_dir / source).is_file()
    files = [path for _, path in _config_files(source, working_dir)] if has_file else []
    settings = dict(flattened(typed))
    for file in files:
        replaced = tuple(_LIST_ITEM.sub("", name) for name in settings)
        own = flattened(read_tree(working_dir / file)[0])
        settings |= {name: value for name, value in own if not is_under(name, replaced)}
    return [*(file for file in files if not os.path.isabs(file)), *paths_among(settings, working_dir)]


def paths_among(settings: Mapping[str, Any], working_dir: Path) -> list[str]:
    """Return the paths and globs in `working_dir` among the nested `settings`, in the form of `select_upload`.

    A prepared set brings its other files, and code brings the project that it may import.
    """
    texts = [(name, value) for name, value in flattened(settings) if isinstance(value, str) and value]
    paths = [Path(text) for _, text in texts if os.path.isfile(working_dir / text)]
    folders = [(name, Path(text)) for name, text in texts if _may_name_folder(name, text)]
    folders = [(name, path) for name, path in folders if _is_inside(path) and os.path.isdir(working_dir / path)]
    runs_model_code = dict(flattened(settings)).get("model.trust_remote_code") is True
    in_folders = [one for name, path in folders for one in _read_from(name, path, runs_model_code=runs_model_code)]
    globs = [value for name, value in texts if is_path_setting(name)]
    globs = [value for value in globs if glob.has_magic(value) and not os.path.isabs(value)]
    matched = [file for value in globs for file in matching_files(working_dir, value)]
    paths += [beside for path in paths if path.suffix == ".parquet" for beside in prepared_paths(path)]
    paths += [beside for file in matched if file.suffix == ".parquet" for beside in prepared_paths(file)[1:]]
    files = [str(path) for path in paths if _is_inside(path) and os.path.exists(working_dir / path)]
    code = [PROJECT] if names_local_code(settings, working_dir) else []
    return sorted({*globs, *files, *in_folders, *code})


def _is_inside(path: Path) -> bool:
    return not path.is_absolute() and bool(path.parts) and ".." not in path.parts


def _read_from(setting: str, folder: Path, *, runs_model_code: bool) -> list[str]:
    """Return the names and globs of what a run reads from the folder that a setting names."""
    escaped = glob.escape(str(folder))
    if setting.startswith(_DATABASE_OPTIONS):
        return [f"{escaped}/**/*{suffix}" for suffix in DATABASE_SUFFIXES]
    if not is_path_setting(setting) and not setting.startswith("rollout.engine."):
        return [f"{folder}/"]  # The user's function or plug-in may read any file.
    has_code = runs_model_code and not setting.startswith(("data.", "evaluation."))
    return [str(folder), f"{escaped}/*.py"] if has_code else [str(folder)]


def _may_name_folder(setting: str, value: str) -> bool:
    """Return whether a setting can name a folder. A word like `train` or `wandb` matches one only by chance."""
    if is_path_setting(setting):
        return not _is_keyword(setting, value)
    return any(part.endswith("options") for part in setting.split("."))


def _config_files(source: str | None, working_dir: Path) -> Iterator[tuple[str, str]]:
    """Yield (description for error messages, path) for the configuration file and for each file that it extends."""
    label = "The job"
    while source is not None and source not in preset_names():
        yield label, source
        parent = read_tree(find_file(working_dir / source))[0].get("extends", "")
        if Path(parent).suffix not in (".yaml", ".yml"):
            return
        label, source = f"`extends` in {source}", str(Path(source).parent / parent)


def _input_paths(config: RunConfig, working_dir: Path) -> Iterator[tuple[str, str]]:
    """Yield (setting name, path) for each model, data file, database, chat template and plug-in that may be local."""
    for setting, value in flattened(config.model_dump(mode="json")):
        if isinstance(value, str) and value and is_path_setting(setting) and not _is_keyword(setting, value):
            yield setting, value
    template = config.data.chat_template
    if any(os.path.isfile(folder / template) for folder in (working_dir, Path())):
        yield "data.chat_template", template
    if (run := config.data.groups) and not (working_dir / run).exists():
        yield "data.groups", os.path.join("runs", run)
    modules = [("run.plugins", module) for module in config.run.plugins]
    modules += [(f"The function {one.function}", one.module) for one in config.voting.functions.values()]
    modules += [(f"The tool {tool}", source_of(tool)) for tool in config.rollout.tools]
    if function := config.voting.similarity_function:
        modules.append((f"The function {function}", function.partition(":")[0]))
    for setting, module in modules:
        stem = module.replace(".", os.sep)
        paths = [module] if is_file_source(module) else [f"{stem}.py", f"{stem}/**/*.py"]
        yield from ((setting, path) for path in paths)
    for database in database_paths(config.voting, _local_prompt_columns(config, working_dir)):
        yield "voting.equivalence", str(database)


def _local_prompt_columns(config: RunConfig, working_dir: Path) -> Iterator[Mapping[str, Any]]:
    """Yield, for each prompt, the extra data columns that voting uses (`voting.columns`), by column name.

    Prompts whose data file is not on this machine are skipped.
    """
    sources = (*config.data.train, *config.evaluation.data)
    for source in (one for one in sources if matching_files(working_dir, one.path)):
        local = changed(source, {"path": str(working_dir / source.path)})
        alone = changed(config, {"data.train": (local,), "evaluation.data": ()})
        yield from columns_by_prompt(alone).values()


def _is_keyword(setting: str, value: str) -> bool:
    """Return whether the value of a path setting is a keyword rather than a path, as in `learner.kl.reference=base`."""
    if setting.endswith(".function") or setting.startswith("rollout.tools."):
        return True  # The file of a function is checked together with the modules.
    return setting == "learner.kl.reference" and value in ("base", "average")
