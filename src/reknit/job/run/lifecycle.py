"""The lifecycle of a run, derived from the event log. All functions are pure.

Losing nodes does not end a run. A run ends when its last step is committed, when it fails, or when
a user stops it. Until then, the same command resumes it from its latest checkpoint. A new node thus
needs only the event log to decide whether to start a run, join one, or exit because the run has
ended. See docs/design/runs.md.

Only ring mode continues an interrupted run under the same ID. In the other modes, a new run
replaces a run that all launchers have left. The module `resume` decides from which checkpoints a
new run starts.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

from reknit._utils.errors import Unauthorized, UsageError
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    JobExpired,
    JobFinished,
    JobScaled,
    JobSubmitted,
    Logged,
    Mode,
)

from .history import has_same_options

Phase = Literal["new", "started", "interrupted", "resumed", "completed", "failed", "stopped"]
_PHASE_BY_OUTCOME: Mapping[str, Phase] = {
    "completed": "completed",
    "failed": "failed",
    "stopped": "stopped",
}


def is_open(run: str, *, over: bool) -> bool:
    """Return whether a run has been submitted and has not ended.

    `run` is empty if the job has never run.
    """
    return bool(run) and not over


def is_run_start(event: JobSubmitted, run: str, *, over: bool) -> bool:
    """Return whether a submission starts a run: none is open, and the event is no duplicate."""
    return not is_open(run, over=over) and event.run != run


def is_run_end(event: JobFinished, run: str, *, over: bool) -> bool:
    """Return whether a `JobFinished` event ends the run in progress.

    Duplicates and events of other runs do not.
    """
    return is_open(run, over=over) and event.run == run


def is_interrupted(run: str, present: Collection[bool], *, over: bool) -> bool:
    """Return whether all nodes of an unfinished run have left or were lost.

    The run resumes when a node joins.

    `present` holds, for each node that has ever joined, whether it is currently present.
    """
    return is_open(run, over=over) and bool(present) and not any(present)


def describe_nan_weights(parameter: str) -> str:
    """Return the reason for the failure of a run that finished with NaN in the given parameter."""
    return f"the final weights contain NaN, first in {parameter}"


def describe_unsaved_result(save_errors: Sequence[str | None]) -> str | None:
    """Return why a run fails, or None if any worker has confirmed the final save.

    `save_errors` holds the `save_error` of each finished worker.
    """
    if not save_errors or None in save_errors:
        return None
    # The writers finish last, and know the cause.
    return (
        f"training finished, but the final checkpoint was not saved: {save_errors[-1]}; check "
        "that all nodes can write to the same checkpoint directory, and run the job again"
    )


def is_stale_leave(event: AgentLeft, seq: int, *, has_live_process: bool = False) -> bool:
    """Return whether a `node.left` event refers to an earlier agent of the node.

    `seq` is the stream sequence at which the current agent joined: 0 if unknown, and -1 if there is
    no agent. If the node has a live process (`has_live_process`), third-party reports of its loss
    are also stale.
    """
    if 0 < event.joined < seq:
        return True
    if not event.is_third_party_report:
        return False
    if has_live_process and not event.swept:
        return True
    return seq not in (0, event.arrival)


@dataclasses.dataclass(frozen=True, slots=True)
class Participation:
    """When a node joined a run, whether it is present, and whether it stayed until the end."""

    seq: int  # Stream sequence of the node's latest join.
    present: bool = True  # Whether the node has joined and has not been reported as gone.
    done: bool = False  # Whether the node left after it had seen the end of the run.


@dataclasses.dataclass(frozen=True, slots=True)
class RunState:
    """The state of a job's latest run, derived from the event log."""

    # The run's submission; None if the job has never run.
    spec: JobSubmitted | None = None
    # Stream sequence of the latest submission, for compare-and-set; 0 if there is none.
    seq: int = 0
    # The event that ended the run, if any.
    end: JobFinished | None = None
    # Participation by node name.
    participants: Mapping[str, Participation] = dataclasses.field(default_factory=dict)
    # The scheduler-assigned run IDs of the participating nodes.
    scheduler_run_ids: frozenset[str] = frozenset()
    # Number of times that the run resumed after all nodes were gone.
    resume_count: int = 0
    # Number of workers last requested with `reknit scale`.
    requested_workers: int | None = None
    mode: Mode = "ring"

    @property
    def run(self) -> str:
        """The run's ID; empty if the job has never run."""
        return self.spec.run if self.spec is not None else ""

    @property
    def open(self) -> bool:
        """Whether the run has been submitted and has not ended."""
        return is_open(self.run, over=self.end is not None)

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that have joined and have not left."""
        return tuple(name for name, participant in self.participants.items() if participant.present)

    @property
    def phase(self) -> Phase:
        """The run's lifecycle phase according to the event log.

        A lost node counts as present until its loss is reported.
        """
        if self.spec is None:
            return "new"
        if self.end is not None:
            return _PHASE_BY_OUTCOME[self.end.outcome]
        present = [participant.present for participant in self.participants.values()]
        if is_interrupted(self.run, present, over=False):
            return "interrupted"
        return "resumed" if self.resume_count else "started"


def apply_event(run_state: RunState, event: Event, seq: int) -> RunState:
    """Return the run's state after one event. Events of other runs have no effect."""
    match event:
        case JobSubmitted():
            if is_run_start(event, run_state.run, over=run_state.end is not None):
                return RunState(event, seq, mode=event.mode)
            # Even an ignored submission advances the sequence that the next compare-and-set must
            # expect.
            return dataclasses.replace(run_state, seq=seq)
        case JobFinished() if is_run_end(event, run_state.run, over=run_state.end is not None):
            return dataclasses.replace(run_state, end=event)
        case AgentJoined() if run_state.spec is not None and event.run == run_state.spec.run:
            return _with_joined_node(run_state, event, seq)
        case JobExpired() if not run_state.open:
            run_state = RunState()
        case JobScaled() if run_state.open:
            return dataclasses.replace(run_state, requested_workers=event.workers)
        case AgentLeft():
            run_state = _with_departed_node(run_state, event)
    return run_state


