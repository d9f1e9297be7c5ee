"""Hashes the source code that a function can reach, without executing it.

The hashes come from the files, which are what a new worker imports. They do not depend on comments, formatting, paths
or the state of a module in this process. A top-level function or class is left out if no reached code mentions its
name. Every other top-level statement counts, because it runs on import.
"""

from __future__ import annotations

import ast
import hashlib
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.machinery import PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from typing import Any, NamedTuple

ALL_NAMES = "*"
"""A name that reaches every function and class."""
# Code that uses one of these can call a function without mentioning its name.
_DYNAMIC = frozenset({ALL_NAMES, "globals", "getattr", "getmembers", "__subclasses__"})
_INSTALLED = frozenset({"site-packages", "dist-packages"})
# From Python 3.13, `ast.dump` omits empty lists by default. A hash must not depend on the version of Python.
_DUMP_OPTIONS: dict[str, Any] = {"show_empty": True} if sys.version_info >= (3, 13) else {}


class SourceHash(NamedTuple):
    """A source file, and the hash of its reached statements."""

    path: Path
    digest: str


@dataclass
class _Module:
    path: Path
    package: str
    statements: list[ast.stmt]
    reached: set[int]
    """The indices of the reached statements."""


class SourceReader:
    """Collects the code that `names` can reach in some modules. `folders` is the module search path."""

    def __init__(self, names: Iterable[str], folders: Sequence[str]) -> None:
        self._names, self._folders = set(names), list(folders)
        self._modules: dict[str, _Module] = {}
        self._installed: list[Path] = []

    def add_file(self, path: Path, name: str = "") -> None:
        """Add a file, which is imported as `name`. Raise OSError or SyntaxError if it cannot be parsed."""
        if (key := name or path.name) not in self._modules:
            package = name if path.stem == "__init__" else name.rpartition(".")[0]
            self._modules[key] = _Module(path, package, ast.parse(path.read_bytes()).body, set())

    def add_module(self, name: str, *, even_if_installed: bool = False) -> None:
        """Add a module and its parent packages. Quorum, the standard library and installed packages are skipped."""
        for found, path in self._find(name):
            if even_if_installed and found == name:
                self._installed.append(path.parent if path.stem == "__init__" else path)
            if _INSTALLED.isdisjoint(path.parts) or any(map(path.is_relative_to, self._installed)):
                with suppress(OSError, SyntaxError):  # The statement that imports this file may never run.
                    self.add_file(path, found)

    def hashes(self) -> dict[str, SourceHash]:
        """Follow the imports of the added modules, and return each module's hash by its name."""
        while pending := list(self._newly_reached()):
            for module, index in pending:
                module.reached.add(index)
                for node in ast.walk(module.statements[index]):
                    self._visit(node, module.package)
        return {name: SourceHash(module.path, _hash(module)) for name, module in self._modules.items()}

    def _newly_reached(self) -> Iterator[tuple[_Module, int]]:
        for module in self._modules.values():
            for index, statement in enumerate(module.statements):
                if index not in module.reached and self._is_reached(statement):
                    yield module, index

    def _is_reached(self, statement: ast.stmt) -> bool:
        match statement:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():  # A decorator may register it.
                return statement.name in self._names or bool(statement.decorator_list or self._names & _DYNAMIC)
            case ast.If(orelse=[]):
                return ast.unparse(statement.test) != "__name__ == '__main__'"
            case ast.Expr(value=ast.Constant()):
                return False
        return True

    def _visit(self, node: ast.AST, package: str) -> None:
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name):
                self._names.add(name)
            case ast.Import():
                for alias in node.names:
                    self.add_module(alias.name)
            case ast.ImportFrom():
                self._names.update(alias.name for alias in node.names if alias.asname)
                with suppress(ImportError):
                    parent = resolve_name("." * node.level + (node.module or ""), package)
                    for alias in node.names:
                        self.add_module(f"{parent}.{alias.name}")

    def _find(self, name: str) -> Iterator[tuple[str, Path]]:
        """Yield the name and source file of each module that importing `name` would execute."""
        parts, folders = name.split("."), self._folders
        if parts[0] in ("", "__main__", "quorum") or parts[0] in sys.stdlib_module_names:
            return
        for count, part in enumerate(parts, start=1):
            spec = PathFinder.find_spec(part, folders)
            if spec is None and count == 1:
                with suppress(ImportError, ValueError):
                    spec = find_spec(part)  # An editable installation has its own finder.
            if spec is None:
                return
            if spec.origin and spec.origin.endswith(".py"):
                yield ".".join(parts[:count]), Path(spec.origin)
            folders = list(spec.submodule_search_locations or ())


def _hash(module: _Module) -> str:
    statements = [module.statements[index] for index in sorted(module.reached)]
    text = "\n".join(ast.dump(statement, **_DUMP_OPTIONS) for statement in statements)
    text = text.replace(", type_params=[]", "")  # Python 3.12 added this field.
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
