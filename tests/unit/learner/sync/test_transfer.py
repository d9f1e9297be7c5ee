"""The port on which the learner listens for samplers."""

import socket

import pytest

from quorum.errors import WeightSyncError
from quorum.sync.wire import listen


def test_error_for_a_busy_port_names_the_port_and_the_setting():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(WeightSyncError, match=rf"{port}.*sync\.port"):
            listen("127.0.0.1", port)
