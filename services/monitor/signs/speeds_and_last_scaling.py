"""What is remembered for the choice of a number of workers: speeds, and who scaled the job last."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from reknit.events import Event, JobScaled, NodesAsked, WorkerHeartbeat
from reknit.status.status import Status

from .step_time_by_workers import Speed

WORD = 600.0  # seconds for which the number that a person asked for stands


@dataclasses.dataclass(frozen=True, slots=True)
class Scalings:
    """Of one run."""

    speed: Speed = dataclasses.field(default_factory=Speed)
    by_hand: float = float("-inf")  # when a person scaled the job last, by the broker's clock
    wanted: int = 0  # workers that the job was scaled to by itself; 0: a person did it last, or nobody
    asked: NodesAsked | None = None  # how many nodes were asked for last
    asked_at: float = 0.0
    asked_seq: int = 0  # stream sequence of that, what the next one is compared with

    def see(self, event: Event, before: Status, after: Status, at: float, seq: int) -> Scalings:
        """Take in one event of the log, with the status before and after it; `at`: when, by the broker's clock."""
        if after.run != before.run:
            return Scalings(asked_seq=self.asked_seq)
        match event:
            case JobScaled(alert=alert):
                return dataclasses.replace(
                    self, wanted=event.workers if alert else 0, by_hand=self.by_hand if alert else at
                )
            case NodesAsked():
                return dataclasses.replace(self, asked=event, asked_at=at, asked_seq=max(seq, self.asked_seq))
        return self

    def measured(self, pulses: Sequence[WorkerHeartbeat], slots: int, now: float) -> Scalings:
        """Take in what the workers of a steady ring tell."""
        speed = self.speed.measured(pulses, slots, now)
        return self if speed is self.speed else dataclasses.replace(self, speed=speed)
