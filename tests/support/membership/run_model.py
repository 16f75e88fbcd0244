"""A model of a job's whole lifecycle on a scheduler that starts, terminates and kills nodes.

The run lifecycle and the membership reducer are the production code. The workers are modeled by
`ring_model`.
"""

from __future__ import annotations

import dataclasses
import random
from typing import Any

import msgspec

from reknit._utils.errors import UsageError
from reknit.events import (
    AgentJoined,
    AgentLeft,
    CheckpointCommitted,
    Event,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    WorkerFinished,
)
from reknit.job.run import join_policy
from reknit.job.run.join_policy import ExitDecision, JoinDecision, JoiningNode, StartDecision
from support.membership.fake_cluster import JOB
from support.membership.fake_processes import TERMS
from support.membership.process_model import GRACE, Process
from support.membership.ring_model import Workers
from support.run_state import RunState, run_state_of


@dataclasses.dataclass
class Node:
    """A launcher and its agent. `terminating` is set by SIGTERM."""

    name: str
    process: Process | None = None
    terminating: bool = False
    joined: int = 0


class Job(Workers):
    """A modeled job with its launchers and its workers.

    Args:
        rng: Source of random delays.
        nnodes: Minimum and maximum number of nodes.
        epochs: Number of epochs, of ten steps each.
        identity: Scheduler-assigned run ID, or an empty string if there is none.
        every: Checkpoint interval in steps. With 0, only final checkpoints are written.

    Attributes:
        launchers: Running launchers by node name.
        late: Nodes that exited because the run had already finished.
    """

    def __init__(
        self,
        rng: random.Random,
        nnodes: tuple[int, int],
        *,
        epochs: int = 3,
        identity: str = "",
        every: int = 0,
    ) -> None:
        self.launchers: dict[str, Node] = {}
        spec = JobSubmitted(
            run="",
            script="train.py",
            min_nodes=nnodes[0],
            max_nodes=nnodes[1],
            last_call=0.3,
            checkpoint_dir="/ck",
            checkpoint_every_steps=every,
        )
        super().__init__(rng, spec, epochs)
        self.identity = identity
        self.late: list[str] = []
        self._terms = msgspec.structs.replace(TERMS, epochs=epochs)
        self._lifecycle_events: list[LogEntry] = []
        self._last_to_go: Process | None = None
        """The last process to exit among those that had the latest step."""
        self._incarnations: dict[str, int] = {}
        self._runs = 0

    # Scheduler actions

    def launch(self, node: str) -> None:
        """Start a launcher on a node. Every launcher uses the same command line."""
        if node not in self.launchers:
            self.launchers[node] = Node(node)
            self.later(self.rng.uniform(0.0, 0.05), lambda: self._enter(node))

    def sigterm(self, node: str) -> None:
        """Request a graceful shutdown of a node. A second request kills the node."""
        launcher = self.launchers.get(node)
        if launcher is None:
            return
        if launcher.terminating:
            self.sigkill(node)
            return
        launcher.terminating = True
        process = launcher.process
        if process is None:
            self._launcher_ends(launcher)
            return
        self.later(self.rng.uniform(0.0, 0.02), lambda: self._leave(process))
        self.later(GRACE, lambda: None if process.gone else self._kill(launcher, in_time=True))

    def sigkill(self, node: str) -> None:
        """Kill all processes of a node. Its subreaper reports the loss."""
        launcher = self.launchers.get(node)
        if launcher is not None:
            self._kill(launcher)

    @property
    def run_state(self) -> RunState:
        """What a launcher reads from the event log."""
        return run_state_of(self._lifecycle_events)

    def over(self) -> bool:
        """Return whether all launchers have exited."""
        return not self.launchers

    def check_saved(self) -> None:
        """Record a violation if the last worker exited gracefully without saving all steps."""
        saved = max((step for _, _, step in self.disk), default=0)
        last = self._last_to_go
        if saved < self.furthest and last is not None and not last.killed:
            self.violations.append(
                f"{last.name} left gracefully, but {self.furthest - saved} steps were lost"
            )

    # Launchers

    def _enter(self, node: str) -> None:
        launcher = self.launchers.get(node)
        if launcher is None or launcher.process is not None:
            return
        state = self.run_state
        alive = {
            other.name
            for other in self.launchers.values()
            if other.joined or other.process is not None
        }
        self._runs += 1
        spec = msgspec.structs.replace(self.spec, run=f"r{self._runs}")
        try:
            decision = join_policy.decide_join(
                JOB, state, JoiningNode(spec, node, True, self.identity), alive
            )
        except UsageError:
            del self.launchers[node]
            return
        if isinstance(decision, ExitDecision):
            self.late.append(node)
            del self.launchers[node]
            return
        if isinstance(decision, StartDecision):
            before = join_policy.run_to_resume(
                JOB, spec, join_policy.previous_run(state, None), {run for run, _, _ in self.disk}
            )
            if before:
                spec = msgspec.structs.replace(spec, resume=True, resume_run=before)
            if not self.publish(spec, spec.run, expect_last=decision.expect_last):
                self.later(0.01, lambda: self._enter(node))
                return
            if not spec.resume:
                self.furthest = self.reported = 0
        assert isinstance(decision, StartDecision | JoinDecision)
        run = spec.run if isinstance(decision, StartDecision) else decision.spec.run
        incarnation = self._incarnations[node] = self._incarnations.get(node, 0) + 1
        launcher.process = Process(node, incarnation, run, self.total)
        self.later(self.rng.uniform(0.01, 0.05), lambda: self._agent(launcher, run))

    def _agent(self, launcher: Node, run: str) -> None:
        process = launcher.process
        assert process is not None
        if process.gone:
            return
        self.nodes[launcher.name] = True
        self.publish(
            AgentJoined(
                node=launcher.name,
                run=run,
                host="127.0.0.1",
                pid=1,
                nproc=1,
                client_id=next(self._client),
                identity=self.identity,
            )
        )
        launcher.joined = len(self.log)
        self.later(self.rng.uniform(0.1, 0.4), lambda: self._register(process))

    def _register(self, process: Process) -> None:
        if process.gone:
            return
        # The leave request arrived during startup, so the worker exits without registering.
        if process.leaving:
            self._exit(process)
            return
        self.register(process.name, process.incarnation, process.node, terms=self._terms)

    def _launcher_ends(self, launcher: Node) -> None:
        if self.launchers.get(launcher.name) is launcher:
            del self.launchers[launcher.name]

    # Process exits

    def _exit(self, process: Process) -> None:
        """Make a worker process exit normally, followed by its node."""
        self._mark_gone(process)
        if (
            process.name in self.workers
            and self.workers[process.name].incarnation == process.incarnation
        ):
            self.exited(process.name, code=0, expected=True)
        launcher = self.launchers[process.node]
        done = not launcher.terminating and not process.stopping
        self.later(
            0.01, lambda: self._node_leaves(launcher, AgentLeft(node=process.node, done=done))
        )

    def _kill(self, launcher: Node, *, in_time: bool = False) -> None:
        process = launcher.process
        if process is not None and not process.gone:
            process.killed = not in_time
            self._mark_gone(process)
            proc = self.workers.get(process.name)
            if proc is not None and proc.incarnation == process.incarnation:
                self.dies(process.name, None)
        if launcher.joined:
            left = AgentLeft(
                node=launcher.name,
                lost_join_seq=launcher.joined,
                is_from_subreaper=True,
                reason="its agent was killed",
            )
            self.later(self.rng.uniform(0.005, 0.05), lambda: self.publish(left) and None)
        self._launcher_ends(launcher)

    def _mark_gone(self, process: Process) -> None:
        process.gone = True
        if process.has_state and process.step == self.furthest:
            self._last_to_go = process

    def _node_leaves(self, launcher: Node, left: AgentLeft) -> None:
        if self.launchers.get(launcher.name) is launcher:
            if launcher.joined:
                self.nodes[launcher.name] = False
                self.publish(left)
            self.later(self.rng.uniform(0.0, 0.1), lambda: self._launcher_ends(launcher))

    # Event delivery

    def publish(self, event: Event, id_: str = "", expect_last: int | None = None) -> bool:
        if not super().publish(event, id_, expect_last):
            return False
        seq = len(self.log)
        if isinstance(event, AgentJoined | AgentLeft | JobSubmitted | JobFinished):
            self._lifecycle_events.append(LogEntry(event, seq))
        if isinstance(event, CheckpointCommitted):
            self.reported = max(self.reported, event.step)
        if isinstance(event, CheckpointCommitted | JobStopRequested | WorkerFinished):
            for process in self._processes():
                self._schedule_delivery(
                    process.name, lambda process=process: self._on_event(process, event)
                )
        return True

    def _processes(self) -> list[Process]:
        return [
            n.process
            for n in self.launchers.values()
            if n.process is not None and not n.process.gone
        ]

    def _restorable(self) -> int:
        """Return the step of the latest checkpoint that this run can resume from, or -1 if there is
        none.
        """
        spec = self.run_state.spec
        assert spec is not None
        mine = [step for run, _, step in self.disk if run == spec.run]
        earlier = [step for run, _, step in self.disk if run == spec.resume_run]
        return max(mine or earlier, default=-1)


@dataclasses.dataclass(frozen=True)
class LogEntry:
    """An event and its sequence number in the event log."""

    event: Any
    seq: int
