"""Static checks of the source's syntax trees: waits without a timeout, swallowed errors, imports and function
length.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from importlib.util import resolve_name
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("quorum", "configs", "data", "rollout", "voting", "learner", "orchestration")

_NEED_ARGUMENT = frozenset({"get", "join", "wait", "result", "acquire", "communicate", "select"})
"""Methods that can block forever if they are called without an argument."""
_NEED_TIMEOUT = frozenset(
    {
        "ray.get",
        "ray.wait",
        "asyncio.wait",
        "asyncio.as_completed",
        "concurrent.futures.wait",
        "futures.wait",
        "as_completed",
        "subprocess.run",
        "subprocess.call",
        "subprocess.check_call",
        "subprocess.check_output",
        "dist.init_process_group",
        "dist.new_group",
        "dist.monitored_barrier",
        "torch.distributed.init_process_group",
        "torch.distributed.new_group",
        "deepspeed.init_distributed",
        "urllib.request.urlopen",
        "urlopen",
        "requests.get",
        "requests.post",
        "socket.create_connection",
    }
)
"""Functions that can block forever unless `timeout=` is given."""
_STORES = frozenset({"TCPStore", "FileStore", "PrefixStore", "ProcessGroupGloo", "ProcessGroupNCCL"})
_TIMEOUT_WORDS = ("timeout", "timeout_seconds", "timeout_s", "timeout_ms", "wait_timeout")


@dataclass(frozen=True, slots=True)
class Finding:
    """One violation of a rule."""

    line: int
    text: str


@cache
def sources(*packages: str) -> tuple[Path, ...]:
    """Return the sorted Python files of the given packages, by default all of Quorum's."""
    return tuple(sorted(path for package in packages or PACKAGES for path in (ROOT / package).rglob("*.py")))


@cache
def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


def dotted_name(node: ast.expr) -> str:
    """Return a name or attribute chain as "a.b.c". A root that is not a name becomes an empty string."""
    parts: list[str] = []
    while isinstance(node, ast.Attribute):
        parts.append(node.attr)
        node = node.value
    return ".".join([node.id, *reversed(parts)]) if isinstance(node, ast.Name) else ""


def endless_waits(tree: ast.AST) -> list[Finding]:
    """Return the calls that may block forever, in line order."""
    return sorted(_waits(tree, bounded=False, function=tree), key=lambda finding: finding.line)


def _waits(node: ast.AST, *, bounded: bool, function: ast.AST) -> Iterator[Finding]:
    if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)):
        bounded, function = False, node
    if isinstance(node, (ast.With, ast.AsyncWith)):
        yield from _bare_locks(node)
        bounded = bounded or any(_sets_deadline(item.context_expr) for item in node.items)
    if isinstance(node, ast.Call):
        text = None if bounded else _endless(node, function)
        if text:
            yield Finding(node.lineno, text)
        bounded = bounded or dotted_name(node.func) in ("asyncio.wait_for", "wait_for")
    if isinstance(node, ast.Await) and not bounded and _is_remote_call(node.value):
        yield Finding(node.lineno, "await of a remote call outside asyncio.wait_for")
    for child in ast.iter_child_nodes(node):
        yield from _waits(child, bounded=bounded, function=function)


def _sets_deadline(expression: ast.expr) -> bool:
    return isinstance(expression, ast.Call) and dotted_name(expression.func) in (
        "asyncio.timeout",
        "asyncio.timeout_at",
        "timeout",
    )


def _bare_locks(node: ast.With | ast.AsyncWith) -> Iterator[Finding]:
    for item in node.items:
        name = dotted_name(item.context_expr).rpartition(".")[2].lower()
        if any(word in name for word in ("lock", "mutex", "semaphore", "condition")):
            yield Finding(item.context_expr.lineno, f"with {name}: waits for ever; acquire it with a timeout")
        if isinstance(item.context_expr, ast.Call) and dotted_name(item.context_expr.func).endswith("PoolExecutor"):
            yield Finding(item.context_expr.lineno, "with an executor: its end waits for every thread, however long")


def _endless(call: ast.Call, function: ast.AST) -> str | None:
    name = dotted_name(call.func)
    method = call.func.attr if isinstance(call.func, ast.Attribute) else name
    if _has_timeout(call):
        return None
    if name in _NEED_TIMEOUT:
        return f"{name} without timeout="
    if method in _STORES and len(call.args) < 4 and method != "PrefixStore":
        return f"{method} without timeout="
    if isinstance(call.func, ast.Attribute) and method in _NEED_ARGUMENT and _only_asks_to_block(call):
        return f".{method}() without a timeout"
    if name == "os.waitpid" and len(call.args) == 2 and _is_constant(call.args[1], 0):
        return "os.waitpid without WNOHANG"
    if name == "fcntl.flock" and "LOCK_NB" not in ast.dump(call) and "LOCK_UN" not in ast.dump(call):
        return "fcntl.flock without LOCK_NB"
    if name == "select.select" and len(call.args) < 4:
        return "select.select without a timeout"
    if name == "input":
        return "input() waits for a person"
    if isinstance(call.func, ast.Attribute) and method in ("recv", "accept") and not call.args:
        return None if _calls_any(function, ("settimeout", "poll")) else f".{method}() without settimeout or poll"
    return None


