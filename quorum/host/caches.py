"""Moves the libraries' caches to the temporary directory if they cannot be written, as in a read-only home."""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from .scratch import SHORT_FOLDERS, is_writable, private_folder

CACHES = {
    "HF_HUB_CACHE": "{huggingface}/hub",
    "HF_XET_CACHE": "{huggingface}/xet",
    "HF_MODULES_CACHE": "{huggingface}/modules",
    "XDG_CACHE_HOME": "~/.cache",  # vLLM, Numba, PyTorch, DeepSpeed's extensions and W&B follow this variable.
    "TRITON_HOME": "~",  # DeepSpeed keeps its tuning results there too.
    "FLASHINFER_WORKSPACE_BASE": "~",
    "TVM_FFI_CACHE_DIR": "~/.cache/tvm-ffi",
    "TILELANG_CACHE_DIR": "~/.tilelang/cache",
    "CUDA_CACHE_PATH": "~/.nv/ComputeCache",
    "MPLCONFIGDIR": "~/.config/matplotlib",
}
"""Maps the environment variable of each cache to the folder that is used if the variable is unset."""


def cache_folders() -> dict[str, Path]:
    """Return the current folder of each cache, by its environment variable."""
    folders = {}
    for variable, default in CACHES.items():
        named = os.environ.get(variable) or default.format(huggingface=_huggingface_home())
        if variable == "HF_HUB_CACHE" and variable not in os.environ:
            named = os.environ.get("HUGGINGFACE_HUB_CACHE", named)
        folders[variable] = Path(os.path.expandvars(os.path.expanduser(named)))
    return folders


def _huggingface_home() -> str:
    caches = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    return os.environ.get("HF_HOME") or os.path.expanduser(f"{caches}/huggingface")


def spare_folder(name: str) -> Path:
    """Return a private folder in the temporary directory that stands in for an unwritable one.

    Raises:
        OSError: the folder cannot be created.
    """
    folder = private_folder([tempfile.gettempdir(), *SHORT_FOLDERS]) / name
    folder.mkdir(exist_ok=True)
    return folder


def move_unwritable_caches() -> None:
    """Give each cache that cannot be written a spare folder, in this process and its children.

    Models that are already cached stay readable. A cache that cannot be moved stays unchanged, and the checks before a
    run report it.
    """
    with suppress(OSError):
        if _is_home_missing():
            os.environ["HOME"] = str(spare_folder("home"))
        unwritable = {variable: folder for variable, folder in cache_folders().items() if not is_writable(folder)}
        if "XDG_CACHE_HOME" in unwritable:  # The user's Hub token would otherwise move too.
            os.environ["HF_HOME"] = _huggingface_home()
        for variable in unwritable:
            os.environ[variable] = str(spare_folder(variable.lower()))
        if "HF_HUB_CACHE" in unwritable:
            _adopt_hub_cache(unwritable["HF_HUB_CACHE"], Path(os.environ["HF_HUB_CACHE"]))


def _is_home_missing() -> bool:
    """Return whether the user has no home directory and cannot create one."""
    home = os.path.expanduser("~")
    is_unknown = home == "~"  # HOME is unset, and the system does not know the user's ID.
    return is_unknown or not (os.path.isdir(home) or is_writable(Path(home)))


def _adopt_hub_cache(old: Path, new: Path) -> None:
    """Link the repositories of the Hub cache `old` into the cache `new`, and make the Hub client use `new`."""
    if constants := sys.modules.get("huggingface_hub.constants"):  # The user's script has imported it before Quorum.
        vars(constants)["HF_HUB_CACHE"] = str(new)
    for repository in old.absolute().glob("*--*"):
        with suppress(FileExistsError):
            (new / repository.name).symlink_to(repository)
