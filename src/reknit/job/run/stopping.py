"""How a node stops: when it gives up, how it divides its grace period, and its exit code."""

from __future__ import annotations

import signal
from typing import Literal

from msgspec import Struct

from reknit._utils.errors import (
    BAD_NODE_EXIT_CODE,
    MISSING_NODES_EXIT_CODE,
    ControlPlaneUnreachable,
    RunFailed,
)
from reknit.events import AnyHeartbeat, NodeHeartbeat, WorkerHeartbeat

STORAGE_TIMEOUT = 300.0  # Seconds without a sign of training after which the job gives up.


class StorageWait(Struct):
    """Limits the wait for a broker that cannot store events. A job that trains is never ended."""

    trained_at: float
    committed: int | None = None  # The latest step of a ring.

    def observe(self, heartbeat: AnyHeartbeat, now: float) -> None:
        """Restart the timeout if a heartbeat shows training."""
        match heartbeat:
            case NodeHeartbeat() if heartbeat.ranks:  # Ranks exit when they need a restart.
                self.trained_at = now
            case WorkerHeartbeat():  # Ring workers stay alive while they wait.
                if self.committed is None or heartbeat.committed > self.committed:
                    self.committed = heartbeat.committed
                    self.trained_at = now

    def has_expired(self, now: float) -> bool:
        """Return whether the job should give up."""
        return now - self.trained_at >= STORAGE_TIMEOUT


# --- The grace period ---
# Up to three checkpoints compete for it: a periodic one that is in progress, the final one of the
# ranks, and that of the agent's saver, in case the ranks do not finish their step in time. *Spare*
# time is what remains after reserving time for one checkpoint. All times are in seconds.

_SAFETY_FACTOR = 1.25  # A checkpoint may take this much longer than the previous one.
_SAVER_STARTUP = 2.0  # Before the saver starts to write.
_SAVER_DELAY = 5.0  # Lets the ranks notice the stop, which takes a second plus one step.
_MAX_SAVER_DELAY_FRACTION = 1 / 6  # Of the grace period.
_EXIT_SECONDS = 10.0  # Without a broker, the agent and the launcher wait for several timeouts.
_MAX_EXIT_FRACTION = 1 / 3  # Of the grace period.
_UNKNOWN_DURATION_FRACTION = 0.1  # Of the spare time, for a checkpoint of unknown duration.
_ACCUMULATION_FRACTION = 1 / 3  # Of the spare time, for completing a gradient accumulation.


def accumulation_timeout(remaining: float, checkpoint_seconds: float | None) -> float:
    """Return how much of the remaining time the ranks may use to reach an optimizer step."""
    spare = remaining - _SAFETY_FACTOR * (checkpoint_seconds or 0.0) - _SAVER_STARTUP
    return _ACCUMULATION_FRACTION * max(0.0, spare)


def saver_delay(grace: float, checkpoint_seconds: float | None) -> float:
    """Return how long an agent waits for the current step before it saves the latest snapshot.

    If two checkpoints fit, the first starts early, because a scheduler may allow less time than
    ``grace``. If only one fits, it starts as late as is safe, so that it includes the current step
    if possible. For example, with a grace period of 30 s::

        Previous checkpoint   Delay
        Unknown                 5 s   There is no estimate of how long a wait is safe.
         4 s                    5 s   Two checkpoints fit.
        16 s                    8 s   One fits, and needs 22 s with its margin and the startup.
        40 s                    5 s   No checkpoint is expected to fit.
    """
    early = min(_SAVER_DELAY, _MAX_SAVER_DELAY_FRACTION * grace)
    if checkpoint_seconds is None or checkpoint_seconds > grace:
        return early
    needed = _SAFETY_FACTOR * checkpoint_seconds + _SAVER_STARTUP
    if early + 2 * needed <= grace:
        return early
    # Even if time is short, wait for half the normal delay, so that the ranks can save first.
    return max(early / 2, grace - needed)


def exit_margin(grace: float) -> float:
    """Return the time that a node reserves for its exit, after it has killed stuck workers."""
    return min(_EXIT_SECONDS, _MAX_EXIT_FRACTION * grace)


def pending_checkpoint_timeout(
    remaining: float, checkpoint_seconds: float | None, elapsed: float
) -> float | None:
    """Return how long a final checkpoint waits before it cancels a periodic checkpoint.

    None means that it waits without a limit. The final checkpoint has priority if it can finish.
    For example, if 30 s remain and the periodic checkpoint started 4 s ago::

        Previous checkpoint   Timeout
        Unknown                 2.5 s   The 4 s are only a lower bound, so the wait is short.
         8 s                     20 s   Both fit, and 10 s are reserved for the final checkpoint.
        20 s                      0 s   Only one fits, so the periodic checkpoint is canceled.
        40 s                     None   The final checkpoint cannot finish in time.
    """
    expected = max(checkpoint_seconds or 0.0, elapsed)
    if expected > remaining:
        return None  # Only the periodic checkpoint can still be completed.
    spare = max(0.0, remaining - _SAFETY_FACTOR * expected)
    if checkpoint_seconds is None:
        return _UNKNOWN_DURATION_FRACTION * spare
    both_fit = expected - elapsed <= spare
    return spare if both_fit else 0.0


# --- The exit code ---

NodeOutcome = Literal["completed", "failed", "stopped", "drained"]

_SIGNAL_OFFSET = 128  # A shell reports a process that signal N has killed as 128 + N.
# The code for a temporary failure (EX_TEMPFAIL), after which a scheduler should replace the node.
_REPLACE_NODE = ControlPlaneUnreachable.exit_code


class NodeEnd(Struct, frozen=True):
    """What a launcher has observed when its agent has exited."""

    outcome: NodeOutcome  # That of the run, or `drained` if the run continues without this node.
    agent_code: int = 0
    stop_signal: int | None = None  # The first one that the launcher has received.
    has_timed_out: bool = False  # The wait for nodes or for the broker has expired.
    is_dismissed: bool = False  # An operator has removed the node, or its scripts have finished.
    has_bad_nodes: bool = False  # The run has ended so that a scheduler can replace them.
    was_refused: bool = False  # The job has rejected all workers of the node.


def exit_code(end: NodeEnd) -> int:  # noqa: PLR0911 - One per rule.
    """Return the launcher's exit code. After 0, a scheduler neither requeues nor replaces it."""
    if end.outcome == "completed":
        # The script can still fail after training, for example in a final save or evaluation.
        has_failed = end.agent_code == RunFailed.exit_code or end.was_refused
        return RunFailed.exit_code if has_failed else 0
    if end.stop_signal is not None:
        return _SIGNAL_OFFSET + end.stop_signal
    if end.has_bad_nodes:
        return BAD_NODE_EXIT_CODE
    if end.has_timed_out or end.agent_code == MISSING_NODES_EXIT_CODE:
        return MISSING_NODES_EXIT_CODE
    if end.outcome == "drained":
        return 0 if end.is_dismissed else _REPLACE_NODE
    if end.outcome == "failed":
        return RunFailed.exit_code
    return _SIGNAL_OFFSET + signal.SIGTERM
