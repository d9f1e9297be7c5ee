"""Requires the user's approval before a stored run executes code, downloads files or writes outside its directory.

A run directory may come from someone else, so its contents are untrusted. These actions need approval:

- executing a model's custom code, a tool, a reward or similarity function, or a Python module inside a run directory;
- downloading from the Hugging Face Hub;
- uploading to an object store;
- following a symlink that points outside the run directory.

Users approve their own runs by starting them. They approve someone else's run with `quorum trust RUN`.

Approvals are stored outside the run, in the file that `consent_file` returns. Quorum passes them to its other processes
in the environment variable QUORUM_TRUSTED.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib.machinery import PathFinder, all_suffixes
from pathlib import Path
from typing import Any

from quorum.errors import ConfigError, DataError
from quorum.migration import is_approved_by_name
from quorum.utils.terminal import shell_quote

from .reward_sections import is_file_source
from .saved_functions import content_hash, is_saved_function
from .schema import RunConfig

TRUSTED = "QUORUM_TRUSTED"
"""Environment variable that lists the user's approvals as space-separated hashes. `all` approves everything."""
EVERYTHING = "all"
_PINNED = "pinned"
"""A placeholder for a content hash. Its key records that an approval by name no longer covers a saved function."""
SETTINGS_FILE, VIEW_FILE = "settings.jsonl", "config.yaml"
"""A run's record of its settings, and the view of them that the user may edit."""
_FILE_SUFFIX = re.compile(r"\.[A-Za-z]\w*$")
"""Matches a file extension, to tell file names from Hub names.

The extension must start with a letter, so that the ".5B" of a name such as Qwen2.5-1.5B does not match.
"""
_GENERATED = "reasoning_gym:"
PLACEHOLDER = "model"
"""Dummy value of `model.path` in presets that name no model. Commands such as `quorum eval` supply the real one."""
_LOGIN = re.compile(r"//[^/\s]*@")
"""Matches the credentials in a URL, which are removed before an approval is written to disk."""
_MODEL_FILES = ("*.py", "config.json", "tokenizer_config.json")
"""Files that contain a model's custom code or specify where it is downloaded from."""
_WANDB_LOG = "wandb/*run-*/logs/debug-core.log"
"""A link to wandb's cache, which wandb creates at every start. Nothing reads or writes through this link."""

# Maps each unapproved model or data set to the run directory whose configuration names it. `ask` adds entries when a
# run is opened only for inspection, and `check_name` then refuses to load them.
_unapproved: dict[str, Path] = {}


@dataclass(frozen=True, slots=True)
class ApprovalRequest:
    """An action that a run directory asks for and the user must approve, such as executing code or downloading."""

    subject: str
    """The model, data set, file or URL involved, as the run names it."""
    text: str
    """What the run would do, such as "fetches the model X from the hub". Approvals are stored under a hash of this
    text, so rewording it makes users approve the action again.
    """
    version: str = ""
    """Hash of the code to be executed, so that changed code needs a new approval."""
    cache: str = ""
    """For a download, the name of its folder in the Hugging Face cache. If the folder exists, no approval is needed."""
    content: str = ""
    """The hash of a saved function's loader and pickle. It is empty for all other actions."""
    relative_text: str = ""
    """The same as `text`, but with a relative path. It is set only for a function below the working directory."""

    @property
    def key(self) -> str:
        """The hash under which an approval of this action is stored."""
        return hashlib.blake2b(f"{self.text}\0{self.version}{self.content}".encode(), digest_size=8).hexdigest()

    @property
    def _relative_key(self) -> str:
        """The key that stays the same when the project folder moves."""
        return replace(self, text=self.relative_text or self.text).key

    @property
    def _pinned_key(self) -> str:
        """The key that records that some content has been approved for this function."""
        return replace(self, content=_PINNED).key

    def keys_to_store(self) -> list[str]:
        """Return all the hashes that approving this action adds."""
        return [self.key, self._relative_key, self._pinned_key] if self.content else [self.key]

    def is_approved(self, held: set[str]) -> bool:
        """Return whether the stored hashes `held` approve this action."""
        by_name = is_approved_by_name(held, replace(self, content="").key, self._pinned_key)
        return by_name or self.key in held or self._relative_key in held


def consent_file() -> Path:
    """Return the path of the file that stores this user's approvals."""
    base = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return Path(base) / "quorum" / "trusted"


