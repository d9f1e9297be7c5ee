"""Tests of the wandb and MLflow sinks against fake clients: each value is sent once, and a resume continues the run."""

from __future__ import annotations

import os
import sys
import types
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.monitoring.trackers.sink import SinkRun
from quorum.orchestration.monitoring.trackers.wandb import WandbOptions, WandbSink
from quorum.types import Role
from tests.support.run_builder import close_step, make_run
from tests.unit.orchestration.monitoring.trackers.sink_runs import log, places, table_size


@pytest.fixture(autouse=True)
def no_tracker_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("WANDB_", "MLFLOW_"))]:
        monkeypatch.delenv(name)


class FakeWandb(types.ModuleType):
    """A fake wandb module and run that records its calls. The signatures follow wandb 0.2x."""

    def __init__(self) -> None:
        super().__init__("wandb")
        self.inits: list[dict[str, Any]] = []
        self.logged: list[dict[str, float]] = []
        self.axes: list[tuple[str, str | None]] = []
        self.exit_codes: list[int | None] = []
        self.deleted: list[str | None] = []
        self.is_dead = False

    Table = SimpleNamespace

    def init(self, *, id: str, mode: str | None, resume: str, **given: Any) -> FakeWandb:
        assert given.keys() <= {"entity", "project", "dir", "name", "tags", "config", "allow_val_change", "group"}
        assert mode in (None, "online", "offline", "disabled") and resume in (None, "allow", "never", "must", "auto")
        if id in self.deleted:
            raise RuntimeError(f"run {id} was previously created and deleted; try a new run name (409)")
        self.inits.append({"id": id, "mode": mode, "resume": resume, **given})
        return self

    def define_metric(self, name: str, step_metric: str | None = None, step_sync: bool | None = None) -> None:
        self.axes.append((name, step_metric))

    def log(self, data: dict[str, Any], step: int | None = None, commit: bool | None = None) -> None:
        assert step is None, "wandb drops values logged for an earlier step"
        if self.is_dead:
            raise ConnectionResetError("Connection lost")
        self.logged.append(data)

    def finish(self, exit_code: int | None = None, quiet: bool | None = None) -> None:
        self.exit_codes.append(exit_code)

    def teardown(self, exit_code: int | None = None) -> None:
        if self.is_dead:
            self.is_dead = False
            raise ConnectionResetError("Connection lost")


def test_wandb_gets_every_value_and_a_resume_continues_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeWandb()
    monkeypatch.setitem(sys.modules, "wandb", fake)
    sink = {"name": "wandb", "options": {"project": "p", "mode": "offline"}}
    assert log(tmp_path / "run", sink) == []
    expected = [
        {"step": 0, "learn/loss": 1.0},
        {"step": 0, "sampler/s0_tokens_per_second": 5.0},
        {"step": 1, "vote/agreement_mean": 0.5},
        {"step": 0, "audit/label_accuracy": 0.9},
    ]
    assert sorted(fake.logged, key=repr) == sorted(expected, key=repr), "the order depends on thread timing"
    assert fake.axes == [("step", None), ("*", "step")] and fake.exit_codes == [0]
    assert log(tmp_path / "run", sink, failed=True) == []
    assert [(i["id"], i["mode"], i["resume"]) for i in fake.inits] == [("abc123", "offline", "allow")] * 2
    assert fake.exit_codes == [0, 1]
    assert places(tmp_path / "run") == {"wandb": {"kept": {"id": "abc123"}, "sent": table_size(tmp_path / "run")}}


def test_wandb_starts_a_new_run_if_the_old_one_was_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeWandb()
    monkeypatch.setitem(sys.modules, "wandb", fake)
    log(tmp_path / "run", "wandb")
    fake.deleted, fake.logged = ["abc123"], []
    (said,) = log(tmp_path / "run", "wandb")
    assert "sent to a new run" in said
    losses = [values for values in fake.logged if "learn/loss" in values]
    assert losses == [{"step": 0, "learn/loss": 1.0}] * 2
    new = fake.inits[-1]["id"]
    assert new.startswith("abc123-") and places(tmp_path / "run")["wandb"]["kept"] == {"id": new}


