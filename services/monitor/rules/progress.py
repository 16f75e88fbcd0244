"""Rules about jobs that make no progress, or do not save it."""

from __future__ import annotations

from reknit._utils.formatting import format_count
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.events import WorkerHeartbeat
from reknit.job.run.hangs import find_hang, limit_for_hangs
from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import (
    View,
)

from . import Findings, rule

DEFAULT_STUCK_AFTER = 120.0  # Applies while the job's settings are unknown.
MIN_OBSERVATION_SECONDS = 10.0
USER_CODE_FACTOR = 5  # Extends `--stuck-after` for compilation, cold caches, evaluations and saves.
OVERDUE_FACTOR = 2  # A checkpoint is overdue after this many intervals.
MIN_OVERDUE_SECONDS = 30.0  # Applies if the interval is a number of steps.


@rule(AlertType.WORKER_STUCK)
def _frozen_workers(view: View) -> Findings:
    for name, worker in view.status.workers.items():
        if worker.stuck_reason and worker.state not in ("dead", "finished"):
            yield Finding(
                AlertType.WORKER_STUCK,
                name,
                f"{name} (pid {worker.pid} on {worker.node}) is not running: {worker.stuck_reason}",
                f"if the process was stopped manually, resume it with `kill -CONT {worker.pid}`",
            )


@rule(AlertType.RANK_HUNG, heartbeats=0.0)
def _hung_rank(view: View) -> Findings:
    spec, world = view.status.spec, view.status.world
    if not spec or not world or world.mode == "ring":
        return
    members = world.members
    stalls = {(rank.worker, rank.incarnation): rank.stall for rank in view.heartbeats}
    by_rank = [stalls.get((member.worker, member.incarnation)) for member in members]
    if hang := find_hang(by_rank, [member.node for member in members], spec.hang_alert_after):
        known = [stall for stall in by_rank if stall]
        remedy = "the ranks wait until the script's own timeout"
        if timeouts := [stall.timeout for stall in known if stall.timeout]:
            remedy += f" of {min(timeouts):g} s"
        remedy += "; to end hangs sooner, set --stuck-after"
        if limit := limit_for_hangs(spec, world.stuck_factor, known):
            remedy = f"the ranks are stopped when they have waited for {limit:g} s (--stuck-after)"
        yield Finding(
            AlertType.RANK_HUNG,
            view.job if hang.rank is None else members[hang.rank].worker,
            hang.description,
            f"a long evaluation or save looks the same; {remedy}",
            details=hang.stack,
        )


@rule(AlertType.SLOW_USER_CODE, AlertType.NO_PROGRESS)
def _hung_ring(view: View) -> Findings | None:
    status = view.status
    if not status.is_running or status.mode != "ring":
        return []
    if not view.has_heartbeats(MIN_OBSERVATION_SECONDS):
        return None
    limit = status.spec.ring_stuck_after if status.spec else DEFAULT_STUCK_AFTER
    return list(_blocking_workers(view.heartbeats, limit)) or _missing_steps(view, limit)


def _blocking_workers(workers: list[WorkerHeartbeat], limit: float) -> Findings:
    """Find the workers for which others wait in the all-reduce or in a recovery."""
    waiting = [worker for worker in workers if worker.phase in ("reduce", "recover")]
    if not waiting:
        return
    limit -= min(1.0, limit / 8)  # The alert precedes the eviction of the worker.
    phases = {"compute", "user"}
    # A long evaluation batch is normal, unless another worker has also waited for that long.
    if any(worker.in_phase > limit for worker in waiting):
        phases.add("evaluate")
    blocked = ", ".join(worker.worker for worker in waiting)
    for worker in workers:
        if worker.phase in phases and worker.in_phase > limit:
            hint = "inspect the worker with `py-spy dump`, or drain it so that it is replaced"
            if worker.phase == "user":
                hint = (
                    "if only this worker runs the evaluation, distribute it with ring.evaluate, or "
                    "increase --stuck-after"
                )
            reason = (
                f"{worker.worker} has been in phase {worker.phase} of step {worker.step} for "
                f"{worker.in_phase:.0f} s, blocking {blocked}"
            )
            yield Finding(AlertType.NO_PROGRESS, worker.worker, reason, hint)


