"""Starts the nodes of a real job, observes them and stops them.

Example:
    job = Job(sandbox, "j")
    job.up()
    for node in "ab":
        job.launch("--nnodes=1:2", "train.py", node=node)
    job.wait_for_event("world.changed", status="running")
    job.kill_node("b")
    job.stop()
"""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from harness.events import Event, EventLog
from harness.hosts import Host
from harness.sandbox import REKNIT, Command, Sandbox
from harness.waiting import TIMEOUT, WaitFailed, until

T = TypeVar("T")

CONTROL_PLANE = "plane"
"""The name of the node that runs `reknit up` and the commands that inspect a job."""
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]


def torchrun(ranks: int, *flags: str) -> list[str]:
    """Return the command that runs a script on one node under torchrun."""
    return [*TORCHRUN, "--standalone", f"--nproc-per-node={ranks}", *flags]


def reknit_run(ranks: int, *flags: str) -> list[str]:
    """Return the command that runs a script on one node under reknit."""
    return [*REKNIT, "run", "--standalone", f"--nproc-per-node={ranks}", *flags]


class Job:
    """A job in a sandbox. The processes of each node have the node's name as their tag.

    Attributes:
        launchers: The latest launcher of each node.
        host_of: The emulated host of each node that has one.
        variables: Additional environment variables for all commands of the job.
    """

    def __init__(self, sandbox: Sandbox, name: str) -> None:
        self.sandbox = sandbox
        self.name = name
        self.launchers: dict[str, Command] = {}
        self.host_of: dict[str, Host] = {}
        self.variables: dict[str, str] = {}

    # Processes

    def home(self, node: str) -> Path:
        """Return a node's state directory. By default, all nodes share that of the sandbox."""
        return self.sandbox.home

    def start_command(self, node: str, *args: str, **options: Any) -> Command:
        """Start a `reknit` command on a node. The options are those of `Sandbox.start`."""
        return self.sandbox.start(*args, **self._options(node) | options)

    def _options(self, node: str) -> dict[str, Any]:
        env = self.sandbox.env | self.variables | {"REKNIT_HOME": str(self.home(node))}
        wrap = self.host_of[node].wrap if node in self.host_of else ()
        return {"tag": node, "env": env, "wrap": wrap}

    def up(self, variables: Mapping[str, str] | None = None, *, address: str | None = None) -> None:
        """Start the broker and the services. After a restart, the broker keeps its port."""
        ready = self.home(CONTROL_PLANE) / "up" / "up.json"
        ready.unlink(missing_ok=True)
        flags = [] if address is None else ["--host", address]
        self.start_command(CONTROL_PLANE, "up", "--foreground", *flags, variables=variables)
        until(ready.exists, "the control plane")

    def launch(self, *args: str | Path, node: str | None = None, **options: Any) -> Command:
        """Start `reknit run` with further flags, a script and its arguments."""
        flags = ["--job", self.name]
        if node is None:
            node = f"unnamed-{len(self.launchers)}"
        else:
            flags += ["--node", node]
        self.launchers[node] = self.start_command(node, "run", *flags, *map(str, args), **options)
        return self.launchers[node]

    def pids(self, node: str, containing: str = "") -> list[int]:
        """Return the live processes of a node whose command lines contain the given text."""
        return self.sandbox.pids(containing, tag=node)

    def kill_node(self, node: str) -> float:
        """Kill all processes of a node, and return the wall-clock time just before that."""
        killed_at = self.sandbox.kill(node)
        self.launchers[node].wait()
        return killed_at

    def has_ended(self) -> bool:
        """Return whether all launchers have exited."""
        return not any(launcher.is_running for launcher in self.launchers.values())

    def stop(self) -> None:
        """Stop the run gracefully with `reknit stop`, and wait for all launchers to exit."""
        self.call("stop")
        for launcher in self.launchers.values():
            launcher.wait()

    def finish(self, *launchers: Command, code: int = 0) -> None:
        """Wait until the launchers have exited with this code, and have left no process behind."""
        for launcher in launchers:
            assert launcher.wait() == code, "\n".join(command.shown for command in launchers)
        self.sandbox.assert_no_processes()

    # Commands and events

    def call(self, *args: str, code: int = 0) -> Command:
        """Run a `reknit` command on this job, and check its exit code."""
        command = self.start_command(CONTROL_PLANE, *args, "--job", self.name)
        assert self.wait_for_exit(command) == code, command.shown
        return command

    def json(self, *args: str, code: int = 0) -> Any:
        """Return the output of a command that inspects this job."""
        command = self.start_command(CONTROL_PLANE, *args, "--job", self.name, "--json")
        assert command.wait() == code, command.shown
        return json.loads("\n".join(command.out))

    @functools.cached_property
    def event_log(self) -> EventLog:
        return EventLog(self.sandbox, self.name, **self._options(CONTROL_PLANE))

    def events(self, kind: str, since: float = 0.0, **fields: Any) -> list[Event]:
        """Return the matching events after a wall-clock time, each with its time in `at`."""
        self._update_events()
        rows = self.event_log.rows(kind, **fields)
        return [row["event"] | {"at": row["time"]} for row in rows if row["time"] > since]

    def _update_events(self) -> None:
        self.event_log.read(missing_ok=True)

    def worlds(self) -> list[Event]:
        """Return all membership changes with the status `running`."""
        return self.events("world.changed", status="running")

    def assert_ledger_verifies(self) -> None:
        proof = self.json("ledger", "verify")
        assert proof["ok"], proof
        assert proof["steps"] > 0

    # Waiting

    def wait_for(
        self,
        condition: Callable[[], T | None],
        what: str,
        seconds: float = TIMEOUT,
        every: float = 0.1,
    ) -> T:
        """Poll until the condition holds, and return its value. A failure describes the job."""
        try:
            return until(condition, what, seconds, every)
        except WaitFailed as error:
            raise WaitFailed(f"{error}\n{self.describe()}") from None

    def wait_for_event(self, kind: str, *since: Any, **fields: Any) -> Event:
        """Wait for the first event that `events` returns for these arguments."""
        return self.wait_for(lambda: self.events(kind, *since, **fields), f"{kind} with {fields}")[
            0
        ]

    def wait_for_exit(self, command: Command) -> int:
        self.wait_for(lambda: not command.is_running, f"the exit of {command.process.args!r}")
        return command.wait()

    def describe(self) -> str:
        """Return the latest known memberships, and the end of each launcher's output."""
        lines = [
            f"generation {world['generation']} {world['status']}: {world['reason']}"
            for world in self.event_log.of("world.changed")[-8:]
        ]
        for node, launcher in self.launchers.items():
            lines += [f"--- {node}", *launcher.shown.splitlines()[-40:]]
        return "\n".join(lines)
