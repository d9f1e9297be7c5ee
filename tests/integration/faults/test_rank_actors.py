"""Tests of learner ranks as Ray actors: training, weight sync, checkpoints and export.

If a sampler dies or hangs during a transfer, it must be detected in time and the others must receive the weights.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import random
import signal
import threading
import time
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from quorum.errors import DataError, LearnerError, ResourceError
from quorum.learner.rank_group import LearnerRanks
from quorum.learner.sync.transfer import TransferRequest
from quorum.orchestration.records.log_client import WriteAheadLog
from quorum.sync.messages import WeightUpdate
from quorum.sync.wire import checksum, raw_bytes
from tests.support.integration.learner_batches import batches
from tests.support.integration.learner_processes import make_batch, make_config, make_model
from tests.support.integration.local_ray import local_ray
from tests.support.integration.plain_receiver import start_receivers

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("ray")]

DEADLINE = 4.0
"""The transfer's timeout for one bucket, in seconds."""
JOIN_SECONDS = 20.0
VERSIONS = itertools.count(1)


@pytest.fixture(scope="module")
def ray():
    return local_ray()


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    """Return a two-rank configuration whose model has 15 MB in float32, sent in 15 buckets of at most 1 MiB."""
    model = make_model(tmp_path_factory.mktemp("model"), hidden_size=256, num_hidden_layers=4)
    made = make_config(model, zero_stage=3)
    return made.model_copy(update={"sync": made.sync.model_copy(update={"bucket_mib": 1})})


@pytest.fixture(scope="module")
def learner(ray, config):
    group = LearnerRanks.start(config, device="cpu")
    yield group
    group.stop()


@pytest.fixture
def samplers(ray):
    """Provide three samplers that load each bucket slowly. Each test gets new ones, because most kill one."""
    members = start_receivers(ray, 3, pause=0.1)
    yield members
    for member in members:
        ray.kill(member.actor)


def test_ranks_train_send_save_and_export(ray, learner, samplers, tmp_path):
    empty = learner.update(make_batch([]))
    assert (empty.num_updates, empty.version) == (0, 0)
    batch = batches(1)[0]
    refs = dataclasses.replace(batch, groups=tuple(map(ray.put, batch.groups)))
    stats = learner.update(refs)
    assert (stats.num_updates, stats.num_tokens, stats.clip_share) == (1, refs.num_tokens, 0.0)
    assert 0 < stats.entropy <= np.log(64) + 1e-3

    delivery = send(learner, samplers)
    checksums = learner.checksums(delivery.receipts["s0"].version)
    assert "model.embed_tokens.weight" in checksums and "lm_head.weight" not in checksums
    assert delivery.checksums == checksums and len(delivery.receipts) == 3
    assert ray.get([one.actor.loaded.remote() for one in samplers], timeout=30) == [checksums] * 3

    learner.finish_save(learner.save(str(tmp_path), {"step": 1}))
    learner.export(str(tmp_path / "model"))
    check_export(tmp_path / "model", checksums)


def test_selected_tokens_give_the_same_update_as_whole_groups(ray, config, tmp_path, monkeypatch):
    monkeypatch.setattr("quorum.learner.handoff.MAX_RANKS_PER_GROUP", 0)
    log = WriteAheadLog.start(tmp_path, 0, 60)
    selecting, checksums = Mock(wraps=log.select_tokens), []
    for select_tokens in (None, selecting):
        learner = LearnerRanks.start(config, device="cpu", actor_options=[{"num_cpus": 0}] * 2)
        assert learner.update(batches(1)[0], None, select_tokens).grad_norm > 0
        learner.describe_version(1, 0)
        checksums.append(learner.checksums(1))
        learner.stop()
    log.close()
    assert selecting.call_count == 1 and checksums[0] == checksums[1]


