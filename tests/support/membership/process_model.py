"""The state of a worker process in the ring model."""

from __future__ import annotations

import dataclasses

from reknit.checkpoint.policy import CheckpointSchedule
from reknit.events import Range
from reknit.worker.ring.protocol.checkpoint_requests import CheckpointRequests
from reknit.worker.ring.protocol.recovery_plan import HandshakeReport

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
    """A modeled worker process with its training progress and its pending checkpoint and leave
    requests.
    """

    def __init__(
        self, node: str, incarnation: int, run: str, total: int, *, every: int, now: float
    ) -> None:
        self.run = run
        self.node, self.name, self.incarnation = node, f"{node}-0", incarnation
        self.step, self.total = 0, total
        self.last: Copy | None = None
        self.has_state = self.synced = False
        self.owners: tuple[Range, ...] = ()
        self.leaving = ""
        self.stopping = False
        self.saving = CheckpointRequests(CheckpointSchedule(every), GRACE, now)
        self.copied: Copy | None = None  # It waits for the step that verifies it.
        self.final: Copy | None = None  # The latest attempt to save the final state.
        self.writing = 0
        self.committing = 0
        self.out_of_loop = self.gone = self.killed = False

    @property
    def worker_key(self) -> tuple[str, int]:
        return self.name, self.incarnation

    def entry(self, restorable: int) -> HandshakeReport:
        has_state = self.has_state
        return HandshakeReport(
            worker=self.name,
            incarnation=self.incarnation,
            role="active",
            last_result_step=self.step - 1,
            up_to_date=has_state,
            can_resend=has_state and self.step > 0,
            owners=self.owners,
            chain=self.step,
            initial_digest=1 if self.step == 0 and not self.synced and restorable < 0 else 0,
            last_step_in_memory=self.step - 1 if has_state else -1,
            restorable=restorable,
            leaving=bool(self.leaving),
            finished=self.step >= self.total,
        )
