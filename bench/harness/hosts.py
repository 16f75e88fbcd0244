"""Simulates hosts that can become unreachable, using network namespaces on a bridge whose ports can be disabled.

Example:
    own_network()                       # Call this first: it moves the process to a new network namespace.
    hosts = Hosts(offspring, directory)
    host = hosts.add()                  # 10.77.0.2; this process is 10.77.0.1.
    subprocess.Popen([*host.prefix, "python", …])
    hosts.disconnect(host)              # All packets are dropped, without resets or refusals.
    hosts.reconnect(host)

All devices exist in this process's own network namespace, which the kernel removes with its last
process. The machine's network is not modified.
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from harness.offspring import ProcessTracker

HERE = "10.77.0.1"
"""The address of this process on the bridge."""
_MARK = "BENCH_OWN_NETWORK"
_NAMESPACE_TIMEOUT = 10.0
_BUCKET = ("burst", "128k", "latency", "50ms")
"""The burst holds a whole 64 KB offloaded segment, and the queue is long enough to avoid
retransmission timeouts.
"""


class NoNetworks(Exception):
    """Raised if network namespaces cannot be created on this machine.

    The message gives the reason.
    """


@dataclass(frozen=True)
class Host:
    """A simulated host: a network namespace that is connected to the bridge.

    Attributes:
        address: The host's IP address.
        prefix: The command prefix that runs a program on the host.
        port: The name of the host's port on the bridge.
    """

    address: str
    prefix: tuple[str, ...]
    port: str


def own_network(*namespaces: str) -> None:
    """Re-execute this program in a new network namespace. Returns only in the re-executed process.

    Args:
        namespaces: Options of `unshare` that create further namespaces, such as `--mount`.

    Raises:
        NoNetworks: If the namespace cannot be created.
    """
    if os.environ.get(_MARK):
        _ip("link", "set", "lo", "up")
        return
    if missing := [tool for tool in ("unshare", "nsenter", "ip") if shutil.which(tool) is None]:
        raise NoNetworks(f"{' and '.join(missing)} not found")
    stderr_text = ""
    for unshare in (["unshare", "--net"], ["unshare", "--user", "--map-root-user", "--net"]):
        unshare.extend(namespaces)
        tried = subprocess.run([*unshare, "true"], capture_output=True, text=True, check=False)
        if tried.returncode == 0:
            os.environ[_MARK] = "1"
            os.execvp(unshare[0], [*unshare, sys.executable, *sys.argv])  # noqa: S606 - Restarts this program.
        stderr_text = tried.stderr.strip()
    raise NoNetworks(stderr_text)


class Hosts:
    """A network bridge with simulated hosts that can be disconnected and reconnected.

    Args:
        mbit: The bandwidth of each host in each direction, in Mbit/s. 0 means no limit.
    """

    _ports = itertools.count()
    """Counter for unique port names, because the kernel removes the port of a finished host
    asynchronously.
    """

    def __init__(self, offspring: ProcessTracker, directory: Path, *, mbit: float = 0.0) -> None:
        self._offspring = offspring
        self._mbit = mbit
        self._directory = directory
        self._made = 0
        _ip("link", "add", "br0", "type", "bridge")
        _ip("address", "add", f"{HERE}/24", "dev", "br0")
        _ip("link", "set", "br0", "up")

    def add(self) -> Host:
        """Create a host and connect it to the bridge."""
        self._made += 1
        # An idle process keeps the namespace alive.
        first = self._offspring.start(
            ["unshare", "--net", "sleep", "infinity"],
            tag="hosts",
            log=self._directory / "hosts.log",
            env={},
            cwd=self._directory,
        )
        _wait_for_namespace(first.pid)
        prefix = ("nsenter", f"--net=/proc/{first.pid}/ns/net", "--")
        host = Host(f"10.77.0.{self._made + 1}", prefix, f"p{next(self._ports)}")
        _ip(
            "link",
            "add",
            host.port,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            str(first.pid),
        )
        _ip("link", "set", host.port, "master", "br0")
        _ip("link", "set", host.port, "up")
        _ip("link", "set", "lo", "up", inside=host)
        _ip("address", "add", f"{host.address}/24", "dev", "eth0", inside=host)
        _ip("link", "set", "eth0", "up", inside=host)
        if self._mbit:
            limit = ("root", "tbf", "rate", f"{self._mbit:g}mbit", *_BUCKET)
            # The traffic from the host.
            _configure("tc", "qdisc", "add", "dev", "eth0", *limit, inside=host)
            _configure("tc", "qdisc", "add", "dev", host.port, *limit)  # The traffic to the host.
        return host

    def disconnect(self, host: Host) -> float:
        """Disable a host's bridge port, and return the wall-clock time just before that."""
        at = time.time()
        _ip("link", "set", host.port, "down")
        return at

    def reconnect(self, host: Host) -> None:
        """Enable a host's bridge port again."""
        _ip("link", "set", host.port, "up")

    def close(self) -> None:
        """Delete the bridge, so that a new one can be created.

        The hosts disappear when their processes exit.
        """
        _ip("link", "delete", "br0")


def _ip(*args: str, inside: Host | None = None) -> None:
    _configure("ip", *args, inside=inside)


def _configure(*args: str, inside: Host | None = None) -> None:
    command = [*(inside.prefix if inside else ()), *args]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise NoNetworks(f"{' '.join(args)}: {done.stderr.strip()}")


def _wait_for_namespace(pid: int) -> None:
    """Wait until a process has moved to a different network namespace than this one."""
    ours = Path("/proc/self/ns/net").readlink()
    deadline = time.monotonic() + _NAMESPACE_TIMEOUT
    while Path(f"/proc/{pid}/ns/net").readlink() == ours:
        if time.monotonic() > deadline:
            raise NoNetworks(f"process {pid} failed to create a network namespace")
        time.sleep(0.005)
