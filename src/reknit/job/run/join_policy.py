"""Decides whether a node starts a run, joins one, or exits. All functions are pure.

A *job* is a name under which *runs* follow each other. Every node executes the same `reknit run`
command (its *launcher*), so the first node starts a run, and later nodes join it. A node that the
scheduler restarts after the run has completed must exit instead of training again.

The first matching row applies. A run *can be rejoined* if it is in ring mode and has had a node.
Such a run continues under the same ID even after all of its nodes have left.

    The job's latest run                                        Decision
    ----------------------------------------------------------  -----------------------
    does not exist                                              start
    has ended                                                   see `_decide_after_end`
    cannot be rejoined, and has no launcher                     start, canceling it
    can be rejoined, has no live node, and has another secret   start, canceling it
    has another secret                                          `Unauthorized`
    can be rejoined, has no live node, and `--resume` is new    start, canceling it
    is any other open run                                       see `_join_open_run`
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Collection

from reknit._utils.errors import Unauthorized, UsageError
from reknit.events import (
    JobFinished,
    JobSubmitted,
)

from .history import has_same_options
from .lifecycle import RunState


@dataclasses.dataclass(frozen=True, slots=True)
class JoiningNode:
    """A node that is about to start or join a run, with the settings of its command."""

    # The submission that the node would publish.
    spec: JobSubmitted
    # The node's name.
    node: str
    # Whether the user chose the name. Otherwise a suffix is added if the name is taken.
    is_name_explicit: bool = False
    # The value of `--run-id` or the scheduler's ID, such as `slurm-123.0`, or empty. If it is the
    # reknit ID of a run, the node was started only for that run, and exits if the run has ended.
    identity: str = ""
    # The node found the broker through torchrun's rendezvous flags.
    rendezvous: bool = False
    hosts_broker: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class StartDecision:
    """The decision that a node requests a new run with the job submission `spec`.

    `expect_last` is the sequence number of the previous submission, which prevents two nodes from
    both starting a run.
    """

    spec: JobSubmitted
    expect_last: int
    # True if the scheduler has requeued a command with `--resume never` (`spec.fresh`). Applying
    # that option again would discard the progress since the first start.
    is_fresh_already_applied: bool = False
    # ID of the open run that the new run cancels.
    canceled_run: str | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class JoinDecision:
    """The decision that a node joins an existing run under the name `node`.

    `interrupted` is True if the run had no nodes left.
    """

    spec: JobSubmitted
    node: str
    interrupted: bool
    # The number of workers to scale to, if the command overrides the previous size.
    scale: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class ExitDecision:
    """The decision to exit without training, because the node's run has already ended."""

    end: JobFinished


def decide_join(
    job: str,
    run_state: RunState,
    joining: JoiningNode,
    live_nodes: Collection[str],
    *,
    has_launcher: bool = True,
) -> StartDecision | JoinDecision | ExitDecision:
    """Decide whether a node starts a run, joins the open run, or exits because its run ended.

    ``live_nodes`` holds the node names that are in use. ``has_launcher`` is False if all launchers
    have abandoned the run.

    Raises:
        Unauthorized: If the node's secret does not match the job's.
        UsageError: If a job with this name is running or was interrupted with a different command,
            if the node name is taken, or if the job has its maximum number of nodes.
    """
    submitted = joining.spec
    spec = run_state.spec
    if spec is None:
        return StartDecision(submitted, run_state.seq)
    if run_state.end is not None:
        return _decide_after_end(run_state, run_state.end, joining)

    has_other_secret = bool(spec.secret_check) and spec.secret_check != submitted.secret_check
    awaits_rejoin = run_state.can_be_rejoined and not live_nodes
    if not run_state.can_be_rejoined and not has_launcher:
        return _start_after_unfinished(run_state, joining, canceled_run=spec.run)
    if awaits_rejoin and has_other_secret:
        # A batch script may generate a new secret each time that it is requeued.
        return _start_after_unfinished(run_state, joining, canceled_run=spec.run)
    if has_other_secret:
        raise Unauthorized(
            f"this node's secret does not match the secret of job {job!r}",
            hint=(
                "pass the same --secret-file on all nodes; the first node stores its secret in "
                "the file `secret` in the job's directory"
            ),
        )
    if awaits_rejoin and _has_new_resume_option(run_state, joining):
        return StartDecision(submitted, run_state.seq, canceled_run=spec.run)
    return _join_open_run(job, run_state, joining, live_nodes)


