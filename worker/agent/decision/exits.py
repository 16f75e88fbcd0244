"""Decides what the agent publishes when a ring worker exits, and whether and when it restarts the worker.

The membership service enforces the job-wide restart limit.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass, replace
from typing import Literal

from reknit._utils.errors import EXTERNAL_EXIT_CODES
from reknit.events import WorkerDying, WorkerExited
from reknit.job.status.exit_status import describe_exit_code, signal_name

from .state import Action, Decision, Dying, Exited, ForkFailed, Post, Report, State, WorkerRecord

# ------------------------------------------------------------------------------------------------------ Restart backoff


BACKOFF_RESET_SECONDS = 60.0
"""Seconds that a worker must run before its earlier failures no longer count toward the restart
backoff.
"""
LONGEST_PAUSE = 30.0
UNREGISTERED_LIMIT = 5
"""Number of consecutive failures after which a worker that fails before registering is no longer
restarted.
"""


@dataclass(frozen=True, slots=True)
class RestartDecision:
    """Whether and when to restart a worker that has exited."""

    # `respawn`: restart after `pause`. `done`: the worker exited normally. `given_up`: a restart
    # would fail again.
    verdict: Literal["again", "done", "given_up"]
    pause: float  # Seconds to wait before the restart.
    failures: int  # Consecutive failures, including this one; 0 after a normal exit.
    reason: str  # Explanation for the console.


def backoff_seconds(failures: int) -> float:
    """Return the restart backoff in seconds after this many consecutive failures: 0, 0.5, 1, 2, ... up to 30."""
    return 0.0 if failures <= 1 else float(min(LONGEST_PAUSE, 0.5 * 2.0 ** (min(failures, 32) - 2)))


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
    the job is training.
    """
    if code == 0:
        return RestartDecision("done", 0.0, 0, "its script exited")
    count = 1 if registered and seconds_alive >= BACKOFF_RESET_SECONDS else failures + 1
    is_script_error = code > 0 and code not in EXTERNAL_EXIT_CODES
    if is_script_error and not ever_registered:
        return RestartDecision(
            "given_up", 0.0, count, "not restarting it, because it failed before joining the job"
        )
    # The membership service decides for how long the job retries.
    may_be_outage = is_script_error and paused
    if not registered and count >= UNREGISTERED_LIMIT and not may_be_outage:
        return RestartDecision(
            "given_up",
            0.0,
            count,
            f"not restarting it after {count} consecutive failures, the last before joining the "
            "job",
        )
    pause = backoff_seconds(count)
    # SIGKILL is rarely the worker's fault, so its uptime counts toward the backoff.
    if code == -signal.SIGKILL and registered:
        pause = round(max(0.0, pause - seconds_alive), 1)
    return RestartDecision(
        "again", pause, count, "restarting" + (f" in {pause:g} s" if pause else "")
    )


# ---------------------------------------------------------------------------------------------------------------- Exits


def on_dying(state: State, trigger: Dying) -> Decision:
    """Publish that a worker process is terminating, before its exit status is available."""
    record = state.record(trigger.worker)
    if (
        record is None
        or record.phase not in {"alive", "ending", "killed"}
        or record.pid != trigger.pid
    ):
        return Decision(state)
    if _is_done(record) or state.mode in {"finishing", "failing"}:
        return Decision(state)
    expected = _is_exit_expected(state, record)
    others = {
        other.worker: other.pid
        for other in state.records
        if other.worker in trigger.others
        and other.living
        and _is_exit_expected(state, other) == expected
        and not _is_done(other)
    }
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
            state = state.with_record(replace(other, dying=True))
    return Decision(state, (Post(dying, f"dying/{record.worker}/{record.incarnation}"),))


def _is_done(record: WorkerRecord) -> bool:
    """Return whether the worker has already reported that it finished or failed."""
    return bool(record.finished or record.error)


def on_exit(state: State, trigger: Exited) -> Decision:
    """Publish a worker's exit, and then decide whether to restart the worker."""
    record = state.record(trigger.worker)
    if record is None or not record.living or record.pid != trigger.pid:
        return Decision(state)
    if trigger.code != 0:
        record = replace(record, tail=trigger.stderr_tail, log=trigger.log)
    expected = _is_exit_expected(state, record) or (trigger.code == 0 and not record.registered)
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
        asked_to_leave=record.leaving,
    )
    first: tuple[Action, ...] = (Post(exited, f"exited/{record.worker}/{record.incarnation}"),)
    return _next(state, record, trigger, expected).onto(first)


