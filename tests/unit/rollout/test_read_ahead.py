"""Tests that a voting worker reads answers while their group generates, and that this changes no vote."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from quorum.configs.schema import VotingSection
from quorum.rollout.sampler import Sampler
from quorum.types import ActorName
from quorum.voting import early_readings
from quorum.voting.extract import BoundExtractor
from quorum.voting.phases import Phases
from tests.support.rollouts import fake_sampler, make_request

SECTION = VotingSection.model_validate({"equivalence": "exact"})
ANSWERS = ("Each of the 6 friends gets 12.", "She has 7 left.", "I cannot tell")
REQUEST = make_request(k=16, tokens=500, seed=1 << 20, reader=ActorName("voter-0", "run"))


def generate(monkeypatch, read_ahead):
    """Generate a group whose completions end over 0.4 s, beside a worker with the method `read_ahead`."""
    workers = {REQUEST.reader: SimpleNamespace(read_ahead=SimpleNamespace(remote=read_ahead))}
    monkeypatch.setattr("ray.get_actor", lambda *name: workers[name])

    async def run():
        sampler = Sampler(fake_sampler("s", answers=ANSWERS, max_thinking_tokens=400, seconds_per_token=0.001))
        await sampler.start()
        try:
            return (await sampler.generate(REQUEST))[1]
        finally:
            await sampler.stop()

    return asyncio.run(run())


@pytest.fixture
def texts_read(monkeypatch):
    texts, original = [], BoundExtractor._read_answer
    monkeypatch.setattr(BoundExtractor, "_read_answer", lambda self, text: texts.append(text) or original(self, text))
    return texts


def test_the_vote_reads_only_what_was_not_read_ahead(monkeypatch, texts_read):
    phases = Phases(SECTION)
    group = generate(monkeypatch, phases.read_ahead)
    early = set(texts_read)
    texts_read.clear()
    tally = asyncio.run(phases.tally(group))
    assert early and early.isdisjoint(texts_read)
    assert tally == asyncio.run(Phases(SECTION).tally(group))


def test_a_failed_worker_costs_no_completion(monkeypatch):
    async def fail(texts):
        raise RuntimeError("The actor has died.")

    assert len(generate(monkeypatch, fail).completions) == 16


def test_readings_are_limited_and_serve_only_their_own_extractor(monkeypatch):
    monkeypatch.setattr(early_readings, "MAX_READINGS", 2)
    early, auto = early_readings.EarlyReadings(), Phases(SECTION)._extractor(None)
    for text in ANSWERS:
        early.add(auto, text)
    assert early.attach(auto, ANSWERS).known == {ANSWERS[1]: ("7", None), ANSWERS[2]: auto.read(ANSWERS[2])}
    assert not early.attach(replace(auto, name="boxed"), ANSWERS).known
