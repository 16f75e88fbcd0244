"""Validates user requests against the status of a job, and creates the events that carry them out.

The CLI and the dashboard share these functions.
"""

from __future__ import annotations

from reknit._utils.errors import UsageError
from reknit._utils.formatting import did_you_mean
from reknit.events import (
    CheckpointRequested,
    DrainRequested,
    HistoryRequest,
    JobRestartRequested,
    JobScaled,
)
from reknit.job.run import history, retries, sizes

from .cluster import GONE
from .model import Status


def drain(
    status: Status, target: str, reason: str = "", *, replace: bool = False
) -> DrainRequested:
    """Return the event that gracefully removes a node or a worker from the job.

    With `replace`, the worker leaves only after a replacement has joined.

    Raises:
        UsageError: If the target is unknown, ambiguous or a worker that the job needs, if
            `replace` is used with a node, or if the ranks may not restart.
    """
    job = status.job
    nodes = [node.node for node in status.nodes_up]
    present = status.members
    if status.ringless:  # The workers only process leased work items, and are not members.
        present = [worker for worker in status.workers.values() if worker.state not in GONE]
    targets = sorted({*nodes, *(worker.worker for worker in present)})
    if target in status.ring.servers and target not in targets:
        raise UsageError(
            f"{target} is a reduction server", hint="to drain it, send SIGTERM to its process"
        )
    if target not in targets:
        hint = did_you_mean(target, targets, "available")
        raise UsageError(f"job {job!r} has no node or worker {target!r}", hint=hint)
    namesake = status.workers.get(target)
    if target in nodes and namesake is not None and namesake.state not in GONE:
        raise UsageError(
            f"{target} is ambiguous: it names a node, and a worker of node {namesake.node}",
            hint=(
                f"to drain the node, send SIGTERM to `reknit run` on {target}; start that node "
                "with another --node NAME to make the names distinct"
            ),
        )
    if replace and target in nodes:
        example = next(
            (worker.worker for worker in status.members if worker.node == target), "WORKER"
        )
        raise UsageError(
            f"cannot replace {target}: it is a node, and --replace applies to one worker at a time",
            hint=(
                f"replace each worker separately, for example with `reknit drain {example} "
                "--replace`"
            ),
        )
    if target not in nodes and not replace:
        _check_worker_can_leave(status, target)
    is_spare_node = target in nodes and all(worker.node != target for worker in present)
    if not is_spare_node:
        _check_may_resize(status, f"drain {target}")
    return DrainRequested(target=target, reason=reason, replace=replace, is_manual=True)


def is_last_node(status: Status, target: str) -> bool:
    """Return whether draining `target` would leave the job without nodes, and so end it."""
    return [node.node for node in status.nodes_up] == [target]


def _check_worker_can_leave(status: Status, target: str) -> None:
    job = status.job
    has_peers = any(
        worker.worker != target and worker.state != "leaving" for worker in status.members
    )
    if not has_peers and not status.ringless:
        raise UsageError(
            f"cannot drain {target}: it is the last worker of job {job}, and no other worker has "
            "the training state",
            hint=(
                f"stop the run after a final checkpoint with `reknit stop --job {job}`, or "
                f"replace the worker with `reknit drain {target} --replace --job {job}`"
            ),
        )
    if cause := sizes.reason_against(status.restart.size_limits, len(status.members) - 1):
        raise UsageError(
            f"cannot drain {target}: {cause}", hint="drain its node, or use `reknit scale`"
        )


def scale(status: Status, workers: int) -> JobScaled:
    """Return the event that sets the number of active workers.

    Raises:
        UsageError: If `workers` is less than 1 or greater than the number of micro-batches per
            step, or if the ranks may not restart.
    """
    if workers < 1:
        raise UsageError(
            f"cannot scale to {workers} workers", hint="to stop the run, use `reknit stop`"
        )
    if status.slots and workers > status.slots:
        raise UsageError(
            f"cannot scale job {status.job!r} to {workers} workers: a step has {status.slots} "
            "slots (micro-batches), and each worker needs at least one",
            hint=(
                f"scale to at most {status.slots}; for more workers, start a run with more slots, "
                "or add spare workers with --spares"
            ),
        )
    _check_may_resize(status, f"scale job {status.job!r}")
    return JobScaled(workers=workers)


def _check_may_resize(status: Status, action: str) -> None:
    if status.spec is not None and not status.spec.may_resize:
        raise UsageError(
            f"cannot {action}: all ranks would restart, but the script is not known to resume",
            hint=f"{retries.advise_on_restarts(status.spec)}; to end the job, use `reknit stop`",
        )


def checkpoint(status: Status, reason: str) -> CheckpointRequested:
    """Return the event that requests an immediate checkpoint.

    Raises:
        UsageError: If the run has no checkpoint directory, or its script has no state that reknit
            can save.
    """
    if status.spec is None or not status.spec.checkpoint_dir:
        raise UsageError(
            f"job {status.job!r} has no checkpoint directory",
            hint="start the run with --checkpoint-dir",
        )
    if not status.spec.checkpoints:
        raise UsageError(f"job {status.job!r} was started with --no-checkpoints")
    step = status.completed_steps
    if step is None:
        raise UsageError(
            f"job {status.job!r} has not reported a step",
            hint="reknit can save only while the script is in a loop of reknit.State",
        )
    return CheckpointRequested(at_step=step + 1, reason=reason)


def restart(status: Status, request: HistoryRequest | None) -> JobRestartRequested:
    """Return the event that restarts the ranks, and makes them apply `request`.

    Raises:
        UsageError: If the job is in ring mode or is stopping, or if its ranks could not apply the
            request.
    """
    job = status.job
    if status.mode == "ring":
        raise UsageError(
            f"reknit restart can be used only in restart mode, but job {job!r} runs in ring mode",
            hint=f"run `reknit stop --job {job}`, and then repeat its `reknit run` command",
        )
    if status.stop_reason:
        raise UsageError(
            f"job {job!r} is stopping", hint="when it has stopped, start it with `reknit run`"
        )
    if request is None:
        return JobRestartRequested(run=status.run, reason="an operator ran `reknit restart`")
    flags = history.format_flags(request)
    step, changes = status.restart.reported.step, status.restart.history
    if step is None:
        raise UsageError(
            f"cannot apply {flags}: job {job!r} has not reported a step",
            hint=(
                "the script must use reknit.State; if it is still starting, repeat this command "
                "later"
            ),
        )
    if not changes.pending:  # A pending rollback will change the step.
        history.check_skips(request, changes.skipped_steps, step)
    return JobRestartRequested(
        run=status.run, reason=f"an operator ran `reknit restart {flags}`", request=request
    )
