"""Tests of the options, stored results and comparisons of `quorum bench`, mostly with a stub benchmark."""

from __future__ import annotations

import json
import re
import sys
from importlib import import_module
from inspect import signature
from pathlib import Path
from types import ModuleType

import pytest
from typer.testing import CliRunner

from quorum.bench.results import Median
from quorum.cli.bench import BENCHES, OPTIONS
from quorum.cli.main import app

RATES = {"now": 100.0}
RUNS: list[int] = []
"""The number of repeats in each call of the stub benchmark."""


@pytest.fixture(autouse=True)
def toy(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(root: Path, repeats: int, seed: int, workload: str) -> dict[str, object]:
        (root / "made").touch()
        RUNS.append(repeats)
        return {"tokens_per_second": Median([RATES["now"]] * repeats)}

    module = ModuleType("quorum.bench.components.toy")
    module.run = run  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "quorum.bench.components.toy", module)
    monkeypatch.setitem(BENCHES, "toy", ("toy", "nothing"))
    monkeypatch.setitem(OPTIONS, "toy", {"workload": "spread"})
    monkeypatch.setitem(RATES, "now", 100.0)


def bench(*words: str) -> tuple[int, str]:
    done = CliRunner().invoke(app, ["bench", *words])
    return done.exit_code, done.output


def test_output_is_progress_then_a_table_then_the_result_line(tmp_path: Path) -> None:
    code, output = bench("toy", "--repeats", "2", "--keep", str(tmp_path))
    progress, *lines = output.splitlines()
    assert progress == "quorum: preparing the benchmark `toy`"
    assert (tmp_path / "made").exists()
    assert code == 0 and lines[0].split() == ["figure", "median", "lowest", "highest"]
    assert json.loads(lines[-1].removeprefix("RESULT "))["tokens_per_second"] == 100.0


def test_comparison_with_a_stored_result_fails_beyond_the_tolerance(tmp_path: Path) -> None:
    base = str(tmp_path / "base.json")
    assert bench("toy", "--json", base)[0] == 0
    RATES["now"] = 92.0
    code, output = bench("toy", "--against", base)
    assert code == 0 and re.search(r"-8\.0% +ok$", output, re.MULTILINE)
    code, output = bench("toy", "--against", base, "--tolerance", "5")
    assert code == 5 and "WORSE (higher is better)" in output
    assert output.index("RESULT ") < output.index("against ") < output.index("worse than")
    RATES["now"] = 200.0
    assert bench("toy", "--against", base, "--tolerance", "0")[0] == 0


def test_a_baseline_of_another_workload_is_refused_before_anything_is_measured(tmp_path: Path) -> None:
    base = str(tmp_path / "base.json")
    bench("toy", "--json", base)
    RUNS.clear()
    code, output = bench("toy", "--workload", "short", "--seed", "1", "--against", base)
    assert code == 2 and "workload was 'spread' and is now 'short'" in output and "seed was 0" in output
    assert not RUNS


@pytest.mark.parametrize("typed", [mode for mode in BENCHES if not mode.startswith("run")])
def test_every_fixed_workload_mode_takes_its_listed_options(typed: str) -> None:
    run = import_module(f"quorum.bench.components.{BENCHES[typed][0]}").run
    assert list(signature(run).parameters) == ["root", "repeats", "seed", *OPTIONS.get(typed, {})]


@pytest.mark.parametrize(
    ("words", "wanted"),
    [
        (["toy", "--against", "trl"], "one of: run, rollout, elastic, learn, pipeline"),
        (["scale", "--workload", "short"], "does not take --workload"),
        (["pipeline", "--schedule", "--against", "trl"], "no `quorum bench pipeline --schedule --against trl`"),
        (["startup", "--samplers", "2"], "does not take --samplers. Use that only with `quorum bench rollout`"),
        (["toy", "--json", "/proc/x/y.json"], "--json /proc/x/y.json cannot be written"),
        (["rollout", "--samplers", "1,two"], "as in 1,2,4"),
        (["rollout", "--samplers", "0"], "must be positive integers"),
        (["pipeline", "--against", "trl", "--workload", "no"], "one of: spread, short, real"),
        (["rollout", "--model", "gpt-7"], "one of: tiny"),
        (["nothing"], "one of: run, rollout"),
        (["run"], "needs a preset name, a YAML file or --model"),
        (["run", "demo", "learner.lr=1"], "learner.learning_rate"),
        (["vote", "--model", "tiny"], "does not take --model"),
        (["run", "demo", "--chart", "/proc/x/y.html"], "--chart /proc/x/y.html cannot be written"),
        (["run", "demo", "--env", "A=1"], "--env applies only to a Ray job"),
        (["rollout", "my.yaml"], "does not take a configuration (my.yaml). Use that only with `quorum bench run`"),
        (["run", "demo", "--budget", "5"], "only with `quorum bench run --tune`"),
        (["run", "demo", "--tune", "--budget", "nan"], "--budget must be above 0"),
        (["run", "demo", "--tune", "--samplers", "2"], "does not take --samplers"),
        (["run", "demo", "--tune", "--chart", "x.html"], "--tune does not take --chart"),
        (["vote", "--steps", "2"], "does not take --steps"),
        (["vote", "--chart", "x.html"], "does not take --chart"),
    ],
)
def test_invalid_and_inapplicable_options_are_refused(words: list[str], wanted: str) -> None:
    code, output = bench(*words)
    assert code == 2 and wanted in output
