"""Checks a job's working directory before Ray uploads it to the cluster.

The upload must fit Ray's size limit, and it must contain every local file that the run reads.
"""

from __future__ import annotations

import glob
import logging
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from quorum.configs.identity import is_path_setting
from quorum.configs.load import find_file, preset_names, read_tree
from quorum.configs.reward_sections import is_file_source, source_of
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed, flattened
from quorum.data.sources.voting_columns import columns_by_prompt
from quorum.errors import ConfigError, join_names

from ..setup.checks.database_checks import database_paths

NOT_UPLOADED = ("/runs/", "*.env", ".env.*", ".netrc", ".aws/", "*.pem", "*.key")
"""Patterns that are never uploaded: run directories and files that usually hold secrets. Ray also leaves out whatever
.gitignore and .rayignore list."""
NUM_LARGEST = 3
"""How many of the largest files or folders to name in the error about a working directory that is too large."""
HOW_TO_EXCLUDE = (
    "List large files in .rayignore, keep data and models on storage that the nodes share, or pass --working-dir none "
    "if the nodes already have everything."
)
# The directory of the demo data. It is installed with Quorum on every node, so a job need not upload it.
_SHIPPED_DATA = "data/demo/"
# Extensions of the files that a run may read from a model or data directory. Files with other extensions may be left
# out of the upload to the cluster without causing an error.
_READ_SUFFIXES = frozenset(
    ".safetensors .bin .json .jsonl .parquet .arrow .csv .tsv .gz .model .tiktoken .txt .jinja .py .yaml".split()
)


def uploaded_files(working_dir: Path, excludes: Sequence[str] = ()) -> set[Path]:
    """Return the files that Ray would upload, relative to `working_dir`.

    Files that match a pattern in `excludes` or in `NOT_UPLOADED` are omitted.
    """
    from ray._private import ray_constants
    from ray._private.runtime_env import packaging  # Ray has no public API for its exclusion rules.

    top, files = working_dir.absolute(), set[Path]()
    patterns = [*ray_constants.get_runtime_env_default_excludes(), *NOT_UPLOADED, *excludes]
    reads_gitignore = os.environ.get(ray_constants.RAY_RUNTIME_ENV_IGNORE_GITIGNORE, "0") != "1"

    def add(path: Path) -> None:
        if path.is_file():
            files.add(path.relative_to(top))

    packaging._dir_travel(
        top, [packaging._get_excludes(top, patterns)], add, reads_gitignore, logging.getLogger(__name__)
    )
    return files


def check_upload(working_dir: Path, excludes: Sequence[str] = ()) -> None:
    """Raise ConfigError if the files to upload exceed the size limit of Ray's job server.

    The check adds up file sizes, so the user does not have to wait for Ray to pack the directory first.
    """
    from ray._private.ray_constants import DASHBOARD_CLIENT_MAX_SIZE

    sizes = Counter[str]()
    for file in uploaded_files(working_dir, excludes):
        sizes[file.parts[0]] += (working_dir / file).stat().st_size
    if sizes.total() <= DASHBOARD_CLIENT_MAX_SIZE:
        return
    largest = ", ".join(f"{name} ({_format_mib(size)})" for name, size in sizes.most_common(NUM_LARGEST))
    raise ConfigError(
        f"The working directory {working_dir.absolute()} has {_format_mib(sizes.total())} to upload, but Ray's job "
        f"server accepts at most {_format_mib(DASHBOARD_CLIENT_MAX_SIZE)}. Its largest entries are {largest}. "
        f"{HOW_TO_EXCLUDE}"
    )


def _format_mib(size: float) -> str:
    return f"{size / (1 << 20):.1f} MiB"


def check_needed_files(config: RunConfig, source: str, working_dir: Path, excludes: Sequence[str] = ()) -> None:
    """Raise ConfigError if a file that the run needs would be missing from the directory sent to the cluster.

    Only relative paths to existing local files are checked. An absolute path may exist only on the cluster's nodes, and
    a name that matches no local file may refer to the Hugging Face Hub.

    Args:
        config: The loaded configuration.
        source: The preset name, or the configuration file's path relative to `working_dir`.
        working_dir: The directory to upload. It becomes the current directory of the job.
        excludes: Patterns that the user's runtime environment leaves out.
    """
    uploaded, problems = uploaded_files(working_dir, excludes), []
    for setting, path in [*_config_files(source, working_dir), *_input_paths(config, working_dir)]:
        if os.path.isabs(path) or os.path.normpath(path).startswith(_SHIPPED_DATA):
            continue
        files = _matching_files(working_dir, path)
        if os.path.normpath(path).startswith(f"..{os.sep}") or not files:
            if files or _matching_files(Path(), path):
                problems.append(
                    f"{setting} needs {path}, which is outside the uploaded directory {working_dir.resolve()}. Move "
                    "it there, or give its absolute path on storage that the nodes share."
                )
        elif missing := sorted(str(file) for file in files - uploaded):
            problems.append(
                f"{setting} needs {join_names(missing, most=3)}, which the upload leaves out. The upload skips runs/, "
                "files that usually hold secrets, and whatever .gitignore, .rayignore or the runtime environment's "
                "excludes list. Move the file or remove that rule, or give an absolute path on shared storage."
            )
    if problems:
        raise ConfigError(problems)


def _config_files(source: str, working_dir: Path) -> Iterator[tuple[str, str]]:
    """Yield (description for error messages, path) for the configuration file and for each file that it extends."""
    label = "The job"
    while source not in preset_names():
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
    for source in (one for one in sources if _matching_files(working_dir, one.path)):
        local = changed(source, {"path": str(working_dir / source.path)})
        alone = changed(config, {"data.train": (local,), "evaluation.data": ()})
        yield from columns_by_prompt(alone).values()


def _is_keyword(setting: str, value: str) -> bool:
    """Return whether the value of a path setting is a keyword rather than a path, as in `learner.kl.reference=base`."""
    if setting.endswith(".function") or setting.startswith("rollout.tools."):
        return True  # The file of a function is checked together with the modules.
    return setting == "learner.kl.reference" and value in ("base", "average")


def _matching_files(folder: Path, pattern: str) -> set[Path]:
    """Return the files that a file name, directory name or glob refers to, relative to `folder`."""
    names = [pattern] if os.path.exists(folder / pattern) else glob.glob(pattern, root_dir=folder, recursive=True)
    files = set()
    for name in names:
        if (folder / name).is_dir():
            inside = glob.glob("**", root_dir=folder / name, recursive=True)  # Skips hidden files and folders.
            files |= {Path(name, file) for file in inside if Path(file).suffix in _READ_SUFFIXES}
        else:
            files.add(Path(name))
    return {Path(os.path.normpath(file)) for file in files if (folder / file).is_file()}
