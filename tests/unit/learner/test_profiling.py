"""Tests of PyTorch profiles and of the peak GPU memory."""

from __future__ import annotations

import gzip
import re
from pathlib import Path

import pytest
import torch

from quorum.utils.profiling import DecodeProfiles, Profile, peak_gpu_memory


@pytest.mark.parametrize(("skip", "limit", "recorded"), [(0, 9, "0123"), (1, 2, "12"), (2, None, "23")])
def test_a_profile_holds_the_chosen_iterations(tmp_path: Path, skip: int, limit: int | None, recorded: str) -> None:
    profile = Profile(tmp_path / "new", "rank", skip=skip, limit=limit)
    for index in range(4):
        with torch.profiler.record_function(f"iteration {index}"):
            torch.ones(2)
        profile.advance()
    profile.finish()
    text = gzip.decompress((tmp_path / "new" / "rank.json.gz").read_bytes()).decode()
    assert set(re.findall(r"iteration (\d)", text)) == set(recorded)


def test_a_profile_that_cannot_be_written_only_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "file").touch()
    Profile(tmp_path / "file", "rank").finish()
    assert "Cannot write the profile" in caplog.text


def test_peak_memory_excludes_what_other_processes_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    gpu = {"is_initialized": True, "max_memory_allocated": 45, "memory_reserved": 50, "mem_get_info": (10, 80)}
    for name, value in gpu.items():
        monkeypatch.setattr(torch.cuda, name, lambda value=value: value)
    assert peak_gpu_memory() == (0.75, 45)


def test_a_sampler_profiles_its_first_passes_and_its_long_tail(tmp_path: Path) -> None:
    profiles = DecodeProfiles(tmp_path, "sampler")
    for index, num_sequences in enumerate([2] + [100] * 29 + [11] * 10 + [10] * 5 + [1] * 30):
        profiles.begin_pass(num_sequences)
        with torch.profiler.record_function(f"pass {index}"):
            pass
    profiles.finish()
    texts = {file.name: gzip.decompress(file.read_bytes()).decode() for file in tmp_path.iterdir()}
    recorded = {name: sorted(map(int, re.findall(r'"pass (\d+)"', text))) for name, text in texts.items()}
    assert recorded == {"sampler.json.gz": [*range(16)], "sampler-tail.json.gz": [*range(40, 56)]}
