"""Finds the root cause of a failed attempt in restart mode. See docs/design/hangs.md."""

from __future__ import annotations

import dataclasses
import re
import signal
from collections.abc import Sequence

import msgspec

from reknit.events import Stall, WorkerExited, WorkerFailed
from reknit.job.run.hangs import NO_NODE, Hang, diagnose
from reknit.job.status.exit_status import describe_exit_code
from reknit.services.membership import quarantine
from reknit.services.membership.state import Attempt

# torch has neither an exception type nor an exit code for a timeout. Its messages are the only
# evidence for the waits that the flight recorder does not show.
_TIMEOUT_ERROR = re.compile(r"timed out|(wait|socket|operation) timeout", re.IGNORECASE)
_WATCHDOG_TIMEOUT = re.compile(r"collective operation timeout|WorkNCCL::checkTimeout")

# In a chain of exceptions.
_COMMUNICATION_ERROR = re.compile(r"gloo/transport/|torch\.distributed\.Dist\w*Error")
_UNOBSERVED_WAIT = Stall(seconds=0.0, collective="an unknown operation", open_ended=True)


def root_cause(attempt: Attempt) -> WorkerFailed | None:
    """Return the failure that ended an attempt in which no rank is running, or ``None`` if all ranks succeeded.

    When one rank fails or hangs, its peers usually fail too, with a communication error or (under
    NCCL) with SIGABRT. Such failures are the root cause only if there is no other.
    """
    failed = [
        exit_ for exit_ in attempt.exits.values() if exit_.error is not None or not exit_.expected
    ]
    timed_out = [exit_ for exit_ in failed if _has_timed_out(exit_)]
    primary = [
        exit_ for exit_ in failed if not _may_be_secondary(exit_, after_timeout=bool(timed_out))
    ]
    lost = [(rank, m) for rank, m in enumerate(attempt.members) if m.worker not in attempt.exits]
    if not lost and not failed:  # A node that was declared lost has returned and stopped its ranks.
        lost = [(rank, m) for rank, m in enumerate(attempt.members) if m.node in attempt.lost]
    # Without an exception, an exit code may be any program's reaction to the loss of a peer.
    # SIGKILL is not.
    independent = [
        e
        for e in primary
        if e.error is not None or (e.code == -signal.SIGKILL and e.node not in attempt.lost)
    ]
    if lost and not independent:
        rank, member = lost[0]
        return _failure(attempt, rank, f"node {member.node} was lost: {attempt.lost[member.node]}")
    if primary:
        return _exit_failure(attempt, primary[0])
    if timed_out:
        return _timeout_failure(attempt, timed_out)
    return _secondary_failure(attempt, failed) if failed else None


def hang_failure(attempt: Attempt, hang: Hang) -> WorkerFailed:
    """Return the event that reports a hang as the root cause."""
    if hang.rank is not None:
        return _failure(attempt, hang.rank, hang.description, hang.stack, f"hang {hang.stack}")
    failure = _failure(attempt, 0, hang.description, hang.stack, "hang without a suspect")
    return msgspec.structs.replace(failure, unattributed=True)


def _has_timed_out(exit_: WorkerExited) -> bool:
    if exit_.stall is not None and exit_.stall.timed_out:
        return True
    if exit_.error is not None:
        return exit_.error.communication and bool(_TIMEOUT_ERROR.search(exit_.error.summary))
    return exit_.code == -signal.SIGABRT and bool(_WATCHDOG_TIMEOUT.search(exit_.stderr_tail))


def _was_waiting(exit_: WorkerExited) -> bool:
    return exit_.stall is not None and bool(exit_.stall.collective)


def _may_be_secondary(exit_: WorkerExited, *, after_timeout: bool) -> bool:
    was_interrupted = after_timeout and _was_waiting(exit_)
    error = exit_.error
    if error is None:  # A script may catch the error of a collective and exit with any code.
        return exit_.code == -signal.SIGABRT or (was_interrupted and exit_.code != -signal.SIGKILL)
    if error.fatal:
        return False
    is_wrapped = was_interrupted and bool(_COMMUNICATION_ERROR.search(error.traceback))
    # After its own timeout, a rank may raise anything, because the output of the collective is
    # invalid.
    return error.communication or is_wrapped or _has_timed_out(exit_)