def on_fork_failed(state: State, trigger: ForkFailed) -> Decision:
    """Handle a failure to fork a worker by retrying with backoff, as if the worker had been killed by a signal."""
    record = state.record(trigger.worker)
    if record is None or record.phase != "forking":
        return Decision(state)
    message = Report(f"failed to start {record.worker}: {trigger.error}")
    if state.mode != "running" or not record.wanted:
        return Decision(state.with_record(replace(record, phase="empty")), (message,))
    after = after_exit(
        -1,
        registered=False,
        ever_registered=record.ever_registered,
        failures=record.failures,
        seconds_alive=0.0,
    )
    if after.verdict == "given_up":
        root = state.root or f"failed to start {record.worker}: {trigger.error}"
        record = replace(record, phase="empty", result="failed", failures=after.failures)
        return Decision(
            replace(state.with_record(record), root=root),
            (message, Report(f"giving up on {record.worker}: {after.reason}")),
        )
    # Always wait, because whatever prevented the fork is probably still in effect.
    record = replace(
        record, phase="waiting", due=trigger.now + max(0.5, after.pause), failures=after.failures
    )
    return Decision(state.with_record(record), (message,))


def _is_exit_expected(state: State, record: WorkerRecord) -> bool:
    """Return whether a worker's exit is expected, because it finished or was drained or stopped."""
    requested = bool(record.why) and not record.respawn
    over = state.mode in {"draining", "finishing", "failing"}
    return requested or over or record.finished or record.leaving


def _next(state: State, record: WorkerRecord, trigger: Exited, expected: bool) -> Decision:
    description = describe_exit_code(
        trigger.code, out_of_memory=trigger.out_of_memory, machine_short=trigger.machine_short
    )
    if trigger.orphaned:
        description = (
            "died because the forkserver, the parent process of this node's workers, was killed"
        )
    alive = f"(alive for {trigger.now - record.forked_at:.1f} s)"
    bad = trigger.code != 0 and not record.why and not record.leaving
    root = (
        f"{record.worker} {description} {alive}"
        + (f": {record.error}" if record.error else "")
        + (f", see {trigger.log}" if trigger.log else "")
    )
    if record.successor and state.mode == "running" and not expected:
        gone = replace(
            _reset_record(record), phase="empty", wanted=False, successor="", result="ok"
        )
        return Decision(
            state.with_record(gone),
            (Report(f"{record.worker} {description} {alive}; {record.successor} replaces it"),),
        )
    if record.respawn and state.mode == "running" and record.wanted:
        killed_by = f"{record.worker} was killed by its agent ({record.why})"
        return _restart(state, record, trigger, killed_by)
    if state.mode != "running" or not record.wanted or record.refused or expected:
        result: Literal["ok", "failed"] = "failed" if bad or record.refused else "ok"
        empty = replace(record, phase="empty", result=result, registered=False, successor="")
        if record.leaving:
            empty = replace(empty, wanted=False)
        decision = Decision(state.with_record(empty))
        if bad and state.mode != "failing":
            decision = Decision(
                replace(decision.state, root=decision.state.root or root, code=1),
                (
                    *decision.do,
                    Report(f"{record.worker} {description} {alive} after its last step"),
                ),
            )
        return decision
    return _restart(
        state,
        record,
        trigger,
        f"{record.worker} {description} {alive}" + (f": {record.error}" if record.error else ""),
    )


def _restart(state: State, record: WorkerRecord, trigger: Exited, what: str) -> Decision:
    # A worker that its agent killed counts as failed, even if it managed to exit with code 0.
    code = -9 if record.respawn else trigger.code
    after = after_exit(
        code,
        registered=record.registered or record.leasing,
        ever_registered=record.ever_registered or record.leasing,
        failures=record.failures,
        seconds_alive=trigger.now - record.forked_at,
        paused=not state.training,
    )
    message = Report(f"{what}; {after.reason}")
    if after.verdict == "again":
        record = replace(
            record, phase="waiting", due=trigger.now + after.pause, failures=after.failures
        )
        return Decision(state.with_record(_reset_record(record)), (message,))
    if after.verdict == "done":
        return Decision(
            state.with_record(
                replace(_reset_record(record), phase="empty", result="ok", failures=0)
            ),
            (message,),
        )
    root = state.root or what + (f", see {trigger.log}" if trigger.log else "")
    record = replace(_reset_record(record), phase="empty", result="failed", failures=after.failures)
    return Decision(replace(state.with_record(record), root=root), (message,))


def _reset_record(record: WorkerRecord) -> WorkerRecord:
    return replace(
        record,
        registered=False,
        leasing=False,
        member=False,
        finished=False,
        leaving=False,
        dying=False,
        evicted_at=None,
        why="",
        respawn=False,
    )
