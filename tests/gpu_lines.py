"""Lists the learner and sampler lines that run only on a GPU.

    python -m tests.gpu_lines

A line is listed if it calls `torch.cuda`, or if its condition tests for a GPU or a GPU transport.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDERS = ("learner", "rollout")
NAMES = {"cuda", "nccl", "ipc"}
"""A comparison with one of these strings marks a condition as GPU-only."""
ASKED = {"is_cuda", "has_varlen_kernel", "_gives_memory_up"}
"""Attributes and functions that are true only on a GPU."""
HARMLESS = {"is_available", "device_count"}


def main() -> None:
    """Print the list."""
    sys.stdout.write("".join(f"{line}\n" for line in gpu_lines()))


def gpu_lines() -> list[str]:
    """Return each GPU-only statement as `file: function: line`, without its nested statements."""
    found = []
    for path in sorted(path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")):
        text = path.read_text("utf-8")
        lines = text.splitlines()
        for where, node in _only_on_gpu(ast.parse(text), ""):
            line = f"{path.relative_to(ROOT)}: {where or 'module'}: {lines[node.lineno - 1].strip()}"
            if line not in found:
                found.append(line)
    return found


def _only_on_gpu(node: ast.AST, where: str) -> Iterator[tuple[str, ast.AST]]:
    if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
        where = f"{where}.{node.name}".lstrip(".")
        if isinstance(node, ast.ClassDef) and node.name.lower().startswith(("nccl", "ipc")):
            yield where, node
            return
    if isinstance(node, (ast.If, ast.IfExp)) and (is_gpu := _asks_for_gpu(node.test)) is not None:
        chosen = node.body if is_gpu else node.orelse
        for one in chosen if isinstance(chosen, list) else [chosen]:
            yield where, one
    if isinstance(node, ast.stmt) and not hasattr(node, "body"):
        if any(_is_torch_cuda(inner) for inner in ast.walk(node)):
            yield where, node
        return
    for child in ast.iter_child_nodes(node):
        yield from _only_on_gpu(child, where)


def _asks_for_gpu(test: ast.expr) -> bool | None:
    """Return True if a condition holds only on a GPU, False if it holds only without one, and otherwise None."""
    for node in ast.walk(test):
        if isinstance(node, ast.Compare) and any(getattr(one, "value", None) in NAMES for one in node.comparators):
            return isinstance(node.ops[0], ast.Eq)
        if getattr(node, "attr", getattr(node, "id", None)) in ASKED:
            return not isinstance(test, ast.UnaryOp)
    return None


def _is_torch_cuda(node: ast.AST) -> bool:
    return (
        isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Attribute)
        and node.value.attr == "cuda"
        and node.attr not in HARMLESS
    )


if __name__ == "__main__":
    main()
