"""A virtual-time model of workers and their ring: steps, leave requests, checkpoints and the end of
a run.

The decisions of `agreement` are the production code, and the rest of a worker is modeled. Each
action takes a random time, all workers receive the event log late but in order, and a killed worker
publishes nothing more.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from reknit.events import (
    CheckpointCommitted,
    CheckpointRestored,
    Event,
    JobStopRequested,
    JobSubmitted,
    StepsCommitted,
    WorkerFinished,
    WorkerLeaving,
    WorldChanged,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.worker.ring import agreement
from reknit.worker.ring.agreement import Position, Proposal
from support.membership.fake_cluster import FakeCluster
from support.membership.process_model import Copy, Process

SLOTS = 8
STEPS_PER_EPOCH = 10


class Workers(FakeCluster):
    """The workers of one job. A subclass decides when they start and exit.

    Args:
        rng: Source of random delays.
        spec: The job submission.
        epochs: Number of epochs, of ten steps each.

    Attributes:
        reported: Highest step of any checkpoint of the latest run that was reported as committed.
        disk: Restorable checkpoints as (run, checkpoint ID, step).
        furthest: Step that the run has reached since it was last restored.
        violations: Descriptions of the guarantees that were violated.
        transfer_seconds: Time that a joining worker takes to receive the training state.
    """

    def __init__(self, rng: random.Random, spec: JobSubmitted, epochs: int) -> None:
        super().__init__(submit=False)
        self.rng = rng
        self.spec = spec
        self.total = epochs * STEPS_PER_EPOCH
        self.pace = rng.choice([0.01, 0.02, 0.05])
        self.sync_seconds = None
        self.transfer_seconds = rng.choice([0.02, 0.2, 1.0, 3.0])
        self.reported = self.furthest = 0
        self.violations: list[str] = []
        self._delivered_at: dict[str, float] = {}
        self.disk: list[tuple[str, str, int]] = []
        self._reports: dict[tuple[str, Copy], dict[str, Process]] = {}
        self._linked = self._due = 0
        self._due_at = self._flushed_at = 0.0
        self._final: Copy | None = None  # The latest attempt to save the final state.
        self._pending: list[int] = []
        self.later(self.pace, self._ring)

    def _processes(self) -> list[Process]:
        """Return all live worker processes."""
        raise NotImplementedError

    def _restorable(self) -> int:
        """Return the step of the latest checkpoint that the run can resume from, or -1 if there is
        none.
        """
        raise NotImplementedError

    def _exit(self, process: Process) -> None:
        """Make a worker process exit normally, followed by its node."""
        raise NotImplementedError

    def _schedule_delivery(self, recipient: str, call: Callable[[], None]) -> None:
        """Schedule a delivery after a random delay, preserving the order of deliveries to each
        recipient.
        """
        at = self._delivered_at[recipient] = max(
            self._delivered_at.get(recipient, 0.0), self.now + self.rng.uniform(0.001, 0.03)
        )
        self.later(at - self.now, call)

    def _publish_from(self, process: Process, event: Event) -> None:
        """Publish an event from a worker after a random delay, unless the worker is killed
        first.
        """
        self._schedule_delivery(
            f"from {process.name}",
            lambda: None if process.killed else self.publish(event) and None,
        )

    # Single worker

    def _on_event(self, process: Process, event: Any) -> None:
        match event:
            case JobStopRequested():
                process.stopping = True
                self._leave(process)
            case CheckpointCommitted():
                process.saved = max(process.saved, event.step)
            case WorkerFinished(interrupted=False) if not (process.has_state or process.gone):
                self._exit(process)

    def _leave(self, process: Process) -> None:
        """Handle a leave request, like `RingCore.request_leave`."""
        if process.gone or process.leaving:
            return
        process.leaving = "asked"
        process.leaving_since, process.awaited = self.now, process.step
        unsaved = process.waits_for_ring(self.now)
        if (
            process.name in self.workers
            and self.workers[process.name].incarnation == process.incarnation
        ):
            self._publish_from(
                process,
                WorkerLeaving(
                    worker=process.name, incarnation=process.incarnation, unsaved=unsaved
                ),
            )

    def _write(self, process: Process, copy: Copy | None) -> None:
        """Model the `Committer`: store a worker's share, and let the first writer commit after the
        last report.
        """
        if copy is not None and process.name in copy.writers:
            process.writing += 1
            self.later(self.rng.uniform(0.01, 0.3), lambda: self._report(process, copy))

    def _report(self, process: Process, copy: Copy) -> None:
        process.writing -= 1
        if process.gone:
            return
        reports = self._reports.setdefault((process.run, copy), {})
        reports[process.name] = process
        if len(reports) == len(copy.writers):
            committer = reports[copy.writers[0]]
            committer.committing += 1
            self.later(self.rng.uniform(0.01, 0.2), lambda: self._write_manifest(committer, copy))

    def _write_manifest(self, process: Process, copy: Copy) -> None:
        process.committing -= 1
        if process.gone:
            return
        checkpoint = f"{process.run}-{len(self.disk)}"
        self.disk.append((process.run, checkpoint, copy.step))
        process.saved = max(process.saved, copy.step)
        committed = CheckpointCommitted(
            checkpoint=checkpoint, step=copy.step, path="", bytes=1, seconds=0.0
        )
        self._publish_from(process, committed)

    def _finish(self, process: Process, generation: int) -> None:
        if not process.gone:
            interrupted = process.position.is_interrupted
            self.finished(process.name, process.step, generation, interrupted=interrupted)
            self._exit(process)

    # Ring

    def _live_members(self) -> list[Process]:
        """Return the live members of the latest membership."""
        worker_keys = self.incarnations_of(self.world) if self.worlds else set()
        return [p for p in self._processes() if p.worker_key in worker_keys]

    def _ring(self) -> None:
        self.later(self.pace, self._ring)
        if not self.worlds:
            return
        world, inside = self.world, self._live_members()

        def can_run(process: Process) -> bool:
            return world.status == "running" or process.position.is_at_end

        for process in self._processes():
            needed = process in inside and (can_run(process) or process.waits_for_ring(self.now))
            over = world.status == "finished" and world.run == process.run
            if not process.has_finished and (over or (process.leaving and not needed)):
                self._exit(process)
        ring = [p for p in inside if can_run(p) and not (p.gone or p.has_finished)]
        if not ring or len(ring) != len(world.members):
            for process in inside:
                self.workers[process.name].phase = "finish" if process.has_finished else "wait"
            return
        self._advance(world, ring)

    def _advance(self, world: WorldChanged, ring: list[Process]) -> None:
        ring.sort(key=lambda process: self.members.index(process.name))
        if self._due != world.generation:
            self._due, self._due_at = world.generation, self.now + self.rng.uniform(0.005, 0.08)
            if len({process.has_state for process in ring}) > 1:
                self._due_at += self.transfer_seconds
            for process in ring:
                self.workers[process.name].phase = "recover" if process.has_state else "sync"
        if self.now < self._due_at:
            return
        if self._linked != world.generation:
            self._handshake(world, ring)
        if ring[0].position.is_at_end:
            self._save_final_state(world, ring)
        else:
            self._step(world, ring)

    def _handshake(self, world: WorldChanged, ring: list[Process]) -> None:
        """Give all members the state, which one of them restores in a cold start."""
        self._linked = world.generation
        restorable = self._restorable()
        reports = [process.report(restorable) for process in ring]
        if any(process.has_state for process in ring):
            position = agreement.leader(reports).position
        else:
            position = Position(self.total, max(restorable, 0))
            self._restore(ring[reports.index(agreement.restorer(reports))], world, position.step)
        position.assign(agreement.reassign(position.owners, reports, SLOTS))
        for process in ring:
            process.position = replace(position)
            if not process.has_state:
                process.has_state = True
                self.caught_up(process.name)

    def _restore(self, process: Process, world: WorldChanged, step: int) -> None:
        if step < self.reported:
            self.violations.append(
                f"resumed from step {step} although a checkpoint of step {self.reported} was "
                "reported"
            )
        self.furthest = process.taken = process.saved = step
        self._pending.clear()
        restored = CheckpointRestored(
            run=world.run,
            checkpoint=f"{world.run}-of-{step}" if step else "",
            step=step,
            worker=process.name,
            generation=world.generation,
        )
        self._publish_from(process, restored)

    def _step(self, world: WorldChanged, ring: list[Process]) -> None:
        """Run one step: agree on the workers' requests, and apply the result on each worker."""
        eligible = [process.name for process in ring if not process.leaving]
        proposals = [
            Proposal(
                plan=len(eligible),
                is_stopping=process.stopping,
                leaving=(process.name,) if process.leaving else (),
                saving=process.save_status(self.spec.checkpoint_every_steps),
            )
            for process in ring
        ]
        commit = agreement.decide(
            functools.reduce(Proposal.merge, proposals),
            ring[0].position,
            split(SLOTS, eligible) if eligible else (),
            world.members,
            generation=world.generation,
            min_nodes=self.spec.min_nodes,
        )
        self.furthest = steps = commit.step + 1
        self._pending.append(commit.step)
        if commit.checkpoint or self.now - self._flushed_at > 1.0:
            self._flush(ring[0])

        status = commit.proposal.saving
        # A checkpoint that is neither saved nor in progress has failed.
        taken = status.taken if status.activity else status.saved
        copy = Copy(steps, tuple(owner.worker for owner in commit.owners), world.generation)
        for process in ring:
            self._write(process, process.copied)
            process.copied = copy if commit.checkpoint else None
            process.taken = steps if commit.checkpoint else taken
            process.saved = status.saved
            process.position.advance(commit, is_data_exhausted=False)
            worker = self.workers[process.name]
            worker.step, worker.in_phase, worker.phase = steps, 0.0, "compute"
            if process.name in commit.released and process.leaving != "idle":
                process.leaving = "idle"
                self._publish_from(process, WorkerLeaving(*process.worker_key, idle=True))

    def _final_writers(self, ring: list[Process]) -> tuple[str, ...]:
        return tuple(process.name for process in ring)

    def _save_final_state(self, world: WorldChanged, ring: list[Process]) -> None:
        """Save in each new ring until one succeeds, and then finish."""
        step = ring[0].step
        attempt = Copy(step, self._final_writers(ring), world.generation, is_final=True)
        is_saved = any(process.saved >= step for process in ring)
        self._flush(ring[0])
        for process in ring:
            self.workers[process.name].phase = "finish"
            if not is_saved and attempt != self._final:
                self._write(process, attempt)
            elif is_saved and not self._pending:
                process.has_finished = True
                finish = functools.partial(self._finish, process, world.generation)
                self._schedule_delivery(f"from {process.name}", finish)
        self._final = attempt

    def _flush(self, by: Process) -> None:
        """Publish the pending sample ledger records as one batch."""
        self._flushed_at = self.now
        if self._pending:
            batch = StepsCommitted(
                run=self.world.run,
                first=self._pending[0],
                last=self._pending[-1],
                generation=self._linked,
                ranges=(),
                slots=SLOTS,
            )
            self._schedule_delivery(f"from {by.name}", lambda: self._stored(by, batch))

    def _stored(self, by: Process, batch: StepsCommitted) -> None:
        """Store a batch of ledger records. The records stay pending if the sender was killed."""
        if not by.killed:
            self.publish(batch)
            self._pending = [step for step in self._pending if step > batch.last]