def _with_joined_node(run_state: RunState, event: AgentJoined, seq: int) -> RunState:
    participants = {
        name: participant
        for name, participant in run_state.participants.items()
        if name != event.node
    }
    participants[event.node] = Participation(seq)
    scheduler_run_ids = run_state.scheduler_run_ids
    if event.identity:
        scheduler_run_ids |= {event.identity}
    resume_count = run_state.resume_count
    if run_state.phase == "interrupted":
        resume_count += 1
    return dataclasses.replace(
        run_state,
        participants=participants,
        scheduler_run_ids=scheduler_run_ids,
        resume_count=resume_count,
    )


def _with_departed_node(run_state: RunState, event: AgentLeft) -> RunState:
    participant = run_state.participants.get(event.node)
    if participant is None or is_stale_leave(event, participant.seq):
        return run_state
    participant = dataclasses.replace(participant, present=False, done=event.done)
    return dataclasses.replace(
        run_state, participants={**run_state.participants, event.node: participant}
    )


def run_state_of(log: Iterable[Logged]) -> RunState:
    """Return the state of a job's latest run from its `job` and `node` events, in log order."""
    run_state = RunState()
    for stored in log:
        run_state = apply_event(run_state, stored.event, stored.seq)
    return run_state


@dataclasses.dataclass(frozen=True, slots=True)
class JoiningNode:
    """A node that is about to start or join a run, with the settings of its command."""

    # The submission that the node would publish.
    spec: JobSubmitted
    # The node's name.
    node: str
    # Whether the user chose the name. Otherwise a suffix is added if the name is taken.
    is_name_explicit: bool = False
    # The scheduler-assigned run ID, or empty. If it equals a run's own ID, the node never starts a
    # later run.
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
    # The platform repeats a command whose `--resume never` has already been applied.
    has_started_fresh: bool = False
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
    can_be_rejoined = run_state.mode == "ring" and bool(run_state.participants)
    is_abandoned = not has_launcher
    if can_be_rejoined:
        # A batch script may generate a new secret each time that it is requeued. Such a node
        # cannot rejoin the interrupted run, so it replaces that run.
        is_abandoned = has_other_secret and not live_nodes
    if is_abandoned:
        has_started_fresh = submitted.fresh and _is_repeated(run_state, joining)
        return StartDecision(
            submitted, run_state.seq, has_started_fresh=has_started_fresh, canceled_run=spec.run
        )
    if has_other_secret:
        raise Unauthorized(
            f"this node's secret does not match the secret of job {job!r}",
            hint=(
                "pass the same --secret-file on all nodes; the first node stores its secret in "
                "the file `secret` in the job's directory"
            ),
        )
    if can_be_rejoined and not live_nodes and _has_new_resume_option(run_state, joining):
        return StartDecision(submitted, run_state.seq, canceled_run=spec.run)
    return _join_open_run(job, run_state, joining, live_nodes)


def _is_repeated(run_state: RunState, joining: JoiningNode) -> bool:
    """Return whether the scheduler repeats the command that started the run."""
    spec = run_state.spec
    assert spec is not None
    if joining.identity not in run_state.scheduler_run_ids:
        return False
    if _command_difference(spec, joining.spec) or joining.spec.fresh != spec.fresh:
        return False
    return has_same_options(joining.spec.history_request, spec.history_request)


def _has_new_resume_option(run_state: RunState, joining: JoiningNode) -> bool:
    if _is_repeated(run_state, joining):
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

    is_repeated = _is_repeated(run_state, joining)
    if end.outcome != "completed":
        has_started_fresh = is_repeated and joining.spec.fresh
        return StartDecision(joining.spec, run_state.seq, has_started_fresh=has_started_fresh)
    if is_repeated or _was_cut_off(run_state, joining):
        return ExitDecision(end)
    return StartDecision(joining.spec, run_state.seq)


