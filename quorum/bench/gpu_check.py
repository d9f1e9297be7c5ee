"""Check that Quorum trains, recovers and outruns TRL on this GPU. Further tests and benchmarks run on request."""

from __future__ import annotations

import argparse
import hashlib
import json
import math
import os
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from quorum.orchestration.cluster.diagnostics import refuse_unsupported_versions
from quorum.orchestration.cluster.gpus import cuda_devices

from ..errors import ConfigError, DataError, QuorumError, ResourceError, StageError
from ..inputs.options import check_data_files
from ..utils.result_line import describe_machine, versions
from ..utils.storage import write_atomic
from .components.pipeline_gsm8k import HUB_DATA, MODEL
from .gpu.stage import LIMIT_SECONDS, ROOT, StageOptions, is_met
from .gpu.stages import STAGES, serve_stage
from .harness import BenchProcess, user_hub_mode

EXIT_MET, EXIT_MISSED, EXIT_UNFINISHED = 0, 5, 75
SCHEMA = 1
CODE = ("quorum", "configs", "data", "rollout", "voting", "learner", "orchestration", "tests/gpu")
TAIL_CHARACTERS = 4000


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="gpu-check", description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("gpu-check.json"), help="result file (default: %(default)s)")
    parser.add_argument("--logs", type=Path, help="folder for stage logs (default: next to the result file)")
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--only", action="append", metavar="STAGE", help="run only this stage; can be repeated")
    selection.add_argument("--all", action="store_true", help="run every stage, not only the default ones")
    parser.add_argument("--model", help=f"pretrained model, as a Hub name or a folder (default: {MODEL})")
    parser.add_argument("--data", help=f"its prompts, as a file or a Hub data set (default: {HUB_DATA})")
    parser.add_argument("--list", action="store_true", help="list the stages and exit")
    parser.add_argument(
        "--budget", type=float, metavar="SECONDS", help="time limit for this call; exit with code 75 if stages remain"
    )
    parser.add_argument("--keep-failures", action="store_true", help="do not repeat stages that failed or timed out")
    parser.add_argument("--any-code", action="store_true", help="keep results even if the source code has changed")
    parser.add_argument("--again", action="store_true", help="repeat stages that already have a result")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--tiny", action="store_true", help="use tiny models and do not check the bounds")
    return parser.parse_args()


def main() -> int:
    """Run the selected stages and return the exit code."""
    options = parse_options()
    if options.list:
        for name, stage in STAGES.items():
            when = "default" if stage.is_default else "on request"
            print(f"{name:18} {when:11} {'; '.join((stage.about, *stage.bounds))}")
        return EXIT_MET
    if unknown := sorted(set(options.only or ()) - set(STAGES)):
        raise ConfigError(f"Unknown stage {', '.join(unknown)}. The stages are: {', '.join(STAGES)}")
    check_data_files([options.data] if options.data else [])
    place = {
        "machine": describe_machine(),
        "gpus": list(map(asdict, cuda_devices())),
        "versions": versions(),
        "code": code_hash(),
        "device": options.device,
        "tiny": options.tiny,
    }
    if options.device == "cuda" and not place["gpus"]:
        raise ResourceError("No GPU was found. Use --device cpu --tiny to try the stages with tiny models.")
    refuse_unsupported_versions()
    names = options.only or [name for name, stage in STAGES.items() if stage.is_default or options.all]
    return run_stages(names, place, options)


def code_hash(root: Path = ROOT) -> str:
    """Return a hash of all source files and presets. It does not depend on Git."""
    digest = hashlib.sha256()
    paths = [path for name in CODE for path in (root / name).rglob("*") if path.suffix in (".py", ".yaml")]
    for path in sorted(paths):
        digest.update(f"{path.relative_to(root)}\0".encode() + path.read_bytes() + b"\0")
    return digest.hexdigest()[:16]


