"""Reads one rank's ``Measurements`` from its components, with one reader for each subject.

Each ``read`` method returns a copy of its argument in which the fields of that subject are set.
It needs only ``step`` from the argument, does not communicate, and changes no component, so the
readers can run in any order. ``now`` is a time on the monotonic clock.

To add a measurement, declare its field in ``Measurements``, and set it in exactly one reader.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from .accumulation import declared_batch
from .agent_inbox import AgentInbox
from .batch_watcher import BatchWatcher
from .checkpoints.rank_checkpoints import Checkpoints
from .checks.guard import NumericalGuard
from .checks.loss_watcher import LossWatcher
from .checks.resume_check import ResumeCheck
from .checks.step_recorder import StepRecorder
from .items.items import Items
from .items.optimizer_steps import OptimizerSteps
from .measurements import Measurements
from .snapshots.replicated import ReplicatedSnapshots
from .snapshotter import RankSnapshotter
from .stop_handshake import StopHandshake


@dataclasses.dataclass(frozen=True, kw_only=True)
class SaveReader:
    """Reads the age, cost and progress of the snapshots and checkpoints."""

    snapshotter: RankSnapshotter
    memory: ReplicatedSnapshots
    checkpoints: Checkpoints
    has_node_range: bool  # Whether `--nnodes` allows more than one number of nodes.

    def read(self, measured: Measurements, now: float) -> Measurements:
        """Add the fields that determine whether a save is due."""
        is_elastic = self.has_node_range or declared_batch() is not None
        return dataclasses.replace(
            measured,
            trainer_saved=self.snapshotter.trainer_saved,
            writing=self.checkpoints.is_writing(),
            snapshot_seconds=self.snapshotter.expected_seconds + self.memory.replication_seconds,
            since_snapshot=now - self.snapshotter.last_snapshot.time,
            since_checkpoint=now - self.snapshotter.last_checkpoint.time,
            may_resize=is_elastic and self.snapshotter.intervals.in_memory,
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class RequestReader:
    """Reads the requests from outside the script: the agent's messages and SIGTERM."""

    inbox: AgentInbox
    stop_handshake: StopHandshake

    def exchange_messages(self) -> None:
        """Receive and apply the agent's messages, and report how this rank handles a stop."""
        self.inbox.poll()
        # The script may have replaced the SIGTERM handler since the previous announcement.
        self.stop_handshake.announce(looping=True)

    def read(self, measured: Measurements, now: float) -> Measurements:
        """Add the pending requests. Call :meth:`exchange_messages` first."""
        return dataclasses.replace(
            measured,
            stop_requested=self.inbox.stop is not None,
            signaled=self.stop_handshake.sigterm.is_pending,
            stop_timeout=self.stop_handshake.accumulation_timeout(now),
            saver_running=self.inbox.saver == "running",
            saver_succeeded=self.inbox.saver == "succeeded",
            requested_step=self.inbox.requested_step,
            resize_deferred=self.inbox.is_resize_deferred,
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class CheckReader:
    """Reads the checks for inexact resumes, numerical faults and loss spikes."""

    resume_check: ResumeCheck
    step_recorder: StepRecorder
    guard: NumericalGuard
    losses: LossWatcher

    def read(self, measured: Measurements) -> Measurements:
        """Add the findings and the cost of the checks."""
        # A resume test and the replay of a fault may both restart from the latest snapshot.
        is_pinned = self.resume_check.is_testing or self.guard.is_replaying(measured.step)
        return dataclasses.replace(
            measured,
            digest_seconds=self.step_recorder.seconds,
            resume_mismatch=self.resume_check.has_mismatch(),
            is_snapshot_pinned=is_pinned,
            non_finite_loss=self.guard.needs_early_check(),
            loss_priority=self.losses.priority,
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class AccumulationReader:
    """Reads the progress of the script's gradient accumulation."""

    optimizer_steps: OptimizerSteps
    get_batches: Callable[[], BatchWatcher]  # Each training has a new watcher.

    def observe_optimizers(self, items: Items, step: int) -> bool:
        """Record the latest optimizer steps, and return whether any gradient is unapplied."""
        self.optimizer_steps.observe(items, step)
        return self.optimizer_steps.is_accumulating(items, step)

    def read(self, measured: Measurements, *, accumulating: bool) -> Measurements:
        """Add the observed optimizer steps, given whether any gradient is unapplied."""
        batches = self.get_batches()
        # The current accumulation can be longer than all observed ones, as after a resize.
        expected_interval = batches.expected_iterations() if accumulating else 1
        return dataclasses.replace(
            measured,
            accumulating=accumulating,
            update_step=self.optimizer_steps.update_step,
            update_interval=max(self.optimizer_steps.longest_interval, expected_interval),
            incomplete_update=batches.meter.is_unconfirmed,
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class Readers:
    """All readers of one rank."""

    saves: SaveReader
    requests: RequestReader
    checks: CheckReader
    accumulation: AccumulationReader

    def read(self, measured: Measurements, now: float, *, accumulating: bool) -> Measurements:
        """Add the fields of all subjects.

        First call ``requests.exchange_messages``. ``accumulating`` is true if gradients are
        unreduced, and is otherwise the result of ``accumulation.observe_optimizers``.
        """
        measured = self.requests.read(measured, now)
        measured = self.saves.read(measured, now)
        measured = self.checks.read(measured)
        return self.accumulation.read(measured, accumulating=accumulating)