def _missing_steps(view: View, limit: float) -> Findings:
    """Find the steps and evaluation batches that do not end, although no worker blocks another."""
    status = view.status
    user_code_limit = USER_CODE_FACTOR * limit
    for worker in view.heartbeats:
        if worker.phase == "evaluate" and worker.in_phase > user_code_limit:
            yield Finding(
                AlertType.SLOW_USER_CODE,
                worker.worker,
                f"{worker.worker} has spent {worker.in_phase:.0f} s on one evaluation batch after "
                f"step {worker.step}",
                "inspect it with py-spy dump; the other workers continue without it",
            )

    step = status.ring.committed - 1
    phases = {worker.phase for worker in view.heartbeats}
    alert = AlertType.NO_PROGRESS
    hint = "check the phase of each worker with `reknit status`"
    if status.ring.progressed_at is None:
        limit = user_code_limit
        reason = f"the first step has not been committed for more than {limit:.0f} s"
    elif "warmup" in phases:
        limit = user_code_limit
        reason = f"a worker's first micro-batch has taken more than {limit:.0f} s"
    elif phases == {"user"} or "trainer" in phases:
        limit = user_code_limit
        alert = AlertType.SLOW_USER_CODE
        reason = f"the script has been in user code for more than {limit:.0f} s after step {step}"
        hint = (
            "this may be a long evaluation or save; otherwise, inspect the workers with `py-spy "
            "dump`"
        )
    else:
        reason = f"no step after step {step} has been committed for more than {limit:.0f} s"
    # Evaluations and micro-batches count as progress, so a step may take longer than the limit.
    progressed_at = max(status.ring.progressed_at or 0.0, view.computed_at)
    since = max(progressed_at, status.running_since, view.subscribed_at)
    if view.now - since > limit and status.members:
        yield Finding(alert, view.job, reason, hint)


@rule(AlertType.CHECKPOINT_FAILED, outlasts_run=True)
def _failed_checkpoint(view: View) -> Findings:
    saving = view.status.saving
    if saving.failure_reason:
        kept = "there is no earlier checkpoint"
        if saving.step is not None:
            kept = f"the checkpoint of step {saving.step} is intact"
        yield Finding(
            AlertType.CHECKPOINT_FAILED,
            view.job,
            f"failed to save a checkpoint: {saving.failure_reason}; {kept}",
            "check the free space and permissions of the storage; the next checkpoint will be "
            "attempted as scheduled",
        )


@rule(AlertType.CHECKPOINT_OVERDUE)
def _overdue_checkpoint(view: View) -> Findings:
    status = view.status
    spec, saving = status.spec, status.saving
    restored_step, restored_at = saving.latest_restore or (0, 0.0)
    # A script without `State` has no steps, and one that has saved its last step may do other work
    # for hours.
    unsaved = (status.completed_steps or 0) - max(saving.resumable_step or 0, restored_step)
    if not (spec and spec.checkpoints and status.is_running) or status.stop_reason or unsaved <= 0:
        return
    elapsed = view.now - max(
        saving.at or 0.0,
        restored_at,  # Nothing is saved before training starts.
        status.running_since,  # Nothing is saved during a pause.
        view.subscribed_at,  # The local times of replayed events are unknown.
    )
    steps = spec.checkpoint_every_steps
    seconds = CheckpointSchedule(steps, spec.checkpoint_every_seconds).seconds
    if elapsed > OVERDUE_FACTOR * seconds:
        reason = f"no checkpoint for {elapsed:.0f} s; the interval is {seconds:.0f} s"
    elif 0 < OVERDUE_FACTOR * steps < unsaved and elapsed > MIN_OVERDUE_SECONDS:
        reason = f"no checkpoint for {unsaved} steps; the interval is {steps} steps"
    else:
        return
    hint = (
        "check that the checkpoint storage responds; if saves are that slow, use a longer interval"
    )
    yield Finding(AlertType.CHECKPOINT_OVERDUE, view.job, reason, hint)


@rule(AlertType.CLEANUP_FAILED, outlasts_run=True)
def _failed_cleanup(view: View) -> Findings:
    # A cleanup follows each save, so a second save shows that one has ended without an error.
    reason = view.status.cleanup_error
    if reason and view.status.saves_since_cleanup_error < 2:
        yield Finding(
            AlertType.CLEANUP_FAILED,
            view.job,
            f"the checkpoint service failed to delete old checkpoints: {reason}",
            "run the checkpoint service as the user that trains, with access to --checkpoint-dir "
            "at the same path; until then, --keep has no effect",
        )


@rule(AlertType.REPLICATION_FAILED, heartbeats=0.0)
def _missing_replicas(view: View) -> Findings:
    # One network fault usually affects many ranks, so they share an alert.
    if ranks := [rank for rank in view.heartbeats if rank.replication_error is not None]:
        yield Finding(
            AlertType.REPLICATION_FAILED,
            view.job,
            f"the latest snapshot of {format_count(len(ranks), 'rank')} has no replica: "
            f"{ranks[0].replication_error}",
            "check the connection between these nodes; until then, a lost node costs all steps "
            "since the checkpoint",
        )
