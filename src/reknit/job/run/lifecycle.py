"""A run from its submission to the expiry of its events, as the event log shows it."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from reknit.events import (
    AgentJoined,
    AgentLeft,
    CheckpointCommitted,
    CheckpointRequested,
    CheckpointRestored,
    Continuation,
    ControlPlaneHosted,
    Event,
    HistoryChanged,
    HistoryChangeRefused,
    HostsListed,
    JobExpired,
    JobFinished,
    JobRestartRequested,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    MilestoneReached,
    NodeJudged,
    NodeQuarantined,
    NumericalFaultReported,
    RunRemembered,
    UsableSizesReported,
    WorkerDiverged,
    WorldChanged,
)
from reknit.events.job import GENERATIONS_PER_LOG

from . import history, retries, sizes

RETENTION_SECONDS = 14 * 24 * 3600.0  # For which the broker keeps a finished job.
REPLACED = "replaced by a new run"  # The reason for the end of an interrupted run.
_MAX_EXCLUSIONS = 200  # The nodes of a spot fleet keep arriving under new names.
_HASH_ITERATIONS = 100_000  # Makes guessing a password among the arguments expensive.


class Participation(Struct, frozen=True):
    """The part of one node in a run."""

    seq: int  # Of the node's latest join; 0 counts as unknown.
    present: bool = True  # A lost node counts as present until its loss is reported.
    done: bool = False  # The node left after it had seen the end of the run.


class RunState(Struct, frozen=True):
    """The state of a job's latest run."""

    spec: JobSubmitted | None = None  # None if the job has never run.
    seq: int = 0  # Of the latest submission, for compare-and-set.
    end: JobFinished | None = None
    participants: Mapping[str, Participation] = {}  # In the order of their latest joins.
    scheduler_run_ids: frozenset[str] = frozenset()  # Those of the participants.
    requested_workers: int | None = None  # From the latest `reknit scale`.
    # A script has failed after its ring had completed, so the same command resumes the run.
    has_script_failed: bool = False

    @property
    def run(self) -> str:
        """The run's ID; empty if the job has never run."""
        return self.spec.run if self.spec is not None else ""

    @property
    def open(self) -> bool:
        """Whether the run has been submitted and has not ended."""
        return is_open(self.run, over=self.end is not None)

    @property
    def can_be_rejoined(self) -> bool:
        """Whether the run can continue after all launchers have left: a ring that had a node."""
        return self.spec is not None and self.spec.mode == "ring" and bool(self.participants)

    @property
    def awaited_node(self) -> str:
        """The node whose script has not ended yet although its ring has, or an empty string."""
        name = self.end.main_node if self.end else ""
        return name if name in self.participants and not self.participants[name].done else ""

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that have joined and have not left."""
        return tuple(name for name, participant in self.participants.items() if participant.present)


def apply_event(state: RunState, event: Event, seq: int) -> RunState:
    """Return the state of the job's latest run after one event."""
    match event:
        case JobSubmitted() if is_run_start(event, state.run, over=state.end is not None):
            state = RunState(event, seq)
        case JobSubmitted():
            # The next compare-and-set must expect even a submission that was ignored.
            state = replace(state, seq=seq)
        case JobFinished(run=state.run) if state.open:
            state = replace(state, end=event)
        case JobScaled() if state.open:
            state = replace(state, requested_workers=event.workers)
        case JobExpired() if not state.open:
            state = RunState()
        case AgentJoined(run=state.run) if state.spec is not None:
            participants = dict(state.participants)
            participants.pop(event.node, None)
            participants[event.node] = Participation(seq)
            ids = state.scheduler_run_ids
            if event.identity:
                ids |= {event.identity}
            state = replace(state, participants=participants, scheduler_run_ids=ids)
        case AgentLeft() if participant := state.participants.get(event.node):
            if not is_stale_leave(event, participant.seq or None):
                departed = replace(participant, present=False, done=event.done)
                state = replace(state, participants={**state.participants, event.node: departed})
                if event.script_failed:
                    state = replace(state, has_script_failed=True)
    return state


# --- The rules that every reader of the log applies ---


def is_open(run: str, *, over: bool) -> bool:
    """Return whether a run is open. `run` is empty if the job has never run."""
    return bool(run) and not over


def is_run_start(event: JobSubmitted, run: str, *, over: bool) -> bool:
    """Return whether a submission starts a run: none is open, and the event is no duplicate."""
    return not is_open(run, over=over) and event.run != run


def is_run_end(event: JobFinished, run: str, *, over: bool) -> bool:
    """Return whether an event ends the open run. Duplicates and those of other runs do not."""
    return is_open(run, over=over) and event.run == run


