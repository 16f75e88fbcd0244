"""Tracks whether a joining worker still needs results from a catch-up stream."""

from __future__ import annotations

import enum


class AdmissionPhase(enum.Enum):
    """How far a joining worker is from entering the ring."""

    STOPPED = enum.auto()  # The worker is not catching up.
    FOLLOWING = enum.auto()  # The latest generation excludes it, so results keep arriving.
    ADMITTED = enum.auto()  # A generation includes it, but some earlier results may be missing.
    COMPLETE = enum.auto()  # It has all results from before the latest generation.
    UNAVAILABLE = enum.auto()  # It was admitted, but no member can send the missing results.


class Admission:
    """The state machine of one catch-up. The caller must serialize all calls.

    The usual path is FOLLOWING, ADMITTED, COMPLETE, STOPPED. The source can learn of the admitting
    generation first and end the stream, in which case ADMITTED is skipped. For example, after
    `record_stream_end(5)`, the phase remains COMPLETE through a late `follow(4)` and `admit(5)`.

    Attributes:
        phase: The current phase.
        generation: The latest generation that was passed to `follow` or `admit`.
        failed_attempts: The number of failed attempts to resume the stream since `admit`.
    """

    def __init__(self) -> None:
        self.phase = AdmissionPhase.STOPPED
        self.generation = 0
        self.failed_attempts = 0
        # The generation that the source named when it ended the stream.
        self._end_generation: int | None = None

    def follow(self, generation: int) -> None:
        """Enter a generation that excludes this worker, which starts a new catch-up if stopped."""
        if self.phase is AdmissionPhase.STOPPED:
            self._end_generation = None
        self._enter(AdmissionPhase.FOLLOWING, generation)

    def admit(self, generation: int) -> None:
        """Enter a generation that includes this worker."""
        if self.phase is not AdmissionPhase.STOPPED:
            self._enter(AdmissionPhase.ADMITTED, generation)

    def _enter(self, phase: AdmissionPhase, generation: int) -> None:
        self.generation = generation
        self.failed_attempts = 0
        self.phase = AdmissionPhase.COMPLETE if self.has_results_before(generation) else phase

    def record_stream_end(self, generation: int) -> None:
        """Record that all results from before `generation` have arrived."""
        self._end_generation = generation
        if self.phase is not AdmissionPhase.STOPPED and self.has_results_before(self.generation):
            self.phase = AdmissionPhase.COMPLETE

    def record_failure(self, started_in: int) -> None:
        """Count a failed attempt, if it has started in the generation that admits this worker."""
        if self.phase is AdmissionPhase.ADMITTED and started_in == self.generation:
            self.failed_attempts += 1

    def give_up(self) -> None:
        """Record that no member of the admitting generation can send the missing results."""
        self.phase = AdmissionPhase.UNAVAILABLE

    def stop(self) -> None:
        """End the catch-up."""
        self.phase = AdmissionPhase.STOPPED

    def has_results_before(self, generation: int) -> bool:
        """Return whether all results from before `generation` have arrived."""
        return self._end_generation is not None and self._end_generation >= generation
