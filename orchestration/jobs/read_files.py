"""Decides which files of a named folder a run reads, and whether a job runs the Python code of its directory."""

from __future__ import annotations

import glob
import importlib.metadata
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorum.configs.reward_sections import is_file_source, is_function_address, source_of
from quorum.data.model_files import TOKENIZER_FILES, WEIGHT_PATTERNS
from quorum.data.sources.rows import DATASETS_MARKERS, format_of_name
from quorum.utils.trees import flattened

_MODEL_FILES = (
    *WEIGHT_PATTERNS,
    *TOKENIZER_FILES,
    *("*.index.json", "config.json", "generation_config.json", "adapter_config.json", "hf_quant_config.json"),
    *("*.model", "*.tiktoken", "merges.txt", "added_tokens.json", "special_tokens_map.json", "tekken.json"),
    *("chat_template.jinja", "chat_template.json", "additional_chat_templates/*.jinja", "*processor_config.json"),
    *("modules.json", "sentence_*_config.json", "config_sentence_transformers.json"),  # An embedding model has these.
    *("LICENSE*", "NOTICE*", "USE_POLICY*"),  # The export keeps these.
)
_SAVED_DATASET_FILES = (*DATASETS_MARKERS, "dataset_info.json", "*.arrow")
_RUN_FILES = ("config.yaml", "*.json", "*.jsonl", "*.parquet")
_KINDS_OF_FOLDER = (
    (("run.json",), _RUN_FILES),
    ((*WEIGHT_PATTERNS, "tokenizer_config.json"), _MODEL_FILES),
    (DATASETS_MARKERS, _SAVED_DATASET_FILES),
)
"""For each kind of folder, the files by which it is recognized and the files that a run reads from it."""
_SCRIPT_GROUPS = ("console_scripts", "gui_scripts")
_MODULE_SETTING = re.compile(r"run\.plugins\b")
_CLASS_NAME = re.compile(r"(?:[^\W\d]\w*\.)+[A-Z]\w*")


def files_read_from(folder: Path) -> set[Path]:
    """Return the files that a run reads from a model's, a data set's or another run's folder, relative to it."""
    inside = map(Path, glob.glob("**", root_dir=folder, recursive=True))  # Skips hidden files and folders.
    files = [file for file in inside if (folder / file).is_file()]
    for markers, patterns in _KINDS_OF_FOLDER:
        if any(any(folder.glob(marker)) for marker in markers):
            return {file for file in files if any(map(file.match, patterns))}
    return {file for file in files if format_of_name(file) or any(map(file.match, _MODEL_FILES))}


def names_local_code(settings: Mapping[str, Any], working_dir: Path) -> bool:
    """Return whether the nested `settings` name a Python file, module, function or class in `working_dir`."""
    texts = ((name, value) for name, value in flattened(settings) if isinstance(value, str))
    sources = filter(None, (_source_of_code(name, text) for name, text in texts))
    return any(_is_local(source, working_dir) for source in sources)


def _source_of_code(setting: str, text: str) -> str:
    """Return the file or module that the value of a setting names, or "" if it names no code."""
    if ":" in text and is_function_address(text):
        return source_of(text)
    is_class = setting.startswith("rollout.engine.") and _CLASS_NAME.fullmatch(text)  # vLLM imports such a name.
    return text if is_class or _MODULE_SETTING.match(setting) else ""


def _is_local(source: str, working_dir: Path) -> bool:
    if is_file_source(source):
        return not Path(source).is_absolute()
    package = glob.escape(source.partition(".")[0])
    patterns = (f"{package}.py", f"{package}.*so", f"{package}/**/*.py", f"{package}/**/*.so")
    return any(any(glob.iglob(pattern, root_dir=working_dir, recursive=True)) for pattern in patterns)


def loads_code_unnamed(working_dir: Path, runtime_env: Mapping[str, Any]) -> bool:
    """Return whether a job runs code from `working_dir` although no setting names any.

    The directory may be Quorum's own source or declare plug-ins, or the runtime environment may install or import it.
    """
    is_quorum = (working_dir / "quorum" / "__init__.py").is_file()
    packages = importlib.metadata.distributions(path=[str(working_dir)])
    has_plugins = any(point.group not in _SCRIPT_GROUPS for package in packages for point in package.entry_points)
    starts_code = "py_executable" in runtime_env or "worker_process_setup_hook" in runtime_env
    extends_path = "PYTHONPATH" in runtime_env.get("env_vars", {})
    installs_code = "RAY_RUNTIME_ENV_CREATE_WORKING_DIR" in json.dumps(dict(runtime_env), default=str)
    return is_quorum or has_plugins or starts_code or extends_path or installs_code
