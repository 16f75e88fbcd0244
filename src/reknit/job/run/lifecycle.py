"""The lifecycle of a run, derived from the event log. All functions are pure.

A run ends when its last step is committed, when it fails, or when a user stops it. If all nodes
leave before that, the run is *interrupted*. In ring mode, the same command then continues the run
under the same ID. In the other modes, a new run replaces it, and the module `resume` selects the
checkpoint from which that run starts.

`join_policy` decides from this state whether a new node starts a run, joins one, or exits because
the run has ended. See docs/design/runs.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    JobExpired,
    JobFinished,
    JobScaled,
    JobSubmitted,
    Mode,
)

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


@dataclasses.dataclass(frozen=True, slots=True)
class Participation:
    """When a node joined a run, whether it is present, and whether it stayed until the end."""

    seq: int  # Stream sequence of the node's latest join; 0 counts as unknown.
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
    def can_be_rejoined(self) -> bool:
        """Whether the run can continue after all launchers have left: a ring that had a node."""
        return self.mode == "ring" and bool(self.participants)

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
    """Return the state of the job's latest run after one event."""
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
    if participant is None or is_stale_leave(event, participant.seq or None):
        return run_state
    participant = dataclasses.replace(participant, present=False, done=event.done)
    return dataclasses.replace(
        run_state, participants={**run_state.participants, event.node: participant}
    )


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
