"""Finds the root cause of a failed attempt in restart mode. See docs/design/hangs.md.

A failure's *signature* is a string that is equal for its repetitions, such as the origin of an
exception. The retry policy compares signatures. A failure with an external cause has none.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Sequence
from dataclasses import replace

import msgspec

from reknit.events import Stall, WorkerExited, WorkerFailed
from reknit.job.run.hangs import NO_SUSPECT_TEXT, Hang, diagnose
from reknit.job.status.text import describe_exit_code
from reknit.services.membership import quarantine
from reknit.services.membership.attempts import Attempt

# torch has neither an exception type nor an exit code for a timeout. Its messages are the only
# evidence for the waits that the flight recorder does not show.
_TIMEOUT_ERROR = re.compile(r"timed out|(wait|socket|operation) timeout", re.IGNORECASE)

_WATCHDOG_TIMEOUT = re.compile(r"collective operation timeout|WorkNCCL::checkTimeout")

# Finds a communication error that the script has wrapped in another exception.
_COMMUNICATION_ERROR = re.compile(r"gloo/transport/|torch\.distributed\.Dist\w*Error")

_UNOBSERVED_WAIT = Stall(seconds=0.0, collective="an unknown operation", open_ended=True)
# `WorkerFailed` must name a rank even if it is marked as `unattributed`.
_PLACEHOLDER_RANK = 0


def root_cause(attempt: Attempt) -> WorkerFailed | None:
    """Return the failure that has ended an attempt, or ``None`` if all ranks succeeded.

    When one rank fails or hangs, its peers usually fail too, with a communication error or (under
    NCCL) with SIGABRT. Such failures are *secondary*. The order of precedence is:

    1. The loss of a node, unless a rank has failed independently of it.
    2. The first failure that cannot be secondary.
    3. A timeout, which is diagnosed as a hang.
    4. A secondary failure.

    For example, if rank 2 raises `ValueError`, rank 0 may report "connection reset by peer" first.
    Rank 2 is the root cause regardless of that order. If rank 2 instead blocks in its data loader,
    only its peers fail, with a timeout. Rank 2 is then blamed because it was not in the collective.
    """
    failed = [
        exit_ for exit_ in attempt.exits.values() if exit_.error is not None or not exit_.expected
    ]
    timed_out = [exit_ for exit_ in failed if _has_timed_out(exit_)]
    primary = [
        exit_ for exit_ in failed if not _may_be_secondary(exit_, after_timeout=bool(timed_out))
    ]

    # The attempt has ended, so only the ranks of lost nodes can lack an exit.
    lost = [member for member in attempt.members if member.worker not in attempt.exits]
    if not lost and not failed:  # A node that was declared lost has returned and stopped its ranks.
        lost = [member for member in attempt.members if member.node in attempt.lost]
    if lost and not any(_is_independent_of_loss(attempt, exit_) for exit_ in primary):
        member = lost[0]
        rank = attempt.members.index(member)
        return _failure(attempt, rank, f"node {member.node} was lost: {attempt.lost[member.node]}")

    if primary:
        return _exit_failure(attempt, primary[0])
    if timed_out:
        return _timeout_failure(attempt, timed_out)
    if failed:
        return _secondary_failure(attempt, failed)
    return None


def _is_independent_of_loss(attempt: Attempt, exit_: WorkerExited) -> bool:
    """Return whether a rank's failure is its own, and not a reaction to the loss of a node."""
    if exit_.error is not None:
        return True
    # A program may handle the loss of a peer by exiting with an error code, so such a code proves
    # nothing. SIGKILL on a surviving node has a separate cause, such as the OOM killer.
    return exit_.code == -signal.SIGKILL and exit_.node not in attempt.lost


def hang_failure(attempt: Attempt, hang: Hang) -> WorkerFailed:
    """Return the event that reports a hang as the root cause."""
    if hang.rank is not None:
        return _failure(
            attempt,
            hang.rank,
            hang.description,
            traceback=hang.stack,
            signature=f"hang {hang.stack}",
        )
    failure = _failure(
        attempt,
        _PLACEHOLDER_RANK,
        hang.description,
        traceback=hang.stack,
        signature="hang without a suspect",
    )
    return msgspec.structs.replace(failure, unattributed=True)


def _has_timed_out(exit_: WorkerExited) -> bool:
    if exit_.stall is not None and exit_.stall.timed_out:
        return True
    if exit_.error is not None:
        return exit_.error.communication and bool(_TIMEOUT_ERROR.search(exit_.error.summary))
    return exit_.code == -signal.SIGABRT and bool(_WATCHDOG_TIMEOUT.search(exit_.stderr_tail))


def _reported_collective_stall(exit_: WorkerExited) -> bool:
    return exit_.stall is not None and bool(exit_.stall.collective)


