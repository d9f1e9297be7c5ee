"""Records and refuses the requests that a test's Python processes would send to other machines.

`guarded` installs this file as the `sitecustomize` module of a process and its children. Ray's cloud detection and
usage report are replaced by mocks, and an audit hook refuses all other outside traffic of Python's socket module.
Sockets that native code opens are not seen.
"""

from __future__ import annotations

import ipaddress
import os
import shutil
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

LOG = Path(__file__).with_name("requests.log")
RAY_IS_MOCKED = "Ray's dashboard process started with mocks"
"""The log line that shows that the guard was active in the process that would send Ray's requests."""


def guarded(folder: Path, env: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of `env` in which Python processes load the guard and log to `folder`."""
    folder.mkdir(parents=True, exist_ok=True)
    shutil.copy(__file__, folder / "sitecustomize.py")
    path = os.pathsep.join(filter(None, [str(folder), env.get("PYTHONPATH")]))
    return {**env, "PYTHONPATH": path, "no_proxy": "*"}  # A proxy on this machine would hide a request's target.


def recorded(folder: Path) -> set[str]:
    """Return the lines that the processes of `guarded(folder, ...)` have logged."""
    log = folder / LOG.name
    return set(log.read_text().splitlines()) if log.exists() else set()


def outside_host(event: str, args: tuple[Any, ...]) -> str | None:
    """Return the other machine that an audit event would contact or look up, or None if there is none."""
    if event in ("socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"):
        host = args[0]
    elif event in ("socket.connect", "socket.sendto", "socket.sendmsg") and isinstance(args[1], tuple):
        if event == "socket.connect" and args[0].type == socket.SOCK_DGRAM:
            return None  # This sends nothing. Libraries use it to find the machine's own address.
        host = args[1][0]
    else:
        return None
    host = host.decode() if isinstance(host, bytes) else host
    return None if not isinstance(host, str) or _is_this_machine(host) else host


def _is_this_machine(host: str) -> bool:
    if host in ("", "localhost", socket.gethostname()):
        return True
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    if address.is_loopback or address.is_unspecified:
        return True
    import psutil

    return any(host == one.address for interface in psutil.net_if_addrs().values() for one in interface)


def _record(line: str) -> None:
    with LOG.open("a") as log:
        log.write(line + "\n")


def _refuse_outside(event: str, args: tuple[Any, ...]) -> None:
    if event.startswith("socket.") and (host := outside_host(event, args)):
        _record(f"{event} {host}")
        raise ConnectionRefusedError(f"Tests must not contact {host}.")


def _mock_ray() -> None:
    from unittest import mock

    from ray._common.usage import usage_lib

    mock.patch.object(usage_lib, "get_cloud_from_metadata_requests", lambda: _record("cloud detection")).start()
    mock.patch.object(usage_lib.UsageReportClient, "report_usage_data", lambda *_: _record("usage report")).start()
    _record(RAY_IS_MOCKED)


if __name__ == "sitecustomize":
    sys.addaudithook(_refuse_outside)
    if any(Path(word).name == "dashboard.py" for word in sys.orig_argv):
        _mock_ray()
