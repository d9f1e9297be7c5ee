"""Tests of one node's download from a Hub stub."""

import hashlib
import os
import time

import pytest

from quorum.errors import DataError
from quorum.orchestration.cluster.downloads import STALLED_SECONDS, fetch
from tests.support.own_hub import NAME, own_hub

constants = pytest.importorskip("huggingface_hub.constants")


@pytest.fixture
def hub(tmp_path, monkeypatch):
    model = tmp_path / "model"
    model.mkdir()
    (model / "config.json").write_text("{}")
    (model / "model.safetensors").write_text("weights")
    with own_hub(model) as stub:
        monkeypatch.setattr(constants, "ENDPOINT", stub.url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr("huggingface_hub.hf_api.api.endpoint", stub.url)
        template = stub.url + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        yield stub


@pytest.mark.parametrize("status", [401, 403])
def test_refused_download_names_the_token(hub, status):
    hub.status = status
    with pytest.raises(DataError, match=f"{status}.*set HF_TOKEN on every node"):
        list(fetch(NAME, None))


def test_download_deletes_the_remains_of_killed_ones_but_not_a_running_one(hub, tmp_path):
    blobs = tmp_path / "cache/models--owner--model/blobs"
    blobs.mkdir(parents=True)
    etag = hashlib.sha256(b"weights").hexdigest()
    replaced, abandoned, running = (blobs / f"{name}.0a1b2c3d.incomplete" for name in (etag, "old", "other"))
    for file in (replaced, abandoned, running):
        file.write_text("wei")
    long_ago = time.time() - 2 * STALLED_SECONDS
    os.utime(abandoned, (long_ago, long_ago))
    list(fetch(NAME, None))
    assert (blobs / etag).read_text() == "weights" and list(blobs.glob("*.incomplete")) == [running]
