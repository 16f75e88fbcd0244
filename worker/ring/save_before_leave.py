"""What a worker that leaves waits for: a checkpoint of steps that nobody else may have soon. `Exchange.cv` guards it.

Whoever is asked to leave has a grace time, at the end of which it is killed. The first half of it may go by until the
checkpoint is agreed on, the rest until it is on disk; where that is too short, or the checkpoint fails, it leaves all
the same, and the steps since the newest checkpoint are lost if the others are.
"""

from __future__ import annotations

from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointRequested, Event

END = 5.0
"""Seconds that a worker whose run is over stays at most until the last checkpoint is on disk."""
END_UPLOAD = 3600.0
"""The same where it goes to an object store: how the run ends is all that is left of it, and a store may be slow."""


class LastSave:
    """Follows checkpoints for one worker. `grace`: seconds between the wish to leave and the end."""

    def __init__(self, *, saves: bool, grace: float, uploads: bool = False) -> None:
        self.saved = 0  # committed steps in the newest checkpoint that is known to be on disk
        self.failed = False  # the checkpoint that was asked for since the wish cannot be had
        self._saves = saves
        self._grace = grace
        self._end = END_UPLOAD if uploads else END
        self._wished = -1
        self._since = 0.0
        self._asked = self._last = ""
        self._lost, self._by_disk = "", False

    def wish(self, now: float, step: int) -> None:
        """This worker was asked to leave, with so many steps committed."""
        if self._wished < 0:
            self._wished, self._since = step, now

    def end(self, now: float, step: int, checkpoint: str) -> None:
        """The run is over with so many steps, whose state this worker holds for `checkpoint`: no other one follows."""
        self._last, self.failed = checkpoint, checkpoint == self._lost
        if self._wished < 0:
            self.wish(now, step)
            self._grace = self._end

    def given_up(self, checkpoint: str) -> bool:
        """True if a checkpoint is over by no disk's fault: a copy that was taken for it later needs another one."""
        return checkpoint == self._lost and not self._by_disk

    def hear(self, event: Event) -> None:
        """An event of the checkpoint service."""
        if isinstance(event, CheckpointFailed | CheckpointCommitted):
            self._lost = event.checkpoint
            self._by_disk = isinstance(event, CheckpointFailed) and bool(event.worker)
        match event:
            case CheckpointFailed() if event.checkpoint == self._last:
                self.failed = True
            case CheckpointRequested() if self._wished >= 0 and not event.reassigned:
                self._asked = event.checkpoint
            case CheckpointCommitted():
                self.saved = max(self.saved, event.step)
                self._asked = "" if event.checkpoint == self._asked else self._asked
            case CheckpointFailed() if event.checkpoint == self._asked:
                self._asked = ""
                self.failed = bool(event.worker)  # a disk fails; where only a writer has gone it is asked for again

    def due(self, now: float, step: int) -> bool:
        """True while a checkpoint of `step` committed steps is worth waiting for before it is agreed on."""
        return self._open(now, 0.5) and self.saved < step

    def unwritten(self, now: float) -> bool:
        """True while what was committed when this worker was asked to leave is not on disk, or it may have to write."""
        return self._open(now, 0.9) and (self.saved < self._wished or bool(self._asked))

    def hurries(self, now: float) -> bool:
        """True once half of the grace time is over: whoever still learns from here begins from the last checkpoint."""
        return self._saves and self._wished >= 0 and now >= self._since + 0.5 * self._grace

    def left(self, now: float) -> float:
        """Seconds that may be waited for a checkpoint that was agreed on to be on disk."""
        return max(0.0, self._since + 0.9 * self._grace - now) if self._open(now, 0.9) else 0.0

    def _open(self, now: float, part: float) -> bool:
        return self._saves and self._wished >= 0 and not self.failed and now < self._since + part * self._grace
