"""Worker processes and their ring on one clock: steps, wishes to leave, copies of the state, the end of a run.

What decides is real: the roll call, what a step agrees on, what a worker waits for before it leaves. The rest mirrors
the worker's classes in a few lines each. Each action takes a random time, all workers receive the event log late but in
order, and a killed worker publishes nothing more.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable, Sequence
from typing import Any

from reknit.checkpoint.manifest import assign, chunk_file, file_numbers, last_checkpoint_id
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointHeld,
    CheckpointRequested,
    CheckpointRestored,
    CheckpointWritten,
    Event,
    JobStopAsked,
    JobSubmitted,
    StepsCommitted,
    WorkerLeaving,
    WorldChanged,
)
from reknit.sampling.micro_batch_assignment import split
from reknit.worker.collective.step_agreement import Plan, Settled, StepRequests, merge, relieved
from reknit.worker.ring import recovery
from reknit.worker.ring.protocol import LAST_CHECKPOINT_TIMEOUT
from reknit.worker.training.checkpointing import STANDBY_WRITERS
from support.membership.fake_cluster import Town
from support.membership.process_model import Copy, Process

SLOTS = 8
STEPS_AN_EPOCH = 10


class Workers(Town):
    """The workers of one job; who runs them says how they come and go.

    Args:
        chance: decides how long things take.
        spec: how the job is submitted.
        epochs: of ten steps each.

    Attributes:
        reported: most steps in a checkpoint of the newest run that was said to be on disk.
        furthest: steps that were committed in it since it was restored last.
        broken: promises that did not hold.
        learn: seconds that a newcomer takes to get the state.
    """

    def __init__(self, chance: random.Random, spec: JobSubmitted, epochs: int) -> None:
        super().__init__(submit=False)
        self.chance = chance
        self.spec = spec
        self.total = epochs * STEPS_AN_EPOCH
        self.pace = chance.choice([0.01, 0.02, 0.05])
        self.learn = chance.choice([0.02, 0.2, 1.0, 50.0])
        self.reported = self.furthest = 0
        self.broken: list[str] = []
        self._heard: dict[str, float] = {}
        self._linked = self._due = 0
        self._due_at = self._flushed_at = 0.0
        self._leavers: frozenset[str] = frozenset()
        self._pending: list[int] = []
        self.later(self.pace, self._ring)

    def _processes(self) -> list[Process]:
        """All that live."""
        raise NotImplementedError

    def _restorable(self) -> int:
        """Steps in the newest checkpoint that the run may begin from, -1 if there is none."""
        raise NotImplementedError

    def _exit(self, process: Process) -> None:
        """The process ends by itself, and its node with it."""
        raise NotImplementedError

    def _reaches(self, whom: str, call: Callable[[], None]) -> None:
        """Each hears the log some time later, and in its order."""
        at = self._heard[whom] = max(self._heard.get(whom, 0.0), self.now + self.chance.uniform(0.001, 0.03))
        self.later(at - self.now, call)

    def _says(self, process: Process, event: Event, id_: str = "") -> None:
        """A process sends an event: it arrives some time later, and in order, unless it is killed before."""
        self._reaches(f"from {process.name}", lambda: None if process.killed else self.say(event, id_) and None)

    # ------------------------------------------------------------------------------------------------------ one worker

    def _hear(self, process: Process, event: Any) -> None:
        if not isinstance(event, JobStopAsked):
            process.last_save.observe(event)
        match event:
            case JobStopAsked():
                process.stopping = True
                process.stays_until = self.now + (0.0 if event.at_once else LAST_CHECKPOINT_TIMEOUT)
                self._leave(process)
            case CheckpointRequested() if event.reassigned:
                copy = process.held.get(event.checkpoint)
                if copy is not None:
                    self._write(process, copy, event.reassigned.get(process.name, ()))
            case CheckpointRequested():
                if event.checkpoint not in process.settled:
                    process.asked, process.asked_from = event.checkpoint, event.at_step
                if process.stopping:
                    process.stays_until = 0.0
            case CheckpointCommitted() | CheckpointFailed():
                self._is_settled(process, event.checkpoint)
                process.held.pop(event.checkpoint, None)

    def _is_settled(self, process: Process, checkpoint: str) -> None:
        process.settled.add(checkpoint)
        if process.asked == checkpoint:
            process.asked = ""

    def _leave(self, process: Process) -> None:
        """`Run.leave`."""
        if process.gone or process.leaving:
            return
        process.leaving = "asked"
        process.last_save.leave_requested(self.now, process.step)
        unsaved = process.whole and process.last_save.is_due(self.now, process.step)
        if process.name in self.bodies and self.bodies[process.name].incarnation == process.incarnation:
            self._says(process, WorkerLeaving(worker=process.name, incarnation=process.incarnation, unsaved=unsaved))

    def caught_up(self, worker: str) -> None:
        """A newcomer has the state, and all results up to now."""
        process = next((p for p in self._processes() if p.name == worker), None)
        teachers = [p.step for p in self._inside() if p.whole]
        if process is None or (process.leaving and process not in self._inside()):
            return
        if not teachers:  # the ring is just beginning
            self.later(0.05, lambda: self.study(self.bodies[worker]))
            return
        process.whole = process.taught = True
        process.step = max(teachers)
        super().caught_up(worker)

    def _write(self, process: Process, copy: Copy, numbers: Sequence[int]) -> None:
        process.held[copy.checkpoint] = copy
        for number in numbers:
            file = CheckpointWritten(
                checkpoint=copy.checkpoint,
                step=copy.step,
                worker=process.name,
                file=chunk_file(number, process.name),
                chunk=number,
                chunks=2,
                bytes=10,
                hash="00",
                generation=copy.generation,
                chain=copy.step,
                writers=copy.writers,
            )
            process.writing += 1
            self.later(self.chance.uniform(0.01, 0.3), lambda file=file: self._written(process, file))

    def _written(self, process: Process, file: CheckpointWritten) -> None:
        process.writing -= 1
        if not process.gone:
            self._says(process, file)

    def _compared(self, process: Process) -> None:
        """The step that begins with the state that was copied is done, or the run is: the copy is written."""
        copy, process.copied = process.copied, None
        if copy is None or process.name not in copy.writers:
            return
        mine = assign(file_numbers(2), copy.writers).get(process.name, ())
        self._write(process, copy, mine)
        if not mine and process.name in copy.writers[: 1 + STANDBY_WRITERS]:
            held = CheckpointHeld(
                checkpoint=copy.checkpoint,
                step=copy.step,
                worker=process.name,
                chunks=2,
                generation=copy.generation,
                chain=copy.step,
                writers=copy.writers,
            )
            self._says(process, held)

    def _end(self, process: Process) -> None:
        """`Replica.end`, and what follows: the last state is saved, and whoever was asked to leave sees it on disk."""
        if process.gone:
            return
        last, first = process.last, not process.out_of_loop
        own = last_checkpoint_id(process.run, last.step, last.generation) if last is not None else ""
        lost = process.last_save.saved < process.total and process.last_save.was_cancelled(process.taken)
        again = lost and process.taken != own
        process.out_of_loop = True
        if last is not None and last.step == process.total and (again or process.taken_at != process.total):
            process.taken, process.taken_at, process.copied = own, last.step, dataclasses.replace(last, checkpoint=own)
        if first or again:
            self._compared(process)
            process.last_save.run_finished(self.now, process.total, process.taken)
        waits = (
            process.taken_at == process.total > process.last_save.saved and process.last_save.remaining(self.now) > 0
        )
        if waits or process.writing:
            self.later(0.02, lambda: self._end(process))
            return
        self._reaches(f"from {process.name}", lambda: self._is_done(process))

    def _is_done(self, process: Process) -> None:
        if not process.gone:
            self.finished(process.name, process.total, self._linked)
            self._exit(process)

    # -------------------------------------------------------------------------------------------------------- the ring

    def _inside(self) -> list[Process]:
        """Members of the newest world that live."""
        lives = self.lives_of(self.world) if self.worlds else set()
        return [p for p in self._processes() if p.life in lives]

    def _ring(self) -> None:
        self.later(self.pace, self._ring)
        if not self.worlds:
            return
        world, inside = self.world, self._inside()
        for process in self._processes():
            needed = process in inside and self._is_needed(process)
            over = world.status == "finished" and world.run == process.run
            if not process.out_of_loop and (over or (process.leaving and not needed)):
                self._exit(process)
        runs = world.status == "running" and not any(p.gone or p.out_of_loop for p in inside)
        if not runs or len(inside) != len(world.members) or not inside:
            for process in inside:
                self.bodies[process.name].phase = "finish" if process.out_of_loop else "wait"
            return
        if self._due != world.generation:
            self._due, self._due_at = world.generation, self.now + self.chance.uniform(0.005, 0.08)
        if self.now < self._due_at:
            return
        order = {member.worker: place for place, member in enumerate(world.members)}
        ring = sorted(inside, key=lambda process: order[process.name])
        if self._linked != world.generation:
            self._call(world, ring)
        self._serve(world, ring)

    def _serve(self, world: WorldChanged, ring: list[Process]) -> None:
        """The next step, or after the last one the end."""
        have = [p for p in ring if p.whole]
        if have and all(p.step >= p.total for p in have):
            if self._pending:
                self._flush(have[0])
                self._due_at = self.now + 0.05
            elif len(have) == len(ring):  # one that learns in the ring is waited for
                for process in ring:
                    self.later(self.chance.uniform(0.002, 0.02), lambda process=process: self._end(process))
                self._due_at = self.now + 0.1
            return
        self._reduce(world, ring)

    def _is_needed(self, process: Process) -> bool:
        """As `Standing`."""
        unsaved = process.whole and process.last_save.is_due(self.now, process.step)
        return self.world.status == "running" or unsaved

    def _call(self, world: WorldChanged, ring: list[Process]) -> None:
        """The roll call; who leads a cold start restores."""
        self._linked = world.generation
        restorable = self._restorable()
        while True:
            decision = recovery.plan_recovery([p.entry(restorable) for p in ring], SLOTS, world.generation)
            if not decision.leader:
                break
            leader = next(p for p in ring if p.name == decision.leader)
            kept = leader.whole and leader.step >= max(1, restorable)
            if not kept:
                leader.step = max(restorable, 0)
                leader.last_save.saved = leader.step
            leader.whole, leader.owners = True, ()
            leader.taught = leader.step > 0
            if leader.step or world.generation > 1:
                self._restored(leader, world, kept=kept)
        self._leavers = frozenset(p.name for p in ring if p.leaving)
        for process in ring:
            process.whole = process.name in decision.up_to_date
            if process.whole:
                process.step, process.owners = decision.step, decision.owners
            else:
                process.copied = None
                self.later(0.0, lambda process=process: self.study(self.bodies[process.name]))
        self.holders = {p.life for p in self._processes() if p.whole}

    def _restored(self, leader: Process, world: WorldChanged, *, kept: bool) -> None:
        step = leader.step
        if step < self.reported:
            self.broken.append(f"it goes on from step {step}, though a checkpoint of {self.reported} was reported")
        self.furthest = step
        self._pending.clear()
        checkpoint = f"{world.run}-of-{step}" if step and not kept else ""
        restored = CheckpointRestored(
            run=world.run, checkpoint=checkpoint, step=step, worker=leader.name, generation=world.generation
        )
        self._says(leader, restored)

    def _reduce(self, world: WorldChanged, ring: list[Process]) -> None:
        """One step: what its control piece settles, and what each makes of it."""
        nodes = {m.worker: m.node for m in world.members}

        def short(staying: Any) -> bool:
            return len({nodes[worker] for worker in staying}) < self.spec.min_nodes

        by_name = {p.name: p for p in ring}
        first = next(p for p in ring if p.whole)
        owners, step = first.owners, first.step
        if not all(by_name[r.worker].whole for r in owners):
            return  # one that computes in the next step is still learning
        outside = {p.life for p in self._processes()} - self.lives_of(world)
        fed = any(p.life in outside and p.name in self.bodies and not p.leaving for p in self._processes())
        able = [p.name for p in ring if p.whole and not p.leaving]  # as the shards service sees it
        plan = Plan(world.generation, 1, split(SLOTS, able)) if set(able) - {r.worker for r in owners} else None
        wishes: StepRequests | None = StepRequests(plan=plan) if plan is not None else None
        for name in [r.worker for r in owners]:
            mine = self._wishes(by_name[name], fed=fed)
            wishes = mine if wishes is None else merge(wishes, mine)
        assert wishes is not None
        current = [p.name for p in ring if p.whole]
        settled = recovery.settle_step(
            wishes,
            owners,
            SLOTS,
            generation=world.generation,
            ring=[p.name for p in ring],
            current=current,
            too_few=short,
        )
        self.furthest = step + 1
        self._pending.append(step)
        if settled.checkpoint or settled.stop or self.now - self._flushed_at > 1.0:
            self._flush(first)
        self._leavers |= settled.leaving
        writers = tuple(r.worker for r in owners)
        for process in ring:
            if settled.stop:
                process.total = min(process.total, step + 1)
            if settled.checkpoint:
                self._is_settled(process, settled.checkpoint)
            if process.whole:
                self._commit(process, settled, Copy(settled.checkpoint, step + 1, writers, world.generation))
            self._lets_go(process, settled, owners, short)

    def _wishes(self, process: Process, *, fed: bool) -> StepRequests:
        """`StepRequestBuilder.wishes`."""
        leaves = bool(process.leaving) and self.now >= process.stays_until
        return StepRequests(
            leaving=self._leavers | (frozenset({process.name}) if leaves else frozenset()),
            checkpoint=process.asked if process.step + 1 >= process.asked_from else "",
            fed=fed and not process.last_save.is_urgent(self.now),
            stopping=process.stopping,
            unsaved=not process.stopping and process.last_save.is_due(self.now, process.step + 1),
            unwritten=not process.stopping and process.last_save.is_unwritten(self.now),
        )

    def _commit(self, process: Process, settled: Settled, copy: Copy) -> None:
        """What the main thread does with the result."""
        self._compared(process)
        process.step, process.owners, process.last = copy.step, settled.owners, copy
        body = self.bodies[process.name]
        body.step, body.in_phase, body.phase = process.step, 0.0, "compute"
        if settled.checkpoint not in ("", process.taken):
            process.taken, process.taken_at, process.copied = settled.checkpoint, copy.step, copy

    def _lets_go(self, process: Process, settled: Settled, owners: Any, short: Callable[[Any], bool]) -> None:
        """The end of `Engine._commit`: who has no slots any more, and was asked to leave, says that it is idle."""
        me, busy = process.name, {r.worker for r in settled.owners}
        if not process.leaving or process.leaving == "idle" or settled.stop or process.stopping:
            return
        stay = [m.worker for m in self.world.members if m.worker != me and m.worker not in self._leavers]
        stays = short(stay) and process.last_save.is_unwritten(self.now)
        if relieved(me, settled, owners) if me in self._leavers else me not in busy and not stays:
            process.leaving = "idle"
            self._says(process, WorkerLeaving(worker=me, incarnation=process.incarnation, idle=True))

    def _flush(self, by: Process) -> None:
        """Ledger records of steps go out in lots."""
        self._flushed_at = self.now
        if self._pending:
            lot = StepsCommitted(
                run=self.world.run,
                first=self._pending[0],
                last=self._pending[-1],
                generation=self._linked,
                ranges=(),
                slots=SLOTS,
            )
            self._reaches(f"from {by.name}", lambda: self._stored(by, lot))

    def _stored(self, by: Process, lot: StepsCommitted) -> None:
        """Others have the records too until it is known that they are on the log."""
        if not by.killed:
            self.say(lot)
            self._pending = [step for step in self._pending if step > lot.last]
