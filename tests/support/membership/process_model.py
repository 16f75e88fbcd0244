"""One worker process of the ring's model: what it holds, and what it was told."""

from __future__ import annotations

import dataclasses

from reknit.events import Range
from reknit.worker.ring.checkpoint_timing import CheckpointPolicy, LeaveCheckpoint
from reknit.worker.ring.recovery import Report

GRACE = 30.0
"""Seconds from SIGTERM to SIGKILL."""


@dataclasses.dataclass(frozen=True)
class Copy:
    """The state after so many steps, copied to be written."""

    checkpoint: str
    step: int
    writers: tuple[str, ...]
    generation: int


class Process:
    """One worker process: what it holds, and what it was told."""

    def __init__(self, node: str, incarnation: int, run: str, total: int) -> None:
        self.run = run
        self.node, self.name, self.incarnation = node, f"{node}-0", incarnation
        self.step, self.total = 0, total
        self.last: Copy | None = None
        self.whole = self.taught = False
        self.owners: tuple[Range, ...] = ()
        self.leaving = ""
        self.stays_until = 0.0
        self.stopping = False
        self.last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=GRACE))
        self.asked, self.asked_from = "", 0
        self.settled: set[str] = set()
        self.taken, self.taken_at = "", -1
        self.copied: Copy | None = None
        self.held: dict[str, Copy] = {}
        self.writing = 0
        self.out_of_loop = self.gone = self.killed = False

    @property
    def life(self) -> tuple[str, int]:
        return self.name, self.incarnation

    def entry(self, restorable: int) -> Report:
        whole = self.whole
        return Report(
            worker=self.name,
            incarnation=self.incarnation,
            role="active",
            held=self.step - 1,
            current=whole,
            result=whole and self.step > 0,
            owners=self.owners,
            chain=self.step,
            digest=1 if self.step == 0 and not self.taught and restorable < 0 else 0,
            memory=self.step - 1 if whole else -1,
            restorable=restorable,
            leaving=bool(self.leaving),
            finished=self.step >= self.total,
        )