def _start_after_unfinished(
    run_state: RunState, joining: JoiningNode, *, canceled_run: str | None = None
) -> StartDecision:
    """Start the successor of a run that did not complete. A requeued command keeps its progress."""
    return StartDecision(
        joining.spec,
        run_state.seq,
        is_fresh_already_applied=joining.spec.fresh and _is_requeued_command(run_state, joining),
        canceled_run=canceled_run,
    )


def _is_requeued_command(run_state: RunState, joining: JoiningNode) -> bool:
    """Return whether the scheduler repeats the command that started the run."""
    spec = run_state.spec
    assert spec is not None
    if joining.identity not in run_state.scheduler_run_ids:
        return False
    if _command_difference(spec, joining.spec) or joining.spec.fresh != spec.fresh:
        return False
    return has_same_options(joining.spec.history_request, spec.history_request)


def _has_new_resume_option(run_state: RunState, joining: JoiningNode) -> bool:
    if _is_requeued_command(run_state, joining):
        return False  # The command's `--resume` option has already been applied.
    return bool(joining.spec.fresh or joining.spec.resume)


def _decide_after_end(
    run_state: RunState, end: JobFinished, joining: JoiningNode
) -> StartDecision | ExitDecision:
    """Decide whether a node that finds an ended run starts a new one.

    The node exits if it was started for exactly that run. It also exits if the run has completed
    and the node only repeats its command or has missed the end, because it would otherwise repeat
    the whole training.
    """
    if joining.identity == run_state.run:
        return ExitDecision(end)

    if end.outcome != "completed" or end.left_loop_early:
        return _start_after_unfinished(run_state, joining)
    if _is_requeued_command(run_state, joining) or _may_have_missed_end(run_state, joining):
        return ExitDecision(end)
    return StartDecision(joining.spec, run_state.seq)


def _join_open_run(
    job: str, run_state: RunState, joining: JoiningNode, live_nodes: Collection[str]
) -> JoinDecision:
    """Check that a node may join the open run, and choose its name.

    As with torchrun, nodes that use the rendezvous flags in restart mode may have different
    commands and exceed the maximum number. Any multi-node job in restart mode also accepts surplus
    nodes, which wait as spares.
    """
    spec = run_state.spec
    assert spec is not None
    submitted = joining.spec
    like_torchrun = joining.rendezvous and "ring" not in (run_state.mode, submitted.mode)
    difference = _command_difference(spec, submitted)
    if _replaces_host_of_other_job(spec, joining):
        raise _running_job_error(job, difference, live_nodes)
    if difference and not like_torchrun:
        if live_nodes:
            raise _running_job_error(job, difference, live_nodes)
        raise _interrupted_job_error(job, difference)

    node = _unique_node_name(job, joining, live_nodes)
    can_wait_as_spare = run_state.mode == "restart" and spec.max_nodes > 1
    if not like_torchrun and not can_wait_as_spare:
        _check_capacity(job, spec, live_nodes)

    has_lost_all_nodes = bool(run_state.participants) and not live_nodes
    is_interrupted = run_state.phase == "interrupted" or has_lost_all_nodes
    if run_state.mode != "ring" or not is_interrupted:
        return JoinDecision(spec, node, interrupted=False)
    return JoinDecision(
        spec, node, interrupted=True, scale=_new_ring_size(run_state, spec, joining)
    )


def _new_ring_size(run_state: RunState, spec: JobSubmitted, joining: JoiningNode) -> int | None:
    """Return the number of workers with which an interrupted ring resumes, if that changes."""
    # In a multi-node job, each command only specifies its own node's workers, so it cannot rescale
    # the job.
    if spec.max_nodes != 1 or _is_requeued_command(run_state, joining):
        return None
    current_size = run_state.requested_workers or spec.nproc_per_node
    new_size = joining.spec.nproc_per_node
    return None if new_size == current_size else new_size


def _replaces_host_of_other_job(spec: JobSubmitted, joining: JoiningNode) -> bool:
    """Return whether this node's broker has received the run of a different script.

    Suppose that the node with the broker of `a.py` fails, and a user starts `b.py` at the same
    address under the same job name. The surviving nodes of `a.py` reconnect and register their run
    with the new broker. The node of `b.py` must not join that run.
    """
    started_on_earlier_broker = spec.continuation is not None
    is_replacement = joining.hosts_broker and started_on_earlier_broker
    return is_replacement and _base_name(spec.script) != _base_name(joining.spec.script)


def _may_have_missed_end(run_state: RunState, joining: JoiningNode) -> bool:
    """Return whether the node may have left the ring before the end, or replaces such a node.

    For example, node B fails, and node A completes the run. When B or its replacement starts, it
    must exit. The same command on A, which has seen the end (`done`), requests a new run.
    """
    assert run_state.spec is not None
    if run_state.mode != "ring" or _command_difference(run_state.spec, joining.spec):
        return False
    if _has_new_resume_option(run_state, joining):
        return False
    participant = run_state.participants.get(joining.node)
    if participant is not None and participant.done:
        return False
    return not all(participant.done for participant in run_state.participants.values())


def _running_job_error(job: str, difference: str, live_nodes: Collection[str]) -> UsageError:
    location = ", ".join(sorted(live_nodes)) or "other nodes"
    return UsageError(
        f"job {job!r} is already running on {location} with a different {difference}",
        hint=f"choose another name with --job, or stop the job first: reknit stop --job {job}",
    )


def _interrupted_job_error(job: str, difference: str) -> UsageError:
    return UsageError(
        f"job {job!r} has an interrupted run with a different {difference}",
        hint=(
            "add --resume latest to resume that run with this command, add --resume never to "
            "start at step 0, or choose another name with --job"
        ),
    )


def _unique_node_name(job: str, joining: JoiningNode, live_nodes: Collection[str]) -> str:
    """Return the name of a joining node, with a numeric suffix if its default name is taken."""
    node = joining.node
    if node in live_nodes:
        if joining.is_name_explicit:
            raise UsageError(
                f"job {job!r} already has a node named {node!r}",
                hint="choose another name with --node",
            )
        number = 2  # The separator is not a hyphen, because `host-2` is a worker of `host`.
        while f"{node}_{number}" in live_nodes:
            number += 1
        node = f"{node}_{number}"
    return node


def _check_capacity(job: str, spec: JobSubmitted, live_nodes: Collection[str]) -> None:
    limit = spec.max_nodes
    if spec.max_nodes > 1:  # A single-node job runs its spares on that node.
        limit += math.ceil(spec.spares / max(1, spec.nproc_per_node))
    if len(live_nodes) >= limit:
        raise UsageError(
            f"job {job!r} is full: {len(live_nodes)} of {limit} nodes have joined "
            f"({', '.join(sorted(live_nodes))})",
            hint="to allow more nodes, start the job with a larger MAX in --nnodes MIN:MAX",
        )


def _command_difference(existing: JobSubmitted, submitted: JobSubmitted) -> str:
    if existing.mode != submitted.mode:
        return f"mode (--ring): {existing.mode} in the job, {submitted.mode} in this command"
    return first_difference(existing, submitted)


def first_difference(existing: JobSubmitted, submitted: JobSubmitted) -> str:
    """Describe how a new command differs from that of the existing job; empty if they match."""
    if _base_name(existing.script) != _base_name(submitted.script):
        return (
            f"script: {_base_name(existing.script)} in the job, "
            f"{_base_name(submitted.script)} in this command"
        )
    arguments = itertools.zip_longest(
        map(repr, existing.args), map(repr, submitted.args), fillvalue="nothing"
    )
    for number, (job_arg, command_arg) in enumerate(arguments, start=1):
        if job_arg != command_arg:
            return f"script argument {number}: {job_arg} in the job, {command_arg} in this command"
    if existing.slots != submitted.slots:
        return f"number of slots: {existing.slots} in the job, {submitted.slots} in this command"
    return ""


def _base_name(script: str) -> str:
    # The same script may have a different path on another machine.
    return script.rpartition("/")[2]
