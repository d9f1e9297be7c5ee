"""Rules for the source code: one-way imports, a timeout on every wait, no swallowed errors, and size limits."""

import ast
import importlib
import itertools
import re
import subprocess
import sys
import tomllib
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.support import source_rules as rules
from tests.support.source_rules import ROOT, Finding

LAYERS = (
    ("quorum",),
    ("configs",),
    ("data", "rollout", "voting", "learner"),
    ("orchestration/records",),
    ("orchestration/cluster",),
    ("orchestration/monitoring",),
    ("orchestration/guard",),
    ("orchestration/config_loader.py",),
    ("orchestration/planning",),
    ("orchestration/setup",),
    ("orchestration/driver",),
    ("orchestration/jobs",),
    ("quorum/analysis",),
    ("quorum/inputs",),
    ("quorum/api.py",),
    ("quorum/offline",),
    ("quorum/experiments",),
    ("quorum/bench",),
    ("quorum/cli",),
)
"""Each part may import only the parts in earlier rows. "quorum" stands for the shared modules in that folder."""
LEVELS = {part: level for level, parts in enumerate(LAYERS) for part in parts}
ENTRY_POINTS = ("quorum/__init__.py", "quorum/__main__.py", "orchestration/__init__.py")
"""Package files that belong to no layer. They load the other parts only on first use."""
HEAVY = ("torch", "ray", "vllm", "deepspeed", "transformers", "datasets", "reasoning_gym", "tensorboard")
MAX_CODE_LINES, MAX_FUNCTION_LINES = 600, 80


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def report(path: Path, findings: list[Finding]) -> list[str]:
    return [f"{name(path)}:{finding.line}: {finding.text}" for finding in findings]


def part_of(path: Path) -> str:
    """Return the entry of LAYERS that a source file belongs to."""
    parts = path.relative_to(ROOT).parts
    if parts[0] == "quorum" and parts[1] in ("host", "sync", "text", "types", "utils"):
        return "quorum"
    is_nested = parts[0] == "orchestration" or (parts[0] == "quorum" and len(parts) > 2)
    return "/".join(parts[:2]) if is_nested or name(path) in LEVELS else parts[0]


def layered_sources() -> list[Path]:
    return [path for path in rules.sources() if not name(path).startswith(ENTRY_POINTS)]


def test_every_source_file_belongs_to_a_layer() -> None:
    assert {part_of(path) for path in layered_sources()} == set(LEVELS)


def test_imports_point_one_way_and_stages_never_import_each_other() -> None:
    wrong = [
        f"{name(path)}:{line}: imports {module}"
        for path in layered_sources()
        for line, module in rules.imported(path)
        if (target := rules.source_of(module)) and part_of(target) != part_of(path)
        if LEVELS[part_of(target)] >= LEVELS[part_of(path)]
    ]
    assert wrong == []


def test_no_modules_import_each_other_in_a_cycle() -> None:
    """Imports inside functions and for types count too. Only the lazy exports of `quorum` itself are left out."""
    graph = {
        name(path): {name(target) for _, module in rules.imported(path) if (target := rules.source_of(module))}
        for path in rules.sources()
    }
    del graph["quorum/__init__.py"]
    assert set(TopologicalSorter(graph).static_order()) >= set(graph)  # A CycleError lists the files of a cycle.


def test_only_one_module_of_a_training_run_reads_ground_truth() -> None:
    """That module provides the ground-truth labels for training, if the configuration asks for them."""
    todo, seen = {"quorum.api"}, set[Path]()
    while todo:
        if (path := rules.source_of(todo.pop())) and path not in seen:
            seen.add(path)
            todo |= {module for _, module in rules.imported(path, at_import_time=True)}
    readers = {name(path) for path in seen if "load_references" in path.read_text(encoding="utf-8")}
    assert readers == {"data/ground_truth/references.py", "orchestration/setup/labels.py"}


@pytest.mark.parametrize(
    ("library", "homes"),
    [
        ("deepspeed", ("learner/zero.py", "learner/deepspeed_patches.py", "quorum/bench/")),
        ("vllm", ("rollout/", "learner/", "quorum/bench/")),
        ("tests", ()),
        ("pytest", ()),
    ],
)
def test_library_is_imported_only_by_its_own_packages(library: str, homes: tuple[str, ...]) -> None:
    importers = [
        name(path)
        for path in rules.sources()
        if any(module.partition(".")[0] == library for _, module in rules.imported(path))
    ]
    assert [importer for importer in importers if not importer.startswith(homes)] == []


