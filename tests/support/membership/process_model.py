"""The state of a worker process in the ring model."""

from __future__ import annotations

import dataclasses
import math

from reknit.worker.ring.agreement import Position, Report, SaveActivity, SaveStatus

GRACE = 30.0
"""Seconds from SIGTERM to SIGKILL."""


@dataclasses.dataclass(frozen=True)
class Copy:
    """A snapshot of the training state after `step` steps, taken for a checkpoint."""

    step: int
    writers: tuple[str, ...]
    generation: int
    is_final: bool = False


class Process:
    """A modeled worker process with its progress, its checkpoints and its request to leave."""

    def __init__(self, node: str, incarnation: int, run: str, total: int) -> None:
        self.run = run
        self.node, self.name, self.incarnation = node, f"{node}-0", incarnation
        self.position = Position(total)
        self.has_state = False
        self.leaving = ""
        self.leaving_since = math.inf
        self.stopping = False
        self.taken = self.saved = self.awaited = 0
        self.copied: Copy | None = None  # It waits for the step that verifies it.
        self.writing = self.committing = 0
        self.has_finished = self.gone = self.killed = False

    @property
    def worker_key(self) -> tuple[str, int]:
        return self.name, self.incarnation

    @property
    def step(self) -> int:
        return self.position.step

    def waits_for_ring(self, now: float) -> bool:
        return self.saved < self.step and now < self.leaving_since + GRACE / 2

    def save_status(self, every: int) -> SaveStatus:
        activity = SaveActivity.COMMITTING if self.committing else SaveActivity.IDLE
        if self.writing or self.copied:
            activity = SaveActivity.WRITING
        is_due = 0 < every <= self.step + 1 - self.taken
        return SaveStatus(self.taken, self.saved, self.awaited, is_due, activity)

    def report(self, restorable: int) -> Report:
        return Report(
            worker=self.name,
            activity="step",
            position=self.position,
            is_up_to_date=self.has_state,
            is_leaving=bool(self.leaving),
            restorable_steps=restorable,
        )