def _may_be_secondary(exit_: WorkerExited, *, after_timeout: bool) -> bool:
    """Return whether a rank may have failed only because another rank failed or hung.

    `after_timeout` specifies whether any rank of the attempt has timed out.
    """
    was_in_collective_at_timeout = after_timeout and _reported_collective_stall(exit_)
    error = exit_.error
    if error is None:
        if exit_.code == -signal.SIGABRT:
            return True
        # A script may catch the error of a collective and exit with any code.
        return was_in_collective_at_timeout and exit_.code != -signal.SIGKILL
    if error.fatal:
        return False
    # After its own timeout, a rank may raise anything, because the output of the collective is
    # invalid.
    if _has_timeout_or_communication_error(exit_):
        return True
    return was_in_collective_at_timeout and bool(_COMMUNICATION_ERROR.search(error.traceback))


def _has_timeout_or_communication_error(exit_: WorkerExited) -> bool:
    if _has_timed_out(exit_):
        return True
    return exit_.error is not None and exit_.error.communication


def _timeout_failure(attempt: Attempt, timed_out: Sequence[WorkerExited]) -> WorkerFailed:
    """Return the root cause of an attempt in which ranks have timed out."""
    symptom = _exit_failure(attempt, timed_out[0])
    observed = {exit_.worker for exit_ in timed_out if _reported_collective_stall(exit_)}
    if not observed:
        return hang_failure(
            attempt,
            Hang(None, f"after a timeout, {symptom.error}; {NO_SUSPECT_TEXT}", symptom.traceback),
        )

    exits = [attempt.exits[member.worker] for member in attempt.members]
    overdue = [rank for rank, exit_ in enumerate(exits) if exit_.worker in observed]
    hang = diagnose(
        [_final_stall(exit_) for exit_ in exits], [exit_.node for exit_ in exits], overdue
    )
    stack = hang.stack
    if hang.rank is None and not stack:
        stack = symptom.traceback
    description = f"a collective timed out: {hang.description}"
    return hang_failure(attempt, replace(hang, description=description, stack=stack))


def _final_stall(exit_: WorkerExited) -> Stall | None:
    """Return what a rank was waiting for when it exited.

    `diagnose` suspects the ranks that were not waiting in a collective. A communication error shows
    that a rank was waiting, even if it has reported no stall.
    """
    if _has_timeout_or_communication_error(exit_) and not _reported_collective_stall(exit_):
        return _UNOBSERVED_WAIT
    return exit_.stall


def _secondary_failure(attempt: Attempt, failed: Sequence[WorkerExited]) -> WorkerFailed:
    """Return the root cause of an attempt that had only aborts and communication errors.

    An abort whose stderr does not mention NCCL is preferred, because it probably originated in that
    rank, for example in a failed C++ assertion. NCCL's aborts are next, and exceptions are last.
    """
    aborts = [exit_ for exit_ in failed if exit_.error is None]
    own_aborts = [exit_ for exit_ in aborts if "ProcessGroupNCCL::" not in exit_.stderr_tail]
    by_priority = [*own_aborts, *aborts, *failed]
    failure = _exit_failure(attempt, by_priority[0])

    finished = [
        exit_ for exit_ in attempt.exits.values() if exit_.code == 0 and exit_.error is None
    ]
    if finished and not aborts:
        early = attempt.rank_of(finished[0].worker, finished[0].incarnation)
        text = (
            f"rank {early} exited with code 0 while other ranks still needed it, and "
            f"{failure.error}"
        )
        failure = msgspec.structs.replace(failure, error=text)

    if own_aborts or len(attempt.nodes) == 1:
        return failure
    # The rank that notices a communication error first is often healthy.
    text = f"communication failed, and {NO_SUSPECT_TEXT}; {failure.error}"
    return msgspec.structs.replace(failure, error=text, unattributed=True)


def _exit_failure(attempt: Attempt, exit_: WorkerExited) -> WorkerFailed:
    """Return the failure that an exit describes. An external kill gets no signature."""
    rank = attempt.rank_of(exit_.worker, exit_.incarnation)
    assert rank is not None
    subject = f"rank {rank} on {exit_.node}"
    if (error := exit_.error) is not None:
        text = f"{subject} failed: {error.summary}"
        return _failure(
            attempt,
            rank,
            text,
            traceback=error.traceback,
            signature=error.origin,
            fatal=error.fatal,
        )

    status = describe_exit_code(exit_.code, out_of_memory=exit_.out_of_memory)
    text = f"{subject} was {status}" if exit_.code < 0 else f"{subject} {status}"
    # A process that is killed from outside writes nothing about it, so its latest output is
    # unrelated.
    if quarantine.is_external(exit_):
        return _failure(attempt, rank, text)
    if exit_.out_of_memory:
        return _failure(attempt, rank, text, signature=status)
    return _failure(attempt, rank, text, traceback=exit_.stderr_tail, signature=status)


def _failure(
    attempt: Attempt,
    rank: int,
    error: str,
    *,
    traceback: str = "",
    signature: str = "",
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