@pytest.mark.parametrize("package", ["quorum", "configs", "voting", "data", "orchestration"])
def test_heavy_libraries_are_not_imported_with_the_module(package: str) -> None:
    eager = [
        f"{name(path)}:{line}: {module}"
        for path in rules.sources(package)
        if not {"prepare", "bench"} & set(path.parts)
        for line, module in rules.imported(path, at_import_time=True)
        if module.partition(".")[0] in HEAVY
    ]
    assert eager == []


def test_the_base_install_imports_without_any_heavy_library() -> None:
    modules = [
        rules.module_name(path)
        for path in layered_sources()
        if part_of(path) in ("quorum", "configs", "voting", "data") and "prepare" not in path.parts
    ]
    modules += [
        "quorum.cli.main",
        "quorum.cli.doctor",
        "quorum.cli.runs",
        "quorum.cli.vote",
        "quorum.orchestration.cluster.diagnostics",
        "quorum.offline.revote",
    ]
    code = f"""
import importlib, sys
class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name.partition('.')[0] in {HEAVY!r}:
            raise ImportError('blocked: ' + name)
sys.meta_path.insert(0, Blocker())
for module in {modules!r}:
    importlib.import_module(module)
from quorum.orchestration.config_loader import registries
assert all(registries().values())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120, cwd=ROOT)
    assert done.returncode == 0, done.stderr[-2000:]


def test_base_install_tests_are_collected_without_heavy_libraries() -> None:
    """scripts/test_312.sh runs these tests without heavy libraries. One that needs them uses `pytest.importorskip`."""
    helpers = [*ROOT.glob("tests/*.py"), *ROOT.glob("tests/support/*.py")]
    parts = ("unit/quorum", "unit/configs", "unit/data", "unit/voting", "contracts")
    eager = [
        f"{name(path)}:{line}: {module}"
        for path in sorted(helpers + [path for part in parts for path in (ROOT / "tests" / part).rglob("*.py")])
        for line, module in rules.imported(path, at_import_time=True)
        if module.partition(".")[0] in HEAVY
    ]
    assert eager == []


def test_help_imports_nothing_that_is_slow() -> None:
    code = f"""
import sys
from quorum.cli.main import app
try:
    app(['--help'], prog_name='quorum')
except SystemExit:
    pass