def needs(config: RunConfig, home: Path | None = None) -> list[ApprovalRequest]:
    """List the actions of a configuration that need the user's approval, such as executing code or downloading.

    If the run directory `home` is given, the list also includes each symlink that points out of it.
    """
    return list(dict.fromkeys([*_needs(config), *(_links_out_of(home) if home is not None else ())]))


def _needs(config: RunConfig) -> Iterator[ApprovalRequest]:
    plugins = [config.voting.labels, config.guard.safe_labels]  # These can name a teacher model.
    # This rule can name an embedding model. Plug-ins are not imported yet, so only its options reveal a renamed one.
    if config.voting.rule.name == "consensus" or config.voting.rule.options.get("similarity") == "embedding":
        plugins.append(config.voting.rule)
    models = [plugin.options.get("model") for plugin in plugins]
    for path in dict.fromkeys([config.model.path, *(name for name in models if isinstance(name, str))]):
        is_beside_others = path.count("/") == 1 and Path(path).parent.is_dir()
        if is_hub_name(path) and path != PLACEHOLDER and not is_beside_others:
            yield ApprovalRequest(path, f"fetches the model {path} from the hub", cache=_in_cache("models", path))
        if config.model.trust_remote_code:
            yield ApprovalRequest(path, f"executes code of the model {path}", _hash_of(Path(path), _MODEL_FILES))
    for source in (*config.data.train, *config.evaluation.data):
        if is_hub_name(source.path):
            cache = _in_cache("datasets", source.path.partition(":")[0])
            yield ApprovalRequest(source.path, f"fetches the data set {source.path} from the hub", cache=cache)
    for module in (*config.run.plugins, *_modules_in(config.rollout.engine.options)):
        yield from module_files_in_runs(module)
    yield from _function_needs(config)
    if config.run.copy_to:
        yield ApprovalRequest(config.run.copy_to, f"copies itself to {config.run.copy_to}")


def _function_needs(config: RunConfig) -> Iterator[ApprovalRequest]:
    for one in config.voting.functions.values():
        yield from _call_needs("calls the function", one.function, repr(sorted(one.options.items())))
    for tool in config.rollout.tools:
        yield from _call_needs("lets the model call the function", tool)
    if function := config.voting.similarity_function:
        yield ApprovalRequest(function, f"calls the function {function}")
        yield from module_files_in_runs(function.partition(":")[0])


def _call_needs(action: str, address: str, options: str = "") -> Iterator[ApprovalRequest]:
    source, _, name = address.rpartition(":")
    file, content = Path(os.path.expanduser(source)), ""
    if is_saved_function(file):  # If an approved file is gone, loading it gives the better message.
        content = content_hash(file) if os.path.exists(file) else _PINNED
    relative = f"{action} {file.relative_to(Path.cwd())}:{name}" if Path.cwd() in file.parents else ""
    yield ApprovalRequest(address, f"{action} {address}", options, content=content, relative_text=relative)
    yield from module_files_in_runs(source)


def _links_out_of(home: Path) -> Iterator[ApprovalRequest]:
    inside = home.resolve()
    for folder, folders, files in os.walk(home):
        for path in (Path(folder, name) for name in (*folders, *files)):
            is_followed = path.is_symlink() and not path.match(_WANDB_LOG)
            if is_followed and not (target := path.resolve()).is_relative_to(inside):
                yield ApprovalRequest(str(path), f"writes to {target}, through the link {path}")


def missing(wanted: Iterable[ApprovalRequest]) -> list[ApprovalRequest]:
    """Return the actions in `wanted` that still need this user's approval."""
    held = _approved_keys()
    return (
        []
        if EVERYTHING in held
        else [need for need in wanted if not need.is_approved(held) and not _is_cached_or_offline(need)]
    )


def agree(wanted: Sequence[ApprovalRequest]) -> bool:
    """Record that the user approves the actions in `wanted`, and return whether the approval was saved to disk.

    If the approvals file cannot be written, the approval applies only to this process and its children, through an
    environment variable.
    """
    held = _approved_keys()
    new = {key: need.text for need in wanted for key in need.keys_to_store() if key not in held}
    for need in wanted:
        _unapproved.pop(need.subject, None)
    if not new or EVERYTHING in held:
        return True
    os.environ[TRUSTED] = " ".join([*os.environ.get(TRUSTED, "").split(), *new])
    file = consent_file()
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        with open(file, "a", encoding="utf-8") as lines:
            lines.writelines(f"{key}  {_LOGIN.sub('//', ' '.join(text.split()))}\n" for key, text in new.items())
    except OSError:
        return False
    return True


