"""Runs a job on this machine with one real launcher per node and its own control plane.

Workers log every step.

Example:
    job = Job(sandbox, "j")
    job.up()
    for name in "abc":
        job.node(name, "--ring", "--nnodes", "3")
    job.wait_until_training({"a-0", "b-0", "c-0"})
    job.stop()
    job.check()
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
from collections.abc import Collection, Mapping
from typing import Any

import psutil

from support.launchers import Command, Sandbox, until_or_exit
from support.runs.step_notes import SCRIPT, STEPS_PER_EPOCH, Step, StepLog, baseline_digests
from support.timeouts import TIMEOUT

PACE = 0.02
"""The script sleeps this many seconds per micro-batch until `Job.go` is called."""


class Job:
    """Starts the nodes of a local job, and observes its steps and events.

    Args:
        sandbox: The sandbox that holds the job's files and processes.
        name: The job name. If empty, the nodes are started without `--job`.
        script: The source of the training script. It must log its steps like `step_notes.SCRIPT`.
        epochs: The length of the run. The default is longer than any test.
    """

    def __init__(
        self, sandbox: Sandbox, name: str, *, script: str = SCRIPT, epochs: int = 100_000
    ) -> None:
        self.sandbox, self.name = sandbox, name
        self.epochs = epochs
        self.directory = sandbox.directory / f"steps-{name or len(sandbox.commands)}"
        self.directory.mkdir()
        self._step_log = StepLog(self.directory)
        self._script = sandbox.script("train.py", script)
        self.launchers: dict[str, Command] = {}

    def up(self, env: Mapping[str, str] | None = None) -> None:
        """Start the broker and the services."""
        self.sandbox.call("up", env=self.sandbox.env | dict(env or {}))

    def node(self, node: str, *flags: str, env: Mapping[str, str] | None = None) -> Command:
        """Start the launcher of a node. `env` contains additional environment variables."""
        named = ("--job", self.name) if self.name else ()
        args = (str(self.directory), str(PACE), str(self.epochs), "-1")
        full = self.sandbox.env | {"OMP_NUM_THREADS": "1"} | dict(env or {})
        command = self.sandbox.start(
            "run", *named, "--node", node, *flags, str(self._script), *args, env=full
        )
        self.launchers[node] = command
        return command

    # Observing the job

    def steps(self) -> list[Step]:
        """Return all steps that have been completed so far."""
        return self._step_log.read()

    def events(self, kind: str) -> list[dict[str, Any]]:
        """Return the events of one kind, each with its timestamp in `at`.

        The list is empty if the job does not exist.
        """
        command = self.sandbox.call("events", "--job", self.name, "--json", code=None)
        rows = [] if command.process.returncode else json.loads("\n".join(command.out))
        return [row["event"] | {"at": row["time"]} for row in rows if row["event"]["kind"] == kind]

    def worlds(self) -> list[dict[str, Any]]:
        """Return all membership changes with the status `running`."""
        return [e for e in self.events("world.changed") if e["status"] == "running"]

    def roles(self) -> dict[str, str]:
        """Return the role of each member of the latest running membership."""
        worlds = self.worlds()
        return {m["worker"]: m["role"] for m in worlds[-1]["members"]} if worlds else {}

    def wait_until_training(
        self, workers: Collection[str], slots: Collection[str] | None = None
    ) -> None:
        """Wait until exactly these workers are members, and each has completed a step in the latest
        generation.

        Args:
            workers: The expected members.
            slots: The members that must have computed micro-batches. The default is all members.
        """

        def is_training() -> bool:
            worlds = self.worlds()
            if not worlds or {m["worker"] for m in worlds[-1]["members"]} != set(workers):
                return False
            stepped = {s.worker for s in self.steps() if s.generation == worlds[-1]["generation"]}
            computing = {
                s.worker
                for s in self.steps()
                if s.generation == worlds[-1]["generation"] and s.slots
            }
            return stepped >= set(workers) and computing >= set(workers if slots is None else slots)

        with self._with_diagnostics():
            until_or_exit(
                self.sandbox.commands,
                lambda: self.steps() and is_training(),
                f"{sorted(workers)} train",
            )

    def pid(self, worker: str) -> int:
        """Return the pid of the process that completed the worker's latest step."""
        return max((s for s in self.steps() if s.worker == worker), key=lambda s: s.time).pid

    # Controlling the job

    def kill_node(self, node: str) -> None:
        """Kill a node's launcher and all its descendants with SIGKILL."""
        launcher = psutil.Process(self.launchers[node].pid)
        for process in [launcher, *launcher.children(recursive=True)]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        self.launchers.pop(node).wait()

    def go(self) -> None:
        """Let the scripts run at full speed."""
        (self.directory / "go").touch()

    def stop(self) -> None:
        """Stop the run gracefully with `reknit stop`, and wait for all launchers to exit."""
        self.go()
        self.sandbox.call("stop", "--job", self.name)
        for launcher in self.launchers.values():
            launcher.wait(TIMEOUT)

    def check(self) -> int:
        """Compare every step with a failure-free run, verify the sample ledger, and return the
        number of steps.
        """
        steps = self.steps()
        expected = baseline_digests(self.directory / "baseline", max(s.step for s in steps) + 1)
        wrong = [s for s in steps if s.digest != expected[s.step]]
        assert not wrong, (
            f"{len(wrong)} of {len(steps)} steps differ from the baseline; the first is {wrong[0]}"
        )
        assert {s.step for s in steps} == set(expected), (
            "some steps were not completed by any worker"
        )
        assert len({(s.pid, s.step) for s in steps}) == len(steps), (
            "a process completed a step twice"
        )
        proof = self.sandbox.json("ledger", "verify", "--job", self.name)
        assert proof["ok"], proof
        return len(expected)

    @property
    def total(self) -> int:
        """The total number of steps in the run."""
        return self.epochs * STEPS_PER_EPOCH

    @contextlib.contextmanager
    def _with_diagnostics(self) -> Any:
        try:
            yield
        except AssertionError as error:
            shown = [f"--- {node}\n" + "\n".join(c.err[-15:]) for node, c in self.launchers.items()]
            worlds = [
                f"g{w['generation']} {w['reason']}" for w in self.events("world.changed")[-8:]
            ]
            raise AssertionError("\n".join([str(error), *worlds, *shown])) from None
