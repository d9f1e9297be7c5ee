"""Checks calls to vLLM, torch, DeepSpeed and Ray against the installed signatures, including GPU-only calls."""

from __future__ import annotations

import ast
import importlib
import inspect
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.source_rules import ROOT, sources

pytestmark = [pytest.mark.stack, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]

LIBRARIES = ("vllm", "torch", "deepspeed", "ray")

_ENGINE = "vllm.v1.engine.async_llm.AsyncLLM"
HELD = {
    "rollout/engines/vllm.py": {
        "self._llm": _ENGINE,
        "llm": _ENGINE,
    },
    "learner/zero.py": {"self._engine": "deepspeed.runtime.engine.DeepSpeedEngine"},
}
"""Maps each file and expression to the library class of the object that the expression holds."""


@pytest.mark.slow
def test_library_calls_match_installed_signatures() -> None:
    fitting, problems = 0, []
    for path in sources("quorum", "configs", "data", "rollout", "voting", "learner", "orchestration"):
        name = path.relative_to(ROOT).as_posix()
        tree = ast.parse(path.read_text(encoding="utf-8"))
        imported = dict(_imported(tree))
        held = {expression: _resolve(target) for expression, target in HELD.get(name, {}).items()}
        for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
            found = _called(call.func, imported, held)
            if found is not None:
                function, is_method, missing = found
                problem = (
                    f"there is no {missing}" if missing else _signature_mismatch(function, call, is_method=is_method)
                )
                fitting += problem == ""
                problems += [f"{name}:{call.lineno}: {ast.unparse(call.func)}: {problem}"] if problem else []
    assert problems == []
    assert fitting > 200


def _imported(tree: ast.AST) -> Iterator[tuple[str, Any]]:
    """Yield (name, object) for everything that a file imports from the checked libraries, at any nesting level."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                if alias.name.split(".")[0] in LIBRARIES:
                    module = importlib.import_module(alias.name)
                    whole = importlib.import_module(alias.name.split(".")[0])
                    yield (alias.asname, module) if alias.asname else (alias.name.split(".")[0], whole)
        elif isinstance(node, ast.ImportFrom) and not node.level and node.module.split(".")[0] in LIBRARIES:
            for alias in node.names:
                yield alias.asname or alias.name, _resolve(f"{node.module}.{alias.name}")


def _resolve(name: str) -> Any:
    module, _, last = name.rpartition(".")
    try:
        return getattr(importlib.import_module(module), last)
    except AttributeError:
        return importlib.import_module(name)


def _called(function: ast.expr, imported: dict[str, Any], held: dict[str, Any]) -> tuple[Any, bool, str] | None:
    """Resolve the target of a call, or return None if it does not belong to a checked library.

    The result is (target, whether it is a method of an object in `HELD`, name of a missing attribute or "").
    """
    parts: list[str] = []
    while (text := ast.unparse(function)) not in imported and text not in held:
        if not isinstance(function, ast.Attribute):
            return None
        parts.insert(0, function.attr)
        function = function.value
    is_held = text in held
    target = held[text] if is_held else imported[text]
    for part in parts:
        if not hasattr(target, part):
            is_there = is_held and _is_set_in_init(target, part)
            return None, is_held, "" if is_there else part
        target = getattr(target, part)
    return target, is_held, ""


def _is_set_in_init(owner: type, name: str) -> bool:
    """Return whether the source of a class or its bases mentions `self.<name>`."""
    return any(f"self.{name}" in inspect.getsource(base) for base in owner.__mro__[:-1])


def _signature_mismatch(function: Any, call: ast.Call, *, is_method: bool) -> str | None:
    """Return why a call does not match the function's signature, "" if it does, or None if that cannot be checked."""
    if any(isinstance(one, ast.Starred) for one in call.args) or any(word.arg is None for word in call.keywords):
        return None
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
        return None
    arguments = [None] * (len(call.args) + is_method)
    try:
        signature.bind(*arguments, **{word.arg: None for word in call.keywords if word.arg})
    except TypeError as error:
        return str(error)
    return ""
