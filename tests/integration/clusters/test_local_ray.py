"""Tests that a local Ray instance keeps only the processes that a run needs."""

import time

import pytest

from tests.support.integration.local_ray import local_ray

pytestmark = [pytest.mark.stack, pytest.mark.slow]
UNUSED = ("monitor.py", "dashboard.py", "ray.dashboard.modules.usage", "ray::IDLE")


def test_unused_services_and_workers_end():
    ray, psutil = local_ray(), pytest.importorskip("psutil")
    assert ray.get(ray.remote(lambda: 7).remote(), timeout=60) == 7
    deadline = time.monotonic() + 30
    while True:
        children = psutil.Process().children(recursive=True)
        commands = [child.as_dict(["cmdline", "name"], ad_value="") for child in children if child.is_running()]
        titles = [" ".join([one["name"], *(one["cmdline"] or [])[:4]]) for one in commands]
        left = [title for title in titles if any(word in title for word in UNUSED)]
        if not left:
            break
        assert time.monotonic() < deadline, left
        time.sleep(0.5)
    assert any("raylet" in title for title in titles)
