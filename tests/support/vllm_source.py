"""Looks names up in the source of the installed vLLM. Nothing is imported, so this is quick and needs no GPU."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from importlib.util import find_spec, resolve_name
from pathlib import Path


def find(name: str) -> ast.AST | None:
    """Return the definition of a module, or of a name in it, or None. Imports and base classes are followed.

    `name` is a full path, such as "vllm.v1.request.Request.max_tokens". An attribute that a method assigns counts too.
    """
    module, *members = name.split(".")
    while members and _file(f"{module}.{members[0]}"):
        module += f".{members.pop(0)}"
    if module.partition(".")[0] != "vllm":
        return None
    node: ast.AST | None = _tree(module)
    for position, member in enumerate(members):
        rest = members[position:]
        owner, node = node, dict(_definitions(node)).get(member)
        if node is None and isinstance(owner, ast.ClassDef):
            inherited = (find(".".join([module, base, *rest])) for base in base_names(owner))
            return next(filter(None, inherited), None)
        if node is None:
            origin = imported_names(owner, _package(module)).get(member)
            return find(".".join([origin, *rest[1:]])) if origin else None
    return node


def parameters(function: ast.AST) -> list[str]:
    """Return the names of a function's parameters, without `self` and `cls`."""
    given = function.args
    names = [one.arg for one in (*given.posonlyargs, *given.args)]
    names += [f"*{given.vararg.arg}"] if given.vararg else []
    names += [one.arg for one in given.kwonlyargs]
    names += [f"**{given.kwarg.arg}"] if given.kwarg else []
    return [name for name in names if name not in ("self", "cls")]


def base_names(definition: ast.ClassDef) -> list[str]:
    """Return the names of a class's bases, without type arguments."""
    return [ast.unparse(base).partition("[")[0] for base in definition.bases]


def imported_names(tree: ast.AST, package: str) -> dict[str, str]:
    """Map each name that a module of `package` imports, at any nesting level, to its full path."""
    names = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.asname or alias.name: alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            origin = resolve_name("." * node.level + (node.module or ""), package)
            names |= {alias.asname or alias.name: f"{origin}.{alias.name}" for alias in node.names}
    return names


def _definitions(owner: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield the names that a module or a class defines. A later definition replaces an earlier one."""
    if isinstance(owner, ast.ClassDef):
        for node in ast.walk(owner):
            if (
                isinstance(node, ast.Attribute)
                and isinstance(node.ctx, ast.Store)
                and ast.unparse(node.value) == "self"
            ):
                yield node.attr, node
    for node in ast.iter_child_nodes(owner):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name, node
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id, owner
        elif isinstance(node, ast.If | ast.Try | ast.Assign | ast.AnnAssign):
            yield from _definitions(node)


def _package(module: str) -> str:
    return module if _file(module).name == "__init__.py" else module.rpartition(".")[0]


@cache
def _file(module: str) -> Path | None:
    path = Path(find_spec("vllm").origin).parents[1].joinpath(*module.split("."))
    return next((file for file in (path / "__init__.py", path.with_suffix(".py")) if file.is_file()), None)


@cache
def _tree(module: str) -> ast.Module:
    return ast.parse(_file(module).read_text(encoding="utf-8"))