print([m for m in {HEAVY + ("numpy", "pyarrow", "pydantic", "math_verify")!r} if m in sys.modules])
"""
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, cwd=ROOT, check=True
    )
    assert done.stdout.strip().splitlines()[-1] == "[]"


def test_every_wait_has_a_timeout() -> None:
    paths = [*rules.sources(), *sorted((ROOT / "scripts").glob("*.py"))]
    assert [line for path in paths for line in report(path, rules.endless_waits(rules.parse(path)))] == []


@pytest.mark.parametrize(
    "snippet",
    [
        "ray.get(ref)",
        "ray.wait(refs, num_returns=1)",
        "queue.get()",
        "lock.acquire()",
        "with self._lock:\n    pass",
        "thread.join()",
        "with ThreadPoolExecutor(3) as pool:\n    pass",
        "process.wait()",
        "subprocess.run(['ls'], check=True)",
        "os.waitpid(pid, 0)",
        "fcntl.flock(handle, fcntl.LOCK_EX)",
        "select.select([a], [], [])",
        "connection.recv()",
        "input('?')",
        "dist.init_process_group('gloo')",
        "TCPStore(host, port, 2)",
        "async def f():\n    await queue.get()",
        "async def f():\n    await actor.method.remote(1)",
        "async def f():\n    await asyncio.wait(tasks)",
        "async def f():\n    async with asyncio.timeout(3):\n        def g():\n            queue.get()",
        "async def f():\n    async with self.semaphore:\n        pass",
    ],
)
def test_wait_without_a_timeout_is_detected(snippet: str) -> None:
    assert len(rules.endless_waits(ast.parse(snippet))) == 1


@pytest.mark.parametrize(
    "snippet",
    [
        "ray.get(ref, timeout=3)",
        "queue.get(timeout=3)",
        "mapping.get(key)",
        "lock.acquire(timeout=3)",
        "thread.join(5)",
        "', '.join(words)",
        "subprocess.run(['ls'], timeout=3)",
        "os.waitpid(pid, os.WNOHANG)",
        "fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)",
        "def f():\n    if connection.poll(3):\n        return connection.recv()",
        "async def f():\n    await asyncio.wait_for(queue.get(), 3)",
        "async def f():\n    await asyncio.wait_for(actor.method.remote(1), 3)",
        "async def f():\n    async with asyncio.timeout(3):\n        await event.wait()",
        "async def f():\n    await asyncio.wait(tasks, timeout=3)",
    ],
)
def test_wait_with_a_timeout_is_accepted(snippet: str) -> None:
    assert rules.endless_waits(ast.parse(snippet)) == []


def test_child_processes_of_a_run_get_a_copy_of_the_environment() -> None:
    """Without `env`, starting a child can fail with "Bad address" while another thread sets a variable."""
    folders = ("data", "rollout", "voting", "learner", "orchestration")
    starts = {
        f"{name(path)}:{node.lineno}": {keyword.arg for keyword in node.keywords}
        for folder in folders
        for path in (ROOT / folder).rglob("*.py")
        for node in ast.walk(rules.parse(path))
        if isinstance(node, ast.Call)
        and re.fullmatch(r"subprocess\.(Popen|run|call|check_\w+)", ast.unparse(node.func))
    }
    assert starts and [place for place, keywords in starts.items() if "env" not in keywords] == []


def test_no_error_is_swallowed() -> None:
    assert [line for path in rules.sources() for line in report(path, rules.swallowed_errors(rules.parse(path)))] == []


@pytest.mark.parametrize(
    "snippet",
    [
        "try:\n    f()\nexcept Exception:\n    pass",
        "try:\n    f()\nexcept:\n    pass",
        "for x in y:\n    try:\n        f()\n    except (KeyError, Exception):\n        continue",
        "with contextlib.suppress(Exception):\n    f()",
    ],
)
def test_a_swallowed_error_is_found(snippet: str) -> None:
    assert len(rules.swallowed_errors(ast.parse(snippet))) == 1


def test_files_and_functions_stay_within_size_limits() -> None:
    long_files = [name(path) for path in rules.sources() if rules.code_lines(path.read_text("utf-8")) > MAX_CODE_LINES]
    assert long_files == []
    long_functions = [
        line
        for path in rules.sources()
        for line in report(path, rules.long_functions(rules.parse(path), MAX_FUNCTION_LINES))
    ]
    assert long_functions == []


def test_docstrings_comments_and_blank_lines_do_not_count_as_code() -> None:
    assert rules.code_lines('"""One.\n\nTwo."""\n\n# Why.\nA = (\n    "text"\n)  # Why.\n"""Three."""\n') == 3


def test_every_package_is_listed_for_the_wheel() -> None:
    listed = set(tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"])
    present = {rules.module_name(path.parent) for path in rules.sources() if path.name == "__init__.py"}
    assert listed == present
    homes = {rules.module_name(path.parent) for path in rules.sources()}
    assert homes <= present, "folders of Python files without __init__.py are left out of the wheel"


def test_every_imported_library_is_declared() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    requirements = itertools.chain(project["dependencies"], *project["optional-dependencies"].values())
    declared = {re.split(r"[\[<>=]", line)[0].replace("-", "_") for line in requirements}
    packages = {
        "antlr4": "antlr4_python3_runtime",
        "fla": "fla_core",
        "pynvml": "nvidia_ml_py",
        "ruamel": "ruamel.yaml",
        "pydantic_core": "pydantic",
    }
    modules = {name.partition(".")[0] for path in rules.sources() for _, name in rules.imported(path)}
    libraries = {packages.get(name, name) for name in modules - sys.stdlib_module_names - {"quorum"}}
    # Users install the tracker that they already work with. Quorum only probes for Reasoning Gym's SAT solver.
    assert libraries - declared == {"mlflow", "wandb", "pycosat"}


def test_exported_names_exist() -> None:
    quorum = importlib.import_module("quorum")
    assert {"train", "evaluate", "vote"} <= set(quorum.__all__)
    assert all(callable(getattr(quorum, entry)) for entry in quorum.__all__)
    voting = importlib.import_module("quorum.voting")
    assert [entry for entry in voting.__all__ if not hasattr(voting, entry)] == []


def test_importing_the_package_loads_no_stage() -> None:
    code = "import sys, quorum; print(sorted(name for name in sys.modules if name.startswith('quorum.')))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, cwd=ROOT)
    loaded = ast.literal_eval(done.stdout)
    assert loaded == ["quorum.host", "quorum.host.caches", "quorum.host.scratch", "quorum.telemetry"]


def test_source_has_no_local_paths_or_unfinished_work() -> None:
    words = ("TO" + "DO", "FIX" + "ME", "NotImplemented" + "Error", "/" + "work/", "/" + "root/")
    hits = [
        f"{name(path)}: {word}"
        for path in rules.sources()
        for word in words
        if word in path.read_text(encoding="utf-8")
    ]
    assert hits == []
