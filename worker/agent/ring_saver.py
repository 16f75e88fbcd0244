"""Runs the saver of ring mode. `decision/saving.py` decides when, as it does in restart mode."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Collection
from multiprocessing.process import BaseProcess

from reknit.config.child_process_env import RunContext
from reknit.events import Event, Terms, WorkerHeartbeat, WorkerRegistered, WorldChanged
from reknit.runtime.background_tasks import readable
from reknit.worker.ring.training import saver_process

from .decision.ring_snapshot import SavedState, are_workers_saving, note_heartbeat, observe, would_lose_steps
from .decision.state import SnapshotsChanged
from .snapshot_store import SnapshotStore


class RingSaver:
    """Tracks whether the node's snapshot is needed, and starts the process that writes it as a checkpoint."""

    def __init__(
        self,
        context: RunContext,
        snapshots: SnapshotStore,
        fork: Callable[[Callable[[], None]], Awaitable[BaseProcess]],
    ) -> None:
        self._context = context
        self._snapshots = snapshots
        self._fork = fork
        self._saved = SavedState()
        self._terms: Terms | None = None
        self._reported: tuple[int, bool] | None = None

    def on_event(self, event: Event) -> None:
        """Follow the checkpoints of the run."""
        self._saved = observe(self._saved, event, self._context.run)
        if isinstance(event, WorkerRegistered) and (event.run, event.node) == (self._context.run, self._context.node):
            self._terms = event.terms

    def on_heartbeat(self, heartbeat: WorkerHeartbeat, now: float) -> None:
        """Follow the activity of a local worker."""
        self._saved = note_heartbeat(self._saved, heartbeat, now)

    def poll(self, workers: Collection[str], now: float) -> SnapshotsChanged | None:
        """Return an input for the reducer if there is an unsaved snapshot, and it or the workers' activity is new."""
        step = self._snapshot_step()
        are_saving = are_workers_saving(self._saved, workers, now)
        if step <= self._saved.step or (step, are_saving) == self._reported:
            return None
        self._reported = step, are_saving
        return SnapshotsChanged(now, are_saving)

    async def save(self, world: WorldChanged | None, event_log: str, *, after_failure: bool) -> str | None:
        """Save the snapshot if it is still needed. Return a problem that the saver could not print itself."""
        context = self._context
        terms = self._terms
        if not context.checkpoint_dir or world is None or terms is None:
            return None
        if not would_lose_steps(self._saved, self._snapshot_step(), world, context.node):
            return None
        request = saver_process.SaveRequest(
            context=context,
            memory=self._snapshots.ring_paths(),
            terms=terms,
            generation=world.generation,
            restored=self._saved.restored,
            done=self._saved.done,
            event_log=event_log,
            after_failure=after_failure,
        )
        try:
            process = await self._fork(functools.partial(saver_process.main, request))
        except EOFError as error:
            return str(error)
        await readable(process.sentinel)
        return f"the saver exited with code {process.exitcode}" if process.exitcode else None

    def _snapshot_step(self) -> int:
        return self._snapshots.heartbeat_fields()["copied"]