def is_interrupted(run: str, present: Collection[bool], *, over: bool) -> bool:
    """Return whether a run is interrupted, given the presence of each node that has ever joined."""
    return is_open(run, over=over) and bool(present) and not any(present)


def is_stale_leave(
    event: AgentLeft, join_seq: int | None, *, has_live_process: bool = False
) -> bool:
    """Return whether a `node.left` event does not apply to the node's current agent.

    For example, a node's agent joins at sequence 10 and is killed. Its replacement joins at 20. A
    delayed report about the agent of sequence 10 must not mark the node as gone.

    Args:
        event: The report that an agent has left.
        join_seq: The stream sequence at which the current agent joined, or None if it is unknown.
        has_live_process: Whether the node has a live process. That refutes a third party's report,
            except that of the agent's subreaper, which kills all processes of the node.
    """
    if not event.is_third_party_report:
        # An agent's own report applies unless a later agent is known to have joined.
        names_agent = event.own_join_seq > 0
        return names_agent and join_seq is not None and event.own_join_seq < join_seq
    if has_live_process and not event.is_from_subreaper:
        return True
    # A third party's report applies only to the exact agent that it has observed.
    return join_seq is not None and event.lost_join_seq != join_seq


REPEAT_AFTER_TRAINING = (
    "the training is complete, so the same command with this --job repeats only the code after it"
)


def describe_abandoned_copy(node: str) -> str:
    """Return why a run fails whose process has exited with code 0 without reaching its end."""
    return (
        "the script's process exited before the copy of its output_dir was complete; the files "
        f"are still on node {node}; if the script ends in native code, let it return or call "
        f"os._exit(0); {REPEAT_AFTER_TRAINING}"
    )


def describe_nan_weights(parameter: str) -> str:
    """Return the reason for the failure of a run that finished with NaN in the given parameter."""
    return f"the final weights contain NaN or Inf, first in {parameter}"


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


# --- What identifies the command of a run ---


def scheduler_run_id(given: str, env: Mapping[str, str], *, at_terminal: bool) -> str:
    """Return the scheduler-assigned ID of this process's run; empty if there is none.

    `given` is the value of `--run-id` or REKNIT_RUN_ID, through which a Kubernetes Job passes its
    UID. In Slurm, each `srun` (a job step) and each array task has its own ID. A requeued job gets
    the same IDs again, so an `srun` that has completed does not train again. A command that is
    typed at a terminal always means a new run, so only `given` applies there.
    """
    if given or at_terminal:
        return given
    if job := env.get("SLURM_JOB_ID", ""):
        step = env.get("SLURM_STEP_ID", "")
        return f"slurm-{job}.{step}" if step else f"slurm-{job}"
    torchelastic_id = env.get("TORCHELASTIC_RUN_ID", "")
    if torchelastic_id not in ("", "none"):
        return f"torchelastic-{torchelastic_id}"
    return ""


def script_name(spec: JobSubmitted) -> str:
    """Return the script without its directory, which may differ between machines."""
    return spec.script.rpartition("/")[2]


def first_difference(existing: JobSubmitted, submitted: JobSubmitted) -> str:
    """Describe how a new command differs from that of the existing job; empty if they match."""
    arguments = itertools.zip_longest(
        map(repr, existing.args), map(repr, submitted.args), fillvalue="nothing"
    )
    values = {
        "mode (--ring)": (existing.mode, submitted.mode),
        "script": (script_name(existing), script_name(submitted)),
        **{f"script argument {number}": pair for number, pair in enumerate(arguments, start=1)},
        "number of slots": (str(existing.slots), str(submitted.slots)),
    }
    for name, (in_job, in_command) in values.items():
        if in_job != in_command:
            return f"{name}: {in_job} in the job, {in_command} in this command"
    return ""


def hash_command(command: bytes, salt: bytes) -> str:
    """Return a hash that may be public, although the command may contain a password."""
    return hashlib.pbkdf2_hmac("sha256", command, salt, _HASH_ITERATIONS).hex()


# --- What outlives a lost event log ---


def remember(summary: RunRemembered, event: Event) -> RunRemembered:
    """Return what a launcher remembers after the run's submission, or after a later event.

    The summary holds the submission and only the latest membership, checkpoint and request of each
    type. Other events are folded into these, so that a new event log need not replay them.
    """
    spec = retries.spec_after(summary.spec, event)
    world = summary.world
    checkpoint = summary.checkpoint
    requests = summary.requests
    match event:
        case JobSubmitted(run=spec.run):
            spec = event
            checkpoint = None if event.continuation is None else event.continuation.checkpoint
        case WorldChanged(run=spec.run) if event.generation > generation_of(summary):
            # In restart mode, only a running membership starts an attempt.
            if event.mode == "ring" or event.status == "running":
                world = event
        case NumericalFaultReported(run=spec.run) if world and event.generation == world.generation:
            checks = history.checks_after(world.numerical_checks, event)
            world = replace(world, numerical_checks=checks)
        case UsableSizesReported() | MilestoneReached() if world:
            # `limits_after` accepts only the events of the generation that the limits name.
            limits = replace(world.size_limits, generation=world.generation)
            world = replace(world, size_limits=sizes.limits_after(limits, event, spec.run))
        case CheckpointCommitted():
            checkpoint = event
            requests = tuple(each for each in requests if not _is_fulfilled(each, event))
        case JobRestartRequested() | HistoryChanged() | HistoryChangeRefused():
            spec = replace(spec, history=history.with_event(spec.history, spec.run, event))
            if isinstance(event, HistoryChanged) and event.target:
                checkpoint = event.target  # A rollback abandons the later checkpoints.
        case JobScaled() | HostsListed() | JobStopRequested() | CheckpointRequested():
            other_types = (request for request in requests if type(request) is not type(event))
            requests = (*other_types, event)
    summary = _remember_nodes(summary, event)
    summary = replace(summary, suspect=suspect_after(summary.suspect, event))
    return replace(summary, spec=spec, world=world, checkpoint=checkpoint, requests=requests)


def suspect_after(suspect: WorkerDiverged | None, event: Event) -> WorkerDiverged | None:
    """Return the divergence whose steps a ring has yet to repeat after an event of its run."""
    match event:
        case JobSubmitted():
            return event.continuation.suspect if event.continuation else None
        case WorkerDiverged() if event.unverified_steps:
            return event
        case CheckpointRestored() if suspect and event.step <= suspect.good_step:
            return None
    return suspect


def _is_fulfilled(request: Event, commit: CheckpointCommitted) -> bool:
    return isinstance(request, CheckpointRequested) and commit.step >= request.at_step


def _remember_nodes(summary: RunRemembered, event: Event) -> RunRemembered:
    match event:
        case ControlPlaneHosted(run=summary.spec.run):
            return replace(summary, host=event.node)
        case JobSubmitted(run=summary.spec.run) | AgentLeft(node=summary.host):
            return replace(summary, host="")
        case NodeQuarantined() | NodeJudged() if event.run == summary.spec.run:
            key = _exclusion_key(event)
            kept = [other for other in summary.exclusions if _exclusion_key(other) != key]
            return replace(summary, exclusions=(*kept, event)[-_MAX_EXCLUSIONS:])
    return summary


def _exclusion_key(event: NodeQuarantined | NodeJudged) -> tuple[str, str]:
    return event.node, event.cause if isinstance(event, NodeQuarantined) else "verdict"


def skip_to_term(memory: RunRemembered, term: int) -> RunRemembered:
    """Return the memory of a node that has missed the terms up to this one, and their logs."""
    spec = memory.spec
    assert spec.term is not None
    logs = max(spec.generation_base, generation_of(memory)) // GENERATIONS_PER_LOG
    base = (logs + term - spec.term) * GENERATIONS_PER_LOG
    first_term = spec.continuation.first_term if spec.continuation else spec.term
    losses = spec.continuation.host_losses if spec.continuation else ()
    continuation = Continuation(base, memory.checkpoint, first_term, host_losses=losses)
    spec = replace(spec, term=term, continuation=continuation)
    return replace(memory, spec=spec)


def generation_of(summary: RunRemembered) -> int:
    """Return the generation of the remembered membership, or 0 if the run has had none."""
    return 0 if summary.world is None else summary.world.generation


# --- Expiry ---


class JobAge(Struct):
    """Decides which events of a job the broker deletes. Times are on the broker's clock.

    One retention period after the job has ended, the membership service publishes `JobExpired`,
    which makes all earlier events obsolete. See docs/design/event-log.md.
    """

    run_state: RunState = RunState()
    changed_at: float = 0.0
    obsolete_through: int | None = None  # A sequence number.

    def apply(self, event: Event, seq: int, stored_at: float, now: float) -> None:
        """Apply the job's next lifecycle event."""
        if isinstance(event, JobExpired) and not self.run_state.open:
            # The announcement stays for another period, because a disconnected service has yet to
            # receive it.
            self.obsolete_through = seq if now - stored_at >= RETENTION_SECONDS else seq - 1
        self.run_state = apply_event(self.run_state, event, seq)
        self.changed_at = stored_at

    def is_due(self, now: float) -> bool:
        """Return whether the latest run has ended, and no run was requested for a whole period."""
        return self.run_state.end is not None and now - self.changed_at >= RETENTION_SECONDS