def test_wandb_recovers_after_its_background_process_dies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeWandb()
    monkeypatch.setitem(sys.modules, "wandb", fake)
    fake.is_dead = True
    log(tmp_path / "run", "wandb")
    assert len(fake.inits) == 2 and len(fake.logged) == 4


def test_wandb_run_of_the_user_gets_the_metrics_and_stays_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake, users, settings = FakeWandb(), FakeWandb(), {}
    vars(users).update(id="theirs", entity="team", project="sweep", config=SimpleNamespace(setdefaults=settings.update))
    vars(fake)["run"] = users
    monkeypatch.setitem(sys.modules, "wandb", fake)
    assert log(tmp_path / "run", "wandb") == []
    assert len(users.logged) == 4 and "learner" in settings
    assert not fake.inits and not users.exit_codes and not fake.exit_codes
    assert ("learn/loss", "step") in users.axes and ("*", "step") not in users.axes
    vars(fake)["run"] = None
    assert log(tmp_path / "run", "wandb") == []
    assert [(one["id"], one["entity"], one["project"]) for one in fake.inits] == [("theirs", "team", "sweep")]


def test_wandb_run_that_quorum_left_open_is_not_the_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeWandb()
    monkeypatch.setitem(sys.modules, "wandb", fake)
    WandbSink(SinkRun(tmp_path, "abandoned"), WandbOptions()).open()
    vars(fake)["run"] = SimpleNamespace(id="abandoned")
    log(tmp_path / "run", "wandb")
    assert [one["id"] for one in fake.inits] == ["abandoned", "abc123"]


class FakeMlflowError(Exception):
    """A stand-in for MlflowException, which identifies the problem by an error code."""

    def __init__(self, error_code: str) -> None:
        super().__init__(error_code)
        self.error_code = error_code


class FakeMlflowClient:
    """A fake MlflowClient. All instances share one in-memory store."""

    runs: dict[str, Any] = {}
    experiments: dict[str, str] = {}

    def __init__(self, tracking_uri: str | None = None, registry_uri: str | None = None) -> None:
        assert tracking_uri is None, "the URI must come from the environment"

    def get_experiment_by_name(self, name: str) -> Any:
        return SimpleNamespace(experiment_id=self.experiments[name]) if name in self.experiments else None

    def create_experiment(self, name: str, artifact_location: str | None = None, tags: Any = None) -> str:
        self.experiments[name] = "7"
        return "7"

    def create_run(self, experiment_id: str, tags: Any = None, run_name: str | None = None) -> Any:
        run_id = f"run-{len(self.runs)}"
        self.runs[run_id] = {"metrics": [], "params": {}, "status": ["RUNNING"], "name": run_name}
        self.runs[run_id]["experiment"] = experiment_id
        return SimpleNamespace(info=SimpleNamespace(run_id=run_id))

    def get_run(self, run_id: str) -> Any:
        if run_id not in self.runs:
            raise FakeMlflowError("RESOURCE_DOES_NOT_EXIST")
        info = SimpleNamespace(lifecycle_stage=self.runs[run_id].get("stage", "active"))
        return SimpleNamespace(info=info, data=SimpleNamespace(params=dict(self.runs[run_id]["params"])))

    def update_run(self, run_id: str, status: str | None = None, name: str | None = None) -> None:
        self.runs[run_id]["status"].append(status)

    def log_batch(self, run_id: str, metrics: Any = (), params: Any = (), tags: Any = ()) -> None:
        assert len(params) <= 100
        self.runs[run_id]["metrics"] += [(m.key, m.value, m.step) for m in metrics]
        self.runs[run_id]["params"] |= {p.key: p.value for p in params}

    def log_dict(self, run_id: str, dictionary: dict[str, Any], artifact_file: str) -> None:
        self.runs[run_id][artifact_file] = dictionary

    def set_terminated(self, run_id: str, status: str | None = None, end_time: int | None = None) -> None:
        self.runs[run_id]["status"].append(status)


