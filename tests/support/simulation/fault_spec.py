"""A small text language that describes simulated faults, one per line.

    at 5 crash 25% power
    at 10 part 30% for 20
    at 3 lossy 1% 80% for 20

Each line gives the start time, the fault type, its arguments and an optional duration. A node count
is a number or a percentage of the cluster. `FAULT_TYPES` lists all fault types. A fault with a
duration ends automatically.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from .cluster import Cluster
    from .processes.node import Node


@dataclasses.dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject, parsed from one line of a scenario."""

    at: float  # Start time in seconds of simulated time.
    kind: str  # Key in `FAULT_TYPES`.
    words: tuple[str, ...] = ()  # Unparsed arguments.
    seconds: float | None = None  # Duration in seconds, or None if the fault has no duration.

    def __str__(self) -> str:
        """Format the fault as a scenario line."""
        lasts = "" if self.seconds is None else f" for {self.seconds:g}"
        return " ".join([f"at {self.at:g} {self.kind}", *self.words]) + lasts

    @property
    def ends(self) -> float:
        """The time in seconds at which the fault ends, not counting recovery."""
        return self.at + (self.seconds or 0.0)


def parse(line: str) -> Fault:
    """Parse a fault line, and raise ValueError if it is invalid."""
    words = line.split()
    if len(words) < 3 or words[0] != "at":
        raise ValueError(f"not a fault: {line!r} (expected: at SECONDS TYPE …)")
    seconds = None
    if len(words) > 4 and words[-2] == "for":
        seconds = float(words[-1])
        words = words[:-2]
    kind = words[2]
    if kind not in FAULT_TYPES:
        raise ValueError(f"unknown fault {kind!r}; expected one of {', '.join(FAULT_TYPES)}")
    wanted = FAULT_TYPES[kind]
    if len(words) - 3 != len(wanted.words):
        raise ValueError(
            f"{kind} requires: {' '.join(wanted.words) or 'no arguments'}; got {line!r}"
        )
    if (seconds is not None) < wanted.lasts:
        raise ValueError(f"{kind} requires: for SECONDS; got {line!r}")
    return Fault(float(words[1]), kind, tuple(words[3:]), seconds)


def share(word: str) -> float:
    """Parse a fraction or a percentage. For example, `5%` is 0.05."""
    return float(word.removesuffix("%")) / (100 if word.endswith("%") else 1)


Act: TypeAlias = "Callable[[Cluster, Fault], None]"


def inject(cluster: Cluster, fault: Fault) -> None:
    """Inject a fault into the cluster immediately."""
    cluster.note(f"fault: {fault}")
    FAULT_TYPES[fault.kind].act(cluster, fault)


def _drawn(cluster: Cluster, fault: Fault) -> list[Node]:
    word = fault.words[0]
    number = round(share(word) * len(cluster.nodes)) if word.endswith("%") else int(word)
    nodes = cluster.draw(max(1, number))
    cluster.note(f"  {' '.join(n.name for n in nodes)}")
    return nodes


def _seconds(fault: Fault) -> float:
    return fault.seconds if fault.seconds is not None else 0.0


def _crash(cluster: Cluster, fault: Fault) -> None:
    cluster.crash(_drawn(cluster, fault), "killed" if fault.words[1] == "killed" else "power")


def _worker_kill(cluster: Cluster, fault: Fault) -> None:
    for node in _drawn(cluster, fault):
        cluster.kill_worker(node)


def _restart(cluster: Cluster, fault: Fault) -> None:
    nodes = _drawn(cluster, fault)
    cluster.crash(nodes, "killed" if fault.words[1] == "killed" else "power")
    cluster.clock.after(_seconds(fault), cluster.restart, nodes)


def _boot(cluster: Cluster, _fault: Fault) -> None:
    cluster.restart([node for node in cluster.nodes if not node.up])


def _rolling(cluster: Cluster, fault: Fault) -> None:
    nodes, every = _drawn(cluster, fault), float(fault.words[1])
    for i, node in enumerate(nodes):
        cluster.clock.after(i * every, cluster.crash, [node], "killed")
        cluster.clock.after(i * every + _seconds(fault), cluster.restart, [node])


def _on_every_path(what: str) -> Act:
    def act(cluster: Cluster, fault: Fault) -> None:
        before = getattr(cluster.network, what)
        setattr(cluster.network, what, share(fault.words[0]))
        if fault.seconds is not None:
            cluster.clock.after(fault.seconds, setattr, cluster.network, what, before)

    return act


