"""Finds the root cause of a failed attempt. See docs/design/restart-mode.md.

When one rank fails or hangs, its peers usually fail too, with a communication error or (under NCCL)
with SIGABRT. Such failures are *secondary*. For example, if rank 2 raises `ValueError`, rank 0 may
report "connection reset by peer" first. If rank 2 instead blocks in its data loader, only its peers
fail, with a timeout. Rank 2 is then blamed because it was not in the collective.

A failure's *signature* is equal for its repetitions. A failure with an external cause has none.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from signal import SIGABRT, SIGKILL
from typing import Any

from msgspec.structs import replace

from reknit.events import Stall, WorkerExited, WorkerFailed
from reknit.job.run.hangs import NO_SUSPECT_TEXT, diagnose, find_hang, limit_for_hangs
from reknit.job.status.text import describe_exit_code
from reknit.services.membership.observations import LocalObservations
from reknit.services.membership.quarantine import is_external
from reknit.services.membership.state import key_of

from .state import Attempt, RestartState

# torch has neither an exception type nor an exit code for a timeout. Its messages are the only
# evidence for the waits that the flight recorder does not show.
_TIMEOUT_ERROR = re.compile(r"timed out|(wait|socket|operation) timeout", re.IGNORECASE)
_WATCHDOG_TIMEOUT = re.compile(r"(collective|detected) operation timeout|WorkNCCL::checkTimeout")
_WATCHDOG_ABORT = re.compile(r"ProcessGroupNCCL::|Aborting process on rank")
# Finds a communication error that the script has wrapped in another exception.
_COMMUNICATION_ERROR = re.compile(r"gloo/transport/|torch\.distributed\.Dist\w*Error")
_OUT_OF_MEMORY = re.compile(r"MemoryError|out of memory|can't allocate memory")
_UNOBSERVED_WAIT = Stall(seconds=0.0, collective="an unknown operation", open_ended=True)

# What precedes the message of the exception that has aborted a process. The watchdog of the backend
# nccl2 catches a CUDA error, and logs it with the last of these prefixes before it aborts.
_ABORT_PREFIX = re.compile(
    r"what\(\): +|terminated with exception: |CUDA error during (?:start|end) event query: "
)
# Triton's launcher and torch's calls of the driver report the same errors as the CUDA runtime.
_OTHER_CUDA_PREFIX = re.compile(r"Triton Error \[CUDA\]: |CUDA driver error: ")
# A line that torch, NCCL or NVML has written. A script's own message may quote the same words.
_DRIVER_MESSAGE = re.compile(
    r"^(?:(?:RuntimeError|torch\.\S+|\S*NVMLError\w*): )*"
    r"((?:CUDA error|HIP error|Cuda failure|Unexpected error from cuda|Error \d|GPU ).*)",
    re.MULTILINE,
)
# CUDA reports errors asynchronously, so their message identifies them better than their location.
_ACCELERATOR_PREFIXES = ("CUDA error: ", "HIP error: ")
# The *hardware errors*. An illegal memory access, a launch failure, "unknown error" and "busy or
# unavailable" are absent, because a bug or a wrong setting raises them too.
DEVICE_ERRORS = (
    "uncorrectable ECC error",  # As in pytorch/pytorch#113128.
    "uncorrectable NVLink error",  # As in MIC-DKFZ/nnUNet#1519.
    "system not yet initialized",  # The NVSwitch fabric is down, as in pytorch/pytorch#35710.
    "GPU is lost",  # From NVML, as in rossumai/nvgpu#6.
    "GPU has fallen off the bus",  # The driver's words for that, as in NVIDIA/NVSentinel#155.
    "GPU requires reset",  # From NVML, as in leptonai/gpud#1133.
    "GPU requires restart",  # The words of nvidia-ml-py for the same error.
)


def root_cause(attempt: Attempt) -> WorkerFailed | None:
    """Return the failure that has ended an attempt, or ``None`` if all ranks succeeded."""
    for exit_ in attempt.exits.values():
        if signature_of(exit_) in DEVICE_ERRORS:  # It explains any other failure.
            return _exit_failure(attempt, exit_)
    failed = [exit_ for exit_ in attempt.exits.values() if exit_.error or not exit_.expected]
    timed_out = list(filter(_has_timed_out, failed))
    primary = [
        exit_ for exit_ in failed if not _may_be_secondary(exit_, after_timeout=bool(timed_out))
    ]

    lost = [member for member in attempt.members if member.worker not in attempt.exits]
    if not lost and not failed:  # A node that was declared lost has returned and stopped its ranks.
        lost = [member for member in attempt.members if member.node in attempt.lost]
    # A program may handle the loss of a peer by exiting with an error code, so such a code proves
    # nothing. SIGKILL on a surviving node has a separate cause, such as the OOM killer.
    has_independent_failure = any(
        exit_.error or (exit_.code == -SIGKILL and exit_.node not in attempt.lost)
        for exit_ in primary
    )
    if lost and not has_independent_failure:
        node, rank = lost[0].node, attempt.members.index(lost[0])
        return _failure(attempt, rank, f"node {node} was lost: {attempt.lost[node]}")
    if primary:
        return _exit_failure(attempt, primary[0])
    if timed_out:
        return _timeout_failure(attempt, timed_out)
    return _secondary_failure(attempt, failed) if failed else None


def detect_hang(
    attempt: Attempt, local: LocalObservations, log_state: RestartState
) -> WorkerFailed | None:
    """Return the root cause of a running attempt whose heartbeats show a hang."""
    reported = {
        key_of(rank): rank.stall
        for heartbeat in local.node_heartbeats.values()
        for rank in heartbeat.ranks
        if rank.stall
    }
    stalls = list(map(reported.get, attempt.ranks))
    # A node that has not preloaded the script's imports starts much later than its peers.
    if any(stall and stall.initializing for stall in stalls):
        return None
    timeout = limit_for_hangs(log_state.spec, log_state.stuck_factor, stalls)
    # Ranks block in their collectives during an outage, and then get the full timeout to continue.
    if not timeout or local.is_recent(local.outage_at, timeout):
        return None
    hang = find_hang(stalls, [member.node for member in attempt.members], timeout)
    return _hang_failure(attempt, hang.rank, hang.description, hang.stack) if hang else None


def signature_of(exit_: WorkerExited) -> str | None:
    """Return the signature of a rank's final error. An exit status alone gives ``None``."""
    text = _OTHER_CUDA_PREFIX.sub("CUDA error: ", _final_error(exit_))
    for line in _DRIVER_MESSAGE.findall(text):
        for message in DEVICE_ERRORS:
            if re.search(rf"\b{message}", line):
                return message
        if line.startswith(_ACCELERATOR_PREFIXES):
            return str(line)
    return exit_.error.origin if exit_.error else None