def entity(*names: str) -> Any:
    return lambda *values: SimpleNamespace(**dict(zip(names, values, strict=True)))


@pytest.fixture
def mlflow(monkeypatch: pytest.MonkeyPatch) -> type[FakeMlflowClient]:
    entities: Any = types.ModuleType("mlflow.entities")
    entities.Metric, entities.Param = entity("key", "value", "timestamp", "step"), entity("key", "value")
    tracking: Any = types.ModuleType("mlflow.tracking")
    tracking.MlflowClient = FakeMlflowClient
    exceptions: Any = types.ModuleType("mlflow.exceptions")
    exceptions.MlflowException = FakeMlflowError
    modules = (types.ModuleType("mlflow"), entities, tracking, exceptions)
    for module in modules:
        monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.setattr(FakeMlflowClient, "runs", {})
    monkeypatch.setattr(FakeMlflowClient, "experiments", {})
    return FakeMlflowClient


EXPECTED = [
    ("learn/loss", 1.0, 0),
    ("sampler/s0_tokens_per_second", 5.0, 0),
    ("vote/agreement_mean", 0.5, 1),
    ("audit/label_accuracy", 0.9, 0),
]


def test_mlflow_gets_every_value_and_a_resume_continues_the_run(tmp_path: Path, mlflow: type[FakeMlflowClient]) -> None:
    assert log(tmp_path / "run", "mlflow", failed=True) == []
    assert log(tmp_path / "run", "mlflow") == []
    ((run_id, run),) = mlflow.runs.items()
    assert run["metrics"] == EXPECTED * 2
    assert run["status"] == ["RUNNING", "FAILED", "RUNNING", "FINISHED"]
    assert run["params"]["model.path"] == "m" and run["name"] == "run"
    assert places(tmp_path / "run") == {"mlflow": {"kept": {"run_id": run_id}, "sent": table_size(tmp_path / "run")}}


@pytest.mark.parametrize("is_deleted", [False, True])
def test_mlflow_starts_a_new_run_with_all_metrics_if_the_old_one_is_missing(
    tmp_path: Path, mlflow: type[FakeMlflowClient], is_deleted: bool
) -> None:
    log(tmp_path / "run", "mlflow")
    if is_deleted:
        mlflow.runs["run-0"]["stage"] = "deleted"
    else:
        mlflow.runs["another"] = mlflow.runs.pop("run-0")
    (said,) = log(tmp_path / "run", "mlflow")
    assert "sent to a new run" in said
    run = mlflow.runs["run-1"]
    rows = [point for point in run["metrics"] if not point[0].startswith("sampler/")]
    assert rows == [point for point in EXPECTED if not point[0].startswith("sampler/")] * 2
    assert run["params"]["model.path"] == "m" and run["status"] == ["RUNNING", "FINISHED"]
    assert places(tmp_path / "run")["mlflow"]["kept"] == {"run_id": "run-1"}


# ---- Environment variables


@pytest.mark.parametrize(
    ("variable", "argument", "default", "expected"),
    [
        ("WANDB_PROJECT=mine", "project", "quorum", "mine"),
        ("WANDB_PROJECT=", "project", "quorum", "quorum"),
        ("WANDB_NAME=mine", "name", "run", "mine"),
        ("WANDB_RUN_ID=mine", "id", "abc123", "mine"),
        ("WANDB_DIR=mine", "dir", "run", "mine"),
        ("WANDB_RESUME=never", "resume", "allow", None),  # None makes wandb read the variable.
        ("WANDB_ENTITY=mine", "entity", None, None),
        ("WANDB_TAGS=mine", "tags", None, None),
    ],
)
def test_wandb_variables_override_the_defaults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, argument: str, default: Any, expected: Any
) -> None:
    fake = FakeWandb()
    monkeypatch.setitem(sys.modules, "wandb", fake)
    monkeypatch.chdir(tmp_path)
    log(Path("run"), "wandb")
    monkeypatch.setenv(*variable.split("="))
    log(Path("other"), "wandb")
    assert [init[argument] for init in fake.inits] == [default, expected]


