"""A job from its first launcher to its end, on a platform that gives nodes, tells them to leave, and kills them.

What decides is real: `run_life`, membership (`Town`), the checkpoint service, and what `ring_model` says of workers.
"""

from __future__ import annotations

import dataclasses
import random
from typing import Any

import msgspec

from reknit.events import (
    AgentJoined,
    AgentLeft,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    Event,
    JobFinished,
    JobStopAsked,
    JobSubmitted,
    NodeHeartbeat,
    WorkerHeartbeat,
)
from reknit.run import lifecycle, resume
from reknit.run.lifecycle import Begin, Join, JoiningNode, Late
from reknit.runtime.errors import UsageError
from reknit.service_runner.service import ReducerInput, Tick
from reknit.services.checkpoint.decide import Commit, decide
from reknit.services.checkpoint.state import View as Saving
from support.membership.fake_cluster import JOB
from support.membership.fake_processes import TERMS
from support.membership.process_model import GRACE, Process
from support.membership.ring_model import Workers


@dataclasses.dataclass
class Node:
    """A launcher with its agent; `polite`: somebody asked it to leave, `done`: it knows that the run is over."""

    name: str
    process: Process | None = None
    polite: bool = False
    done: bool = False
    joined: int = 0


class Job(Workers):
    """One job.

    Args:
        chance: decides how long things take.
        nnodes: (fewest, most) nodes.
        epochs: of ten steps each.
        identity: what the platform calls the run; "" if it does not.
        every: steps between two checkpoints, 0: only last ones.

    Attributes:
        launchers: by node, those that live.
        late: nodes that heard that there is nothing left to do.
        disk: checkpoints that can be restored: run, id, step.
    """

    def __init__(
        self, chance: random.Random, nnodes: tuple[int, int], *, epochs: int = 3, identity: str = "", every: int = 0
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
        super().__init__(chance, spec, epochs)
        self.identity = identity
        self.late: list[str] = []
        self.disk: list[tuple[str, str, int]] = []
        self._terms = msgspec.structs.replace(TERMS, epochs=epochs)
        self._service = Saving(JOB)
        self._lives: list[lifecycle.Stored] = []
        self._last_to_go: Process | None = None
        """Of those that had all steps."""
        self._incarnations: dict[str, int] = {}
        self._runs = 0
        self.later(0.1, self._tick)

    # -------------------------------------------------------------------------------------------- what a platform does

    def give(self, node: str) -> None:
        """Start a launcher, by the same command as ever."""
        if node not in self.launchers:
            self.launchers[node] = Node(node)
            self.later(self.chance.uniform(0.0, 0.05), lambda: self._enter(node))

    def sigterm(self, node: str) -> None:
        """Tell a node to leave; the second time it ends at once."""
        launcher = self.launchers.get(node)
        if launcher is None:
            return
        if launcher.polite:
            self.sigkill(node)
            return
        launcher.polite = True
        process = launcher.process
        if process is None:
            self._launcher_ends(launcher)
            return
        self.later(self.chance.uniform(0.0, 0.02), lambda: self._leave(process))
        self.later(GRACE, lambda: None if process.gone else self._kill(launcher, in_time=True))

    def sigkill(self, node: str) -> None:
        """All processes of a node end without a word; its guard says so."""
        launcher = self.launchers.get(node)
        if launcher is not None:
            self._kill(launcher)

    def stop(self, *, at_once: bool = False) -> None:
        """`reknit stop`."""
        self.say(JobStopAsked(at_once=at_once))

    def over(self) -> bool:
        """Nobody is there any more."""
        return not self.launchers

    def look(self) -> None:
        """Nobody is there: what did not hold?"""
        saved = max((step for _, _, step in self.disk), default=0)
        last = self._last_to_go
        if saved < self.furthest and last is not None and not last.killed:
            self.broken.append(f"{last.name} left as asked, and {self.furthest - saved} steps are lost")

    # ------------------------------------------------------------------------------------------------------- launchers

    def _enter(self, node: str) -> None:
        launcher = self.launchers.get(node)
        if launcher is None or launcher.process is not None:
            return
        life = lifecycle.life_of(self._lives)
        alive = {other.name for other in self.launchers.values() if other.joined or other.process is not None}
        self._runs += 1
        mine = msgspec.structs.replace(self.spec, run=f"r{self._runs}")
        try:
            decision = lifecycle.come(JOB, life, JoiningNode(mine, node, True, self.identity), alive)
        except UsageError:
            del self.launchers[node]
            return
        if isinstance(decision, Late):
            self.late.append(node)
            del self.launchers[node]
            return
        if isinstance(decision, Begin):
            before = resume.run_to_resume(JOB, mine, resume.previous_run(life, None), {run for run, _, _ in self.disk})
            if before:
                mine = msgspec.structs.replace(mine, resume=True, resume_run=before)
            if not self.say(mine, mine.run, expect_last=decision.expect_last):
                self.later(0.01, lambda: self._enter(node))
                return
            if not mine.resume:
                self.furthest = self.reported = 0
        assert isinstance(decision, Begin | Join)
        run = mine.run if isinstance(decision, Begin) else decision.spec.run
        incarnation = self._incarnations[node] = self._incarnations.get(node, 0) + 1
        launcher.process = Process(node, incarnation, run, self.total)
        self.later(self.chance.uniform(0.01, 0.05), lambda: self._agent(launcher, run))

    def _agent(self, launcher: Node, run: str) -> None:
        process = launcher.process
        assert process is not None
        if process.gone:
            return
        self.nodes[launcher.name] = True
        self.say(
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
        self.later(self.chance.uniform(0.1, 0.4), lambda: self._boots(process))

    def _boots(self, process: Process) -> None:
        if process.gone:
            return
        if process.leaving:  # asked before it was there: it ends before it takes part
            self._exit(process)
            return
        self.register(process.name, process.incarnation, process.node, terms=self._terms)

    def _launcher_ends(self, launcher: Node) -> None:
        if self.launchers.get(launcher.name) is launcher:
            del self.launchers[launcher.name]

    # ----------------------------------------------------------------------------------------------- ends of processes

    def _exit(self, process: Process) -> None:
        """The process ends by itself, and its node with it."""
        self._goes(process)
        if process.name in self.bodies and self.bodies[process.name].incarnation == process.incarnation:
            self.exited(process.name, code=0, expected=True)
        launcher = self.launchers[process.node]
        done = not launcher.polite and not process.stopping
        self.later(0.01, lambda: self._node_leaves(launcher, AgentLeft(node=process.node, done=done)))

    def _kill(self, launcher: Node, *, in_time: bool = False) -> None:
        process = launcher.process
        if process is not None and not process.gone:
            process.killed = not in_time
            self._goes(process)
            body = self.bodies.get(process.name)
            if body is not None and body.incarnation == process.incarnation:
                self.dies(process.name, None)
        if launcher.joined:
            left = AgentLeft(node=launcher.name, arrival=launcher.joined, swept=True, reason="its agent was killed")
            self.later(self.chance.uniform(0.005, 0.05), lambda: self.say(left) and None)
        self._launcher_ends(launcher)

    def _goes(self, process: Process) -> None:
        process.gone = True
        if process.whole and process.step == self.furthest:
            self._last_to_go = process

    def _node_leaves(self, launcher: Node, left: AgentLeft) -> None:
        if self.launchers.get(launcher.name) is launcher:
            if launcher.joined:
                self.nodes[launcher.name] = False
                self.say(left)
            self.later(self.chance.uniform(0.0, 0.1), lambda: self._launcher_ends(launcher))

    # --------------------------------------------------------------------------------------- the log, and who hears it

    def say(self, event: Event, id_: str = "", expect_last: int | None = None) -> bool:
        if not super().say(event, id_, expect_last):
            return False
        seq = len(self.log)
        if isinstance(event, AgentJoined | AgentLeft | JobSubmitted | JobFinished):
            self._lives.append(Line(event, seq))
        self._reaches("service", lambda: self._assemble(event, seq))
        if isinstance(event, CheckpointCommitted):
            self.reported = max(self.reported, event.step)
        if isinstance(event, CheckpointRequested | CheckpointCommitted | CheckpointFailed | JobStopAsked):
            for process in self._processes():
                self._reaches(process.name, lambda process=process: self._hear(process, event))
        return True

    def pulse(self, pulse: WorkerHeartbeat | NodeHeartbeat) -> None:
        super().pulse(pulse)
        if isinstance(pulse, WorkerHeartbeat):
            self._assemble(pulse)

    def _processes(self) -> list[Process]:
        return [n.process for n in self.launchers.values() if n.process is not None and not n.process.gone]

    # ------------------------------------------------------------------------------------------ the checkpoint service

    def _tick(self) -> None:
        self.later(0.1, self._tick)
        self._assemble(Tick())

    def _assemble(self, event: Any, seq: int = 0) -> None:
        decision = decide(self._service, ReducerInput(JOB, event, self.now, seq=seq))
        self._service = decision.state
        for out in decision.out:
            self.later(self.chance.uniform(0.001, 0.03), lambda out=out: self.say(out.event, out.id) and None)
        for action in decision.do:
            flight = self._service.flight
            if isinstance(action, Commit) and flight is not None:
                self.later(
                    self.chance.uniform(0.01, 0.2),
                    lambda run=self._service.run, c=flight.checkpoint, step=flight.step: self._on_disk(run, c, step),
                )

    def _on_disk(self, run: str, checkpoint: str, step: int) -> None:
        if all(checkpoint != known for _, known, _ in self.disk):
            self.disk.append((run, checkpoint, step))
            done = CheckpointCommitted(checkpoint=checkpoint, step=step, path="", bytes=1, seconds=0.0)
            self.later(0.002, lambda: self.say(done, f"{checkpoint}-committed") and None)

    def _restorable(self) -> int:
        """Steps in the newest checkpoint that this run may begin from, -1: there is none."""
        spec = lifecycle.life_of(self._lives).spec
        assert spec is not None
        mine = [step for run, _, step in self.disk if run == spec.run]
        earlier = [step for run, _, step in self.disk if run == spec.resume_run]
        return max(mine or earlier, default=-1)


@dataclasses.dataclass(frozen=True)
class Line:
    """An event with its place in the log."""

    event: Any
    seq: int
