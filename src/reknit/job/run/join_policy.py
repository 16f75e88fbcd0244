"""Decides whether a node starts a run, joins one or exits, and which run a new one resumes.

The first node starts a run, and later nodes join it. An interrupted ring continues under the same
ID. In restart mode, a new run replaces an interrupted one, and resumes from its checkpoints.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from msgspec import Struct
from msgspec.structs import replace

from reknit._utils.errors import Unauthorized, UsageError
from reknit._utils.version import mismatch_error
from reknit.events import JobFinished, JobSubmitted

from .history import has_same_options
from .inputs import RESUME_HINT, Changes, decide
from .lifecycle import RunState, first_difference, script_name
from .terms import RunRecord


class JoiningNode(Struct, frozen=True):
    """A node that is about to start or join a run, with the settings of its command."""

    spec: JobSubmitted  # The submission that it would publish.
    node: str
    is_name_explicit: bool = False  # Otherwise, a name that is taken gets a suffix.
    # See `scheduler_run_id`. If this is the ID of a run, the node was started only for that run.
    identity: str = ""
    rendezvous: bool = False  # It found the broker through torchrun's rendezvous flags.
    hosts_broker: bool = False  # Also if it would, but the broker has moved from its endpoint.
    displaced_run: str = ""  # The run that this node had entered before a competing run won.
    leaving_nodes: int = 0  # The live nodes that are about to exit. This node may replace one.


class StartDecision(Struct, frozen=True):
    """The node requests a new run."""

    spec: JobSubmitted
    expect_last: int  # The sequence number of the previous submission, so that only one node wins.
    # The scheduler has requeued a command with `--resume never`. Applying that option again would
    # discard the progress since the first start.
    is_fresh_already_applied: bool = False
    canceled_run: str | None = None  # The open run that the new one replaces.


class JoinDecision(Struct, frozen=True):
    """The node joins the open run under the name `node`."""

    spec: JobSubmitted
    node: str
    interrupted: bool
    scale: int | None = None  # The number of workers, if the command overrides the previous one.


class ExitDecision(Struct, frozen=True):
    """The node exits without training, because its run has already ended."""

    end: JobFinished


def decide_join(  # noqa: PLR0911 - There is one return for each rule.
    job: str,
    run_state: RunState,
    joining: JoiningNode,
    live_nodes: Collection[str],
    *,
    has_launcher: bool = True,
) -> StartDecision | JoinDecision | ExitDecision:
    """Decide what a node does, given the node names in use and whether any launcher remains.

    Raises:
        Unauthorized: If the node's secret does not match the job's.
        UsageError: If the open run has a different command or version, has a node of this name, or
            is full.
    """
    command = joining.spec
    spec = run_state.spec
    if spec is None:
        return StartDecision(command, run_state.seq)

    is_same_command = not first_difference(spec, command)
    is_requeued = (
        is_same_command
        and joining.identity in run_state.scheduler_run_ids
        and command.repetition <= spec.repetition
        and command.fresh == spec.fresh
        and has_same_options(command.history_request, spec.history_request)
    )
    # The `--resume` option of a command that the scheduler repeats has already been applied.
    is_fresh_applied = is_requeued and command.fresh
    has_new_resume_option = not is_requeued and (command.fresh or command.resume)

    if end := run_state.end:
        was_main_lost = run_state.awaited_node not in ("", *live_nodes)
        if (run_state.has_script_failed or was_main_lost) and end.outcome == "completed":
            end = replace(end, outcome="failed", reason="the script failed after the training")
        # A displaced node belongs to the run that has won, even if that run has ended meanwhile.
        # A new run would repeat a completed training, or undo a stop.
        has_missed_winner = joining.displaced_run not in ("", spec.run) and not end.withdrawn
        if joining.identity == spec.run or (has_missed_winner and is_same_command):
            return ExitDecision(end)
        if end.outcome != "completed" or end.left_loop_early:
            return StartDecision(command, run_state.seq, is_fresh_applied)
        if command.resume and not (spec.resume or spec.explicit_resume):
            return StartDecision(command, run_state.seq)  # The user has added the option since.
        would_rejoin = spec.mode == "ring" and is_same_command and not has_new_resume_option
        if is_requeued or (would_rejoin and _may_have_missed_end(run_state, joining)):
            return ExitDecision(end)  # It would otherwise repeat the whole training.
        return StartDecision(command, run_state.seq)

    has_other_secret = spec.secret_check and spec.secret_check != command.secret_check
    has_other_version = spec.version != command.version
    if run_state.can_be_rejoined:
        # A batch script may generate a new secret each time that it is requeued.
        # After an upgrade, a new run resumes from the checkpoints, so that a run has one version.
        must_replace = has_other_secret or has_other_version or has_new_resume_option
        must_replace |= _resume_options(spec) != _resume_options(command)
        replaces_run = not live_nodes and must_replace
    else:
        replaces_run = not has_launcher
    if replaces_run:
        return StartDecision(command, run_state.seq, is_fresh_applied, canceled_run=spec.run)
    _check_version(job, spec, command)
    if has_other_secret:
        raise Unauthorized(
            f"this node's secret does not match the secret of job {job!r}",
            hint=(
                "use the same REKNIT_SECRET or --secret-file on all nodes; without either, the "
                "first node stores its secret in the file `secret` in the job's directory"
            ),
        )

    node = _admit(job, spec, joining, live_nodes)
    is_interrupted = run_state.can_be_rejoined and not (run_state.nodes and live_nodes)
    if is_interrupted:
        _check_repetition(job, spec.repetition, command)
    # In a multi-node job, a command specifies only its own node's workers, so it cannot rescale.
    may_scale = is_interrupted and spec.max_nodes == 1 and not is_requeued
    size = run_state.requested_workers or spec.nproc_per_node
    scale = command.nproc_per_node if may_scale and command.nproc_per_node != size else None
    return JoinDecision(spec, node, is_interrupted, scale)


def _resume_options(spec: JobSubmitted) -> tuple[object, ...]:
    """Return the options that accept a difference. A continued run would keep its earlier ones."""
    return spec.allow_dataset_change, spec.on_resume_mismatch


def _check_version(job: str, spec: JobSubmitted, command: JobSubmitted) -> None:
    if spec.version != command.version:
        raise mismatch_error(f"job {job!r}", spec.version, "this node", command.version)


def _may_have_missed_end(run_state: RunState, joining: JoiningNode) -> bool:
    """Return whether the node may have left the ring before the end, or replaces such a node.

    For example, node B fails, and node A completes the run. When B or its replacement starts, it
    must exit. The same command on A, which has seen the end, requests a new run.
    """
    spec, command = run_state.spec, joining.spec
    assert spec
    is_other_submission = spec.requeue_key and command.requeue_key not in ("", spec.requeue_key)
    if is_other_submission or command.repetition > spec.repetition:
        return False
    done = {name for name, participant in run_state.participants.items() if participant.done}
    if done and spec.max_nodes == 1:
        return False  # The node that has seen the end had replaced all the others.
    return joining.node not in done and len(done) < len(run_state.participants)


def _check_repetition(job: str, unfinished: int, command: JobSubmitted) -> None:
    """Raise `UsageError` if a scheduler's command may continue the run of a later, identical one.

    A batch script that starts again may repeat its finished commands or skip them, so their order
    does not show which one the unfinished run belongs to.
    """
    if command.requeue_key and command.repetition < unfinished:
        raise UsageError(
            f"a batch script has run this command {unfinished + 1} times as job {job!r}, and the "
            "last run is unfinished; this command may be meant for another of those runs",
            hint="continue the last run with --resume latest, and give each training its own --job",
        )


def _admit(job: str, spec: JobSubmitted, joining: JoiningNode, live_nodes: Collection[str]) -> str:
    """Check that a node may join the open run, and return the name that it takes."""
    # As with torchrun, such nodes may have different commands, and may exceed the maximum number.
    like_torchrun = joining.rendezvous and "ring" not in (spec.mode, joining.spec.mode)
    # A node without `--slots` inherits the value of the run.
    command = replace(joining.spec, slots=joining.spec.slots or spec.slots)
    difference = first_difference(spec, command)
    is_mismatch = difference and not like_torchrun
    # Suppose that the node with the broker of `a.py` fails, and a user starts `b.py` at the same
    # address under the same job name. The survivors of `a.py` then continue on the new broker.
    hosts_other_job = (
        joining.hosts_broker
        and spec.continuation is not None
        and script_name(spec) != script_name(joining.spec)
    )
    listed = ", ".join(sorted(live_nodes))
    if hosts_other_job or (is_mismatch and live_nodes):
        raise UsageError(
            f"job {job!r} is already running on {listed or 'other nodes'} with a different "
            f"{difference}",
            hint=f"choose another name with --job, or stop the job first: reknit stop --job {job}",
        )
    if is_mismatch:
        raise UsageError(
            f"job {job!r} has an interrupted run with a different {difference}", hint=RESUME_HINT
        )

    node = joining.node
    if node in live_nodes and joining.is_name_explicit:
        raise UsageError(
            f"job {job!r} already has a node named {node!r}", hint="choose another name with --node"
        )
    number = 2
    while node in live_nodes:
        node = f"{joining.node}_{number}"  # Not a hyphen, because `host-2` is a worker of `host`.
        number += 1

    limit = spec.max_nodes
    if spec.max_nodes > 1:  # A single-node job runs its spares on that node.
        limit += math.ceil(spec.spares / max(1, spec.nproc_per_node)) + joining.leaving_nodes
    can_wait_as_spare = spec.mode == "restart" and max(spec.max_nodes, spec.allocated_nodes) > 1
    if len(live_nodes) >= limit and not like_torchrun and not can_wait_as_spare:
        raise UsageError(
            f"job {job!r} is already running and is full: {len(live_nodes)} of {limit} nodes have "
            f"joined ({listed})",
            hint="to start a second job, choose another name with --job; to allow more nodes, "
            "start the job with a larger MAX in --nnodes MIN:MAX",
        )
    return node


# --- The run that a new run resumes ---


def is_log_outdated(run_state: RunState, record: RunRecord | None) -> bool:
    """Return whether a launcher with another event log has since started or continued a run."""
    if record is None or run_state.spec is None:
        return record is not None
    return record.run != run_state.run or record.term > (run_state.spec.term or 0)


def previous_run(run_state: RunState, record: RunRecord | None) -> RunRecord | None:
    """Return the job's latest run. The stored record takes precedence over an outdated log."""
    if run_state.spec is None or is_log_outdated(run_state, record):
        return record
    previous = RunRecord.of(run_state.spec)
    if run_state.has_script_failed:  # Another node may have recorded a success.
        return previous
    if run_state.end and run_state.end.outcome == "completed" and not run_state.awaited_node:
        return previous.after_success(left_loop_early=run_state.end.left_loop_early)
    if record is not None and record.has_succeeded:
        return previous.after_success(left_loop_early=record.left_loop_early)
    return previous


def is_requeue_of(previous: RunRecord | None, command: JobSubmitted) -> bool:
    """Return whether a scheduler repeats an unfinished run's command, even without the event log.

    That run has applied the command's `--resume`, and applying it again would discard its progress.
    """
    if previous is None or previous.completed or not command.requeue_key:
        return False
    return (
        command.requeue_key == previous.requeue_key
        and command.repetition <= previous.repetition
        and has_same_options(command.history_request, previous.history_request)
        and not previous.difference_from(command)
    )


def may_be_late_for(previous: RunRecord, command: JobSubmitted) -> bool:
    """Return whether a command can belong to a node that has missed the successful last run."""
    if not previous.has_succeeded or command.repetition > previous.repetition:
        return False
    if command.fresh or command.resume or command.history_request:
        # The option requests a new run, unless this submission has already applied it.
        is_same_submission = command.requeue_key and command.requeue_key == previous.requeue_key
        return bool(is_same_submission) and has_same_options(
            command.history_request, previous.history_request
        )
    return True


def run_to_resume(
    job: str,
    command: JobSubmitted,
    previous: RunRecord | None,
    saved: Collection[str],
    files: Changes = Changes(),  # noqa: B008 - It is immutable.
) -> str:
    """Return the run that a command with ``--resume auto`` resumes; empty if it starts at step 0.

    ``saved`` holds the IDs of the runs that have checkpoints, and ``files`` the edited files.

    Raises:
        UsageError: If there is a run to resume, but it was started with other inputs.
    """
    run = next((run for run in previous.runs if run in saved), "") if previous else ""
    if not previous or not run:
        return ""
    changes = previous.changes_in(command, files)
    action = decide(previous.outcome, changes)
    if action == "start":
        return ""
    if action == "refuse":
        raise UsageError(
            f"job {job!r} has an unfinished run in {command.checkpoint_dir} with {changes}",
            hint=RESUME_HINT,
        )
    _check_repetition(job, previous.repetition, command)
    return run