def _timeout_failure(attempt: Attempt, timed_out: Sequence[WorkerExited]) -> WorkerFailed:
    """Return the root cause of an attempt in which ranks have failed because they waited for too long."""
    symptom = _exit_failure(attempt, timed_out[0])
    observed = {exit_.worker for exit_ in timed_out if _was_waiting(exit_)}
    if not observed:
        return hang_failure(
            attempt, Hang(None, f"after a timeout, {symptom.error}; {NO_NODE}", symptom.traceback)
        )
    exits = [attempt.exits[member.worker] for member in attempt.members]
    overdue = [rank for rank, exit_ in enumerate(exits) if exit_.worker in observed]
    hang = diagnose(
        [_final_stall(exit_) for exit_ in exits], [exit_.node for exit_ in exits], overdue
    )
    stack = hang.stack
    if hang.rank is None:
        stack = stack or symptom.traceback
    description = f"a collective timed out: {hang.description}"
    return hang_failure(attempt, dataclasses.replace(hang, description=description, stack=stack))


def _final_stall(exit_: WorkerExited) -> Stall | None:
    """Return a rank's stall.

    A rank that failed while communicating was not absent, even if it reported no wait.
    """
    was_communicating = _has_timed_out(exit_) or (
        exit_.error is not None and exit_.error.communication
    )
    return _UNOBSERVED_WAIT if was_communicating and not _was_waiting(exit_) else exit_.stall


def _secondary_failure(attempt: Attempt, failed: Sequence[WorkerExited]) -> WorkerFailed:
    """Return the root cause of an attempt that had only aborts and communication errors, and no timeout."""
    aborts = [exit_ for exit_ in failed if exit_.error is None]
    own_aborts = [exit_ for exit_ in aborts if "ProcessGroupNCCL::" not in exit_.stderr_tail]
    candidates = own_aborts or aborts or failed
    failure = _exit_failure(attempt, candidates[0])
    finished = [e for e in attempt.exits.values() if e.code == 0 and e.error is None]
    if finished and not aborts:
        early = attempt.rank_of(finished[0].worker, finished[0].incarnation)
        text = (
            f"rank {early} exited with code 0 while other ranks still needed it, and "
            f"{failure.error}"
        )
        failure = msgspec.structs.replace(failure, error=text)
    if own_aborts or len({member.node for member in attempt.members}) == 1:
        return failure
    # The rank that notices a communication error first is often healthy.
    text = f"communication failed, and {NO_NODE}; {failure.error}"
    return msgspec.structs.replace(failure, error=text, unattributed=True)


def _exit_failure(attempt: Attempt, exit_: WorkerExited) -> WorkerFailed:
    rank = attempt.rank_of(exit_.worker, exit_.incarnation)
    assert rank is not None
    subject = f"rank {rank} on {exit_.node}"
    if (error := exit_.error) is not None:
        text = f"{subject} failed: {error.summary}"
        return _failure(attempt, rank, text, error.traceback, error.origin, fatal=error.fatal)
    how = describe_exit_code(exit_.code, out_of_memory=exit_.out_of_memory)
    external = quarantine.is_external(exit_)
    text = f"{subject} {'was ' if exit_.code < 0 else ''}{how}"
    # A process that is killed from outside writes nothing about it, so its latest output is
    # unrelated.
    output = "" if external or exit_.out_of_memory else exit_.stderr_tail
    return _failure(attempt, rank, text, output, signature="" if external else how)


def _failure(
    attempt: Attempt,
    rank: int,
    error: str,
    traceback: str = "",
    signature: str = "",
    *,
    fatal: bool = False,
) -> WorkerFailed:
    member = attempt.members[rank]
    return WorkerFailed(
        worker=member.worker,
        incarnation=member.incarnation,
        error=error,
        traceback=traceback,
        rank=rank,
        signature=signature,
        fatal=fatal,
    )
