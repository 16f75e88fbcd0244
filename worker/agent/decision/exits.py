"""Decides what the agent publishes when a ring worker exits, and when it restarts the worker.

A worker's process *registers* when it requests admission to the job. This distinguishes a broken
script from a temporary failure. If the worker's first process raises `ImportError` before it has
registered, it is not restarted. A worker that crashes during training is restarted with backoff.

The membership service enforces the job-wide restart limit.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass, replace
from typing import Literal

from reknit._utils.errors import EXTERNAL_EXIT_CODES
from reknit.events import WorkerDying, WorkerExited
from reknit.job.status.exit_status import describe_exit_code, signal_name

from .actions import Post, PrintMessage
from .inputs import Dying, Exited, ForkFailed
from .state import AgentDecision, AgentState
from .worker_record import ProcessParticipation, WorkerRecord

# --- Restart backoff ---


# Seconds that a worker must run before its earlier failures no longer count toward the restart
# backoff.
BACKOFF_RESET_SECONDS = 60.0

SHORTEST_PAUSE = 0.5
LONGEST_PAUSE = 30.0
# Keeps the exponential backoff from overflowing.
_MAX_DOUBLINGS = 30
# Number of consecutive failures after which a worker that fails before registering is no longer
# restarted.
UNREGISTERED_LIMIT = 5
# The exit code of a failure that is not the script's fault. It also stands for a failed fork.
_KILLED = -signal.SIGKILL


@dataclass(frozen=True, slots=True)
class RestartDecision:
    """Whether and when to restart a worker that has exited.

    Attributes:
        verdict: `restart`: restart after `delay_seconds`. `done`: the worker exited normally.
            `given_up`: a restart would fail again.
        delay_seconds: Seconds to wait before the restart.
        failures: Consecutive failures, including this one; 0 after a normal exit.
        reason: Explanation for the console.
    """

    verdict: Literal["restart", "done", "given_up"]
    delay_seconds: float
    failures: int
    reason: str


def backoff_seconds(failures: int) -> float:
    """Return the backoff after this many consecutive failures: 0, 0.5, 1, 2, ... 30 seconds."""
    if failures <= 1:
        return 0.0
    doublings = min(failures - 2, _MAX_DOUBLINGS)
    return min(LONGEST_PAUSE, SHORTEST_PAUSE * 2.0**doublings)


def after_exit(
    code: int,
    *,
    registered: bool,
    ever_registered: bool,
    failures: int,
    seconds_alive: float,
    paused: bool = False,
) -> RestartDecision:
    """Decide whether and when to restart a worker process that exited unexpectedly.

    `code` is the exit status, or the negated signal number. `registered` refers to this process,
    and `ever_registered` to any process with the same worker ID. `paused` means that no worker of
    the job is training. `failures` counts the consecutive failures before this exit.
    """
    if code == 0:
        return RestartDecision("done", delay_seconds=0.0, failures=0, reason="its script exited")

    if registered and seconds_alive >= BACKOFF_RESET_SECONDS:
        failures = 0
    failures += 1

    is_script_error = code > 0 and code not in EXTERNAL_EXIT_CODES
    if is_script_error and not ever_registered:
        reason = "not restarting it, because it failed before joining the job"
        return RestartDecision("given_up", delay_seconds=0.0, failures=failures, reason=reason)

    # If the whole job is paused, all scripts may be failing for a shared reason, such as an outage
    # of the dataset's storage. Keep restarting, because the membership service limits such retries.
    may_be_outage = is_script_error and paused
    keeps_failing_to_join = not registered and failures >= UNREGISTERED_LIMIT
    if keeps_failing_to_join and not may_be_outage:
        reason = (
            f"not restarting it after {failures} consecutive failures, the last before joining "
            "the job"
        )
        return RestartDecision("given_up", delay_seconds=0.0, failures=failures, reason=reason)

    delay_seconds = backoff_seconds(failures)
    # SIGKILL is rarely the worker's fault, so its uptime counts toward the backoff.
    if code == _KILLED and registered:
        delay_seconds = round(max(0.0, delay_seconds - seconds_alive), 1)
    reason = f"restarting in {delay_seconds:g} s" if delay_seconds else "restarting"
    return RestartDecision("restart", delay_seconds, failures, reason)


# --- Exits ---


def on_dying(state: AgentState, trigger: Dying) -> AgentDecision:
    """Publish that a worker process is terminating, before its exit status is available.

    The event also lists the local workers that are dying at the same time. Its `expected` flag
    applies to all of them, so a drained worker is not listed together with a crashed worker.
    """
    record = state.living_record(trigger.worker, pid=trigger.pid)
    if record is None or record.phase == "forking":
        return AgentDecision(state)
    if _has_reported_outcome(record) or state.is_run_over:
        return AgentDecision(state)

    expected = _is_exit_expected(state, record)
    others = {}
    for other in state.living_records:
        if other.worker not in trigger.also_dying or _has_reported_outcome(other):
            continue
        if _is_exit_expected(state, other) == expected:
            others[other.worker] = other.pid

    dying = WorkerDying(
        worker=record.worker,
        incarnation=record.incarnation,
        node=state.node,
        pid=trigger.pid,
        expected=expected,
        others=others,
    )
    for other in state.records:
        if other.worker == record.worker or other.worker in others:
            state = state.with_record(other.with_participation(dying=True))
    return AgentDecision(state, (Post(dying, f"dying/{record.worker}/{record.incarnation}"),))


def _has_reported_outcome(record: WorkerRecord) -> bool:
    """Return whether the worker has already reported that it finished or failed."""
    return bool(record.participation.finished or record.error)


def on_exit(state: AgentState, trigger: Exited) -> AgentDecision:
    """Publish a worker's exit, and then decide whether to restart the worker."""
    record = state.living_record(trigger.worker, pid=trigger.pid)
    if record is None:
        return AgentDecision(state)
    if trigger.code != 0:
        record = replace(record, stderr_tail=trigger.stderr_tail, log_path=trigger.log)

    # A worker that lacks the training state exits by itself once a peer has finished.
    may_exit = not record.participation.registered or state.has_loop_ended
    expected = (trigger.code == 0 and may_exit) or _is_exit_expected(state, record)
    exited = WorkerExited(
        worker=record.worker,
        incarnation=record.incarnation,
        node=state.node,
        pid=trigger.pid,
        code=trigger.code,
        signal=signal_name(trigger.code),
        out_of_memory=trigger.out_of_memory,
        stderr_tail=trigger.stderr_tail,
        seconds_alive=trigger.now - record.forked_at,
        last_step=max(record.step, trigger.step),
        expected=expected,
        log=trigger.log,
        asked_to_leave=record.participation.leaving,
    )
    post = Post(exited, f"exited/{record.worker}/{record.incarnation}")
    return _restart_or_retire(state, record, trigger, expected=expected).preceded_by(post)


