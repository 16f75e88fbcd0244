"""Emulates hosts without root: each host is a network namespace on a bridge, all inside one user
namespace.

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
import subprocess
from types import TracebackType
from typing import Self

NETWORK = "10.77.0"
UNUSED_MAC = "02:00:00:00:00:99"
"""Packets that are sent to this address are dropped."""


class NoHosts(Exception):
    """A namespace could not be created or configured."""


@dataclasses.dataclass(frozen=True)
class Host:
    """One host.

    Attributes:
        name: The name of the host and of its switch port.
        address: The IPv4 address.
        pid: The process that keeps the namespace alive.
    """

    name: str
    address: str
    pid: int

    @property
    def wrap(self) -> tuple[str, ...]:
        """The prefix that runs a command on this host."""
        return _enter(self.pid, "-n")


class Hosts:
    """A switch and the hosts that are connected to it. Use it as a context manager."""

    def __init__(self) -> None:
        self._held: list[subprocess.Popen[bytes]] = []
        self.hosts: dict[str, Host] = {}
        self._switch = 0

    def __enter__(self) -> Self:
        try:
            self._switch = self._hold(["unshare", "-U", "-r", "-n"])
            for bridge in ("br0", "br1"):
                self.switch("ip", "link", "add", "name", bridge, "type", "bridge")
                self.switch("ip", "link", "set", "dev", bridge, "up")
        except (OSError, NoHosts) as error:
            self._end()
            raise NoHosts(f"no network namespaces here: {error}") from error
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._end()

    def _hold(self, wrap: list[str]) -> int:
        # `cat` echoes a line once it is running, and exits when the pipe is closed.
        holder = subprocess.Popen(
            [*wrap, "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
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
        return holder.pid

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
        return _enter(self._switch, "-n")

    def switch(self, *command: str) -> str:
        """Run a command in the switch's namespace, and return its output."""
        return _run([*self.wrap, *command])

    def at(self, host: Host, *command: str) -> str:
        """Run a command on a host, and return its output."""
        return _run([*host.wrap, *command])

    def add(self, name: str) -> Host:
        """Create a host and connect it to the switch."""
        pid = self._hold([*_enter(self._switch), "unshare", "-n"])
        host = Host(name, f"{NETWORK}.{len(self.hosts) + 1}", pid)
        self.hosts[name] = host
        self.switch(
            "ip",
            "link",
            "add",
            "name",
            name,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            str(pid),
        )
        self.at(host, "ip", "addr", "add", f"{host.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            self.at(host, "ip", "link", "set", "dev", device, "up")
        self.switch("ip", "link", "set", "dev", name, "up")
        self.plug(host)
        return host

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
        self.at(
            sender,
            "ip",
            "neigh",
            "replace",
            to.address,
            "lladdr",
            UNUSED_MAC,
            "dev",
            "eth0",
            "nud",
            "permanent",
        )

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


def _enter(pid: int, *more: str) -> tuple[str, ...]:
    return ("nsenter", "-t", str(pid), "-U", *more, "--preserve-credentials")


def _run(command: list[str]) -> str:
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode:
        raise NoHosts(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout
