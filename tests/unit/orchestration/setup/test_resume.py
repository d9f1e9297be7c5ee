"""Tests of resuming a run with its original configuration file."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from quorum.configs import trust
from quorum.data.prompts.loading import PromptSet
from quorum.errors import ConfigError
from quorum.offline.revote import parse_rules
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.preflight import Preflight
from quorum.orchestration.setup.resume.config import resume_notes
from tests.support.resolving import config_of_run
from tests.support.settings_logs import make_earlier

CHECKED = Preflight(plan=None, model=None, train=PromptSet(()), evaluation=None)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def no_approvals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv(trust.TRUSTED, "")


def start(folder: Path, readers: int, *overrides: str) -> tuple[Path, Path]:
    """Create a run that did not record its overrides. Return its configuration file and its directory."""
    file, run = folder / "mine.yaml", folder / "run"
    file.write_text(
        f"run: {{dir: {run}, num_steps: 100}}\nmodel: {{path: m}}\ndata: {{train: [{{path: p}}]}}\n"
        "evaluation: {data: [{path: e}], every_steps: 5}\n"
    )
    RunDir.create(config_of_run(file, overrides, None)[0], CHECKED.prompts_hash).close()
    make_earlier(run)
    info = json.loads((run / "run.json").read_text()) | {"readers": readers}
    del info["overrides"]
    (run / "run.json").write_text(json.dumps(info))
    if readers < 5:
        saved = yaml.safe_load((run / "config.yaml").read_text())
        del saved["learner"]["skip"]
        (run / "config.yaml").write_text(yaml.safe_dump(saved))
    return file, run


def changes(run: Path, file: Path, *overrides: str) -> list[str]:
    notes = resume_notes(run, config_of_run(file, overrides, run)[0], CHECKED.prompts_hash)
    return [note.removeprefix("This resume changes ") for note in notes if note.startswith("This resume changes")]


@pytest.mark.slow
@pytest.mark.parametrize("readers", [1, 2, 3])
def test_old_run_keeps_the_settings_of_its_first_command_line(tmp_path: Path, readers: int) -> None:
    first = ["checkpoint.keep_best=2", "guard.on_alarm=[rollback]", "report.sinks=[wandb]", "voting.extractor=boxed"]
    file, run = start(tmp_path, readers, *first, "learner.kl.coefficient=0.1")
    for _ in range(2):  # The first resume stores the log.
        resumed, _ = config_of_run(file, [], run)
        assert resumed == stored_config(run) and resumed.checkpoint.keep_best == 2 and changes(run, file) == []
        RunDir.resume(run, resumed).close()
    assert changes(run, file, "checkpoint.keep_best=1") == ["checkpoint.keep_best from 2 to 1."]


@pytest.mark.parametrize("readers", [1, 6])
def test_a_runs_own_file_as_preset_keeps_its_extractors(tmp_path: Path, readers: int) -> None:
    _, run = start(tmp_path, readers, "voting.extractor=boxed", "data.train.0.extractor=choice")
    own, named = parse_rules(["majority", f"majority,preset={run}/config.yaml"], stored_config(run).voting)
    assert named.section == own.section and not named.has_extractor


def test_file_that_contradicts_the_saved_settings_is_reported_or_refused(tmp_path: Path) -> None:
    file, run = start(tmp_path, 3, "run.num_steps=7", "evaluation.every_steps=1")
    assert changes(run, file) == ["run.num_steps from 7 to 100.", "evaluation.every_steps from 1 to 5."]
    file.write_text(file.read_text() + "learner: {weight_decay: 0.5}\n")
    with pytest.raises(ConfigError, match=r"different values for learner\.weight_decay"):
        config_of_run(file, [], run)


def test_setting_that_the_file_omits_keeps_its_saved_value(tmp_path: Path) -> None:
    file, run = start(tmp_path, 4, "checkpoint.keep_best=2")
    assert changes(run, file) == []


def test_saved_settings_of_an_old_run_still_need_approval(tmp_path: Path) -> None:
    file, run = start(tmp_path, 3)
    saved = run / "config.yaml"
    saved.write_text(saved.read_text().replace("copy_to: ''", f"copy_to: file://{tmp_path}/elsewhere"))
    with pytest.raises(ConfigError, match="quorum trust"):
        config_of_run(file, [], run)


@pytest.mark.parametrize("override", ["learner.algorithm=grpo", "learner.lora.rank=8"])
def test_new_algorithm_or_adapter_is_refused_by_name(tmp_path: Path, override: str) -> None:
    file, run = start(tmp_path, 3, "learner.algorithm=rloo")
    for config in (None, file):
        with pytest.raises(ConfigError, match=f"different values for {override.partition('=')[0]}"):
            config_of_run(config, [override], run)


def store_overrides(run: Path, *overrides: str) -> None:
    """Put overrides into run.json, as if the run had been started with them on another machine."""
    (run / "run.json").write_text(json.dumps(json.loads((run / "run.json").read_text()) | {"overrides": overrides}))


@pytest.mark.parametrize("source", ["file", "saved file", "object"])
@pytest.mark.parametrize("override", ["run.copy_to=file://{}/elsewhere", "model.trust_remote_code=true"])
def test_stored_overrides_set_and_approve_nothing(tmp_path: Path, source: str, override: str) -> None:
    file, run = start(tmp_path, 5)
    config = {"file": file, "saved file": run / "config.yaml", "object": stored_config(run)}[source]
    store_overrides(run, override.format(tmp_path))
    approved = trust.consents()
    assert config_of_run(config, [], run)[0] == stored_config(run)
    assert trust.consents() == approved


def test_file_that_relies_on_stored_overrides_needs_no_approval_itself(tmp_path: Path) -> None:
    file, run = start(tmp_path, 5)
    url = f"file://{tmp_path}/elsewhere"
    store_overrides(run, "model.path=m")
    file.write_text(file.read_text().replace("model: {path: m}", "").replace("run: {", f"run: {{copy_to: '{url}', "))
    assert config_of_run(file, [], run)[0].run.copy_to == url
