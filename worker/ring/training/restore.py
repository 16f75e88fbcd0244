"""Restores the training state when no running worker has it.

The sources are, in order of preference: the snapshots of ``restore_order``, the checkpoints, and
the initial state created by the script. One worker restores the state, and the other workers copy
it from that worker.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from reknit._utils.errors import ControlPlaneUnreachable, StateError, StoreUnreachable
from reknit.bus.bus_thread import BusThread
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.ring_format import FlatCheckpoint
from reknit.events import CheckpointRestored, RunConfiguration
from reknit.job.sampling.sample_order import SampleSchedule
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.replica import serialization
from reknit.worker.ring.replica.background_snapshots import BackgroundSnapshots
from reknit.worker.ring.replica.snapshot_loader import UnusableSnapshot
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.ledger_queue import LedgerQueue
from reknit.worker.state.snapshots.parts import Part, position_in, restore_order

from . import resume_checks
from .checkpoint_source import CheckpointSource

_NO_SAVED_STATE = -1  # The step that the ring protocol exchanges if nothing can be restored.
_UNKNOWN_SAVED_STEP = 0  # Assumed during an outage: the lowest step that a checkpoint can have.


class RestoredState(NamedTuple):
    """The position of a state that was loaded into the tracked objects."""

    step: int  # The number of committed steps.
    chain: int  # The rolling hash of their results.
    script: bytes = b""  # The serialized ``DatasetPosition``.


class ReplicaRestorer:
    """Restores the latest valid snapshot or checkpoint, and publishes which one it used.

    Args:
        driver: The interface to the ring protocol.
        tracked: The tracked objects.
        flat: The layout, whose module buffers are committed after a restore.
        schedule: The sample schedule of this run.
        memory_snapshots: The snapshots on this node.
        bus: The connection to the broker, or None without a launcher.
        terms: Returns the run configuration, once this worker has registered.
        preloaded_steps: The number of completed steps in a state that the script has loaded itself.
    """

    def __init__(
        self,
        driver: RingDriver,
        tracked: Tracked,
        flat: FlatPacker,
        schedule: SampleSchedule,
        *,
        memory_snapshots: BackgroundSnapshots,
        bus: BusThread | None,
        terms: Callable[[], RunConfiguration | None],
        preloaded_steps: int,
    ) -> None:
        self._memory_snapshots = memory_snapshots
        self._bus = bus
        self._terms = terms
        self._driver = driver
        self._tracked = tracked
        self._flat = flat
        self._schedule = schedule
        self._checkpoints = CheckpointSource(driver.context)
        self._preloaded_steps = preloaded_steps

    @property
    def store_error(self) -> str | None:
        """The storage error that currently delays ``restore``, if any."""
        return self._checkpoints.error

    def restorable_step(self) -> int:
        """Return the step of the latest state that this worker can restore, or -1 for none.

        If the storage is unavailable, the result is at least 0. The run then waits for the storage
        instead of starting from scratch.
        """
        try:
            saved = self._checkpoints.latest_manifest()
        except StoreUnreachable:
            snapshots = self._usable_snapshots(None)
            return snapshots[0].step if snapshots else _UNKNOWN_SAVED_STEP
        if snapshots := self._usable_snapshots(saved):
            return snapshots[0].step
        if saved is not None:
            return saved.step
        return _NO_SAVED_STATE

    def _last_restore(self) -> CheckpointRestored | None:
        """Return the job's latest ``checkpoint.restored`` event."""
        if self._bus is None:
            return None
        last = self._bus.call(lambda bus: bus.last(self._driver.context.job, CheckpointRestored))
        if last is None or not isinstance(last.event, CheckpointRestored):
            return None
        return last.event

    def _usable_snapshots(self, saved: Manifest | None) -> list[Part]:
        """Return this node's snapshots that take precedence over ``saved``, best first."""
        headers = self._memory_snapshots.loader.headers()
        if not headers:
            return []
        try:
            last = self._last_restore()
        except ControlPlaneUnreachable:
            # Without the event log, a snapshot cannot be trusted: the run may have resumed from a
            # different state since it was taken.
            return []
        run = self._driver.context.run
        return restore_order(headers, position_in(run, saved), restored=position_in(run, last))

    def restore(self, committed_steps: int, ledger: LedgerQueue) -> RestoredState:
        """Restore the latest valid state, and return its position.

        Args:
            committed_steps: The number of committed steps in this worker's current weights.
            ledger: Receives the step records that were saved with a memory snapshot.

        Raises:
            CheckpointError: If all checkpoints are corrupt, or if the latest one has an
                incompatible sample schedule.
            StateError: If there is no saved state and this worker no longer has its initial
                weights, or if there is one and the script is already inside a step.
        """
        driver = self._driver
        if driver.state.training_step is not None and self.restorable_step() != _NO_SAVED_STATE:
            raise StateError(
                "no worker has the latest state, and this worker cannot load a saved state in "
                f"the middle of step {driver.state.training_step}",
                hint="this worker restarts, and the run resumes from the latest saved state",
            )

        # A script that loads its own checkpoint and passes `done=500` takes precedence over saved
        # states with fewer than 500 steps. This no longer applies once training or corruption has
        # changed the weights, because reknit cannot load the script's checkpoint again.
        has_initial_weights = committed_steps == 0 and not driver.state.weights_corrupted
        preloaded_steps = self._preloaded_steps if has_initial_weights else 0
        saved = None
        store_error = None
        try:
            saved = self._checkpoints.latest_manifest()
        except StoreUnreachable as error:
            # A memory snapshot is sufficient. Without one, this worker waits below.
            store_error = str(error)

        skipped: tuple[str, ...] = ()  # Why each preferred state was unusable.
        snapshots = [part for part in self._usable_snapshots(saved) if part.step >= preloaded_steps]
        for part in snapshots:
            try:
                return self._restore_snapshot(part, ledger, skipped)
            except UnusableSnapshot as error:
                skipped += (str(error),)

        if driver.context.checkpoint_dir:
            checkpoint, skipped_checkpoints = self._checkpoints.wait_for_latest(store_error)
            skipped += skipped_checkpoints
            if checkpoint is not None:
                step = self._checked_resume_step(checkpoint.manifest)
                if step >= preloaded_steps:
                    return self._restore_checkpoint(checkpoint, step, skipped)

        if committed_steps > 0 or driver.state.weights_corrupted:
            raise StateError(
                "no worker has the state of the run, and this worker no longer has its initial "
                "weights",
                hint=(
                    "this worker restarts, and the run starts again at step 0; enable "
                    "checkpoints to avoid this"
                ),
            )
        return self._use_initial_state(preloaded_steps, skipped)

    def _restore_snapshot(
        self, part: Part, ledger: LedgerQueue, skipped: tuple[str, ...]
    ) -> RestoredState:
        """Load a memory snapshot, or raise ``UnusableSnapshot``."""
        snapshot, records = self._memory_snapshots.loader.load(part)
        self._flat.commit_buffers()
        # The previous workers may have died before they published these records.
        ledger.merge(records)

        announcement = self._announcement(snapshot.step, snapshot.chain, skipped, memory=True)
        self._driver.handle_event(
            ev.StateRestored(snapshot.step, snapshot.chain, saved=False, announcement=announcement)
        )
        return RestoredState(snapshot.step, snapshot.chain, snapshot.script_state)

    def _checked_resume_step(self, manifest: Manifest) -> int:
        """Return the step at which a checkpoint resumes, or raise if it does not fit this run."""
        driver = self._driver
        step = resume_checks.resume_step(manifest, self._schedule)
        resume_checks.warn_if_rounding_differs(
            manifest, driver.state.config.block_size, driver.context.gradient_dtype
        )
        resume_checks.check_within_schedule(manifest, step, self._schedule)
        return step

    def _restore_checkpoint(
        self, checkpoint: FlatCheckpoint, step: int, skipped: tuple[str, ...]
    ) -> RestoredState:
        manifest = checkpoint.manifest
        read = functools.partial(self._checkpoints.read, checkpoint)
        serialization.load(self._tracked, checkpoint.index.layout, read)
        resume_checks.warn_if_schedule_is_outdated(manifest, step, self._schedule, self._tracked)
        self._flat.commit_buffers()

        announcement = msgspec.structs.replace(
            self._announcement(step, manifest.chain, skipped),
            checkpoint=manifest.checkpoint,
            verified_steps=manifest.verified_steps_for(self._terms()),
        )
        if manifest.step != step:  # The checkpoint has counted steps of a different batch size.
            announcement = msgspec.structs.replace(announcement, counted=manifest.step)
        self._driver.handle_event(ev.StateRestored(step, manifest.chain, announcement=announcement))
        return RestoredState(step, manifest.chain, checkpoint.index.script)

    def _use_initial_state(self, preloaded_steps: int, skipped: tuple[str, ...]) -> RestoredState:
        """Start from the state that the script has created."""
        # A restart from step 0 is published too, because it voids the steps that earlier
        # generations have committed.
        state = self._driver.state
        is_restart = state.world is None or state.generation > state.world.first_generation
        chain = 0
        announcement = None
        if preloaded_steps or is_restart:
            announcement = self._announcement(preloaded_steps, chain, skipped)
        self._driver.handle_event(
            ev.StateRestored(preloaded_steps, chain, announcement=announcement)
        )
        return RestoredState(preloaded_steps, chain)

    def _announcement(
        self, step: int, chain: int, skipped: tuple[str, ...], *, memory: bool = False
    ) -> CheckpointRestored:
        context = self._driver.context
        return CheckpointRestored(
            run=context.run,
            checkpoint="",
            step=step,
            worker=context.worker,
            generation=self._driver.state.generation,
            chain=chain,
            skipped=skipped,
            memory=memory,
        )
