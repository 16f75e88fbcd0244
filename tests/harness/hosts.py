"""Emulates hosts without root: each host is a network namespace on a bridge.

Example:

    with Hosts() as hosts:
        a, b = hosts.add("a"), hosts.add("b")
        subprocess.run([*a.wrap, "ping", b.address])
        hosts.unplug(a)             # Packets are dropped, and no peer receives a reset.

A `cat` process that reads from the test process keeps each namespace alive, so the kernel removes
the namespaces even if the test process crashes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import shutil
import subprocess
import sys
import time
from typing import Self

NETWORK = "10.77.0"
UNUSED_MAC = "02:00:00:00:00:99"
"""Packets that are sent to this address are dropped."""


LOCAL_ADDRESS = f"{NETWORK}.254"
"""The address of this process on a local switch."""
_BRIDGES = ("br0", "br1")
_MARK = "HARNESS_PRIVATE_NETWORK"
# The kernel removes the port of a host asynchronously, so default names are never reused.
_host_numbers = itertools.count()


class NoHosts(OSError):
    """A namespace could not be created or configured."""


@dataclasses.dataclass(frozen=True)
class Host:
    """One host.

    Attributes:
        name: The name of the host and of its switch port.
        address: The IPv4 address.
        pid: The process that keeps the namespace alive.
        wrap: The prefix that runs a command on this host.
    """

    name: str
    address: str
    pid: int
    wrap: tuple[str, ...]


def enter_private_network(*namespaces: str) -> None:
    """Re-execute this program in a new network namespace. Returns only in the re-executed process.

    Args:
        namespaces: Options of `unshare` that create further namespaces, such as `--mount`.

    Raises:
        NoHosts: If the namespace cannot be created.
    """
    if os.environ.get(_MARK):
        _run(["ip", "link", "set", "lo", "up"])
        return
    if missing := [tool for tool in ("unshare", "nsenter", "ip") if shutil.which(tool) is None]:
        raise NoHosts(f"{' and '.join(missing)} not found")
    stderr_text = ""
    for unshare in (["unshare", "--net"], ["unshare", "--user", "--map-root-user", "--net"]):
        unshare.extend(namespaces)
        tried = subprocess.run([*unshare, "true"], capture_output=True, text=True, check=False)
        if tried.returncode == 0:
            os.environ[_MARK] = "1"
            os.execvp(unshare[0], [*unshare, sys.executable, *sys.argv])
        stderr_text = tried.stderr.strip()
    raise NoHosts(stderr_text)


class Hosts:
    """A switch and the hosts that are connected to it. Use it as a context manager.

    Args:
        local: Whether the switch is in this process's network namespace, so that this process can
            reach the hosts. This requires `enter_private_network`.
        mbit: The bandwidth of each host in each direction, in Mbit/s.
    """

    def __init__(self, *, local: bool = False, mbit: float | None = None) -> None:
        assert not local or _MARK in os.environ, "the machine's network must not be modified"
        self.hosts: dict[str, Host] = {}
        self._local = local
        self._mbit = mbit
        self._held: list[subprocess.Popen[bytes]] = []
        self._switch = os.getpid()

    def __enter__(self) -> Self:
        try:
            if not self._local:
                self._switch = self._hold(["unshare", "-U", "-r", "-n"])
            for bridge in _BRIDGES:
                self.switch("ip", "link", "add", "name", bridge, "type", "bridge")
                self.switch("ip", "link", "set", "dev", bridge, "up")
            if self._local:
                self.switch("ip", "addr", "add", f"{LOCAL_ADDRESS}/24", "dev", "br0")
        except OSError as error:
            self._end()
            raise NoHosts(f"failed to create network namespaces: {error}") from error
        return self

    def __exit__(self, *_: object) -> None:
        self._end()
        if self._local:
            for bridge in _BRIDGES:
                self.switch("ip", "link", "delete", bridge)

    def _hold(self, wrap: list[str]) -> int:
        # `cat` echoes a line once it is running, and exits when the pipe is closed.
        holder = subprocess.Popen(
            [*wrap, "cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        self._held.append(holder)
        assert holder.stdin is not None
        assert holder.stdout is not None
        assert holder.stderr is not None
        with contextlib.suppress(BrokenPipeError):
            holder.stdin.write(b"here\n")
            holder.stdin.flush()
        if holder.stdout.readline() != b"here\n":
            raise OSError(holder.stderr.read().decode())
        holder.stdout.close()
        holder.stderr.close()
        return holder.pid

    def _enter(self, pid: int) -> tuple[str, ...]:
        user = () if self._local else ("-U", "--preserve-credentials")
        return ("nsenter", "-t", str(pid), *user, "-n")

    def _end(self) -> None:
        for holder in reversed(self._held):
            holder.kill()
            holder.wait()
            for pipe in (holder.stdin, holder.stdout, holder.stderr):
                if pipe is not None:
                    with contextlib.suppress(BrokenPipeError):
                        pipe.close()
        self._held.clear()

    @property
    def wrap(self) -> tuple[str, ...]:
        """The prefix that runs a command in the switch's namespace."""
        return () if self._local else self._enter(self._switch)

    def switch(self, *command: str) -> str:
        """Run a command in the switch's namespace, and return its output."""
        return _run([*self.wrap, *command])

    def at(self, host: Host, *command: str) -> str:
        """Run a command on a host, and return its output."""
        return _run([*host.wrap, *command])

    def add(self, name: str | None = None) -> Host:
        """Create a host and connect it to the switch."""
        if name is None:
            name = f"host{next(_host_numbers)}"
        pid = self._hold([*self.wrap, "unshare", "-n"])
        host = Host(name, f"{NETWORK}.{len(self.hosts) + 1}", pid, self._enter(pid))
        self.hosts[name] = host
        self.switch(*f"ip link add name {name} type veth peer name eth0 netns {pid}".split())
        self.at(host, "ip", "addr", "add", f"{host.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            self.at(host, "ip", "link", "set", "dev", device, "up")
        self.switch("ip", "link", "set", "dev", name, "up")
        self.plug(host)
        if self._mbit is not None:
            # The burst holds a whole offloaded segment. The queue avoids retransmission timeouts.
            limit = f"root tbf rate {self._mbit:g}mbit burst 128k latency 50ms".split()
            self.at(host, "tc", "qdisc", "add", "dev", "eth0", *limit)
            self.switch("tc", "qdisc", "add", "dev", name, *limit)
        return host

    def link_down(self, host: Host) -> float:
        """Take away a host's carrier, and return the wall-clock time just before that."""
        now = time.time()
        self.switch("ip", "link", "set", "dev", host.name, "down")
        return now

    def link_up(self, host: Host) -> None:
        """Revert `link_down`."""
        self.switch("ip", "link", "set", "dev", host.name, "up")

    def unplug(self, host: Host) -> None:
        """Silently drop all packets from and to a host."""
        self.switch("ip", "link", "set", "dev", host.name, "nomaster")

    def plug(self, host: Host) -> None:
        """Reconnect a host after `unplug` or `split`."""
        self.switch("ip", "link", "set", "dev", host.name, "master", "br0")

    def split(self, *hosts: Host) -> None:
        """Move hosts to a separate switch, where they can reach only each other."""
        for host in hosts:
            self.switch("ip", "link", "set", "dev", host.name, "master", "br1")

    def lose(self, sender: Host, to: Host) -> None:
        """Drop the packets from one host to another, but not those in the opposite direction."""
        entry = f"{to.address} lladdr {UNUSED_MAC} dev eth0 nud permanent"
        self.at(sender, "ip", "neigh", "replace", *entry.split())

    def deliver(self, sender: Host, to: Host) -> None:
        """Revert `lose`."""
        self.at(sender, "ip", "neigh", "del", to.address, "dev", "eth0")

    def cut(self, a: Host, b: Host) -> None:
        """Drop all packets between two hosts."""
        self.lose(a, b)
        self.lose(b, a)

    def heal(self, a: Host, b: Host) -> None:
        """Revert `cut`."""
        self.deliver(a, b)
        self.deliver(b, a)

    def reset(self, a: Host, b: Host) -> int:
        """Reset all TCP connections between two hosts, and return their number."""
        killed = self.at(a, "ss", "-K", "-H", "-t", "-n", "dst", b.address)
        return len(killed.splitlines())

    def slow(self, host: Host, rate: str) -> None:
        """Limit a host's outgoing bandwidth. The rate has the format of `tc`, such as `2mbit`."""
        shaped = f"dev eth0 root tbf rate {rate} burst 16k latency 400ms"
        self.at(host, "tc", "qdisc", "replace", *shaped.split())

    def fast(self, host: Host) -> None:
        """Revert `slow`."""
        self.at(host, "tc", "qdisc", "del", "dev", "eth0", "root")


def _run(command: list[str]) -> str:
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode:
        raise NoHosts(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout
