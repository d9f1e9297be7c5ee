"""A remote copy loses nothing when local files vanish, and suits a run of many steps."""

import json
import random
import shutil

import pytest

from quorum import read_groups, read_ledger
from quorum.analysis.report.report import write_remote_report
from quorum.analysis.report.summary import story
from quorum.configs.trust import TRUSTED
from quorum.errors import ConfigError, DataError, QuorumError, ResourceError
from quorum.orchestration.records import remote_copy, remote_groups, remote_logs
from quorum.orchestration.records.checkpoint import checkpoint_steps, latest_checkpoint
from quorum.orchestration.records.checkpoint_files import has_all_files
from quorum.orchestration.records.jsonl import Ledger, LedgerRow, append_rows
from quorum.orchestration.records.remote_copy import RemoteCopy
from quorum.orchestration.records.remote_fetch import check_copy_to, fetch_run
from quorum.orchestration.records.run_dir import RunDir, resolve_run
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.store import Store
from quorum.orchestration.setup.stored_groups import _stored_groups
from quorum.types import EndState, Role
from tests.support.builders import run_config
from tests.support.checkpoints import checkpoints, save, state
from tests.support.run_builder import audit, close_step, make_run


class CopiedRun:
    """A run that writes its files as training does, and its copy in a folder."""

    def __init__(self, folder, keep=2):
        self.path, self.store = folder / "run", folder / "store"
        self.url, self.steps = self.store.as_uri(), 0
        self.config = make_run(folder / "template")
        self.config = self.config.model_copy(update={"run": run_config(self.path, run={"copy_to": self.url}).run})
        RunDir.create(self.config, "hash").close()
        self.checkpoints = checkpoints(self.path, keep=keep)
        self.mirror = RemoteCopy(self.path, Store(self.url))

    def step(self, *, saves=False):
        step = self.steps
        close_step(self.path, self.config, step, {0: ["7", "7", "9"], 1: ["8", "1", "1"]}, Role.TRAIN)
        hashes = {"tokens_hash": "t", "reward_hash": "r", "prompt_id": "p"}
        row = LedgerRow(branch=0, group_id=step, step=step, end_state=EndState.TRAINED, versions=(0,), **hashes)
        Ledger(self.path, 0).append([row])
        self.steps += 1
        if saves:
            save(self.checkpoints, self.steps)

    def train(self, num_steps, every):
        for _ in range(num_steps):
            self.step(saves=(self.steps + 1) % every == 0)
        self.mirror.copy()
        return self

    def fetch(self, name="back", *words):
        return fetch_run(self.url, [f"run.dir={self.path.with_name(name)}", *words])[0]


def names_in(folder, pattern="**/*"):
    return {file.relative_to(folder).as_posix() for file in folder.glob(pattern) if file.is_file()}


def remove(path):
    shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)


