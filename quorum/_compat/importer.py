"""An import hook that keeps the module paths, names and `python -m` commands of earlier releases working.

The hook handles two cases. In both, an old name refers to the current object.

- A module of an earlier release no longer exists. Importing it gives an alias module with its public names.
- The module still exists, but some public names or class members were moved or removed. The hook adds them back.

The first release also installed top-level packages, such as `data`. The hook keeps `import data` working, unless the
user has a module of that name. A user's `data/` folder without `__init__.py` is merged with Quorum's package, so that
the modules of both can be imported.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from types import CodeType, ModuleType
from typing import Any

from .names import COMMANDS, CURRENT_LOCATIONS, REMOVED_FIELDS, RENAMED, RENAMED_METHODS
from .released import OFFERED_NAMES

LOCATION_OF = {name: module for module, names in CURRENT_LOCATIONS.items() for name in names.split()}
"""Maps each public name of an earlier release to the module that provides it now."""
_PACKAGES = {
    path.rsplit(".", depth)[0] for path in (*OFFERED_NAMES, *COMMANDS) for depth in range(1, path.count(".") + 1)
}
_PATHS = {*OFFERED_NAMES, *COMMANDS, *_PACKAGES}
_TOP_LEVEL = {path for path in _PATHS if "." not in path} - {"quorum"}
_CHANGED_CLASSES = {name: LOCATION_OF[name] for name in (*REMOVED_FIELDS, *RENAMED_METHODS)}


def install() -> None:
    """Install the import hook in this process."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
    # In a checkout, `import voting` can find the folder before the hook exists. The folder's `__init__.py` then imports
    # `quorum`, which leads here. Replace the half-imported folder, or its modules would be loaded a second time.
    for name in _TOP_LEVEL & set(sys.modules):
        if _is_our_folder(name, getattr(sys.modules[name], "__file__", None)):
            sys.modules[name] = module = module_from_spec(_alias_spec(name))
            _add_offered_names(module)


def resolve(name: str) -> Any:
    """Return the current object for a public name of an earlier release."""
    return getattr(import_module(LOCATION_OF[name]), RENAMED.get(name, name))


class _Finder:
    """An import finder that resolves the module paths of earlier releases, such as `data`.

    It must come first in `sys.meta_path`. Otherwise, any folder named `data` would be imported in place of Quorum's
    module.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in _PATHS and fullname not in _CHANGED_CLASSES.values():
            return None
        top = fullname.partition(".")[0]
        if top not in ("quorum", fullname):
            is_alias = isinstance(getattr(sys.modules.get(top), "__loader__", None), _AliasLoader)
            return _alias_spec(fullname) if is_alias else None
        others = (finder.find_spec(fullname, path, target) for finder in sys.meta_path if finder is not self)
        found = next(filter(None, others), None)
        if found is None or found.origin is None or (top != "quorum" and _is_our_folder(top, found.origin)):
            return _alias_spec(fullname)
        if top == "quorum" and (_moved_names(fullname) or fullname in _CHANGED_CLASSES.values()):
            found.loader = _RestoringLoader(found.loader)  # type: ignore[assignment]
        return found


def _is_our_folder(name: str, file: str | None) -> bool:
    """Return whether `file` is the `__init__.py` of Quorum's package `name`, and not a user's module of that name.

    The function compares file contents instead of paths, because a package can exist in two places. For example, a Ray
    cluster has both `voting/` and a copy of it, `quorum/voting/`.
    """
    import filecmp

    ours = os.path.join(os.path.dirname(os.path.dirname(__file__)), name, "__init__.py")
    return file is not None and os.path.isfile(file) and filecmp.cmp(file, ours, shallow=False)


def _alias_spec(path: str) -> ModuleSpec:
    spec = ModuleSpec(path, _AliasLoader())  # type: ignore[arg-type]
    if path in _PACKAGES:
        folders = [os.path.join(entry, path) for entry in sys.path] if path in _TOP_LEVEL else []
        spec.submodule_search_locations = [
            folder for folder in folders if os.path.isdir(folder) and not os.path.exists(f"{folder}/__init__.py")
        ]
    return spec


class _AliasLoader:
    """An import loader for a module that no longer exists. It builds a stand-in that provides the old names."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        _add_offered_names(module)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code that `python -m OLD_NAME` executes, or None if the module was not a command.

        The code runs the current module under its current name, so that the module's relative imports work.
        """
        if (command := COMMANDS.get(fullname)) is None:
            return None
        try:
            exists = find_spec(command) is not None
        except ModuleNotFoundError:
            exists = False
        if not exists:
            raise ImportError(
                f"The command {fullname} has moved to {command}, which is not part of the installed package. Run the "
                "command from a checkout of Quorum."
            )
        source = f"import runpy; runpy.run_module({command!r}, run_name='__main__', alter_sys=True)"
        return compile(source, f"<{fullname}>", "exec")


class _RestoringLoader:
    """Loads a current module normally, then adds back the names and class members that it had in earlier releases."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _add_offered_names(module)
        for name, location in _CHANGED_CLASSES.items():
            if location == module.__name__:
                _restore_members(name, getattr(module, RENAMED.get(name, name)))


def _moved_names(path: str) -> list[str]:
    """List the public names that module `path` had in an earlier release and that have since moved or been renamed."""
    return [name for name in OFFERED_NAMES.get(path, "").split() if LOCATION_OF[name] != path or name in RENAMED]


def _add_offered_names(module: ModuleType) -> None:
    """Make the names that `module` had in earlier releases available again, importing each one on first use."""
    if not (names := _moved_names(module.__name__)):
        return
    own_getattr = vars(module).get("__getattr__")

    def get(name: str) -> Any:
        if name in names:
            return resolve(name)
        if own_getattr is not None:
            return own_getattr(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = get
    if hasattr(module, "__path__") or isinstance(module.__loader__, _AliasLoader):
        vars(module).setdefault("__all__", names)


def _restore_members(name: str, cls: type) -> None:
    for field, value in REMOVED_FIELDS.get(name, {}).items():
        setattr(cls, field, value)
    for old, new in RENAMED_METHODS.get(name, {}).items():
        setattr(cls, old, getattr(cls, new))