def test_wandb_project_comes_from_the_option_first_and_survives_a_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = FakeWandb()
    monkeypatch.setitem(sys.modules, "wandb", fake)
    monkeypatch.setenv("WANDB_PROJECT", "mine")
    monkeypatch.setenv("WANDB_RESUME", "never")
    log(tmp_path / "explicit", {"name": "wandb", "options": {"project": "quorum"}})
    log(tmp_path / "run", "wandb")
    monkeypatch.delenv("WANDB_PROJECT")
    assert log(tmp_path / "run", "wandb") == []
    assert [init["project"] for init in fake.inits] == ["quorum", "mine", "mine"]
    assert fake.inits[-1]["resume"] == "allow"


def test_resumed_wandb_run_stays_in_the_project_that_has_its_earlier_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = FakeWandb()
    monkeypatch.setitem(sys.modules, "wandb", fake)
    log(tmp_path / "run", "wandb")
    monkeypatch.setenv("WANDB_PROJECT", "mine")
    log(tmp_path / "run", "wandb")
    assert [init["project"] for init in fake.inits] == ["quorum", "quorum"]


@pytest.mark.parametrize(
    ("variable", "options", "created", "experiment_id"),
    [
        ("MLFLOW_EXPERIMENT_NAME=", {}, ["quorum"], "7"),
        ("MLFLOW_EXPERIMENT_NAME=mine", {}, ["mine"], "7"),
        ("MLFLOW_EXPERIMENT_ID=12", {}, [], "12"),
        ("MLFLOW_EXPERIMENT_NAME=mine", {"experiment": "quorum"}, ["quorum"], "7"),
    ],
)
def test_mlflow_variables_override_the_default_experiment(
    tmp_path: Path, mlflow: Any, monkeypatch: pytest.MonkeyPatch, variable: str, options, created, experiment_id: str
) -> None:
    monkeypatch.setenv(*variable.split("="))
    assert log(tmp_path / "run", {"name": "mlflow", "options": options}) == []
    assert (list(mlflow.experiments), mlflow.runs["run-0"]["experiment"]) == (created, experiment_id)


def test_mlflow_logs_to_the_run_that_the_environment_names(
    tmp_path: Path, mlflow: type[FakeMlflowClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MLFLOW_RUN_ID", mlflow().create_run("3").info.run_id)
    mlflow.runs["run-0"]["params"]["model.path"] = "theirs"
    assert log(tmp_path / "run", "mlflow") == []
    (run,) = mlflow.runs.values()
    assert run["metrics"] == EXPECTED and run["params"]["model.path"] == "theirs" and "run.seed" in run["params"]


@pytest.mark.parametrize("num_prompts", [0, 1])
def test_trackers_show_completions_only_on_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mlflow: type[FakeMlflowClient], num_prompts: int
) -> None:
    monkeypatch.setitem(sys.modules, "wandb", wandb := FakeWandb())
    run, asked = tmp_path / "run", {"tracked_prompts": num_prompts} if num_prompts else {}
    config = make_run(run, report={"sinks": ["wandb", "mlflow"], "tensorboard": True, **asked})
    close_step(run, config, 2, {0: ["7", "5", None, "7", "7"], 1: ["8"] * 5}, Role.EVAL)
    writer = MetricsWriter(run, config, "abc123")
    writer.log(2, 0, 0, {"eval/agreement_mean": 0.5})
    writer.log(2, 0, 0, {"learn/loss": 1.0})
    writer.close()

    votes = [
        ("I say 7", "7", 3, True),
        ("I say 5", "5", 1, False),
        ("no idea", "", 0, False),
        ("I say 7", "7", 3, True),
    ]
    expected = [[[2, "question 0?", *row] for row in votes]] * num_prompts
    assert [row["completions"].data for row in wandb.logged if "completions" in row] == expected
    assert [table["data"] for name, table in mlflow.runs["run-0"].items() if "completions" in name] == expected
    [events] = (run / "tensorboard").iterdir()
    assert (b"I say 5" in events.read_bytes()) == bool(num_prompts) and b"question 1?" not in events.read_bytes()