def check_export(directory, checksums):
    """Check that transformers loads the export, and that its weights match the checksums."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    exported = AutoModelForCausalLM.from_pretrained(directory, dtype="auto")
    assert exported.dtype == torch.float32
    assert {n: checksum(raw_bytes(p.detach())) for n, p in exported.named_parameters()} == checksums
    assert AutoTokenizer.from_pretrained(directory).eos_token == "1"


def test_impossible_start_reports_its_cause(ray, config, tmp_path):
    soon = config.model_copy(update={"deadlines": config.deadlines.model_copy(update={"start_seconds": 2.0})})
    with pytest.raises(ResourceError, match=r"rank 0 \(needs 64 CPU\).*could not be placed"):
        LearnerRanks.start(soon, device="cpu", actor_options=[{"num_cpus": 64}] * 2)
    with pytest.raises(DataError, match="Cannot load a causal language model"):
        LearnerRanks.start(make_config(tmp_path / "nothing", num_ranks=1), device="cpu")


def send(learner, members, **options):
    update = WeightUpdate(
        manifest=learner.describe_version(next(VERSIONS), 0), epoch=0, verify=True, timeout_seconds=DEADLINE
    )
    wait = learner.send(TransferRequest(tuple(members), "gloo", update, JOIN_SECONDS, **options))
    ends = time.monotonic() + 120
    while (delivery := wait(0.5)) is None:
        assert time.monotonic() < ends
    return delivery


def strike(ray, witness, pid, how=signal.SIGKILL, num_buckets=3):
    """Signal a process once a sampler has received some buckets of the next transfer."""
    seen = ray.get(witness.actor.num_buckets.remote(), timeout=60)

    def end():
        while ray.get(witness.actor.num_buckets.remote(), timeout=60) < seen + num_buckets:
            time.sleep(0.01)
        os.kill(pid, how)

    thread = threading.Thread(target=end, daemon=True)
    thread.start()
    return thread


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_sampler_that_fails_during_a_transfer_is_dropped_and_the_others_get_the_weights(ray, learner, samplers, how):
    thread = strike(ray, samplers[1], samplers[1].pid, how)
    delivery = send(learner, samplers)
    thread.join(60)
    assert set(delivery.lost) == {"s1"} and delivery.failed.keys() | delivery.receipts.keys() == {"s0", "s2"}
    left = [samplers[0], samplers[2]]
    delivery = send(learner, left)
    assert delivery.receipts.keys() == {"s0", "s2"}
    assert all(receipt.checksums == delivery.checksums for receipt in delivery.receipts.values())
    assert ray.get(samplers[0].actor.loaded.remote(), timeout=10) == delivery.checksums


@pytest.mark.timeout(1800)
def test_surviving_samplers_get_every_version_through_repeated_kills(ray, learner, request):
    chance, left = random.Random(0), []
    request.addfinalizer(lambda: [ray.kill(member.actor) for member in left])
    for kill in range(int(os.environ.get("SAMPLER_KILLS", "10"))):
        left += start_receivers(ray, 3 - len(left), pause=0.03, first=3 * kill)
        victim = chance.choice(left)
        thread = strike(ray, victim, victim.pid, num_buckets=chance.randrange(15))
        delivery = send(learner, left)
        thread.join(60)
        left.remove(victim)
        assert set(delivery.lost) <= {victim.sampler_id}
        if delivery.failed:  # Samplers that failed because another one died join again.
            delivery = send(learner, left)
        assert delivery.receipts.keys() - {victim.sampler_id} == {member.sampler_id for member in left}
        assert all(receipt.checksums == delivery.checksums for receipt in delivery.receipts.values())


def test_sampler_that_died_before_joining_does_not_delay_the_transfer(ray, learner, samplers):
    os.kill(samplers[1].pid, signal.SIGKILL)
    began = time.monotonic()
    delivery = send(learner, samplers)
    assert set(delivery.lost) == {"s1"} and set(delivery.receipts) == {"s0", "s2"}
    assert time.monotonic() - began < 60


def test_a_rank_that_dies_in_a_transfer_is_the_learners_failure(ray, learner, samplers):
    thread = strike(ray, samplers[0], learner.describe()[1][1])
    with pytest.raises(LearnerError, match="rank 1"):
        send(learner, [samplers[0], samplers[2]])
    thread.join(60)