def on_fork_failed(state: AgentState, trigger: ForkFailed) -> AgentDecision:
    """Retry a failed fork with backoff, as if a signal had killed the worker."""
    record = state.record(trigger.worker)
    if record is None or record.phase != "forking":
        return AgentDecision(state)
    message = PrintMessage(f"failed to start {record.worker}: {trigger.error}")
    if not state.should_run(record):
        return AgentDecision(state.with_record(replace(record, phase="empty")), (message,))
    plan = after_exit(
        _KILLED,
        registered=False,
        ever_registered=record.ever_registered,
        failures=record.consecutive_failures,
        seconds_alive=0.0,
    )
    if plan.verdict == "given_up":
        record = replace(record, phase="empty", result="failed", consecutive_failures=plan.failures)
        state = state.with_record(record).with_root_cause(message.text)
        return AgentDecision(
            state, (message, PrintMessage(f"giving up on {record.worker}: {plan.reason}"))
        )

    # Always wait, because whatever prevented the fork is probably still in effect.
    due = trigger.now + max(SHORTEST_PAUSE, plan.delay_seconds)
    record = replace(record, phase="waiting", fork_at=due, consecutive_failures=plan.failures)
    return AgentDecision(state.with_record(record), (message,))


def _is_exit_expected(state: AgentState, record: WorkerRecord) -> bool:
    """Return whether a worker's exit is expected, because it finished or was drained or stopped."""
    if state.is_exiting or record.is_departing:
        return True
    return bool(record.stop_reason) and not record.respawn