def run_stages(names: Sequence[str], place: Mapping[str, Any], options: argparse.Namespace) -> int:
    """Run the named GPU tests and benchmarks (stages), and print a table of their results.

    A stage is skipped if it has a saved result that can be reused. `place` describes the current machine, library
    versions and code, and is saved with each result.

    If the time limit `--budget` runs out during a stage, no result is saved for that stage.

    Returns:
        EXIT_UNFINISHED if time ran out, EXIT_MISSED if a stage failed or missed a required value, otherwise EXIT_MET.
    """
    entries, unfinished = read_entries(options.out), []
    end = time.monotonic() + (options.budget or math.inf)
    stage_options = StageOptions(options.device, options.tiny, options.model, options.data)
    logs = (options.logs or options.out.with_suffix(".logs")).absolute()
    for name in names:
        stage, entry, left = STAGES[name], entries.get(name), end - time.monotonic()
        inputs = {"model": options.model, "data": options.data} if stage.reads_inputs else {}
        stage_place = {**place, **inputs}
        if entry and not options.again and is_held(entry, stage_place, options):
            print(f"{name}: already has a result in {options.out}", flush=True)
            continue
        is_too_long = stage.usual_seconds > (options.budget or math.inf)
        for_budget = f"needs a --budget of {stage.usual_seconds:.0f} s" if is_too_long else ""
        if why := stage.obstacle(place["device"], place["gpus"]) or for_budget:
            if entry and entry.get("figures"):  # Keep a result from another machine.
                continue
            entry = {"outcome": "skipped", "why": why}
        elif left < stage.usual_seconds:
            unfinished.append(name)
            continue
        else:
            entry = _run(name, stage_options, min(left, LIMIT_SECONDS), logs / name)
            # The budget ran out, which is not the stage's failure.
            if entry["outcome"] == "timed out" and left < LIMIT_SECONDS:
                unfinished.append(name)
                continue
        ended_at = datetime.now(UTC).isoformat(timespec="seconds")
        entries = read_entries(options.out)  # Another call may have added results meanwhile.
        entries[name] = {"about": stage.about, "ended_at": ended_at, "place": stage_place, **entry}
        options.out.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(options.out, json.dumps({"schema": SCHEMA, "stages": entries}, indent=1) + "\n")
    shown = {name: entries[name] for name in names if name in entries}
    print("\n".join(line(name, entry) for name, entry in shown.items()), flush=True)
    if unfinished:
        print(f"Stages left when the time ran out: {', '.join(unfinished)}. Run the same command again.", flush=True)
        return EXIT_UNFINISHED
    return EXIT_MET if all(one["outcome"] in ("passed", "skipped") for one in shown.values()) else EXIT_MISSED


def read_entries(path: Path) -> dict[str, dict[str, Any]]:
    """Read the saved result of each stage. The dictionary is empty if the file is missing.

    Raises DataError if the file has an unknown format.
    """
    if not path.is_file():
        return {}
    try:
        content = json.loads(path.read_text())
        if content["schema"] == SCHEMA:
            return dict(content["stages"])
    except (ValueError, KeyError, TypeError):
        pass
    raise DataError(f"{path} is not a result file of this version of gpu-check. Move it, or pass another --out.")


def is_held(entry: Mapping[str, Any], place: Mapping[str, Any], options: argparse.Namespace) -> bool:
    """Return whether `entry`, the saved result of a GPU test, can be reused instead of running the test again.

    The result must come from the current machine, library versions and code, which `place` describes. With
    `--any-code`, the code may differ. Errors and timeouts are reused only with `--keep-failures`.
    """
    ignored = {"code": ""} if options.any_code else {}
    outcomes = ("passed", "missed", "failed", "timed out") if options.keep_failures else ("passed", "missed")
    return entry["outcome"] in outcomes and {**entry["place"], **ignored} == {**place, **ignored}


def _run(name: str, options: StageOptions, limit: float, logs: Path) -> dict[str, Any]:
    """Run the stage `name` in a separate process for at most `limit` seconds, and return the result to save."""
    stage, began = STAGES[name], time.monotonic()
    print(f"{name}: {stage.about} (at most {limit:.0f} s)", flush=True)
    logs.mkdir(parents=True, exist_ok=True)
    python_path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    env = {"PYTHONUNBUFFERED": "1", "PYTHONPATH": python_path, **user_hub_mode()}
    figures: dict[str, Any] = {}
    is_final = False
    with BenchProcess(name, serve_stage, name, options, logs, env=env, log=logs / "stage.log") as side:
        with suppress(StageError):
            while not is_final:
                figures, is_final = side.wait_for_reply(max(0.0, began + limit - time.monotonic()))
        seconds, output = time.monotonic() - began, side.output()
    are_checked = is_final and options.device == "cuda" and not options.is_tiny
    bounds = [{"bound": bound, "met": is_met(bound, figures)} for bound in stage.bounds if are_checked]
    if is_final:
        outcome = "passed" if all(bound["met"] for bound in bounds) else "missed"
    else:
        outcome = "timed out" if seconds >= limit else "failed"
    print(f"{name}: {outcome} after {seconds:.0f} s. Its logs are in {logs}.", flush=True)
    entry = {"outcome": outcome, "seconds": round(seconds, 1), "figures": figures, "bounds": bounds}
    return entry | ({} if is_final else {"output_tail": output[-TAIL_CHARACTERS:]})


def line(name: str, entry: Mapping[str, Any]) -> str:
    """Format the saved result (`entry`) of one GPU test or benchmark as a line of the summary table.

    The line shows the outcome, the duration and the conditions for passing. If there are no such conditions, it shows
    the first three measurements instead.
    """
    figures = {
        name: f"{value:.3f}" if isinstance(value, float) else value for name, value in entry.get("figures", {}).items()
    }
    said = [f"{one['bound']}: {figures.get(one['bound'].split()[0])}" for one in entry.get("bounds", ())]
    said = said or [f"{figure} {value}" for figure, value in figures.items()][:3]
    return f"{name:18} {entry['outcome']:10} {entry.get('seconds', 0):6.0f} s  {entry.get('why') or '; '.join(said)}"


if __name__ == "__main__":
    try:
        sys.exit(main())
    except QuorumError as error:
        print(f"gpu-check: {error}", file=sys.stderr)
        sys.exit(error.exit_code)
