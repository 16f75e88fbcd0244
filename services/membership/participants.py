"""The records that `LogState` keeps of nodes, of worker processes and of their failures."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Literal

from reknit.events import DatasetFingerprint, Evidence, ListedHost, Member

WorkerIncarnation = tuple[str, int]  # The ID of a worker, and its incarnation number.
TerminationKind = Literal["died", "finished", "left", "evicted"]


def key_of(process: Member | Worker | Failure) -> WorkerIncarnation:
    """Return the worker ID and incarnation number that identify a process."""
    return process.worker, process.incarnation


@dataclasses.dataclass(frozen=True, slots=True)
class Worker:
    """A worker process that has registered with the membership service and was accepted.

    Attributes:
        client_id: The broker's ID of the worker's connection; 0 if unknown.
        state_step: The step whose state a rejoining worker holds, if any.
        seq: Stream sequence of the registration, which defines the arrival order.
        has_state: Whether this incarnation has the training state, because it has synced or was a
            member from the start.
        leaving: Whether the worker has announced that it will leave.
        unsaved: Whether the worker is leaving with steps that no checkpoint contains.
        frozen_state: The kernel's state of the process, if it is frozen.
        probe_error: The error of the latest TCP probe that timed out.
        dataset: Fingerprint of the worker's dataset.
        source_digests: Digest of each source file, starting with the script itself.
    """

    worker: str
    incarnation: int
    node: str
    pid: int
    address: str
    client_id: int = 0
    state_step: int | None = None
    seq: int = 0
    has_state: bool = False
    leaving: bool = False
    unsaved: bool = False
    frozen_state: str | None = None
    probe_error: str | None = None
    dataset: DatasetFingerprint = dataclasses.field(default_factory=DatasetFingerprint)
    source_digests: Mapping[str, str] = dataclasses.field(default_factory=dict)

    @property
    def key(self) -> WorkerIncarnation:
        """The worker's ID and incarnation number."""
        return self.worker, self.incarnation

    def is_process(self, node: str, pid: int) -> bool:
        """Return whether this worker runs in the given operating system process."""
        return self.node == node and self.pid == pid

    def member(self, role: Literal["active", "spare"]) -> Member:
        """Return the worker's entry for the member list of a `WorldChanged` event."""
        return Member(
            worker=self.worker,
            incarnation=self.incarnation,
            node=self.node,
            pid=self.pid,
            address=self.address,
            role=role,
        )


@dataclasses.dataclass(frozen=True, slots=True)
class StartedProcess:
    """A worker process that an agent has forked, but that may not have registered yet."""

    worker: str
    incarnation: int
    node: str


@dataclasses.dataclass(frozen=True, slots=True)
class Node:
    """A node whose agent has joined the run.

    `left` is set after any departure. `lost` and `gave_up` give its cause, as `AgentLeft` has
    reported it. A lost node returns as soon as one of its processes publishes an event.

    Attributes:
        seq: Stream sequence of the agent's latest `node.joined`.
        host: Address of the node's agent.
        gossip_address: The agent's gossip address; empty if gossip is disabled.
        host_entry: The node's entry in the latest host list.
        listed_as: The name under which the node last appeared in a host list.
        left: Whether the agent has left or was declared lost.
        capacity: Number of workers that the node's CPUs or accelerators support; 0 if unknown.
        lost: Whether the node was declared lost, as opposed to leaving by itself.
        gave_up: Whether the node left because its agent no longer restarts the failed workers.
        liveness_address: Restart mode: the address that refuses connections once the agent has
            died.
    """

    node: str
    nproc: int
    client_id: int = 0
    seq: int = 0
    host: str = ""
    labels: Mapping[str, str] = dataclasses.field(default_factory=dict)
    gossip_address: str = ""
    host_entry: ListedHost | None = None
    listed_as: str | None = None
    left: bool = False
    capacity: int = 0
    lost: bool = False
    gave_up: bool = False
    draining: bool = False
    liveness_address: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Termination:
    """Describes how and why a worker process stopped taking part in a job.

    Attributes:
        how: The worker died unexpectedly, finished its loop, left on request, or was evicted and
            may still be running.
        code: Exit status, once the process has been reaped.
        asked_to_leave: Whether the process exited on request, possibly before the end of its
            script.
        complete: Whether the worker finished after applying the run's last step.
        step: The step that `WorkerFinished` has reported.
        state_hash: The hash of the state that `WorkerFinished` has reported.
        nan_parameter: A trained parameter that contained NaN.
        save_error: Why the worker could not confirm that the final checkpoint is durable.
        generation: Generation in which the worker finished; 0 if it did not finish.
    """

    how: TerminationKind
    evidence: Evidence
    node: str = ""
    code: int | None = None
    asked_to_leave: bool = False
    complete: bool = False
    step: int = 0
    state_hash: str | None = None
    nan_parameter: str | None = None
    save_error: str | None = None
    generation: int = 0

    @property
    def is_graceful(self) -> bool:
        """Whether the worker finished its loop or left on request."""
        return self.how in ("finished", "left")

    @property
    def is_reaped(self) -> bool:
        """Whether the agent has reported the exit status of the process."""
        return self.code is not None

    @property
    def was_refused(self) -> bool:
        """Whether the service has refused the worker, which is therefore expected to exit."""
        return self.evidence.source == "verification"


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    """An unexpected worker failure. The root cause of a failed run is chosen from these.

    Attributes:
        text: Last line of the traceback, or a description of the exit.
        step: The step in progress, or the number of committed steps if that is unknown.
        cause: The script raised, exited with an error code, crashed or ran out of memory, or had an
            external failure.
        error_type: The name of the exception's class.
        usage_error: reknit rejected the script.
        registered: Whether the worker had registered before it failed.
        log: The path of the worker's log.
        committed: Number of committed steps at the time of the failure.
        at: Time of the failure, on the broker's clock.
        leased: Whether the worker was processing a leased shard. The shards service handles such
            failures.
        counts_as_restart: False if another worker's failure in this attempt has already counted.
    """

    worker: str
    incarnation: int
    text: str
    step: int
    cause: Literal["exception", "exit", "crash", "external"]
    error_type: str | None = None
    usage_error: bool = False
    registered: bool = False
    log: str | None = None
    committed: int = 0
    at: float = 0.0
    leased: bool = False
    counts_as_restart: bool = True

    @property
    def is_script_error(self) -> bool:
        """Whether the script raised an exception or exited with an error code."""
        return self.cause in ("exception", "exit")