def _join_open_run(
    job: str, run_state: RunState, joining: JoiningNode, live_nodes: Collection[str]
) -> JoinDecision:
    """Check that a node may join the open run, and choose its name.

    As with torchrun, nodes that use the rendezvous flags in restart mode may have different
    commands and exceed the maximum number. A node that resumes an interrupted single-node ring may
    change its number of workers.
    """
    spec = run_state.spec
    assert spec is not None
    submitted = joining.spec
    like_torchrun = joining.rendezvous and "ring" not in (run_state.mode, submitted.mode)
    if _replaces_host_of_other_job(spec, joining):
        raise _conflict_error(job, run_state, submitted, live_nodes or ("other nodes",))
    if _command_difference(spec, submitted) and not like_torchrun:
        raise _conflict_error(job, run_state, submitted, live_nodes)

    node = _unique_node_name(job, joining, live_nodes)
    can_wait_as_spare = run_state.mode == "restart" and spec.max_nodes > 1
    if not like_torchrun and not can_wait_as_spare:
        _check_capacity(job, spec, live_nodes)

    has_lost_all_nodes = bool(run_state.participants) and not live_nodes
    is_deserted = run_state.phase == "interrupted" or has_lost_all_nodes
    if run_state.mode != "ring" or not is_deserted:
        return JoinDecision(spec, node, interrupted=False)

    # In a multi-node job, each command only specifies its own node's workers, so it cannot rescale
    # the job.
    may_rescale = spec.max_nodes == 1 and not _is_repeated(run_state, joining)
    current_size = run_state.requested_workers or spec.nproc_per_node
    if may_rescale and submitted.nproc_per_node != current_size:
        return JoinDecision(spec, node, interrupted=True, scale=submitted.nproc_per_node)
    return JoinDecision(spec, node, interrupted=True)


def _replaces_host_of_other_job(spec: JobSubmitted, joining: JoiningNode) -> bool:
    """Return whether a run's survivors have found the broker of a node with a different script."""
    is_replacement = joining.hosts_broker and spec.continuation is not None
    return is_replacement and _base_name(spec.script) != _base_name(joining.spec.script)


def _was_cut_off(run_state: RunState, joining: JoiningNode) -> bool:
    """Return whether the node may have left the ring before the end, or replaces such a node."""
    assert run_state.spec is not None
    if run_state.mode != "ring" or _command_difference(run_state.spec, joining.spec):
        return False
    if _has_new_resume_option(run_state, joining):
        return False
    participant = run_state.participants.get(joining.node)
    if participant is not None and participant.done:
        return False
    return not all(participant.done for participant in run_state.participants.values())


def _conflict_error(
    job: str, run_state: RunState, submitted: JobSubmitted, live_nodes: Collection[str]
) -> UsageError:
    assert run_state.spec is not None
    different = _command_difference(run_state.spec, submitted)
    if live_nodes:
        return UsageError(
            f"job {job!r} is already running on {', '.join(sorted(live_nodes))} with a different "
            f"{different}",
            hint=f"choose another name with --job, or stop the job first: reknit stop --job {job}",
        )
    return UsageError(
        f"job {job!r} has an interrupted run with a different {different}",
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
        number = 2
        while f"{node}-{number}" in live_nodes:
            number += 1
        node = f"{node}-{number}"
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
    # If `--init-from` is a job's directory, the stored submission names a checkpoint inside that
    # directory.
    both_load_weights = bool(existing.init_from and submitted.init_from)
    if both_load_weights and _base_name(submitted.init_from) not in existing.init_from.split("/"):
        return (
            f"--init-from: {existing.init_from} in the job, {submitted.init_from} in this command"
        )
    return ""


def _base_name(script: str) -> str:
    # The same script may have a different path on another machine.
    return script.rpartition("/")[2]


def scheduler_run_id(given: str, env: Mapping[str, str], *, at_terminal: bool) -> str:
    """Return the scheduler-assigned ID of this process's run; empty if there is none.

    `given` is the value of `--run-id` or REKNIT_RUN_ID, through which a Kubernetes Job passes its
    UID. A requeued Slurm job keeps its ID and counts its steps from 0 again, so a completed step is
    not repeated. Each task of a Slurm array has its own ID. A command that is typed at a terminal
    always means a new run, so only `given` applies there.
    """
    if given or at_terminal:
        return given
    if job := env.get("SLURM_JOB_ID", ""):
        step = env.get("SLURM_STEP_ID", "")
        return f"slurm-{job}.{step}" if step else f"slurm-{job}"
    torch = env.get("TORCHELASTIC_RUN_ID", "")
    if torch not in ("", "none"):
        return f"torchelastic-{torch}"
    return ""
