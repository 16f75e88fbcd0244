"""Golden-file tests of the membership service, with the scenarios in `scenarios/*.txt`.

Each block of a file has commands, a `----` line and the expected output. Blank lines separate
blocks, and `#` starts a comment. Times are seconds since the start of the block. To regenerate the
output, run `REWRITE=1 pytest tests/unit/services/membership/test_scenarios.py` and review the diff.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from reknit.events import (
    Event,
    JobFinished,
    ProcessStateChanged,
    TargetsSet,
    WorkerRefused,
    WorldChanged,
)
from reknit.services.membership.state import MembershipState
from support.membership.fake_cluster import FakeCluster, FakeService

SCENARIO_DIR = Path(__file__).parent / "scenarios"


class ScenarioRunner:
    """Runs scenario commands on a fake cluster and records the decisions of the membership
    service.
    """

    def __init__(self) -> None:
        self.cluster = FakeCluster(submit=False)

    def block(self, commands: list[str]) -> list[str]:
        begin, seen, probes = self.cluster.now, len(self.cluster.log), len(self.cluster.probes)
        times: dict[int, float] = {}
        publish = self.cluster.publish

        def record_time(event: Event, id_: str = "", expect_last: int | None = None) -> bool:
            times[len(self.cluster.log)] = self.cluster.now - begin
            return publish(event, id_, expect_last)

        self.cluster.publish = record_time  # type: ignore[method-assign]
        try:
            for command in commands:
                self.do(command)
        finally:
            self.cluster.publish = publish  # type: ignore[method-assign]
        out = [
            f"{times[seen + i]:6.3f}  {line}"
            for i, (_, event, _) in enumerate(self.cluster.log[seen:])
            if (line := format_event(event))
        ]
        probed = [d.worker for d in self.cluster.probes[probes:]]
        return out + ([f"        probed: {' '.join(probed)}"] if probed else [])

    def do(self, command: str) -> None:
        name, *words = shlex.split(command)
        options = dict(w.split("=", 1) for w in words if "=" in w)
        names = [w for w in words if "=" not in w]
        handlers: dict[str, Callable[[list[str], dict[str, str]], None]] = {
            "submit": self.submit,
            "register": self.register,
            "again": self.reregister,
            "kill": lambda names, _: [self.cluster.kill(n) for n in names] and None,
            "kill-node": self.kill_node,
            "vanish": self.vanish,
            "freeze": self.freeze,
            "thaw": self.thaw,
            "broken": lambda names, _: [self.cluster.broken(*n.split(">")) for n in names] and None,
            "leaving": lambda names, _: [self.cluster.leaving(n) for n in names] and None,
            "idle": lambda names, _: [self.cluster.idle(n) for n in names] and None,
            "finished": lambda names, o: (
                [self.cluster.finished(n, int(o.get("step", 10))) for n in names] and None
            ),
            "failed": lambda names, o: self.cluster.failed(
                names[0], o["error"], int(o.get("step", 0))
            ),
            "committed": lambda names, _: self.cluster.committed(int(names[0])),
            "drain": lambda names, _: self.cluster.drain(names[0]),
            "scale": lambda names, _: self.cluster.scale(int(names[0])),
            "stop": lambda _n, _o: self.cluster.stop(),
            "node-left": lambda names, _: self.cluster.node_left(names[0]),
            "broker-away": lambda _n, _o: setattr(self.cluster, "broker_down", True),
            "broker-back": lambda _n, _o: setattr(self.cluster, "broker_down", False),
            "second-service": lambda _n, _o: self.cluster.services.append(
                FakeService(MembershipState("job", "m1"))
            ),
            "restart-service": self.restart_service,
            "run": lambda names, _: self.cluster.run(float(names[0].rstrip("s"))),
        }
        handlers[name](names, options)

    def submit(self, names: list[str], options: dict[str, str]) -> None:
        numbers = {
            k: float(v) if k in ("last_call", "stuck_after") else int(v) for k, v in options.items()
        }
        self.cluster.submit(names[0] if names else "run1", **numbers)

    def register(self, names: list[str], options: dict[str, str]) -> None:
        for name in names:
            self.cluster.register(name, int(options.get("incarnation", 1)))

    def reregister(self, names: list[str], options: dict[str, str]) -> None:
        proc = self.cluster.workers[names[0]]
        proc.sends_heartbeats, proc.incarnation = True, int(options["incarnation"])
        self.cluster.reregister(names[0], state_step=int(options.get("state_step", -1)))

    def kill_node(self, names: list[str], _options: dict[str, str]) -> None:
        node = names[0]
        self.cluster.nodes[node] = False
        for proc in [b for b in self.cluster.workers.values() if b.node == node]:
            self.cluster.kill(proc.worker, silent=True)
            self.cluster.later(0.004, lambda c=proc.client_id: self.cluster.disconnect(c))
        self.cluster.later(0.005, lambda: self.cluster.disconnect(0, f"agent/{node}"))

    def vanish(self, names: list[str], _options: dict[str, str]) -> None:
        for node in names:
            self.cluster.nodes[node] = False
            for proc in [b for b in self.cluster.workers.values() if b.node == node]:
                proc.sends_heartbeats, proc.probe_result = False, "silent"

    def freeze(self, names: list[str], _options: dict[str, str]) -> None:
        for name in names:
            self.cluster.workers[name].sends_heartbeats = False
            self.cluster.later(0.5, lambda name=name: self.stuck(name, "T stopped"))

    def thaw(self, names: list[str], _options: dict[str, str]) -> None:
        for name in names:
            self.stuck(name, "R running")

    def stuck(self, name: str, state: str) -> None:
        proc = self.cluster.workers[name]
        self.cluster.publish(
            ProcessStateChanged(
                worker=name, incarnation=proc.incarnation, node=proc.node, state=state
            )
        )

    def restart_service(self, _names: list[str], _options: dict[str, str]) -> None:
        view = self.cluster.replay()
        assert view.log_state == self.cluster.services[0].view.log_state
        self.cluster.services[0] = FakeService(view)


def format_event(event: Event) -> str:
    """Format a decision of the membership service as one line.

    Return an empty string for other events.
    """
    match event:
        case WorldChanged():
            ring = " ".join(
                m.worker if m.role == "active" else f"({m.worker})" for m in event.members
            )
            more = "".join(
                f" {name}={value}"
                for name in ("leaving", "restarts")
                if (value := getattr(event, name))
            )
            awaiting = f" awaiting {event.awaiting}" if event.awaiting else ""
            planned = " planned" if event.planned else ""
            return (
                f"world {event.generation} {event.status}{planned} [{ring}]{more}{awaiting}: "
                f"{event.reason}"
            )
        case TargetsSet():
            return f"targets {event.targets}: {event.reason}"
        case WorkerRefused():
            return f"refused {event.worker}: {event.reason}"
        case JobFinished():
            return f"{event.outcome}: {event.reason}"
        case _:
            return ""


def play(text: str) -> str:
    runner = ScenarioRunner()
    blocks = []
    for block in text.strip("\n").split("\n\n"):
        lines = block.split("\n")
        end = lines.index("----") if "----" in lines else len(lines)
        commands = lines[:end]
        executable = [c for c in commands if c and not c.startswith("#")]
        blocks.append(
            "\n".join([*commands, "----", *runner.block(executable)]) if executable else block
        )
    return "\n\n".join(blocks) + "\n"


@pytest.mark.parametrize("path", sorted(SCENARIO_DIR.glob("*.txt")), ids=lambda p: p.stem)
def test_scenario(path: Path) -> None:
    expected = path.read_text()
    actual = play(expected)
    if os.environ.get("REWRITE"):
        path.write_text(actual)
    assert actual == expected, (
        f"{path.name} differs from the actual output; run with REWRITE=1 to regenerate it"
    )


def test_scenario_files_exist() -> None:
    assert len(list(SCENARIO_DIR.glob("*.txt"))) >= 8
