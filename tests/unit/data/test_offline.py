"""Tests of cached models and data sets while the Hub is a closed local port."""

import json
import os
import shutil
import socket
import tempfile
from pathlib import Path

import pytest

from quorum.configs.schema import ModelSection
from quorum.data.model_files import require_hub
from quorum.data.sources.hub_datasets import load_hub_dataset
from quorum.errors import DataError
from quorum.orchestration.cluster.downloads import fetch
from quorum.orchestration.setup.checks.hub_checks import check_cached_models
from quorum.utils import hub
from tests.support.builders import run_config
from tests.support.read_only import make_read_only

constants = pytest.importorskip("huggingface_hub.constants")


@pytest.fixture
def pings(tmp_path, monkeypatch):
    """Point the Hub client at a closed port and an empty cache. Return a list that gets an item per test of the Hub."""
    calls, ping = [], hub.ping_hub
    monkeypatch.setattr(hub, "ping_hub", lambda model: (calls.append(True), ping(model)))
    monkeypatch.setenv(hub.OFFLINE, "0")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    hub.forget_hub_test()
    with socket.socket() as port, hub.temporary_offline_mode():
        port.bind(("127.0.0.1", 0))
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{port.getsockname()[1]}")
        yield calls


def cache_model(name, *files):
    repository = Path(constants.HF_HUB_CACHE, f"models--{name.replace('/', '--')}")
    snapshot = repository / "snapshots" / ("a" * 40)
    snapshot.mkdir(parents=True)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(snapshot.name)
    for file in ("config.json", *files):
        (snapshot / file).write_text("{}")


def test_hub_is_tested_once_and_then_only_the_cache_is_used(pings):
    cache_model("acme/adder")
    for _ in range(3):
        require_hub(ModelSection(path="acme/adder"))
    assert len(pings) == 1
    assert constants.is_offline_mode()
    assert os.environ[hub.OFFLINE] == "1", "Workers inherit this variable."
    assert f"unreachable at {constants.ENDPOINT}" in hub.hub_problem()


def test_offline_mode_ends_with_the_run(pings):
    for _ in range(2):
        with hub.temporary_offline_mode():
            assert hub.use_cache_if_offline()
        assert not constants.is_offline_mode() and os.environ[hub.OFFLINE] == "0"
    assert len(pings) == 2


def test_local_model_does_not_test_the_hub(pings, tmp_path):
    require_hub(ModelSection(path=str(tmp_path)))
    check_cached_models(run_config(tmp_path / "run", model={"path": str(tmp_path)}), None, with_learner=True)
    assert not pings


@pytest.mark.stack
def test_uncached_weights_of_a_reference_model_are_refused(pings, tmp_path):
    cache_model("acme/adder", "model.safetensors")
    cache_model("acme/reference")
    learner = {"kl": {"coefficient": 0.1, "reference": "acme/reference"}}
    config = run_config(tmp_path / "run", model={"path": "acme/adder"}, learner=learner)
    check_cached_models(config, None, with_learner=False)
    with pytest.raises(DataError, match=r"The weights of acme/reference are not cached.*hf download acme/reference"):
        check_cached_models(config, None, with_learner=True)


def test_node_without_a_network_needs_a_cached_model(pings):
    cache_model("acme/adder", "model.safetensors")
    assert list(fetch("acme/adder", None)) == []
    with pytest.raises(DataError, match=r"acme/other is not in the cache.*hf download acme/other"):
        list(fetch("acme/other", None))


@pytest.mark.stack
@pytest.mark.parametrize("is_read_only", [False, True])
def test_cached_data_set_loads_without_the_hub(pings, tmp_path, monkeypatch, is_read_only):
    datasets = pytest.importorskip("datasets")
    cache, rows = tmp_path / "datasets", tmp_path / "rows.jsonl"
    rows.write_text(json.dumps({"prompt": "1+1"}))
    builder = datasets.load_dataset_builder("json", data_files=str(rows), cache_dir=str(tmp_path / "built"))
    builder.download_and_prepare()
    folder = cache / "acme___my_sums/default/0.0.0" / ("a" * 40)
    shutil.copytree(builder.cache_dir, folder)
    (folder / "json-train.arrow").rename(folder / "my_sums-train.arrow")
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", cache)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", datasets.config.HF_HUB_OFFLINE)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    if is_read_only:
        make_read_only(cache, monkeypatch)
    loaded = load_hub_dataset("acme/MySums", None, split="train")
    assert loaded.to_list() == [{"prompt": "1+1"}]
    assert Path(loaded.cache_files[0]["filename"]).is_relative_to(cache) != is_read_only
    with pytest.raises(ConnectionError, match="not cached, and the Hugging Face Hub is unreachable"):
        load_hub_dataset("acme/other", None, split="train")
