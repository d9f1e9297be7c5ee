"""Writes a run's log of settings without any check, and turns a run into one of an earlier release."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from pathlib import Path

from quorum.configs.identity import RESIZABLE
from quorum.configs.load import load_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.records.setting_rows import FILE, GPUS, STRETCH, SettingRow
from quorum.orchestration.records.settings_log import read_log, row_of_choice, write_log
from quorum.orchestration.records.stretches import Stretch, read_stretches
from quorum.orchestration.setup.resume.user_changes import new_authorship


def create_run(source, overrides, prompts_hash="hash") -> None:
    """Create the run that `source` and `overrides` describe, without any automatic choice."""
    config = load_config(source, overrides)
    RunDir.create(config, prompts_hash, new_authorship(config, source, overrides)).close()


def create_resolved(run) -> None:
    RunDir.create(run.config, "hash", replace(run.authorship, choices=run.choices)).close()


def log_choices(path: Path, choices) -> None:
    write_log(path, [*read_log(path).rows, *map(row_of_choice, choices)])


def log_stretch(path: Path, stretch: Stretch) -> None:
    fields = stretch.model_dump(mode="json")
    place = {name: fields.pop(name) for name in ("step", "incarnation")}
    write_log(path, [*read_log(path).rows, SettingRow(setting=STRETCH, value=fields, author="user", **place)])


def make_earlier(path: Path, *overrides: str) -> None:
    """Replace the log by the records of release 0.7, or a later one for stretches. `overrides` were typed."""
    log = read_log(path)
    choices = [{name: asdict(one)[name] for name in ("setting", "value", "reason")} for one in log.choices]
    (path / "choices.jsonl").write_text("".join(json.dumps(row) + "\n" for row in choices))
    if stretches := read_stretches(path):
        (path / "stretches.json").write_text(json.dumps([one.model_dump(mode="json") for one in stretches]))
    for name, row in log.on_top.items():
        budget = {"configured": log.latest[name].value, "max_tokens_per_micro_batch": row.value}
        (path / "learned_budgets.json").write_text(json.dumps(budget))
    (path / "settings.jsonl").unlink(missing_ok=True)
    info = json.loads((path / "run.json").read_text())
    (path / "run.json").write_text(json.dumps(info | {"overrides": overrides}))


def make_release_0_10(path: Path, *overrides: str, files=None) -> None:
    """Replace the log by the records of release 0.10. `files` maps the names of the user's files to their content."""
    log = read_log(path)
    files = files or {"my.yaml": log.fact(FILE)}
    origins = {"own": sorted(log.request), "files": files, "knows_all_files": True, "settings": log.tree()}
    (path / "origins.json").write_text(json.dumps(origins))
    (path / "layout.json").write_text(
        json.dumps(log.fact(GPUS) | {"automatic": sorted(RESIZABLE - log.request.keys())})
    )
    make_earlier(path, *overrides)
