"""The port on which the learner listens for samplers."""

import socket

import pytest

pytest.importorskip("torch")

from quorum.errors import WeightSyncError  # noqa: E402
from quorum.learner.transfer import listen  # noqa: E402


def test_error_for_a_busy_port_names_the_port_and_the_setting():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(WeightSyncError, match=rf"{port}.*sync\.port"):
            listen("127.0.0.1", port)
