"""Tracks a worker that follows the run from outside the ring, before it is admitted."""

from __future__ import annotations

from reknit.events import WorldChanged

from . import events as ev
from . import instructions as op
from .joining import Joining


class CatchUpProgress:
    """Updates `Joining` while a member of the ring streams the all-reduce results to this worker.

    Attributes:
        is_active: Whether this worker is catching up, which lasts from `start` to `finish`.
    """

    def __init__(self, joining: Joining) -> None:
        self._joining = joining
        self.is_active = False

    def start(self, world: WorldChanged) -> op.StartCatchUp:
        """Follow the members of a generation that does not include this worker."""
        self.is_active = True
        last_step = self._joining.last_step if self._joining.has_state else None
        return op.StartCatchUp(world.members, world.generation, last_step)

    def on_restarted(self, event: ev.CatchUpRestarted) -> None:
        """Wait for a new copy of the state."""
        self._joining.start_syncing(event.step, (), event.chain)

    def on_result(self) -> None:
        """Update the validity after a streamed result has continued the rolling hash.

        A matching hash shows that the run has continued from this worker's history, which confirms
        a loaded state, for example after an eviction.
        """
        if self._joining.has_state and not self._joining.awaits_weights:
            self._joining.confirm_state()
        else:
            # This also withdraws the confirmation of a copy that awaits its load. That is safe: a
            # result after the load, or the end of the stream, confirms the copy again. Without
            # either, the handshake makes this worker repeat the sync.
            self._joining.doubt_state()

    def finish(self, *, complete: bool) -> None:
        """Stop following the run.

        `complete` means that all results of the earlier generations have arrived.
        """
        self.is_active = False
        if complete and self._joining.has_state:
            self._joining.confirm_state()