def consents() -> str:
    """Return the hashes of all actions that the user has approved, separated by spaces.

    Processes on other machines receive this text in the environment variable QUORUM_TRUSTED.
    """
    return " ".join(sorted(_approved_keys()))


def ask(config: RunConfig, source: str | Path | None, words: Sequence[str], *, is_used: bool) -> None:
    """Check that the user has approved the downloads, code execution and outside writes that a configuration causes.

    A configuration that the user supplied is approved automatically. A configuration read from a run directory needs
    explicit approval, because the directory may come from someone else.

    Args:
        config: The loaded configuration.
        source: The file or preset that the configuration came from.
        words: Command-line overrides. A model, data set or URL that the user typed here counts as approved.
        is_used: Whether the configuration will be run. If False, missing approvals cause no error here. Instead,
            `check_name` raises one if an unapproved model or data set is loaded later.

    Raises:
        ConfigError: A stored run needs approvals. The message lists them and shows how to give them.
    """
    home = run_of_config(source)
    if home is not None and is_used:
        _require(home, needs(config, home), words)
    elif home is not None:
        _unapproved.update({need.subject: home for need in missing(needs(config))})
    elif is_used:
        agree(needs(config))


def run_of_config(source: str | Path | RunConfig | None) -> Path | None:
    """Return the run's directory if `source` is the `config.yaml` of a stored run, and None otherwise."""
    path = Path(source if isinstance(source, str | Path) else "")
    return path.parent.absolute() if path.name == VIEW_FILE and _is_run(path.parent) else None


def ask_about_stored(home: Path, config: RunConfig, supplied: RunConfig | None, words: Sequence[str]) -> None:
    """Require the user's approval for downloads, uploads or code that a resumed run's saved settings add.

    Args:
        home: The run directory, which stores the settings and the overrides of the run's earlier commands.
        config: The configuration with the saved settings applied.
        supplied: The configuration without the saved settings, or None if that configuration is invalid.
        words: The overrides on the current command line. A model, data set or URL in them counts as approved.

    Raises:
        ConfigError: An added action has not been approved.
    """
    own = needs(supplied) if supplied is not None else []
    _require(home, [need for need in needs(config, home) if need not in own], words)


def agree_to_named(wanted: Sequence[ApprovalRequest], words: Sequence[str]) -> None:
    """Approve the actions whose model, data set, function or URL the user named in the overrides `words`."""
    agree([need for need in missing(wanted) if any(need.subject in word.partition("=")[2] for word in words)])


def agree_to_new_options(saved: RunConfig, config: RunConfig) -> None:
    """Approve the options that the user's overrides give to functions, if the `saved` functions are all approved."""
    earlier = list(_function_needs(saved))
    if not missing(earlier):
        subjects = {need.subject for need in earlier}
        agree([need for need in missing(list(_function_needs(config))) if need.subject in subjects])


def _require(home: Path, wanted: Sequence[ApprovalRequest], words: Sequence[str]) -> None:
    """Raise ConfigError if the user has not approved every action in `wanted` for the run in the directory `home`.

    `words` are the command-line overrides. A model, data set or URL that the user typed there counts as approved.
    """
    agree_to_named(wanted, words)
    _refuse(home, missing(wanted))
    renew(wanted)


def renew(approved: Sequence[ApprovalRequest]) -> None:
    """Store the approvals of functions again, with their current paths and content."""
    readable = [need for need in approved if need.content != _PINNED]  # A missing file keeps its earlier approval.
    agree([need for need in readable if need.content or need.relative_text])


def _refuse(home: Path, refused: Sequence[ApprovalRequest]) -> None:
    if refused:
        listed = "; it ".join(need.text for need in refused)
        raise ConfigError(
            f"The run {home} was not started on this machine, or has changed or moved since. The run needs your "
            f"approval, because it {listed}. If you trust the run's author, approve it once with `quorum trust "
            f"{shell_quote(home)}`."
        )