def _restart_or_retire(
    state: AgentState, record: WorkerRecord, trigger: Exited, *, expected: bool
) -> AgentDecision:
    """Decide what follows a worker's exit.

    The first rule that applies decides. A *retired* worker is not restarted.

    1. The worker crashed during `reknit drain --replace`: its successor takes over.
    2. The agent is stopping, or no longer wants the worker: retire the worker.
    3. The agent killed the process in order to restart it (`respawn`), as for an evicted worker
       that failed to rejoin: apply the restart policy.
    4. The job rejected the worker, or the exit was expected: retire the worker.
    5. Any other exit: apply the restart policy.
    """
    description = _describe_exit(record, trigger)
    if record.successor and not expected:
        message = PrintMessage(f"{description}; {record.successor} replaces it")
        record = replace(
            _reset_record(record), phase="empty", wanted=False, successor=None, result="ok"
        )
        return AgentDecision(state.with_record(record), (message,))

    if not state.should_run(record):
        return _retire(state, record, trigger)
    if record.respawn:
        description = f"{record.worker} was killed by its agent ({record.stop_reason})"
        return _apply_restart_policy(state, record, trigger, description)
    if record.refusal_reason or expected:
        return _retire(state, record, trigger)
    return _apply_restart_policy(state, record, trigger, _with_error(description, record))


def _describe_exit(record: WorkerRecord, trigger: Exited) -> str:
    if trigger.orphaned:
        cause = "died because the forkserver, the parent process of this node's workers, was killed"
    else:
        cause = describe_exit_code(
            trigger.code,
            out_of_memory=trigger.out_of_memory,
            machine_out_of_memory=trigger.machine_out_of_memory,
        )
    return f"{record.worker} {cause} (alive for {trigger.now - record.forked_at:.1f} s)"


def _with_error(description: str, record: WorkerRecord) -> str:
    return f"{description}: {record.error}" if record.error else description


def _with_log(description: str, trigger: Exited) -> str:
    return f"{description}, see {trigger.log}" if trigger.log else description


def _retire(state: AgentState, record: WorkerRecord, trigger: Exited) -> AgentDecision:
    """Record the outcome of a worker that is not restarted.

    A nonzero exit code is ignored if the worker was stopped or was leaving. Otherwise, it becomes
    the root cause, unless the agent is already failing. Drained and rejected workers count as
    stopped, so this concerns a script that fails after training, as when it saves the model.

    A rejected worker always gets the result "failed". Its rejection has already been reported.
    """
    was_stopped = bool(record.stop_reason) or record.participation.leaving
    has_failed = trigger.code != 0 and not was_stopped

    retired = replace(record, phase="empty", result="ok", successor=None).with_participation(
        registered=False
    )
    if has_failed or record.refusal_reason:
        retired = replace(retired, result="failed")
    if record.participation.leaving:
        retired = replace(retired, wanted=False)
    state = state.with_record(retired)
    if not has_failed or state.phase == "failing":
        return AgentDecision(state)

    description = _describe_exit(record, trigger)
    state = state.with_root_cause(_with_log(_with_error(description, record), trigger))
    return AgentDecision(
        replace(state, exit_code=1), (PrintMessage(f"{description} after its last step"),)
    )


def _apply_restart_policy(
    state: AgentState, record: WorkerRecord, trigger: Exited, description: str
) -> AgentDecision:
    """Apply the verdict of `after_exit`, which may also be not to restart the worker."""
    # A worker that its agent killed counts as failed, even if it managed to exit with code 0.
    code = _KILLED if record.respawn else trigger.code
    # A process that works on leased shards has started successfully, even without registering.
    plan = after_exit(
        code,
        registered=record.participation.registered or record.participation.leasing,
        ever_registered=record.ever_registered or record.participation.leasing,
        failures=record.consecutive_failures,
        seconds_alive=trigger.now - record.forked_at,
        paused=not state.is_ring_training,
    )

    record = replace(_reset_record(record), consecutive_failures=plan.failures)
    match plan.verdict:
        case "restart":
            record = replace(record, phase="waiting", fork_at=trigger.now + plan.delay_seconds)
        case "done":
            record = replace(record, phase="empty", result="ok")
        case "given_up":
            record = replace(record, phase="empty", result="failed")
            state = state.with_root_cause(_with_log(description, trigger))
    return AgentDecision(
        state.with_record(record), (PrintMessage(f"{description}; {plan.reason}"),)
    )


def _reset_record(record: WorkerRecord) -> WorkerRecord:
    """Return the record without the flags that describe the process that has exited."""
    return replace(record, participation=ProcessParticipation(), stop_reason=None, respawn=False)