def _has_timeout(call: ast.Call) -> bool:
    return any(word.arg in _TIMEOUT_WORDS and not _is_constant(word.value, None) for word in call.keywords)


def _only_asks_to_block(call: ast.Call) -> bool:
    """Return whether a call has no arguments except `block=True`, `blocking=True`, `True`, `None` or `timeout=None`."""
    values = [*call.args, *(word.value for word in call.keywords)]
    named = all(word.arg in ("block", "blocking", *_TIMEOUT_WORDS) for word in call.keywords)
    return named and all(_is_constant(value, True) or _is_constant(value, None) for value in values)


def _is_constant(node: ast.expr, value: object) -> bool:
    return (
        isinstance(node, ast.Constant)
        and node.value is value
        or (isinstance(node, ast.Constant) and type(node.value) is type(value) and node.value == value)
    )


def _is_remote_call(node: ast.expr) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "remote"


def _calls_any(node: ast.AST, methods: tuple[str, ...]) -> bool:
    return any(
        isinstance(child, ast.Call) and isinstance(child.func, ast.Attribute) and child.func.attr in methods
        for child in ast.walk(node)
    )


def swallowed_errors(tree: ast.AST) -> list[Finding]:
    """Return the catch-all exception handlers that ignore the error."""
    found = []
    for node in ast.walk(tree):
        if isinstance(node, ast.ExceptHandler) and _is_broad(node.type):
            if all(isinstance(part, (ast.Pass, ast.Continue)) or _is_docstring(part) for part in node.body):
                found.append(Finding(node.lineno, "every error is caught and dropped"))
        if isinstance(node, ast.Call) and dotted_name(node.func) in ("suppress", "contextlib.suppress"):
            if any(_is_broad(argument) for argument in node.args):
                found.append(Finding(node.lineno, "every error is suppressed"))
    return found


def _is_broad(kind: ast.expr | None) -> bool:
    if kind is None:
        return True
    names = kind.elts if isinstance(kind, ast.Tuple) else [kind]
    return any(dotted_name(name) in ("Exception", "BaseException") for name in names)


def _is_docstring(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def module_name(path: Path) -> str:
    """Return the name under which a source file or folder is imported."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts if parts[0] == "quorum" else ("quorum", *parts)).removesuffix(".__init__")


def source_of(module: str) -> Path | None:
    """Return the source file of one of Quorum's modules, or None for any other name."""
    base = ROOT / module.replace(".", "/")
    candidates = (base.with_suffix(".py"), base / "__init__.py") if module.partition(".")[0] == "quorum" else ()
    return next((path.resolve() for path in candidates if path.is_file()), None)


@cache
def imported(path: Path, *, at_import_time: bool = False) -> list[tuple[int, str]]:
    """List the line and absolute module name of every import in a file.

    With `at_import_time`, imports inside functions and `TYPE_CHECKING` blocks are left out.
    """
    found: list[tuple[int, str]] = []
    for node in _nodes_run_at_import(parse(path)) if at_import_time else ast.walk(parse(path)):
        if isinstance(node, ast.Import):
            found.extend((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), module_name(path.parent))
            members = (f"{module}.{alias.name}" for alias in node.names)
            found.extend(sorted({(node.lineno, member if source_of(member) else module) for member in members}))
        elif isinstance(node, ast.Call) and dotted_name(node.func).endswith("import_module") and node.args:
            first = node.args[0]
            if isinstance(first, ast.Constant) and isinstance(first.value, str):
                found.append((node.lineno, first.value))
    return found


def _nodes_run_at_import(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)):
            continue
        if isinstance(child, ast.If) and dotted_name(child.test).endswith("TYPE_CHECKING"):
            continue
        yield child
        yield from _nodes_run_at_import(child)


def code_lines(text: str) -> int:
    """Count the lines of a source text, without docstrings, comments and blank lines."""
    lines = {number for number, line in enumerate(text.split("\n"), 1) if line.strip()[:1] not in ("", "#")}
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            lines -= set(range(node.lineno, node.end_lineno + 1))
    return len(lines)


def long_functions(tree: ast.AST, limit: int) -> list[Finding]:
    """Return the functions with more than `limit` lines, counted from `def` to the last line."""
    return [
        Finding(node.lineno, f"{node.name} has {length} lines")
        for node in ast.walk(tree)
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
        and (length := (node.end_lineno or node.lineno) - node.lineno + 1) > limit
    ]