def check_name(name: str) -> None:
    """Raise DataError if the model, data set or function `name` comes from a run that the user has not approved.

    Loading it could download files or execute code, so the user must first approve the run with `quorum trust`.
    """
    if (home := _unapproved.get(name)) is not None:
        raise DataError(
            f"Refusing to download or execute {name}: it comes from the configuration of the untrusted run {home}. If "
            f"you trust the run's author, approve it with `quorum trust {shell_quote(home)}`."
        )


def check_module(module: str) -> None:
    """Raise ConfigError if a module is inside a run directory and the user has not approved executing it."""
    if refused := missing(module_files_in_runs(module)):
        _refuse(next(folder for folder in Path(refused[0].subject).parents if _is_run(folder)), refused)


def is_hub_name(path: str) -> bool:
    """Return whether a string looks like a Hugging Face Hub name, as opposed to a local path or a glob."""
    if path.startswith((".", "/", "~", _GENERATED)) or path.count("/") > 1 or _FILE_SUFFIX.search(path):
        return False
    return not Path(path).exists() and not any(mark in path for mark in "*?[")


def _approved_keys() -> set[str]:
    held = set(os.environ.get(TRUSTED, "").split())
    with suppress(OSError, UnicodeDecodeError):
        held |= {line.split()[0] for line in consent_file().read_text(encoding="utf-8").splitlines() if line.strip()}
    return held


def _modules_in(options: Any) -> Iterator[str]:
    """Yield each string in the nested vLLM engine `options` that could be the name of a Python module.

    vLLM imports classes that its options name, so these strings can cause code to be executed.
    """
    if isinstance(options, dict):
        options = list(options.values())
    if isinstance(options, list | tuple):
        for option in options:
            yield from _modules_in(option)
    elif isinstance(options, str) and all(part.isidentifier() for part in options.replace(":", ".").split(".")):
        yield options.replace(":", ".")


def _in_cache(kind: str, name: str) -> str:
    return f"{kind}--{name.replace('/', '--')}"


def _is_cached_or_offline(need: ApprovalRequest) -> bool:
    """Return whether an action is a Hub download that needs no approval, because it is cached or the Hub is offline."""
    if not need.cache:
        return False
    if os.environ.get("HF_HUB_OFFLINE", "").lower() in ("1", "true", "yes", "on"):
        return True
    home = os.environ.get("HF_HOME") or Path.home() / ".cache" / "huggingface"
    return Path(os.environ.get("HF_HUB_CACHE") or Path(home) / "hub", need.cache).is_dir()


def with_working_directory(folders: Sequence[str]) -> list[str]:
    """Return the module search path `folders` with the working directory prepended, unless it is already included."""
    here = str(Path.cwd())
    return list(folders) if here in folders or "" in folders else [here, *folders]


def module_files_in_runs(module: str) -> list[ApprovalRequest]:
    """List the files in run directories that importing `module` would execute, as actions for the user to approve.

    A run directory may come from someone else, so its code is untrusted. The files of parent packages are included.
    `module` can also be the path of a file. This function imports nothing.
    """
    patterns = [f"*{suffix}" for suffix in all_suffixes()]
    return [
        ApprovalRequest(str(file), f"executes {file}", _hash_of(file.parent, patterns))
        for file in _module_files(module)
        if any(_is_run(folder) for folder in file.parents)
    ]


def _module_files(module: str) -> Iterator[Path]:
    if is_file_source(module):
        yield Path(os.path.expanduser(module)).resolve()
    folders = with_working_directory(sys.path)
    for part in module.split("."):
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            break
        if spec.has_location and spec.origin:
            yield Path(spec.origin).resolve()
        folders = list(spec.submodule_search_locations or ())


def _is_run(folder: Path) -> bool:
    return (folder / "run.json").is_file() and any((folder / name).is_file() for name in (SETTINGS_FILE, VIEW_FILE))


def _hash_of(folder: Path, patterns: Sequence[str]) -> str:
    """Hash the files in a folder that match the patterns. Return an empty string if the folder does not exist."""
    if not folder.is_dir():
        return ""
    digest = hashlib.blake2b(digest_size=16)
    for file in sorted({file for pattern in patterns for file in folder.glob(pattern) if file.is_file()}):
        digest.update(f"{file.name}\0{hashlib.blake2b(file.read_bytes()).hexdigest()}\0".encode())
    return digest.hexdigest()
