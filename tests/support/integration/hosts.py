"""Test hosts on one machine, each with its own network stack, host name, process IDs, /tmp and /dev/shm.

The hosts are connected by a bridge in a further namespace and have no route to anything else. They share the rest of
the file system, as cluster nodes share a network volume. All namespaces are anonymous, so the kernel removes them when
their processes end.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from multiprocessing.connection import wait
from pathlib import Path

from tests.support.integration.run_helpers import ROOT

SUBNET = "10.213.0"
COMMAND_SECONDS = 60.0
_HOST_NAMESPACES = ("--net", "--uts", "--mount", "--pid")
_WAIT_FOR_PARENT = "echo ready; read -r _"
"""The end of a namespace's first process. It exits when the test closes its input, even if the test was killed."""


@dataclass
class Host:
    """One test host."""

    name: str
    address: str
    pid: int
    """The host's init process, as the test sees it."""
    folder: Path
    env: Mapping[str, str]
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    @property
    def output(self) -> str:
        """Everything that the commands on this host have printed."""
        return (self.folder / f"{self.name}.log").read_text(errors="replace")

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        """Start a command on this host in the background, in the shared folder."""
        enter = ["nsenter", f"--target={self.pid}", *_HOST_NAMESPACES, "env", f"--chdir={self.folder}"]
        with (self.folder / f"{self.name}.log").open("ab") as log:
            process = subprocess.Popen(
                [*enter, *command], env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.processes.append(process)
        return process

    def power_off(self) -> None:
        """Kill every process on this host at once."""
        if self.pid:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)  # The kernel ends a PID namespace together with its init process.
            self.pid = 0
        for process in self.processes:
            process.wait(timeout=COMMAND_SECONDS)


class Network:
    """A bridge and the hosts that are connected to it."""

    def __init__(self, folder: Path, env: Mapping[str, str]) -> None:
        """`folder` is visible on all hosts, and `env` is the environment of their commands."""
        self._folder, self._env = folder, env
        self._holders: list[subprocess.Popen[bytes]] = []
        self.hosts: list[Host] = []
        self._switch = self._hold("--net", script="ip link add br0 type bridge; ip link set br0 up")

    def add_host(self, name: str) -> Host:
        """Create a host with the next free address."""
        names = self._folder / f"{name}.hosts"
        names.write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")  # Debian maps the host name to loopback too.
        script = f"hostname {name}; mount --bind {shlex.quote(str(names))} /etc/hosts; {self._private_folders(name)}"
        pid = child_of(self._hold(*_HOST_NAMESPACES, "--fork", "--kill-child", "--mount-proc", script=script))
        host = Host(name, f"{SUBNET}.{len(self.hosts) + 1}", pid, self._folder, self._env)
        self.hosts.append(host)
        _ip(self._switch, f"link add to-{name} type veth peer name eth0 netns {pid}")
        _ip(self._switch, f"link set to-{name} master br0 up")
        for command in (f"address add {host.address}/24 dev eth0", "link set eth0 up", "link set lo up"):
            _ip(pid, command)
        return host

    def cut_off(self, host: Host) -> None:
        """Drop all packets to and from a host without resetting its connections."""
        _ip(self._switch, f"link set to-{host.name} nomaster")

    def close(self) -> None:
        """End all hosts and the bridge."""
        for host in self.hosts:
            host.power_off()
        for holder in self._holders:
            holder.communicate(timeout=COMMAND_SECONDS)

    def _private_folders(self, name: str) -> str:
        """Return commands that give a host an empty /tmp and /dev/shm. Shared folders under /tmp stay visible."""
        staging = self._folder / f"{name}.tmp"
        staging.mkdir()
        commands = [["mount", "-t", "tmpfs", "tmpfs", staging]]
        for shared in (ROOT, Path(sys.prefix), self._folder):
            if shared.is_relative_to("/tmp"):
                inside = staging / shared.relative_to("/tmp")
                commands += [["mkdir", "-p", inside], ["mount", "--bind", shared, inside]]
        commands += [["mount", "--rbind", staging, "/tmp"], ["mount", "-t", "tmpfs", "tmpfs", "/dev/shm"]]
        return "; ".join(shlex.join(map(str, command)) for command in commands)

    def _hold(self, *options: str, script: str) -> int:
        """Create namespaces, run `script` in them and keep them alive. Return the process ID of `unshare`."""
        command = ["unshare", *options, "bash", "-ec", f"{script}; {_WAIT_FOR_PARENT}"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        self._holders.append(holder)
        assert holder.stdout is not None
        answer = holder.stdout.readline() if wait([holder.stdout], COMMAND_SECONDS) else b"timeout"
        if answer != b"ready\n":
            holder.kill()
            raise OSError(answer.decode(errors="replace").strip())
        return holder.pid


def child_of(pid: int) -> int:
    """Return the only child of a process, such as the command that `Host.start` runs."""
    import psutil

    [child] = psutil.Process(pid).children()
    return int(child.pid)


def _ip(pid: int, arguments: str) -> None:
    """Run `ip` in the network namespace of a process."""
    command = ["nsenter", f"--target={pid}", "--net", "ip", *arguments.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS)
    if done.returncode:
        raise OSError(f"ip {arguments}: {done.stderr.strip()}")


@contextmanager
def network(folder: Path, env: Mapping[str, str]) -> Iterator[Network]:
    """Yield an empty network, and end all its hosts afterwards."""
    made = Network(folder, env)
    try:
        yield made
    finally:
        made.close()


def why_unavailable(folder: Path) -> str:
    """Try to create one host in `folder`. Return why that fails, or an empty string if it works."""
    try:
        with network(folder, os.environ) as trial:
            trial.add_host("trial")
    except OSError as error:
        return f"Test hosts need root, util-linux and iproute2 to create namespaces: {error}"
    return ""
