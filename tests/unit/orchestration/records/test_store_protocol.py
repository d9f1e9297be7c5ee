"""A store has one owner, moves forward and catches up, whatever happens to it and to its drivers."""

import errno
import json
import os
import random
import shutil
from contextlib import contextmanager, suppress
from dataclasses import replace

import pytest

from quorum.configs.load import load_config
from quorum.configs.trust import EVERYTHING, TRUSTED
from quorum.errors import ConfigError, DataError, ResourceError, StorageError
from quorum.orchestration.records import copy_process, remote_groups, remote_logs
from quorum.orchestration.records.checkpoint import (
    Checkpoints,
    checkpoint_of_step,
    checkpoint_steps,
    latest_checkpoint,
    roll_back_checkpoints,
)
from quorum.orchestration.records.checkpoint_files import has_all_files
from quorum.orchestration.records.group_table import closed_files, file_stem
from quorum.orchestration.records.jsonl import append_rows, read_rows
from quorum.orchestration.records.owned_store import owner_of, read_claims
from quorum.orchestration.records.remote_copy import RemoteCopy
from quorum.orchestration.records.remote_fetch import check_copy_to, check_takeover, fetch_run
from quorum.orchestration.records.remote_owner import NotTheOwner
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.records.store import Store
from quorum.orchestration.setup.resume.config import resumed_config
from quorum.types import Role
from quorum.utils.ray_job import JOB_CONFIG
from tests.support.checkpoints import HEALTH, Learner, state
from tests.support.kinds import others
from tests.support.scaling import takes_linear_time

CHECKPOINT_BYTES = 200_000
SETTINGS = ("checkpoint.keep=2", "checkpoint.keep_best=0", "checkpoint.export=last")


@pytest.fixture(autouse=True)
def trusted(monkeypatch):
    monkeypatch.setenv(TRUSTED, EVERYTHING)


class HookedStore(Store):
    """A folder that calls `hook(operation, name, num_bytes)` before each operation, and after each write."""

    def __init__(self, url, hook):
        super().__init__(url)
        self.hook = hook

    def listing(self, folder=""):
        self.hook("list", folder, 0)
        return super().listing(folder)

    def read(self, name):
        self.hook("read", name, 0)
        return super().read(name)

    def put(self, source, name, on_progress=lambda _: None):
        self.hook("put", name, len(source) if isinstance(source, bytes) else source.stat().st_size)
        super().put(source, name, on_progress)
        self.hook("written", name, 0)

    def remove(self, name):
        self.hook("remove", name, 0)
        super().remove(name)
        self.hook("written", name, 0)


class Driver:
    """Writes a run as training does, with a checkpoint every two steps."""

    def __init__(self, run_dir, config):
        self.run_dir, self.config, self.path = run_dir, config, run_dir.path
        self.step = max(checkpoint_steps(self.path), default=0)
        self.checkpoints = Checkpoints(self.path, config.checkpoint, Learner())
        self.hook = lambda *call: None
        self.restart_upload()

    @classmethod
    def start(cls, folder, *overrides):
        places = [f"run.dir={folder / 'run'}", f"run.copy_to={(folder / 'store').as_uri()}"]
        config = load_config("demo", [*places, *SETTINGS, *overrides])
        return cls(RunDir.create(config), config)

    @classmethod
    def resume(cls, source, *overrides):
        config, path = resumed_config(None, overrides, source)
        check_copy_to(config, new_run=False)
        check_takeover(config, [*overrides, *([f"run.copy_to={source}"] if isinstance(source, str) else [])])
        return cls(RunDir.resume(path, config), config)

    @property
    def url(self):
        return self.config.run.copy_to

    @property
    def id(self):
        return self.run_dir.info.lineage[-1]

    def restart_upload(self):
        self.mirror = self.url and RemoteCopy(self.path, HookedStore(self.url, lambda *call: self.hook(*call)))

    def train(self, num_steps, health=None):
        info = self.run_dir.info
        for _ in range(num_steps):
            stem = file_stem(self.step, info.branch, info.incarnation, Role.TRAIN)
            (self.path / "groups" / f"{stem}.parquet").write_text(self.path.name)
            row = {"step": self.step, "branch": info.branch, "incarnation": info.incarnation}
            append_rows(self.path / "metrics.jsonl", [row])
            self.step += 1
            if self.step % 2 == 0:
                labels = {self.id: "x" * CHECKPOINT_BYTES}
                scores = {} if health is None else {HEALTH: health}
                self.checkpoints.save(replace(state(self.step), branch=info.branch), labels, scores)
                self.checkpoints.finish_pending()
        return self

    def roll_back(self, step):
        branch = self.run_dir.info.branch
        append_rows(self.path / "guard.jsonl", [{"step": self.step, "branch": branch, "rollback_to": step}])
        roll_back_checkpoints(self.path, step, branch + 1)
        self.run_dir.begin_branch(branch + 1)
        self.step = step

    def upload(self):
        self.mirror.copy()
        return self

    def stop(self):
        self.run_dir.close()
        return self


def contents(folder):
    return {file.relative_to(folder).as_posix(): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def fetched(folder):
    """Fetch the store in `folder` into a new directory."""
    shutil.rmtree(folder / "back", ignore_errors=True)
    return fetch_run((folder / "store").as_uri(), [f"run.dir={folder / 'back'}"])[0]


def resumed_step(back):
    """Return the step from which a fetched run resumes, asserting that it has that checkpoint and all earlier steps."""
    found = latest_checkpoint(back)
    if found is None:
        return 0
    checkpoint, loop_state = found
    assert has_all_files(checkpoint)
    assert set(range(loop_state.step)) <= closed_files(back).keys()
    assert set(range(loop_state.step)) <= {row["step"] for row in read_rows(back / "metrics.jsonl")}
    return loop_state.step


def assert_has_own_checkpoints(driver, store):
    stored = contents(store / "checkpoints")
    assert [name for name, held in contents(driver.path / "checkpoints").items() if stored.get(name) != held] == []


class World:
    """Drivers that share a store on a volume, which misbehaves at random calls."""

    def __init__(self, folder, seed):
        self.folder, self.chance = folder, random.Random(seed)
        self.store, self.unmounted = folder / "store", folder / "unmounted"
        self.drivers = [Driver.start(folder).train(2).upload()]
        self.url = self.drivers[0].url
        self.owner = self.drivers[0]
        self.floor, self.branch, self.received = 2, 0, set()
        self.capacity, self.fault_rate, self.calls_unmounted = 10**9, 0.0, 0
        self.stall_rate, self.rival = 0.0, None

    def overtake(self, stalled):
        """Let a rival take the store and reach the same step, while a write of the `stalled` driver is in flight."""
        self.stall_rate = 0.0
        rival = self.fetch_and_resume()
        self.rival = rival.train(max(0, stalled.step - rival.step)).upload()

    def misbehave(self, driver, operation, name, num_bytes):
        if operation == "put" and sum(map(len, contents(self.store).values())) + num_bytes > self.capacity:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.calls_unmounted += 1
        if operation in ("put", "remove") and self.chance.random() < self.stall_rate and not self.unmounted.exists():
            self.overtake(driver)
        if self.chance.random() >= self.fault_rate:
            return
        fault = self.chance.choice(["fail", "fail", "slow", "slow", "volume", "rival"])
        if fault == "fail":
            raise ConnectionError(name)
        if fault == "slow":
            driver.train(self.chance.randint(1, 5))
        elif fault == "volume" and not self.unmounted.exists():
            self.store.rename(self.unmounted)
            self.calls_unmounted = 0
        elif fault == "volume" and operation == "list" and self.calls_unmounted > 3:
            self.mount()
        elif fault == "rival" and (operation, name) == ("list", "owners") and not self.unmounted.exists():
            self.fetch_and_resume().upload()

    def mount(self):
        if self.unmounted.exists():
            shutil.rmtree(self.store, ignore_errors=True)
            self.unmounted.rename(self.store)

    @contextmanager
    def mounted(self):
        """Show the volume for a while, even if the drivers do not see it."""
        if not self.unmounted.exists():
            yield
            return
        self.store.mkdir(exist_ok=True)
        shadow = self.store.rename(self.folder / "shadow")
        self.unmounted.rename(self.store)
        yield
        self.store.rename(self.unmounted)
        shadow.rename(self.store)

    def new_path(self):
        return self.folder / f"run-{self.chance.getrandbits(40)}"

    def fetch_and_resume(self):
        self.drivers.append(Driver.resume(self.url, f"run.dir={self.new_path()}"))
        return self.drivers[-1]

    def act(self):
        driver = self.chance.choice([self.owner, *self.drivers[-2:]])
        action = self.chance.choice(["train"] * 4 + ["roll back", "fetch", "copy", "move", "restart", "mount"])
        if action == "train":
            driver.train(self.chance.randint(1, 4))
        elif action == "roll back":
            driver.roll_back(self.chance.choice([0, *checkpoint_steps(driver.path)]))
        elif action == "fetch" and not self.unmounted.exists():
            driver = self.fetch_and_resume()
        elif action == "copy":
            trial = Driver.resume(shutil.copytree(driver.path, self.new_path()))
            assert not trial.stop().url
        elif action == "move" and driver is self.owner and not self.unmounted.exists():
            with suppress(NotTheOwner):
                check_copy_to(driver.config, new_run=False)
                self.drivers.remove(driver.stop())
                driver = self.owner = Driver.resume(driver.path.rename(self.new_path()), f"run.copy_to={self.url}")
                self.drivers.append(driver)
        elif action == "restart":
            driver.restart_upload()
        elif action == "mount":
            self.mount()
        self.round(driver)

    def round(self, driver):
        self.fault_rate = self.chance.choice([0.0, 0.01, 0.05])
        self.capacity = self.chance.choice([10**9, 3.5 * CHECKPOINT_BYTES, 1.5 * CHECKPOINT_BYTES])
        self.stall_rate, self.rival = self.chance.choice([0.0, 0.0, 0.2]), None
        driver.hook = lambda *call: self.misbehave(driver, *call)
        with self.mounted():
            before = contents(self.store)
            is_deposed = self.stored_owner() not in driver.run_dir.info.lineage
        num_drivers = len(self.drivers)
        try:
            driver.upload()
        except NotTheOwner:
            assert self.unmounted.exists() or driver.id != self.stored_owner()
        except (OSError, ResourceError):
            pass
        driver.hook = lambda *call: None
        with self.mounted():
            if self.rival is not None and self.rival.id == self.stored_owner():
                self.rival.upload()
                assert_has_own_checkpoints(self.rival, self.store)
            if is_deposed and len(self.drivers) == num_drivers:
                assert contents(self.store) == before
            self.check_store()

    def stored_owner(self):
        with self.mounted():
            return owner_of(read_claims(Store(self.url)))

    def check_store(self):
        claimed = self.stored_owner()
        owner = next((one for one in self.drivers if one.id == claimed), self.owner)
        self.owner = owner
        back = fetched(self.folder)
        step = resumed_step(back)
        rollbacks = read_rows(back / "guard.jsonl") if (back / "guard.jsonl").exists() else []
        assert step >= self.floor or any(row["rollback_to"] < self.floor for row in rollbacks[self.branch :])
        self.floor, self.branch = step, len(rollbacks)
        assert self.received <= remote_groups.group_file_names(back)
        self.received |= {file.name for file in self.store.glob("groups/*.parquet")}
        assert self.received == {file.name for file in self.store.glob("groups/*.parquet")}

    def check_catching_up(self):
        self.mount()
        self.check_store()
        owner = self.owner.train(2)
        self.fault_rate, self.stall_rate, self.capacity = 0.0, 0.0, 2.9 * CHECKPOINT_BYTES
        owner.hook = lambda *call: self.misbehave(owner, *call)
        with suppress(OSError):  # The store has room for only the two checkpoints that the run keeps.
            owner.upload()
        back = fetched(owner.upload().path.parent)
        assert latest_checkpoint(back)[1] == latest_checkpoint(owner.path)[1]
        assert resumed_step(back) == owner.step - owner.step % 2
        assert remote_groups.group_file_names(owner.path) <= {file.name for file in self.store.glob("groups/*")}


SEEDS = [int(os.environ["RESUME_SEED"])] if "RESUME_SEED" in os.environ else [0, *others(*range(1, 20))]


@pytest.mark.parametrize("seed", SEEDS)
def test_store_stays_resumable_and_catches_up_with_two_drivers_and_any_fault(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(remote_logs, "MIN_PART_BYTES", 200)
    world = World(tmp_path, seed)
    for _ in range(20):
        world.act()
    world.check_catching_up()


# ---- One owner


def test_copied_directory_gets_no_url_and_never_the_originals(tmp_path, caplog):
    original = Driver.start(tmp_path).train(4).upload().stop()
    trial = shutil.copytree(original.path, tmp_path / "trial")
    with pytest.raises(ConfigError, match=f"is a copy of {original.path}, which owns"):
        Driver.resume(trial, f"run.copy_to={original.url}")
    assert Driver.resume(trial).train(4).stop().url == "" and "so it is not uploaded" in caplog.text
    assert resumed_config(original.path / "config.yaml", [], trial)[0].run.copy_to == ""
    with pytest.raises(NotTheOwner, match="another directory"):
        Driver.resume(trial, f"run.copy_to={original.url}")
    assert Driver.resume(original.path).url == original.url


def test_copied_directory_uploads_to_a_url_of_its_own(tmp_path):
    original = Driver.start(tmp_path).train(4).upload().stop()
    before = contents(tmp_path / "store")
    trial = shutil.copytree(original.path, tmp_path / "trial")
    Driver.resume(trial, f"run.copy_to={(tmp_path / 'other/store').as_uri()}").train(2).upload()
    assert resumed_step(fetched(tmp_path / "other")) == 6 and contents(tmp_path / "store") == before


@pytest.mark.parametrize("other", ["path", "host"])
def test_directory_at_another_place_takes_the_store_only_with_its_url(tmp_path, monkeypatch, other):
    first = Driver.start(tmp_path).train(2).upload().stop()
    path = first.path.rename(tmp_path / "moved") if other == "path" else first.path
    if other == "host":
        monkeypatch.setattr("socket.gethostname", lambda: "laptop")
    with pytest.raises(ConfigError, match=f"`quorum train --resume {path} run.copy_to={first.url}`"):
        Driver.resume(path)
    Driver.resume(path, f"run.copy_to={first.url}").stop()
    Driver.resume(path).train(2).upload()
    assert checkpoint_steps(tmp_path / "store") == [2, 4]


def test_fetched_directory_and_job_keep_their_url_on_another_host(tmp_path, monkeypatch):
    Driver.start(tmp_path).train(2).upload().stop()
    monkeypatch.setattr("socket.gethostname", lambda: "node-2")
    second = Driver.resume(fetched(tmp_path)).train(2).upload().stop()
    monkeypatch.setattr("socket.gethostname", lambda: "node-3")
    monkeypatch.setenv(JOB_CONFIG, "{}")
    Driver.resume(second.path).train(2).upload()
    assert checkpoint_steps(tmp_path / "store") == [4, 6]


def test_old_driver_writes_nothing_even_after_more_attempts_than_the_new_one(tmp_path):
    old = Driver.start(tmp_path).train(2).upload()
    Driver.resume(old.url, f"run.dir={tmp_path / 'new'}").train(6).upload()
    before = contents(tmp_path / "store")
    for _ in range(3):
        old.run_dir.begin_incarnation()
    with pytest.raises(NotTheOwner, match=f"--resume {old.url} run.dir=NEW_DIRECTORY") as refusal:
        old.train(8).upload()
    assert contents(tmp_path / "store") == before and "remove" not in str(refusal.value).lower()


def test_outdated_snapshot_does_not_rewind_the_store(tmp_path):
    run = Driver.start(tmp_path).train(2).upload()
    snapshot = shutil.copytree(run.path, tmp_path / "snapshot")
    shutil.rmtree(run.train(4).upload().stop().path)
    with pytest.raises(NotTheOwner):
        Driver.resume(snapshot)


def test_manual_upload_of_an_outdated_snapshot_does_not_rewind_the_store(tmp_path):
    run = Driver.start(tmp_path).train(2).upload()
    snapshot = shutil.copytree(run.path, tmp_path / "snapshot")
    run.train(4).upload().train(2).stop()
    before = contents(tmp_path / "store")
    assert copy_process.main([str(snapshot), run.url]) == copy_process.NOT_THE_OWNER
    assert contents(tmp_path / "store") == before
    assert copy_process.main([str(run.path), run.url]) == 0 and resumed_step(fetched(tmp_path)) == 8


def test_copy_whose_first_resume_failed_does_not_take_the_store(tmp_path, monkeypatch):
    original = Driver.start(tmp_path).train(4).upload().stop()
    trial = shutil.copytree(original.path, tmp_path / "trial")

    def fill_disk(*_):
        raise StorageError("No space left on device")

    with monkeypatch.context() as patch, suppress(StorageError):
        patch.setattr("quorum.orchestration.records.run_dir.record_code", fill_disk)
        Driver.resume(trial)
    assert not Driver.resume(trial).stop().url


@pytest.mark.parametrize("late", ["metrics.jsonl", *others("run.json", "checkpoints/latest", "copied.json")])
def test_new_owner_repairs_a_write_that_was_in_flight_when_it_took_over(tmp_path, late):
    old, new = Driver.start(tmp_path).train(2).upload(), []

    def take_over(operation, name, _):
        if (operation, name) == ("put", late) and not new:
            new.append(Driver.resume(old.url, f"run.dir={tmp_path / 'new'}").train(6).upload())

    old.hook = take_over
    old.run_dir.set_address("elsewhere")
    with suppress(ResourceError):
        old.train(2).upload()
    new[0].upload()
    back = fetched(tmp_path)
    assert resumed_step(back) == new[0].step and contents(back)["run.json"] == contents(new[0].path)["run.json"]


LABELS = "checkpoints/step-000004/labels.json"


def stalled_checkpoint(folder):
    """Return a new owner at step 4, and a function that lands the old driver's stalled write of that checkpoint."""
    old = Driver.start(folder).train(2).upload().train(2)
    new = Driver.resume(old.url, f"run.dir={folder / 'new'}").train(2)
    return new, lambda: Store(old.url).put(old.path / LABELS, LABELS)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_late_write_of_the_same_size_is_repaired_once(tmp_path, is_restarted):
    new, late_write = stalled_checkpoint(tmp_path)
    new.upload()
    late_write()
    if is_restarted:
        new.restart_upload()
    written = []
    new.hook = lambda operation, name, _: operation in ("put", "remove") and written.append(name)
    new.upload().upload()
    assert_has_own_checkpoints(new, tmp_path / "store")
    assert [name for name in written if name.startswith("checkpoints/")] == [LABELS]


@pytest.mark.parametrize("has_guard_file", [False, True])
def test_late_rollback_does_not_discard_the_new_owners_checkpoints(tmp_path, has_guard_file):
    old = Driver.start(tmp_path).train(4)
    if has_guard_file:
        old.roll_back(4)
    new = Driver.resume(old.upload().url, f"run.dir={tmp_path / 'new'}").upload()
    old.roll_back(2)
    Store(old.url).put(old.path / "guard.jsonl", "guard.jsonl")
    new.upload()
    assert resumed_step(fetched(tmp_path)) == 4


def test_late_write_during_the_final_upload_is_repaired(tmp_path):
    new, late_write = stalled_checkpoint(tmp_path)
    new.hook = lambda *call: call[:2] == ("put", "checkpoints/step-000004/manifest.json") and late_write()
    assert [new.mirror.copy(is_last=True) for _ in range(2)] == [False, True]
    assert_has_own_checkpoints(new, tmp_path / "store")


def test_store_that_lists_other_versions_is_not_repaired_without_end(tmp_path, monkeypatch):
    monkeypatch.setattr(Store, "version", lambda store, name: "cached")
    run = Driver.start(tmp_path).train(2).upload().upload().upload()
    run.hook = lambda operation, name, _: operation == "put" and pytest.fail(name)
    assert run.mirror.copy(is_last=True)


def test_store_without_claims_resumes_and_gets_an_owner(tmp_path):
    old = Driver.start(tmp_path).train(4).upload().stop()
    shutil.rmtree(tmp_path / "store/owners")
    info = json.loads((old.path / "run.json").read_text())
    del info["drivers"]
    (tmp_path / "store/run.json").write_text(json.dumps(info))
    Driver.resume(old.url, f"run.dir={tmp_path / 'new'}").train(2).upload()
    assert resumed_step(fetched(tmp_path)) == 6
    with pytest.raises(NotTheOwner):
        Driver.resume(old.path)


# ---- Moving forward


def test_slow_store_resumes_from_its_newest_checkpoint(tmp_path):
    run = Driver.start(tmp_path).train(2).upload().train(2)
    run.hook = lambda operation, name, _: operation == "put" and name.startswith("groups/") and run.train(3)
    for _ in range(2):
        saved = run.step
        assert resumed_step(fetched(run.upload().path.parent)) == saved
    assert checkpoint_steps(tmp_path / "store") == [saved]


def test_remains_of_a_failed_upload_do_not_fill_the_store(tmp_path):
    run = Driver.start(tmp_path).train(2).upload()

    def refuse(operation, name, num_bytes):
        if operation == "put" and name == "checkpoints/step-000004/manifest.json":
            raise ConnectionError(name)
        if sum(map(len, contents(tmp_path / "store").values())) + num_bytes > 2.5 * CHECKPOINT_BYTES:
            raise OSError(errno.ENOSPC, "No space left on device")

    run.hook = refuse
    with pytest.raises(ConnectionError):
        run.train(2).upload()
    assert resumed_step(fetched(tmp_path)) == 2
    with pytest.raises(OSError, match="No space"):  # The older checkpoint has to wait for the next round.
        run.train(2).upload()
    assert resumed_step(fetched(tmp_path)) == 6


def test_store_that_looks_empty_removes_no_step_and_is_filled_again(tmp_path):
    first = Driver.start(tmp_path).train(4).upload().stop()
    run = Driver.resume(first.url, f"run.dir={tmp_path / 'second'}").train(2).upload()
    shutil.rmtree(tmp_path / "store")
    assert run.mirror.copy(is_last=True)
    assert list(closed_files(run.path)) == list(range(6)) and resumed_step(fetched(tmp_path)) == 6


def test_resume_skips_a_checkpoint_that_a_stored_rollback_has_discarded(tmp_path):
    run = Driver.start(tmp_path).train(4).upload()
    run.roll_back(2)
    shutil.copy(run.path / "guard.jsonl", tmp_path / "store")
    assert resumed_step(fetched(tmp_path)) == 2


# ---- Fetching


def run_with_best(folder, *overrides):
    """Return a run that has kept its best checkpoint, 2, and the three latest: 6, 8 and 10."""
    settings = ["checkpoint.keep=3", "checkpoint.keep_best=1", "checkpoint.best_metric=eval/health", *overrides]
    settings += ["evaluation.data=[{path: test.jsonl}]", "evaluation.every_steps=2"]
    return Driver.start(folder, *settings).train(2, health=0.9).train(8, health=0.5).upload().stop()


def test_resume_fetches_the_latest_and_the_best_checkpoint_and_later_prunes_the_others(tmp_path):
    first = run_with_best(tmp_path)
    run = Driver.resume(first.url, f"run.dir={tmp_path / 'second'}")
    assert checkpoint_steps(run.path) == [2, 10]
    with pytest.raises(DataError, match="Copy checkpoints/step-000008 from there"):
        checkpoint_of_step(run.path, 8)
    run.train(2).upload()
    assert checkpoint_steps(tmp_path / "store") == [2, 8, 10, 12]
    with pytest.raises(DataError, match=r"Raise checkpoint\.keep"):
        checkpoint_of_step(run.path, 6)


def test_run_that_can_roll_back_fetches_every_checkpoint(tmp_path):
    run_with_best(tmp_path, "guard.on_alarm=[rollback]")
    assert checkpoint_steps(fetched(tmp_path)) == [2, 6, 8, 10]


@pytest.mark.parametrize("is_cut", [False, *others(True)])
def test_repeated_fetch_keeps_only_the_weights_that_arrived_whole(tmp_path, monkeypatch, is_cut):
    run = Driver.start(tmp_path).train(2).upload()
    weights, get, requested = "checkpoints/step-000002/learner/rank0.pt", Store.get, []

    def drop_connection(store, files):
        get(store, files)
        requested.extend(files)
        if weights in files and requested.count(weights) == 1:
            if is_cut:
                files[weights].write_text("wei")
            raise ConnectionError("reset")

    monkeypatch.setattr(Store, "get", drop_connection)
    with pytest.raises(ResourceError, match="reset"):
        fetched(tmp_path)
    assert contents(fetched(tmp_path) / "checkpoints") == contents(run.path / "checkpoints")
    assert requested.count(weights) == 1 + is_cut and not list(tmp_path.glob(".back*"))


def test_file_system_without_atomic_writes_is_refused(tmp_path):
    config = load_config("demo", [f"run.dir={tmp_path / 'run'}", "run.copy_to=memory://runs/a"])
    with pytest.raises(ConfigError, match=r"atomically at memory://runs/a.*s3://"):
        check_copy_to(config, new_run=True)


def test_finding_stored_steps_takes_linear_time(tmp_path):
    def find_all(text):
        num_steps = len(text)
        run = tmp_path / str(num_steps)
        run.mkdir(exist_ok=True)
        names = [f"step-{step:06d}.b00.i00.parquet" for step in range(num_steps)]
        remote_groups.write_index(run, dict.fromkeys(names, "file:///store"))
        assert all(remote_groups.has_group_file(run / "groups" / name) for name in names)

    assert takes_linear_time(find_all, "x", 2000)