def _final_error(exit_: WorkerExited) -> str:
    """Return the message that has ended a rank, without earlier exceptions or log lines."""
    if error := exit_.error:
        _, _, rest = error.traceback.rpartition(error.summary)
        # NCCL names the CUDA error below its first line.
        return error.summary + rest if error.communication else error.summary
    # NCCL's watchdog aborts the process without a Python exception.
    *earlier, message = _ABORT_PREFIX.split(exit_.stderr_tail)
    return message if earlier and exit_.code == -SIGABRT else ""


def is_accelerator_error(signature: str) -> bool:
    """Return whether CUDA, HIP or NVML has reported an error, whose cause may be the script."""
    return signature in DEVICE_ERRORS or signature.startswith(_ACCELERATOR_PREFIXES)


def is_out_of_memory(exit_: WorkerExited) -> bool:
    """Return whether a rank has run out of host or device memory."""
    return exit_.out_of_memory or bool(_OUT_OF_MEMORY.search(_final_error(exit_)))


def nodes_failing_alike(attempt: Attempt, failure: WorkerFailed) -> Iterator[str]:
    """Yield the node of each rank that has had the same failure by itself."""
    for exit_ in attempt.exits.values():
        signature = signature_of(exit_)
        # A program may handle the loss of a peer with an exit code, but not with a signal.
        is_own = (signature or exit_.code < 0) and not _may_be_secondary(exit_, after_timeout=False)
        is_alike = _exit_failure(attempt, exit_).signature == failure.signature
        if is_alike and (is_own or signature in DEVICE_ERRORS):
            yield exit_.node


def _may_be_secondary(exit_: WorkerExited, *, after_timeout: bool) -> bool:
    was_waiting = after_timeout and _was_in_collective(exit_)
    error = exit_.error
    if not error:
        if signature_of(exit_) and not _has_timed_out(exit_):
            return False  # The watchdog has found a CUDA error of this rank.
        # A script may catch the error of a collective and exit with any code.
        return exit_.code == -SIGABRT or (was_waiting and exit_.code != -SIGKILL)
    if error.fatal:
        return False
    # After its own timeout, a rank may raise anything, because the collective's output is invalid.
    if _has_communication_failed(exit_):
        return True
    return was_waiting and bool(_COMMUNICATION_ERROR.search(error.traceback))