@pytest.mark.parametrize("seed", range(25))
def test_store_stays_resumable_whatever_the_run_directory_loses(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(remote_logs, "MIN_PART_BYTES", 300)
    chance, run = random.Random(seed), CopiedRun(tmp_path, keep=1).train(2, every=2)
    received, steps, newest = set(), set(), 0
    for number in range(10):
        received |= names_in(run.store, "groups/*.parquet")
        try:
            for _ in range(chance.randint(0, 2)):
                run.step(saves=chance.random() < 0.5)
        except QuorumError:  # Training cannot go on without the lost folder, but the copying does.
            pass
        entries = sorted([run.path, *run.path.rglob("*")])
        for path in chance.sample(entries, min(len(entries), chance.randint(0, 4))):
            remove(path)
        if chance.random() < 0.3:
            run.mirror = RemoteCopy(run.path, Store(run.url))
        run.mirror.copy(is_last=chance.random() < 0.2)

        back = run.fetch(f"back-{number}")
        checkpoint, found = latest_checkpoint(back)
        assert has_all_files(checkpoint) and found == state(found.step) and found.step >= newest
        assert received <= names_in(run.store) and RunReader(back).config.run.copy_to == run.url
        assert received <= {f"groups/{file.path.name}" for file in RunReader(back).files().values()}
        assert steps <= {row.step for row in read_ledger(back)}
        steps, newest = {row.step for row in read_ledger(back)}, found.step


def test_store_deletes_only_checkpoints_that_the_run_has_pruned(tmp_path):
    run = CopiedRun(tmp_path, keep=3).train(3, every=1)
    shutil.rmtree(run.path / "checkpoints/step-000002")
    run.train(2, every=1)
    assert checkpoint_steps(run.path) == [3, 4, 5] and checkpoint_steps(run.store) == [2, 3, 4, 5]


def test_pruned_checkpoint_stays_until_its_replacement_has_arrived(tmp_path):
    run = CopiedRun(tmp_path, keep=1).train(1, every=1)
    run.step(saves=True)
    (run.path / "checkpoints/step-000002/learner/rank0.pt").unlink()
    run.mirror.copy()
    assert latest_checkpoint(run.fetch())[1].step == 1


def test_logs_and_routes_leave_the_store_once_they_are_replaced(tmp_path):
    run = CopiedRun(tmp_path)
    (run.path / "routes").mkdir()
    logs = {f"groups/step-00000{step}.b00.i00.running.arrow" for step in (0, 1)}
    routes = {f"routes/group-0000000{group}.b00.npz" for group in (3, 4)}
    for name in logs | routes:
        (run.path / name).write_text("x")
    run.mirror.copy()
    for name in logs | routes:
        (run.path / name).unlink()
    run.train(1, every=1)
    assert (logs | routes) & names_in(run.store) == {max(logs), max(routes)}


def test_another_run_in_the_lost_directory_is_not_uploaded(tmp_path):
    run = CopiedRun(tmp_path).train(2, every=2)
    before = (run.store / "run.json").read_text()
    shutil.rmtree(run.path)
    RunDir.create(run_config(run.path), "other").close()
    run.mirror.copy(is_last=True)
    assert (run.store / "run.json").read_text() == before


@pytest.mark.parametrize("lost", ["checkpoints", "ledger.jsonl"])
def test_resume_asks_for_lost_files_and_the_url_restores_them(tmp_path, lost):
    run = CopiedRun(tmp_path).train(4, every=2)
    check_copy_to(run.config, new_run=False)
    remove(run.path / lost)
    with pytest.raises(ConfigError, match=f"has lost {lost}.*--resume {run.url} run.dir="):
        check_copy_to(run.config, new_run=False)
    assert run.fetch("run") == run.path
    check_copy_to(run.config, new_run=False)
    assert latest_checkpoint(run.path)[1].step == 4 and len(read_ledger(run.path)) == 4


def test_resumed_run_does_not_upload_into_a_folder_with_other_files(tmp_path):
    run = CopiedRun(tmp_path)
    run.store.mkdir()
    (run.store / "config.yaml").write_text("mine")
    with pytest.raises(ConfigError, match="other files"):
        check_copy_to(run.config, new_run=False)


# ---- Long runs


class CountingStore(Store):
    sent = 0

    def put(self, source, name, on_progress=lambda _: None):
        self.sent += len(source) if isinstance(source, bytes) else source.stat().st_size
        super().put(source, name, on_progress)


def test_bytes_uploaded_per_step_do_not_grow_with_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(remote_logs, "MIN_PART_BYTES", 2000)
    run = CopiedRun(tmp_path)
    store, per_step = CountingStore(run.url), []
    for step in range(100):
        if step % 30 == 0:
            mirror = RemoteCopy(run.path, store)
        (run.path / f"groups/step-{step:06d}.b00.i00.parquet").touch()
        append_rows(run.path / "audit/prompts.jsonl", [{"step": step, "text": "x" * 700}])
        before = store.sent
        mirror.copy()
        per_step.append(store.sent - before)
    assert sum(per_step[-9:]) < 1.1 * sum(per_step[1:10])
    whole = (run.path / "audit/prompts.jsonl").read_bytes()
    assert (run.fetch() / "audit/prompts.jsonl").read_bytes() == whole
    with pytest.raises(DataError, match=f"stored in parts.*{run.url}"):
        resolve_run(str(run.store))
    mirror.copy(is_last=True)
    assert (run.store / "audit/prompts.jsonl").read_bytes() == whole and resolve_run(str(run.store)) == run.store


def test_unfinished_row_is_not_uploaded(tmp_path):
    run = CopiedRun(tmp_path)
    (run.path / "metrics.jsonl").write_text('{"a": 1}\n{"b"')
    run.mirror.copy()
    append_rows(run.path / "metrics.jsonl", [{"c": 3}])
    run.mirror.copy()
    assert (run.store / "metrics.jsonl").read_text() == '{"a": 1}\n{"c": 3}\n'


def test_file_that_grows_during_its_upload_is_sent_as_it_was(tmp_path):
    run = CopiedRun(tmp_path)
    log = run.path / "groups/step-000000.b00.i00.running.arrow"
    log.write_bytes(b"first")

    class Strict(Store):
        """Refuses a file whose size changes, as Google Cloud Storage does."""

        def put(self, source, name, on_progress=lambda _: None):
            with open(log, "ab") as file:
                file.write(b" more" * name.endswith(".arrow"))
            assert source != log
            super().put(source, name, on_progress)

    RemoteCopy(run.path, Strict(run.url)).copy()
    assert (run.store / "groups" / log.name).read_bytes() == b"first"


@pytest.fixture
def run(tmp_path):
    """A copied run of five steps, with two evaluations and a checkpoint after four steps."""
    made = CopiedRun(tmp_path)
    for step in (0, 4):
        for role in (Role.GREEDY, Role.EVAL):
            close_step(made.path, made.config, step, {0: ["7", "9"][: 1 + (role is Role.EVAL)], 1: ["8"]}, role)
    made.train(5, every=4)
    audit(made.path, made.config)
    made.mirror.copy()
    return made


def test_resume_fetches_no_training_group_from_before_its_checkpoint(run):
    back = run.fetch()
    assert names_in(back, "groups/step-*") == {"groups/step-000004.b00.i00.parquet"}
    assert names_in(back, "groups/eval-*") == names_in(run.path, "groups/eval-*")


def test_steps_that_were_not_fetched_are_read_from_the_store(run):
    back = run.fetch()
    assert read_groups(back).equals(read_groups(run.path)) and len(read_groups(back, step=1)) == 2
    assert len(list(_stored_groups(back, {}))) == 10, "train_only gets every step"
    shutil.rmtree(run.store / "groups")
    with pytest.raises(ResourceError, match=run.url):
        read_groups(back, step=1)


def test_steps_deleted_to_free_space_are_read_from_the_store(run):
    check_copy_to(run.config, new_run=False)
    before = read_groups(run.path)
    for file in run.path.glob("groups/*"):
        file.unlink()
    run.mirror.copy()
    assert read_groups(run.path).equals(before)


def test_store_that_a_foreign_run_names_needs_approval(run, monkeypatch, tmp_path):
    back = run.fetch()
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "someone-else"))
    monkeypatch.setenv(TRUSTED, "")
    with pytest.raises(DataError, match="quorum trust"):
        read_groups(back, step=1)


def test_report_of_the_url_equals_that_of_the_directory(run, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    text, _ = write_remote_report(run.url)
    assert text.split() == story(run.path).replace(str(run.path), run.url).split() and "after 5 of" in text


def test_copy_to_another_store_gets_the_steps_that_were_not_fetched(run, monkeypatch, tmp_path):
    monkeypatch.setattr(remote_copy, "TRANSFER_SECONDS", -1.0)
    expected, other = read_groups(run.path), (tmp_path / "other").as_uri()
    back = run.fetch()
    mirror = RemoteCopy(back, Store(other))
    assert not mirror.copy(), "three steps remain"
    halfway, _ = fetch_run(other, [f"run.dir={tmp_path / 'halfway'}"])
    assert read_groups(halfway).equals(expected)
    assert [mirror.copy() for _ in range(3)] == [False, False, True]
    shutil.rmtree(run.store)
    assert read_groups(back).equals(expected) and read_groups(tmp_path / "other").equals(expected)
    assert json.loads((back / remote_groups.FILE_NAME).read_text()).keys() == {other}