def _flip(cluster: Cluster, fault: Fault) -> None:
    nodes, every = _drawn(cluster, fault), float(fault.words[2])
    direction = "in" if fault.words[1] == "in" else "out"
    for i in range(max(1, int(_seconds(fault) / (2 * every)))):
        cluster.clock.after(2 * i * every, cluster.block_traffic, nodes, every, direction)


def _jump(cluster: Cluster, fault: Fault) -> None:
    for node in _drawn(cluster, fault):
        node.skew += float(fault.words[1])


def _hub_kill(cluster: Cluster, fault: Fault) -> None:
    hub = cluster.hubs[int(fault.words[0]) % len(cluster.hubs)]
    hub.kill()
    cluster.clock.after(_seconds(fault), hub.start)


def _hub_stop(cluster: Cluster, fault: Fault) -> None:
    hub = cluster.hubs[int(fault.words[0]) % len(cluster.hubs)]
    if hub.running:
        hub.stop()
        cluster.clock.after(_seconds(fault), hub.resume)


@dataclasses.dataclass(frozen=True, slots=True)
class FaultType:
    """The syntax and implementation of one type of fault."""

    words: tuple[str, ...]  # Placeholders for the required arguments.
    lasts: bool  # Whether `for SECONDS` is required.
    description: str  # A description for readers of this table.
    act: Act  # Function that injects the fault.


FAULT_TYPES: dict[str, FaultType] = {
    "crash": FaultType(
        ("COUNT", "power|killed"),
        False,
        "nodes lose power, or all their processes are killed",
        _crash,
    ),
    "restart": FaultType(
        ("COUNT", "power|killed"), True, "nodes crash and reboot after the duration", _restart
    ),
    "boot": FaultType((), False, "all crashed nodes reboot", _boot),
    "rolling": FaultType(
        ("COUNT", "EVERY"), True, "nodes are killed and rebooted one at a time", _rolling
    ),
    "worker-kill": FaultType(
        ("COUNT",), False, "worker processes are killed; agents keep running", _worker_kill
    ),
    "freeze": FaultType(
        ("COUNT",),
        True,
        "all processes on the nodes are suspended",
        lambda c, f: c.freeze(_drawn(c, f), _seconds(f)),
    ),
    "loss": FaultType(
        ("SHARE",), False, "a fraction of all packets is lost", _on_every_path("loss")
    ),
    "duplicate": FaultType(
        ("SHARE",), False, "a fraction of datagrams is duplicated", _on_every_path("duplication")
    ),
    "reorder": FaultType(
        ("SHARE",), False, "a fraction of datagrams is delayed", _on_every_path("reorder")
    ),
    "starve": FaultType(
        ("COUNT",),
        False,
        "nodes process packets 0.5 to 2.5 s late",
        lambda c, f: c.starve(_drawn(c, f), f.seconds),
    ),
    "wall": FaultType(
        ("COUNT", "in|out"),
        True,
        "inbound or outbound traffic of the nodes is blocked",
        lambda c, f: c.block_traffic(
            _drawn(c, f), _seconds(f), "in" if f.words[1] == "in" else "out"
        ),
    ),
    "flip": FaultType(
        ("COUNT", "in|out", "EVERY"), True, "traffic is alternately blocked and unblocked", _flip
    ),
    "lossy": FaultType(
        ("COUNT", "SHARE"),
        True,
        "a fraction of the packets sent to the nodes is lost",
        lambda c, f: c.drop_inbound(_drawn(c, f), share(f.words[1]), _seconds(f)),
    ),
    "mute": FaultType(
        ("COUNT",),
        True,
        "only the gossip packets of the nodes are dropped",
        lambda c, f: c.mute(_drawn(c, f), _seconds(f)),
    ),
    "part": FaultType(
        ("COUNT",),
        True,
        "nodes are partitioned from the other nodes and the broker",
        lambda c, f: c.part(_drawn(c, f), _seconds(f)),
    ),
    "outage": FaultType((), True, "the broker is down", lambda c, f: c.outage(_seconds(f))),
    "jump": FaultType(
        ("COUNT", "SECONDS"), False, "the wall clocks of the nodes jump by SECONDS", _jump
    ),
    "hub-kill": FaultType(
        ("NUMBER",), True, "a membership service is killed and later restarted", _hub_kill
    ),
    "hub-stop": FaultType(("NUMBER",), True, "a membership service is suspended", _hub_stop),
}
"""All fault types by name."""
