"""Decides whether a leaving agent in ring mode needs a saver.

The workers save at a step boundary, which they do not reach if they evaluate, hang or have exited.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from reknit import events
from reknit.checkpoint.manifest import run_of

# Seconds after a step for which the agent expects the workers to reach another step boundary. A
# lower value starts unnecessary savers, and a higher one uses up the grace period if workers hang.
_RECENT_STEP = 2.0


class RingSaveStatus:
    """What an agent knows about the run's checkpoints, and whether its workers can write one."""

    def __init__(self, run: str) -> None:
        self.checkpoint_step = 0
        self.restored: events.CheckpointRestored | None = None  # It can invalidate a snapshot.
        self._run = run
        self._committed_step = 0
        self._committed_at = -math.inf
        self._finishing: set[str] = set()  # The workers that have left the training loop.

    def observe(self, event: events.Event) -> None:
        """Track the run's checkpoints and restores."""
        match event:
            case events.CheckpointCommitted() if run_of(event.checkpoint) == self._run:
                self.checkpoint_step = event.step
            case events.CheckpointRestored(run=self._run):
                self.restored = event
                self._committed_step = min(self._committed_step, event.step)
                if not event.memory:  # A state that the script has loaded also counts as saved.
                    self.checkpoint_step = event.step

    def note_heartbeat(self, heartbeat: events.WorkerHeartbeat, now: float) -> None:
        """Track the progress of a local worker."""
        if heartbeat.committed > self._committed_step:
            self._committed_step = heartbeat.committed
            self._committed_at = now
        if heartbeat.phase == "finish":
            self._finishing.add(heartbeat.worker)
        else:
            self._finishing.discard(heartbeat.worker)

    def would_lose_steps(self, snapshot_step: int, world: events.WorldChanged, node: str) -> bool:
        """Return whether the snapshot has steps that neither a checkpoint nor another node has."""
        nodes = {member.node for member in world.members}
        is_handed_over = bool(nodes) and node not in nodes
        return snapshot_step > self.checkpoint_step and not is_handed_over

    def are_workers_expected_to_save(self, workers: Collection[str], now: float) -> bool:
        """Return whether the workers have recently completed a step, or have all left the loop."""
        return now - self._committed_at < _RECENT_STEP or self._finishing.issuperset(workers)