def _has_timed_out(exit_: WorkerExited) -> bool:
    if exit_.stall and exit_.stall.timed_out:
        return True
    if exit_.error:
        return exit_.error.communication and bool(_TIMEOUT_ERROR.search(exit_.error.summary))
    return exit_.code == -SIGABRT and bool(_WATCHDOG_TIMEOUT.search(exit_.stderr_tail))


def _has_communication_failed(exit_: WorkerExited) -> bool:
    return bool(exit_.error and exit_.error.communication) or _has_timed_out(exit_)


def _was_in_collective(exit_: WorkerExited) -> bool:
    return bool(exit_.stall and exit_.stall.collective)


def _exit_failure(attempt: Attempt, exit_: WorkerExited) -> WorkerFailed:
    rank = attempt.rank_of(exit_)
    subject = f"rank {rank} on {exit_.node}"
    signature = signature_of(exit_) or ""
    if error := exit_.error:
        text = f"{subject} failed: {error.summary}"
        if signature in DEVICE_ERRORS and signature not in text:
            text += f": {signature}"
        return _failure(
            attempt, rank, text, error.traceback, signature=signature, fatal=error.fatal
        )

    status = describe_exit_code(exit_.code, out_of_memory=exit_.out_of_memory)
    text = f"{subject} was {status}" if exit_.code < 0 else f"{subject} {status}"
    # A process that is killed from outside writes nothing about it, so its output is unrelated.
    if is_external(exit_):
        return _failure(attempt, rank, text)
    output = "" if exit_.out_of_memory else exit_.stderr_tail
    if signature:
        text += f": {signature}"
    return _failure(attempt, rank, text, output, signature=signature or status)


def _timeout_failure(attempt: Attempt, timed_out: Sequence[WorkerExited]) -> WorkerFailed:
    symptom = _exit_failure(attempt, timed_out[0])
    overdue = sorted(attempt.rank_of(exit_) for exit_ in timed_out if _was_in_collective(exit_))
    if not overdue:
        text = f"after a timeout, {symptom.error}; {NO_SUSPECT_TEXT}"
        return _hang_failure(attempt, None, text, symptom.traceback)

    exits = [attempt.exits[member.worker] for member in attempt.members]
    # `diagnose` suspects the ranks that were not waiting in a collective. A communication error
    # shows that a rank was waiting, even if it has reported no stall.
    stalls = [
        _UNOBSERVED_WAIT
        if _has_communication_failed(exit_) and not _was_in_collective(exit_)
        else exit_.stall
        for exit_ in exits
    ]
    hang = diagnose(stalls, [exit_.node for exit_ in exits], overdue)
    stack = symptom.traceback if hang.rank is None and not hang.stack else hang.stack
    return _hang_failure(attempt, hang.rank, f"a collective timed out: {hang.description}", stack)


def _secondary_failure(attempt: Attempt, failed: Sequence[WorkerExited]) -> WorkerFailed:
    aborts = [exit_ for exit_ in failed if not exit_.error]
    # An abort that does not mention NCCL probably originated in its rank, as in a C++ assertion.
    own_aborts = [exit_ for exit_ in aborts if not _WATCHDOG_ABORT.search(exit_.stderr_tail)]
    failure = _exit_failure(attempt, (own_aborts or aborts or failed)[0])

    text = failure.error
    finished = [exit_ for exit_ in attempt.exits.values() if not (exit_.code or exit_.error)]
    if finished and not aborts:
        early = attempt.rank_of(finished[0])
        text = f"rank {early} exited with code 0 while other ranks still needed it, and {text}"
    if own_aborts or len(attempt.nodes) == 1:
        return replace(failure, error=text)
    # The rank that notices a communication error first is often healthy.
    text = f"communication failed, and {NO_SUSPECT_TEXT}; {text}"
    return replace(failure, error=text, unattributed=True)


def _hang_failure(attempt: Attempt, rank: int | None, text: str, stack: str) -> WorkerFailed:
    if rank is not None:
        return _failure(attempt, rank, text, stack, signature=f"hang {stack}")
    # `WorkerFailed` must name a rank even if it is unattributed.
    return _failure(attempt, 0, text, stack, signature="hang without a suspect", unattributed=True)


def _failure(
    attempt: Attempt, rank: int, error: str, traceback: str = "", **fields: Any
) -> WorkerFailed:
    return WorkerFailed(*key_of(attempt.members[rank]), error, traceback, rank=rank, **fields)
