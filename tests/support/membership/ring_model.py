"""A virtual-time model of workers and their ring: steps, leave requests, checkpoints and the end of
a run.

The recovery handshake, the step agreement and the graceful-leave logic are the production code. The
other worker classes are modeled in a few lines each. Each action takes a random time, all workers
receive the event log late but in order, and a killed worker publishes nothing more.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable
from typing import Any

from reknit.events import (
    CheckpointCommitted,
    CheckpointRestored,
    Event,
    JobStopRequested,
    JobSubmitted,
    StepsCommitted,
    WorkerLeaving,
    WorldChanged,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.worker.ring.collective.step_agreement import (
    Committed,
    SaveActivity,
    SlotPlan,
    StepDecision,
    StepRequests,
    can_exit,
    merge,
)
from reknit.worker.ring.protocol import early_exit, recovery_plan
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
        sync_seconds: Time that a joining worker takes to receive the training state.
    """

    def __init__(self, rng: random.Random, spec: JobSubmitted, epochs: int) -> None:
        super().__init__(submit=False)
        self.rng = rng
        self.spec = spec
        self.total = epochs * STEPS_PER_EPOCH
        self.pace = rng.choice([0.01, 0.02, 0.05])
        self.sync_seconds = rng.choice([0.02, 0.2, 1.0, 50.0])
        self.reported = self.furthest = 0
        self.violations: list[str] = []
        self._delivered_at: dict[str, float] = {}
        self.disk: list[tuple[str, str, int]] = []
        self._reports: dict[tuple[str, Copy], dict[str, Process]] = {}
        self._linked = self._due = 0
        self._due_at = self._flushed_at = 0.0
        self._leavers: frozenset[str] = frozenset()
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

    def _publish_from(self, process: Process, event: Event, id_: str = "") -> None:
        """Publish an event from a worker after a random delay, unless the worker is killed
        first.
        """
        self._schedule_delivery(
            f"from {process.name}",
            lambda: None if process.killed else self.publish(event, id_) and None,
        )

    # Single worker

    def _on_event(self, process: Process, event: Any) -> None:
        match event:
            case JobStopRequested():
                process.stopping = True
                self._leave(process)
            case CheckpointCommitted():
                process.saving.record_saved(event.step)

    def _leave(self, process: Process) -> None:
        """Handle a leave request, like `Run.leave`."""
        if process.gone or process.leaving:
            return
        process.leaving = "asked"
        process.saving.leave_requested(self.now, process.step)
        unsaved = process.has_state and process.saving.waits_for_ring(self.now, process.step)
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

    def caught_up(self, worker: str) -> None:
        """Give a joining worker the training state and all step results so far."""
        process = next((p for p in self._processes() if p.name == worker), None)
        state_sources = [p.step for p in self._live_members() if p.has_state]
        if process is None or (process.leaving and process not in self._live_members()):
            return
        if not state_sources:  # The ring is still starting.
            self.later(0.05, lambda: self.sync(self.workers[worker]))
            return
        process.has_state = process.synced = True
        process.step = max(state_sources)
        super().caught_up(worker)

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
        process.saving.record_saved(copy.step)
        committed = CheckpointCommitted(
            checkpoint=checkpoint, step=copy.step, path="", bytes=1, seconds=0.0
        )
        self._publish_from(process, committed)

    def _final_writers(self, last: Copy) -> tuple[str, ...]:
        alive = tuple(p.name for p in self._processes() if p.last == last)
        return tuple(writer for writer in last.writers if writer in alive) or alive[:1]

    def _end(self, process: Process) -> None:
        """Model `FinalCheckpoint`: save the final state, and divide it again if a writer is
        lost.
        """
        if process.gone:
            return
        process.out_of_loop = True
        last = process.last
        is_unsaved = last is not None and last.step == process.total > self._restorable()
        if not is_unsaved or process.saving.seconds_left_to_save(self.now) <= 0:
            self._schedule_delivery(f"from {process.name}", lambda: self._finish(process))
            return
        attempt = dataclasses.replace(last, writers=self._final_writers(last), is_final=True)
        if attempt != process.final:
            process.final = attempt
            self._write(process, attempt)
        self.later(0.02, lambda: self._end(process))

    def _finish(self, process: Process) -> None:
        if not process.gone:
            self.finished(process.name, process.total, self._linked)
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
        for process in self._processes():
            needed = process in inside and self._is_needed(process)
            over = world.status == "finished" and world.run == process.run
            if not process.out_of_loop and (over or (process.leaving and not needed)):
                self._exit(process)
        runs = world.status == "running" and not any(p.gone or p.out_of_loop for p in inside)
        if not runs or len(inside) != len(world.members) or not inside:
            for process in inside:
                self.workers[process.name].phase = "finish" if process.out_of_loop else "wait"
            return
        if self._due != world.generation:
            self._due, self._due_at = world.generation, self.now + self.rng.uniform(0.005, 0.08)
        if self.now < self._due_at:
            return
        order = {member.worker: place for place, member in enumerate(world.members)}
        ring = sorted(inside, key=lambda process: order[process.name])
        if self._linked != world.generation:
            self._handshake(world, ring)
        self._serve(world, ring)

    def _serve(self, world: WorldChanged, ring: list[Process]) -> None:
        """Run the next step, or finish the run after the last step."""
        have = [p for p in ring if p.has_state]
        if have and all(p.step >= p.total for p in have):
            if self._pending:
                self._flush(have[0])
                self._due_at = self.now + 0.05
            elif len(have) == len(ring):  # Wait for members that are still syncing.
                for process in ring:
                    self.later(
                        self.rng.uniform(0.002, 0.02), lambda process=process: self._end(process)
                    )
                self._due_at = self.now + 0.1
            return
        self._reduce(world, ring)

    def _is_needed(self, process: Process) -> bool:
        """Return whether a leaving member must stay, because the ring is running or its state is
        unsaved.
        """
        unsaved = process.has_state and process.saving.waits_for_ring(self.now, process.step)
        return self.world.status == "running" or unsaved

    def _handshake(self, world: WorldChanged, ring: list[Process]) -> None:
        """Run the recovery handshake. On a cold start, the leader restores a checkpoint."""
        self._linked = world.generation
        restorable = self._restorable()
        while True:
            decision = recovery_plan.plan_recovery(
                [p.entry(restorable) for p in ring], SLOTS, world.generation
            )
            if not isinstance(decision, recovery_plan.ColdStart):
                break
            leader = next(p for p in ring if p.name == decision.leader)
            kept = leader.has_state and leader.step >= max(1, restorable)
            if not kept:
                leader.step = max(restorable, 0)
                leader.saving.record_restore(self.now, leader.step, is_saved=True)
            leader.has_state, leader.owners = True, ()
            leader.synced = leader.step > 0
            if leader.step or world.generation > 1:
                self._restored(leader, world, kept=kept)
        self._leavers = frozenset(p.name for p in ring if p.leaving)
        for process in ring:
            process.has_state = process.name in decision.up_to_date
            if process.has_state:
                process.step, process.owners = decision.step, decision.owners
            else:
                process.copied = None
                self.later(0.0, lambda process=process: self.sync(self.workers[process.name]))
        self.holders = {p.worker_key for p in self._processes() if p.has_state}

    def _restored(self, leader: Process, world: WorldChanged, *, kept: bool) -> None:
        step = leader.step
        if step < self.reported:
            self.violations.append(
                f"resumed from step {step} although a checkpoint of step {self.reported} was "
                "reported"
            )
        self.furthest = step
        self._pending.clear()
        checkpoint = f"{world.run}-of-{step}" if step and not kept else ""
        restored = CheckpointRestored(
            run=world.run,
            checkpoint=checkpoint,
            step=step,
            worker=leader.name,
            generation=world.generation,
        )
        self._publish_from(leader, restored)

    def _reduce(self, world: WorldChanged, ring: list[Process]) -> None:
        """Run one step: agree on the workers' requests, and apply the result on each worker."""
        nodes = {m.worker: m.node for m in world.members}

        def short(staying: Any) -> bool:
            return len({nodes[worker] for worker in staying}) < self.spec.min_nodes

        by_name = {p.name: p for p in ring}
        first = next(p for p in ring if p.has_state)
        owners, step = first.owners, first.step
        if not all(by_name[r.worker].has_state for r in owners):
            return  # A worker that owns slots in this step is still syncing.
        outside = {p.worker_key for p in self._processes()} - self.incarnations_of(world)
        fed = any(
            p.worker_key in outside and p.name in self.workers and not p.leaving
            for p in self._processes()
        )
        # The workers that the shards service would consider eligible.
        able = [p.name for p in ring if p.has_state and not p.leaving]
        plan = (
            SlotPlan(world.generation, 1, split(SLOTS, able))
            if set(able) - {r.worker for r in owners}
            else None
        )
        requests: StepRequests | None = StepRequests(plan=plan) if plan is not None else None
        for name in [r.worker for r in owners]:
            mine = self._step_requests(by_name[name], fed=fed)
            requests = mine if requests is None else merge(requests, mine)
        assert requests is not None
        current = [p.name for p in ring if p.has_state]
        settled = early_exit.decide_step(
            requests,
            owners,
            SLOTS,
            generation=world.generation,
            ring=[p.name for p in ring],
            up_to_date_workers=current,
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
            process.saving.follow(
                self.now, Committed(step, world.generation, owners, settled, 0, 0)
            )
            if process.has_state:
                self._commit(process, settled, Copy(step + 1, writers, world.generation))
            self._release_if_idle(process, settled, owners, short)

    def _step_requests(self, process: Process, *, fed: bool) -> StepRequests:
        """Build the requests that a worker contributes to a step, like `StepRequestBuilder`."""
        activity = SaveActivity.COMMITTING if process.committing else SaveActivity.IDLE
        if process.writing:
            activity = SaveActivity.WRITING
        return StepRequests(
            leaving=self._leavers | {process.name} if process.leaving else self._leavers,
            saving=process.saving.begin_step(
                self.now, process.step, activity, training_step=process.step
            ),
            has_joining_worker=fed and not process.saving.is_urgent(self.now),
            stopping=process.stopping,
        )

    def _commit(self, process: Process, settled: StepDecision, copy: Copy) -> None:
        """Apply the result of a step as the worker's main thread does."""
        self._write(process, process.copied)
        process.step, process.owners, process.last = copy.step, settled.owners, copy
        proc = self.workers[process.name]
        proc.step, proc.in_phase, proc.phase = process.step, 0.0, "compute"
        process.copied = copy if settled.checkpoint else None

    def _release_if_idle(
        self, process: Process, settled: StepDecision, owners: Any, short: Callable[[Any], bool]
    ) -> None:
        """Report a leaving worker as idle once it has no slots, like
        `Leaving.on_step_committed`.
        """
        me, busy = process.name, {r.worker for r in settled.owners}
        if not process.leaving or process.leaving == "idle" or settled.stop or process.stopping:
            return
        stay = [
            m.worker for m in self.world.members if m.worker != me and m.worker not in self._leavers
        ]
        stays = short(stay) and process.saving.waits_for_save(self.now)
        if can_exit(me, settled, owners) if me in self._leavers else me not in busy and not stays:
            process.leaving = "idle"
            self._publish_from(
                process, WorkerLeaving(worker=me, incarnation=process.incarnation, idle=True)
            )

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
