"""The phases of ``ResumeCheck``, and the traces that it compares in each phase.

A *trace* maps steps to the digests of their batches, weights and random generators. A *resume test*
records a trace, restarts the ranks, and replays the same steps. If the replay differs, a second
replay shows whether the script is deterministic at all. Each start of the ranks is an *attempt*.
"""

from __future__ import annotations

import dataclasses
import enum

from reknit.worker.process import agent_channel
from reknit.worker.state.snapshots.parts import StepDigests

from . import verdict as verdicts
from .verdict import Comparison, Trace


class Phase(enum.Enum):
    """What ``ResumeCheck`` does with the current steps.

    All ranks are in the same phase. Each restart creates a new process, which starts as ``IDLE``.
    The agent keeps one trace for each earlier execution of a running test's steps::

        from            call                                     to
        IDLE            start, with a saved state but no test    COMPARING
        IDLE            start, with a test that has one trace    FIRST_REPLAY
        IDLE            start, with a test that has two traces   SECOND_REPLAY
        IDLE or a test  start_test                               RECORDING_TEST
        RECORDING_TEST  restart, which passes on one trace       a new process
        FIRST_REPLAY    restart, which passes on two traces      a new process
        any phase       conclude, if it returns CONTINUE         IDLE
    """

    IDLE = enum.auto()
    COMPARING = enum.auto()  # After an ordinary resume.
    RECORDING_TEST = enum.auto()
    FIRST_REPLAY = enum.auto()
    SECOND_REPLAY = enum.auto()  # Only if the first replay was not verified.


@dataclasses.dataclass(slots=True)
class ComparedSteps:
    """The state of one comparison. Each change of the phase creates a new instance."""

    phase: Phase
    # This is None only in the phase `IDLE`.
    last_step: int | None = None
    # This is None only in the phases `IDLE` and `COMPARING`.
    test: agent_channel.ResumeTest | None = None
    # The digests from an earlier attempt's execution of the steps. It is empty in `RECORDING_TEST`.
    original: Trace = dataclasses.field(default_factory=dict)
    # This exists only during a test's second replay.
    first_replay: Trace | None = None
    # The digests of this attempt.
    current: dict[int, StepDigests] = dataclasses.field(default_factory=dict)

    @classmethod
    def replay_of(cls, test: agent_channel.ResumeTest) -> ComparedSteps:
        """Return the comparison for the next replay of a test that has restarted the ranks."""
        traces = [
            {step: StepDigests(*digests) for step, digests in trace.items()}
            for trace in test.traces
        ]
        original = traces[0]
        first_replay = traces[1] if len(traces) > 1 else None
        phase = Phase.FIRST_REPLAY if first_replay is None else Phase.SECOND_REPLAY
        return cls(
            phase, last_step=max(original), test=test, original=original, first_replay=first_replay
        )

    def compare(self) -> Comparison:
        """Compare the original steps with their first replay, and that with the second, if any."""
        if self.first_replay is None:
            return verdicts.compare(self.original, self.current)
        return verdicts.compare(self.original, self.first_replay, self.current)

    def needs_replay(self, verdict: verdicts.ExplainedVerdict) -> bool:
        """Return whether the running test must restart the ranks before its verdict is final."""
        if self.phase is Phase.FIRST_REPLAY:
            return verdict.outcome != "verified"
        return self.phase is Phase.RECORDING_TEST

    def traces_for_replay(self) -> list[Trace]:
        """Return the traces that the agent must keep for the next replay, oldest first."""
        if self.phase is Phase.FIRST_REPLAY:
            return [self.original, self.current]
        return [self.current]
